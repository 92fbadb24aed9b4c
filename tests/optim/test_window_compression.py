"""Window strategies with a compressor: conserved sums, convergence, checkpoints and limits."""

import dataclasses

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim, sim, topology
from dectool.errors import ArgumentError
from dectool.optim._engine._serialization import identity
from tests.optim.test_checkpoint import both, equal

pytestmark = pytest.mark.slow

SIZE = 1000
SPEEDS = sim.PerRank({rank: 1.0 + 0.07 * rank for rank in range(4)})
RANDOM = "qsgd:127,norm=max"
STRATEGIES = [
    optim.WindowAverage("minmax8"),
    optim.OverlapSGP(compressor="minmax8"),
    optim.ADPSGD("sign"),
    optim.AsynchronousLocalSGD(2, compressor="topk:0.2"),
    optim.DecoupledDiLoCo(2, quorum=2, momentum=0.3, compressor="sign"),
    algorithms.AsynchronousModelAverage(1.0, compressor="minmax8"),
]
each = pytest.mark.parametrize("strategy", STRATEGIES, ids=lambda one: one.name)


def run(program, *args):
    return dectool.run(program, topology=topology.ring(4), args=args, compute=SPEEDS)


def draw(seed):
    return np.random.default_rng(seed).standard_normal(SIZE)


def descend(comm, strategy, gradient, steps, start=0.0):
    """Return the model and the optimizer after steps of SGD."""
    x = torch.nn.Parameter(torch.tensor(start + np.zeros(SIZE)))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], 0.05), comm, strategy, check=False)
    for _ in range(steps):
        x.grad = torch.tensor(gradient(x.detach().numpy()))
        optimizer.step()
    return x.detach().numpy(), optimizer


@pytest.mark.parametrize(
    "algorithm",
    [algorithms.ADPSGD(1.0, "sign"), algorithms.OSGP(1.0, compressor="minmax8")],
    ids=lambda one: one.name,
)
def test_the_sum_is_conserved_and_the_ranks_agree(algorithm):
    def program(comm):
        s = algorithm.init(comm, draw(comm.rank), np.zeros_like)
        for _ in range(60):
            comm.elapse(1.0 + 0.07 * comm.rank)
            s = algorithm.step(comm, s, np.zeros_like)
        window = comm.windows[algorithm.name]
        window.fence()
        return window.collect(), window.debiased

    values, models = zip(*run(program).values, strict=True)
    np.testing.assert_allclose(sum(values), sum(map(draw, range(4))), atol=1e-12)
    assert np.std(models, axis=0).mean() < 0.02


@each
def test_training_converges_with_fewer_bytes(strategy):
    def program(comm, strategy, steps):
        optimum = draw(9) + 0.1 * (-1) ** comm.rank
        return descend(comm, strategy, lambda x: x - optimum, steps)[0]

    found = run(program, strategy, 120)
    exact = run(program, dataclasses.replace(strategy, compressor=None), 12)
    # Ranks that did not communicate would be 0.1 away.
    assert np.abs(np.array(found.values) - draw(9)).mean() < 0.05
    assert found.bytes / 120 < 0.85 * exact.bytes / 12


def test_steps_below_the_resolution_are_not_lost():
    def program(comm):
        strategy = optim.WindowAverage("cast:bfloat16")
        return descend(comm, strategy, lambda x: np.full(SIZE, -1e-3), 20, start=1.0)[0]

    np.testing.assert_allclose(run(program).values, 1.001, rtol=1e-12)


def test_error_feedback_keeps_what_the_global_model_lacks():
    strategy = optim.AsynchronousLocalSGD(1, lr=2.0, compressor="topk:0.1")

    def program(comm):
        _, optimizer = descend(comm, strategy, lambda x: draw(comm.rank), 5)
        comm.barrier()
        return (comm.windows[strategy.name].value[0] + optimizer._state.error.flats[0]).numpy()

    expected = -5 * 0.05 * sum(map(draw, range(4)))
    np.testing.assert_allclose(sum(run(program).values), expected, atol=1e-12)


@pytest.mark.sample(3)
@each
def test_a_resumed_run_is_bitwise_identical(tmp_path, strategy):
    assert equal(*both(tmp_path, dataclasses.replace(strategy, compressor=RANDOM), compute=SPEEDS))


@each
def test_only_a_compressor_that_is_set_is_described(strategy):
    plain = dataclasses.replace(strategy, compressor=None)
    assert "compressor" not in f"{plain!r} {identity(plain)}"
    assert "compressor" in repr(strategy)
    assert identity(strategy)["fields"]["compressor"] == strategy.compressor.name


@each
def test_a_compressor_that_is_too_coarse_is_rejected(strategy):
    sends_models = strategy.compressor.name == "minmax8"
    name, reason = ("sign", "whole models") if sends_models else ("qsgd:1", "more error")
    with pytest.raises(ArgumentError, match=f"compressor='{name}' has a relative error.*{reason}"):
        run(descend, dataclasses.replace(strategy, compressor=name), np.zeros_like, 1)


def test_decoupled_diloco_compresses_only_with_a_quorum():
    with pytest.raises(ArgumentError, match=r"compressor='sign'.*pass quorum"):
        optim.DecoupledDiLoCo(compressor="sign")
