"""Overlap, fusion, hierarchy and compression, alone and combined."""

import copy
from dataclasses import replace

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, compression, optim, sim, topology
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.optim._params import _spans
from dectool.testing.strategies import CHECKS, StrategyCase
from tests.optim.networks import flat, run, wrapped
from tests.selection import abbreviate

SCHEDULE = topology.one_peer_exponential(4)
PAIR = topology.complete(2)
WIDTH, BUCKET = 1024, 4 << 20
"""A square weight of this side is one automatic bucket, of this size [byte]."""


def layers(count=3, width=WIDTH, device="cpu"):
    torch.manual_seed(0)
    return torch.nn.Sequential(
        *(torch.nn.Linear(width, width, bias=False, device=device) for _ in range(count))
    )


def train(comm, strategy, steps=3, make=layers, sync="backward"):
    torch.set_num_threads(1)
    model = make()
    if strategy.name == "QAdam":
        # With the default eps, the quantization error over the variance of one step overflows.
        inner = torch.optim.AdamW(model.parameters(), lr=0.1, eps=1.0)
    else:
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = optim.DistributedOptimizer(inner, comm, strategy, model=model, sync=sync)
    for step in range(steps):
        x = comm.rng("batch", step).standard_normal((4, model[0].in_features))
        model(torch.from_numpy(x).to(model[0].weight)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if strategy.defers:
        optimizer.synchronize()
    return None if model[0].weight.is_meta else flat(model).numpy()


def with_gradients(comm, strategy, gradients, sizes, sync="backward"):
    """Return minus the sum of the mean gradients, and the strategy's state."""
    parameters = [torch.nn.Parameter(torch.zeros(n, dtype=torch.float64)) for n in sizes]
    sgd = torch.optim.SGD(parameters, lr=1.0)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, sync=sync)
    for g in gradients[:, comm.rank]:
        (torch.cat(parameters) @ torch.from_numpy(g)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return torch.cat(parameters).detach().numpy(), optimizer._state


# -- buckets -------------------------------------------------------------------------------------


@pytest.mark.parametrize("most", [None, 1, 40, 4 << 20])
def test_buckets_cover_every_element_once(most):
    sizes = [3, 0, 1 << 21, 5, 5, 1, 700]
    arrays = [torch.empty(n, device="meta") for n in sizes]
    spans = _spans.split_by_tensors(dectool.fusion.Buckets(arrays, None, align=16), most)
    covered = [0] * len(sizes)
    for part in (part for span in spans for part in span.parts):
        assert part.start == covered[part.parameter]
        covered[part.parameter] = part.stop
    assert covered == sizes
    for span in spans if most else ():
        assert 4 * span.numel <= (most if len(span.parts) > 1 else max(most, _spans.UNSPLIT))


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("compressor", ["sign", "minmax8", "blocktopk:1,block=4", "qsgd:15"])
@pytest.mark.parametrize(("n", "ranks_per_node"), [(3, 1), (4, 2), (5, 2)])
def test_error_feedback_loses_nothing(compressor, n, ranks_per_node):
    """Applied and remembered gradients add up to the true mean, with buckets and hierarchy."""
    sizes, gradients = [37, 64, 2], np.random.default_rng(0).standard_normal((4, n, 103))
    strategy = optim.AllReduce(compressor=compressor, bucket_bytes=8 * 70)
    how = {"n": n, "ranks_per_node": ranks_per_node}
    found = dectool.run(with_gradients, args=(strategy, gradients, sizes), **how).values
    x = found[0][0]
    assert all(np.array_equal(one, x) for one, _ in found)
    own = sum(torch.cat(s.error.views).sum().item() for _, s in found) / n
    of_means = sum(e.sum().item() for _, s in found for e in s.mean_error if e is not None)
    assert -x.sum() + own + of_means == pytest.approx(gradients.mean(1).sum(), abs=1e-9)
    assert abs(own) > 1e-6


@pytest.mark.parametrize("compressor", ["sign", "qsgd:4"])
def test_one_bucket_is_the_mean_of_the_algorithms(compressor):
    gradients = np.random.default_rng(1).standard_normal((3, 3, 20))

    def reference(comm):
        from dectool.algorithms._compressed_mean import first_errors, mean_with_feedback

        x, C = np.zeros(20), compression.get(compressor)
        errors, draws = first_errors(comm, x), 0
        for g in gradients[:, comm.rank]:
            mean, errors, draws = mean_with_feedback(comm, g, errors, C, draws)
            x = x - mean
        return x

    args = (optim.AllReduce(compressor=compressor), gradients, [13, 7], "step")
    x, _ = dectool.run(with_gradients, n=3, args=args).values[0]
    np.testing.assert_allclose(x, dectool.run(reference, n=3).values[0], atol=1e-13)


def test_bytegrad_has_the_values_of_bagua():
    """BAGUA pads its buckets with zeros to a multiple of the world size."""
    gradients = np.array([[[0.1, -0.2, 0.3, 0.0], [0.5, 0.0, -0.1, 0.0]]])
    strategy = optim.AllReduce(compressor="minmax8", error_feedback=False)
    x, state = dectool.run(with_gradients, n=2, args=(strategy, gradients, [4])).values[1]
    np.testing.assert_allclose(-x[:3], [0.2996080, -0.1003922, 0.1000001], atol=5e-7)
    assert not state


def test_qadam_is_adam_with_a_frozen_variance():
    def program(comm):
        x = torch.nn.Parameter(torch.ones(1, dtype=torch.float64))
        adam = torch.optim.AdamW([x], lr=0.1, weight_decay=0.0)
        optimizer = optim.DistributedOptimizer(adam, comm, optim.QAdam(warmup=2))
        for t in range(1, 6):
            x.grad = torch.full_like(x, t + comm.rank - 0.5)
            optimizer.step()
        return x.item()

    x, m, v = 1.0, 0.0, 0.0
    for t in range(1, 6):
        m, v = 0.9 * m + 0.1 * t, 0.999 * v + 0.001 * t * t if t <= 2 else v
        x -= 0.1 * m / (1 - 0.9**t) / ((v / (1 - 0.999**t)) ** 0.5 + 1e-8)
    assert dectool.run(program, n=2).values == pytest.approx([x, x], abs=1e-12)


# -- timing --------------------------------------------------------------------------------------


def step_time(strategy, make=lambda: layers(4, device="meta"), forward=None, **how):
    """Return the time of a steady step with 3 s of computation and 1 s per bucket."""

    def program(comm):
        model = make()
        model, optimizer = wrapped(comm, strategy, model, sync="backward", broadcast=False)
        x, times = torch.ones(1, WIDTH, device=model[0].weight.device), []
        for _ in range(4):
            (forward or type(model).__call__)(model, x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            times.append(comm.now())
        return times[-1] - times[-2]

    how = {"topology": PAIR, "network": sim.AlphaBeta(0.0, float(BUCKET)), **how}
    return dectool.run(program, compute=sim.Constant(3.0), **how).values[0]


@pytest.mark.parametrize(
    ("strategy", "seconds"),
    [
        (optim.AllReduce(), 1.5 + 4),  # the first bucket is ready after 1.5 s
        (optim.AllReduce(overlap=False), 3 + 4),
        (optim.AllReduce(compressor="cast:float16"), 1.5 + 4 * 0.5),
        (optim.ATC(), 3 + 4),
        (optim.ATC(overlap=True), 4 + 0.25 + 2),  # the last layer's forward pass, and backward
        (optim.AWC(), 4),
        (optim.AWC("cast:bfloat16"), 3),
        (optim.Hierarchical(PAIR, update="awc"), 4),
        (optim.Hierarchical(PAIR, overlap=True), 4 + 0.25 + 2),
        (optim.PerNode(optim.AWC(), PAIR), 4),
    ],
    ids=abbreviate,
)
def test_a_step_takes_the_time_that_does_not_overlap(strategy, seconds):
    assert step_time(strategy) == pytest.approx(seconds, abs=1e-3)


def test_buckets_are_sent_in_the_order_of_the_backward_pass():
    def backwards(model, x):
        for layer in reversed(model):
            x = layer(x)
        return x

    how = {"make": lambda: layers(4), "forward": backwards}
    assert step_time(optim.AllReduce(), **how) == pytest.approx(1.5 + 4, abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "models"),
    [
        (optim.AllReduce(), 1),
        (optim.AllReduce(compressor="minmax8"), 1 / 4),
        (optim.AllReduce(compressor="minmax8", algorithm="flat"), 1 / 2),
        (optim.DiLoCo(1, compressor="minmax8"), 1 / 4),
        (optim.LocalSGD(1, compressor="sign"), 1 / 32),
        (optim.Hierarchical(PAIR, "cast:bfloat16"), 1 / 2),
        (optim.Hierarchical(PAIR, "minmax8", update="awc"), 1 / 4),
        (optim.QAdam(warmup=1), 1 / 4),
    ],
    ids=abbreviate,
)
def test_the_ranks_of_a_node_share_what_it_sends(strategy, models):
    """On meta tensors; the time of a step, less 1 µs of computation, is that of the NIC."""
    fabric = sim.Fabric(nodes=2, ranks_per_node=2, nic=sim.Link(3.0 * BUCKET))

    def seconds(steps):
        args = (strategy, steps, lambda: layers(device="meta"))
        return dectool.run(train, network=fabric, compute=sim.Constant(1e-6), args=args).time

    assert seconds(3) - seconds(2) == pytest.approx(models, rel=0.01)


# -- gossip --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("strategy", "how"),
    [
        (optim.AWC("cast:bfloat16"), {"topology": SCHEDULE}),
        (optim.ATC("minmax8"), {"topology": SCHEDULE}),
        (optim.Hierarchical(SCHEDULE, "minmax8"), {"n": 8, "ranks_per_node": 2}),
        (optim.DiLoCo(1, 1.0, 0.0, SCHEDULE, "minmax8"), {"n": 4}),
    ],
    ids=lambda one: getattr(one, "name", ""),
)
def test_compressed_gossip_on_a_schedule_keeps_the_mean_and_agrees(strategy, how):
    def program(comm):
        x = torch.nn.Parameter(torch.from_numpy(comm.rng("x").standard_normal(200)))
        sgd, first = torch.optim.SGD([x], lr=0.0), x.detach().clone().numpy()
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, broadcast=False)
        for _ in range(8):
            x.sum().backward()
            optimizer.step()
        return first, x.detach().numpy()

    first, last = np.array(dectool.run(program, **how).values).transpose(1, 0, 2)
    np.testing.assert_allclose(last.mean(0), first.mean(0), atol=1e-12)
    assert abs(last - first.mean(0)).max() < 0.02


