"""Training on real processes, with the bits of the simulator."""

import time

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim, topology
from dectool.backends.mpi.memory import _shareable
from dectool.backends.mpi.operations._cliques import LARGE
from tests.optim.networks import RING
from tests.optim.quadratics import iterates
from tests.optim.test_checkpoint import STOP, equal, train
from tests.optim.test_golden import GOLDEN, figures

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_golden_numbers(cluster):
    for (strategy, graph, options), expected in GOLDEN.values():
        sim, mpi = (iterates(strategy, graph, backend=b, **options) for b in ("sim", cluster))
        assert sim.tobytes() == mpi.tobytes()
        assert figures(mpi) == pytest.approx(expected, rel=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", [optim.AWC(), optim.EagerDiLoCo(7), algorithms.EXTRA(lr=1.0)], ids=repr
)
def test_a_run_goes_on_bit_for_bit(cluster, tmp_path, strategy):
    whole, resumed = (
        cluster.run(train, topology=RING, args=(str(tmp_path), strategy, "momentum", begin)).values
        for begin in (0, STOP)
    )
    assert equal(whole, resumed)


def train_out_of_step(comm, strategy, compiled):
    """Train 2 MiB with a late rank in each step; return a view that was made before the first."""
    torch.set_num_threads(1)
    torch.manual_seed(comm.rank)
    model = torch.nn.Linear(1024, 512)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model, broadcast=False)
    view = model.weight.detach().T
    forward = torch.compile(model, backend="aot_eager") if compiled else model
    for step in range(7):
        forward(torch.randn(1, 1024)).sum().backward()
        if step % comm.size == comm.rank:
            time.sleep(0.02)
        optimizer.step()
        optimizer.zero_grad()
        assert torch.equal(view.T, model.weight)
    return view.numpy()


NEXT = np.roll(np.eye(3), 1, 0)
WEIGHTS = {
    "pair": np.full((2, 2), 0.5),
    "directed": (np.eye(3) + NEXT) / 2,
    "no self-weight": (NEXT + NEXT.T) / 2,
}


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("graph", WEIGHTS)
@pytest.mark.parametrize("how", [(optim.ATC(), False), (optim.AWC(), True)], ids=repr)
def test_views_follow_a_large_model_whichever_rank_is_late(cluster, how, graph):
    W = topology.from_matrix(WEIGHTS[graph])
    sim = dectool.run(train_out_of_step, backend="sim", topology=W, args=how).values
    mpi = cluster.run(train_out_of_step, n=W.size, topology=W, args=how).values
    assert np.array_equal(sim, mpi)


def train_large_and_small(comm, strategy):
    """Train 8 MiB of bfloat16 and a few float32; return both, and whether the first are shared."""
    torch.set_num_threads(1)
    torch.manual_seed(comm.rank)
    parameters = [
        torch.rand(LARGE // 2).bfloat16().requires_grad_(),
        torch.rand(3).requires_grad_(),
    ]
    sgd = torch.optim.SGD(parameters, lr=0.1)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, broadcast=False)
    views = [parameter.detach()[::1001] for parameter in parameters]
    for _ in range(3):
        sum((1 + comm.rank) * parameter.square().sum() for parameter in parameters).backward()
        optimizer.step()
        optimizer.zero_grad()
    return [view.tolist() for view in views], parameters[0].data_ptr() in _shareable._SHARED


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [optim.ATC(), optim.AWC()], ids=repr)
def test_pairs_average_large_models_in_shared_memory(cluster, strategy):
    how = {"topology": topology.one_peer_hypercube(2), "args": (strategy,)}
    sim = dectool.run(train_large_and_small, backend="sim", **how).values
    mpi = cluster.run(train_large_and_small, n=4, **how).values
    assert list(mpi) == [(views, True) for views, _ in sim]
