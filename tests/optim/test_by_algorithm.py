"""Every algorithm in a training loop: the iterates of ``solve``, or a refusal by name."""

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim, sim, topology
from dectool.errors import ArgumentError, UnsupportedOperation
from tests.optim.quadratics import CURVATURE, NUMBERS, RANKS, Center, problem

STEPS = 6
ALL = {
    name: kind(**({"lr": 0.05} if "lr" in kind.__dataclass_fields__ else {}))
    for name, kind in algorithms.ALGORITHMS.items()
}
REFUSED = {
    name
    for name, one in ALL.items()
    if not (one.uses_gradient and one.evenly and one.oracle == "gradient")
}


def train(comm, algorithm, steps=STEPS):
    """Train until the algorithm has done its steps; return its iterate and the rank's time."""
    torch.set_num_threads(1)
    a, c = (torch.tensor(array[comm.rank]) for array in (CURVATURE, Center))
    x = torch.nn.Parameter(torch.zeros(NUMBERS, dtype=torch.float64))
    sgd = torch.optim.SGD([x], lr=1.0)
    optimizer = optim.DistributedOptimizer(sgd, comm, algorithm, check=False)
    dialogue = optimizer._state.dialogue
    while dialogue.step < steps:
        optimizer.zero_grad()
        (a * (x - c) ** 2 / 2).sum().backward()
        optimizer.step()
    return np.array(dialogue.state.x), comm.now()


# Ranks that go on at their own pace begin a further step, which slower ones see; in step they are
# equal, but for ADPSGD, where the order of averages at one time tells.
@pytest.mark.slow
@pytest.mark.sample(12)
@pytest.mark.parametrize("name", sorted(ALL.keys() - REFUSED - {"ADPSGD"}))
def test_iterates_and_times_are_those_of_solve(name):
    compute = sim.Constant(1.0) if ALL[name].asynchronous else sim.Exponential(1.0)
    graph = topology.path(RANKS) if "Relay" in name else topology.ring(RANKS)
    result = dectool.run(
        lambda comm: train(comm, ALL[name]), topology=graph, backend="sim", compute=compute
    )
    solved = dectool.solve(
        ALL[name],
        problem(),
        topology=graph,
        steps=STEPS,
        backend="sim",
        compute=compute,
        check=False,
        progress=False,
    )
    iterates, times = zip(*result.values, strict=True)
    assert np.abs(np.array(iterates) - solved.x).max() < 1e-12
    assert max(times) == pytest.approx(solved.last["time"])


@pytest.mark.slow
def test_averages_of_pairs_train():
    result = dectool.run(
        lambda comm: train(comm, algorithms.ADPSGD(lr=0.01), 1000)[0],
        topology=topology.ring(4),
        backend="sim",
        compute=sim.Constant(1.0),
    )
    mean = np.mean(list(result.values), axis=0)
    assert np.abs(mean - problem().optimum).max() < 0.05


@pytest.mark.parametrize("name", sorted(REFUSED))
def test_what_a_loop_cannot_drive_is_refused_by_name(name):
    with pytest.raises(UnsupportedOperation, match=ALL[name].name):
        dectool.run(lambda comm: train(comm, ALL[name]), topology=topology.ring(4), backend="sim")


def test_the_topology_must_suit_the_algorithm():
    directed = topology.from_matrix(np.roll(np.eye(4), 1, 0) / 2 + np.eye(4) / 2)
    with pytest.raises(ArgumentError, match=r"EXTRA on .*W must be symmetric"):
        dectool.run(
            lambda comm: optim.DistributedOptimizer(
                torch.optim.SGD([torch.nn.Parameter(torch.ones(1))]), comm, algorithms.EXTRA(lr=1.0)
            ),
            topology=directed,
        )