def test_hierarchical_awc_is_awc_of_the_node_means():
    def program(comm, strategy):
        x = torch.nn.Parameter(torch.zeros(1, dtype=torch.float64))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), comm, strategy)
        for _ in range(5):
            ((x - comm.rank) ** 2 / 2).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return x.item()

    X = np.zeros(8)
    for k in range(5):
        W = np.kron(
            [[SCHEDULE.at(k).weight(a, b) for b in range(4)] for a in range(4)],
            np.full((2, 2), 0.5),
        )
        X = W @ X - 0.1 * (X - np.arange(8))
    args = (optim.Hierarchical(SCHEDULE, update="awc"),)
    assert dectool.run(program, n=8, ranks_per_node=2, args=args).values == pytest.approx(X)


@pytest.mark.parametrize("exact", [optim.LocalSGD(2), optim.DiLoCo(2)], ids=abbreviate)
def test_a_fine_compressor_barely_changes_a_round(exact):
    def weights(strategy):
        return np.array(run(train, args=(strategy, 4, lambda: layers(2, 8))).values)

    close, expected = weights(replace(exact, compressor="cast:float16")), weights(exact)
    assert (close == close[0]).all()
    assert 0 < abs(close - expected).max() < 1e-4


class Attention(torch.nn.Sequential):
    """Its ``out_proj`` is used without being called."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(torch.nn.Linear(WIDTH, WIDTH), torch.nn.MultiheadAttention(WIDTH, 2))

    def forward(self, x):
        x = self[0](x)
        return self[1](x, x, x)[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [optim.ATC(), optim.ATC("minmax8"), optim.Hierarchical(PAIR)],
    ids=lambda one: one.name,
)
def test_overlap_with_the_forward_pass_changes_no_bit(strategy):
    plain, overlapped = (
        dectool.run(train, topology=PAIR, args=(one, 4, Attention)).values
        for one in (strategy, replace(strategy, overlap=True))
    )
    assert np.array_equal(plain, overlapped)


def test_what_completes_a_deferred_average():
    def program(comm, read):
        model, optimizer = wrapped(comm, optim.ATC(overlap=True))
        model(torch.full((1, 5), float(comm.rank))).sum().backward()
        optimizer.step()
        copy.deepcopy(model)(torch.ones(1, 5))
        read(model, optimizer)
        return flat(model).tolist()

    def agree(read):
        first, second = run(program, topology=PAIR, args=(read,)).values
        return first == second

    assert not agree(lambda model, optimizer: None)
    assert agree(lambda model, optimizer: model.state_dict())
    assert agree(lambda model, optimizer: model.eval()(torch.ones(1, 5)))
    assert agree(lambda model, optimizer: optimizer.state_dict())
    assert agree(lambda model, optimizer: optimizer.consensus_distance())
    with pytest.raises(UnsupportedOperation, match=r"changed after step 0.*synchronize\(\)"):
        agree(lambda model, optimizer: (model[0].bias.data.mul_(0.5), optimizer.synchronize()))


def test_bad_options_name_the_fix():
    with pytest.raises(ArgumentTypeError, match="overlap='yes' must be True or False"):
        optim.ATC(overlap="yes")
    with pytest.raises(ArgumentError, match="update='dgd' must be 'atc' or 'awc'"):
        optim.Hierarchical(update="dgd")
    with pytest.raises(ArgumentError, match=r"use Hierarchical\(overlap=True\)"):
        optim.PerNode(optim.ATC(overlap=True))

    def without_model(comm):
        sgd = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
        optim.DistributedOptimizer(sgd, comm, optim.ATC(overlap=True))

    with pytest.raises(ArgumentError, match="pass model=model"):
        run(without_model)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "algorithm"),
    [
        (optim.GradientTracking(), algorithms.SemiATCGradientTracking),
        (optim.ExactDiffusion(), algorithms.ExactDiffusion),
        (optim.SGP(), algorithms.SGP),
    ],
    ids=lambda one: getattr(one, "__name__", ""),
)
def test_an_algorithm_in_buckets_is_the_algorithm(strategy, algorithm):
    ours, whole = (
        run(train, args=(optim.strategies._from_algorithm.as_strategy(one), 4)).values
        for one in (strategy, algorithm(lr=1.0))
    )
    np.testing.assert_allclose(ours, whole, atol=1e-7)


# -- combinations --------------------------------------------------------------------------------

COMBINED = [
    optim.AllReduce(),
    optim.AllReduce(compressor="minmax8"),
    optim.AllReduce(compressor="qsgd:15", error_feedback=False),
    optim.AWC("cast:bfloat16"),
    optim.ATC("minmax8", overlap=True),
    optim.Hierarchical(PAIR, "minmax8", update="awc"),
    optim.Hierarchical(PAIR, overlap=True),
    optim.PerNode(optim.AWC(), PAIR),
    optim.PerNode(optim.AllReduce(compressor="sign", bucket_bytes=1 << 20), PAIR),
    optim.DiLoCo(2, compressor="sign"),
    optim.EagerDiLoCo(1),
    optim.QAdam(warmup=1),
]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("strategy", COMBINED, ids=abbreviate)
def test_processes_match_the_simulator_with_several_buckets(cluster, strategy):
    how = {"topology": SCHEDULE, "ranks_per_node": 2, "args": (strategy,)}
    real, expected = cluster.run(train, **how), dectool.run(train, **how)
    assert np.abs(expected.values).max() < 1
    assert np.array_equal(real.values, expected.values)
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


@pytest.fixture(
    scope="module",
    params=[
        optim.AllReduce(compressor="sign", bucket_bytes=64),
        optim.LocalSGD(4, compressor="minmax8"),
        optim.DiLoCo(4, compressor="minmax8"),
        optim.Hierarchical(compressor="cast:float16", update="awc"),
        optim.PerNode(optim.AWC()),
    ],
    ids=abbreviate,
)
def combination(request):
    return StrategyCase(request.param, topology=topology.path(4), ranks_per_node=2)


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("check", CHECKS)
def test_combinations_conform(combination, check):
    CHECKS[check](combination)


@pytest.mark.parametrize(
    "strategy",
    [optim.ATC("minmax8"), optim.AWC("minmax8"), optim.CHOCO("minmax8", 1.0)],
    ids=abbreviate,
)
def test_compressed_gossip_reaches_consensus_after_a_change_of_the_topology(strategy):
    def train(comm):
        x = torch.nn.Parameter(comm.rank + torch.linspace(0, 1, 16))
        sgd = torch.optim.SGD([x], lr=0.0)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, broadcast=False)
        for step in range(8):
            if step == 2:
                comm.topology = topology.complete(comm.size)
            x.sum().backward()
            optimizer.step()
        return x.detach()

    for x in dectool.run(train, topology=topology.ring(5)).values:
        torch.testing.assert_close(x, 2 + torch.linspace(0, 1, 16))


def test_error_feedback_that_would_diverge_warns():
    def program(comm, **options):
        model = torch.nn.Linear(64, 64)
        sgd = torch.optim.SGD(model.parameters())
        optim.DistributedOptimizer(
            sgd, comm, optim.AllReduce(compressor="qsgd:4", **options), model
        )

    with pytest.warns(RuntimeWarning, match="will diverge; pass error_feedback=False"):
        dectool.run(program, n=2)
    dectool.run(lambda comm: program(comm, error_feedback=False), n=2)


@pytest.mark.parametrize("kind", [optim.LocalSGD, optim.DiLoCo])
def test_rounds_warn_of_error_feedback_that_would_diverge(kind):
    def program(comm, compressor):
        model = torch.nn.Linear(64, 64)
        sgd = torch.optim.SGD(model.parameters())
        optim.DistributedOptimizer(sgd, comm, kind(2, compressor=compressor), model)

    with pytest.warns(RuntimeWarning, match=f"{kind.__name__}: .* will diverge; use a more"):
        dectool.run(program, n=2, args=["qsgd:4"])
    dectool.run(program, n=2, args=["qsgd:7,norm=max,block=64"])


@pytest.mark.parametrize(
    "strategy", [optim.PowerSGD(1), optim.AllReduce(compressor="topk:0.5")], ids=abbreviate
)
def test_an_unused_parameter_gets_its_error_later(strategy):
    gradients = torch.from_numpy(np.random.default_rng(0).standard_normal((2, 4, 4)))

    def program(comm):
        head, other = (torch.nn.Parameter(torch.zeros(4, 4).double()) for _ in range(2))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([head, other], 1.0), comm, strategy)
        for k in range(12):
            other.grad = torch.zeros_like(other)
            head.grad = None if k in (1, 2) else gradients[comm.rank] * (k == 0)
            optimizer.step()
        return -head.detach()

    torch.testing.assert_close(dectool.run(program, n=2).values[0], gradients.mean(0))
