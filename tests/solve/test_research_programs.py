"""Programs from papers run, follow their seed, or get an error that names the way out."""

import pickle
import random
import re

import networkx as nx
import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, theory, topology
from dectool.errors import ArgumentError, TopologyError

TARGETS = np.arange(4.0)[:, None]
PROBLEM = problems.Quadratic(h=np.ones((4, 1)), b=TARGETS)
DGD = algorithms.DGD(0.5)


@pytest.mark.parametrize("server", [0, 3])
@pytest.mark.parametrize("options", [{}, {"batch_size": 1}, {"backend": "sim"}])
def test_a_list_may_have_an_empty_shard_as_a_function_may(server, options):
    shards = [np.full((2 * (rank != server), 1), rank + 1.0) for rank in range(4)]

    def solve(data):
        problem = problems.from_functions(
            lambda x, a: np.mean((x - a) ** 2),
            data,
            n=4,
            shape=1,
            grad=lambda x, a: 2 * (x - a).mean(axis=0),
        )
        return dectool.solve(algorithms.DGD(0.1), problem, steps=3, **options).x

    np.testing.assert_array_equal(solve(shards), solve(lambda rank: shards[rank]))
    with pytest.raises(ArgumentError, match="no samples for any rank"):
        solve([shards[server]] * 4)


@pytest.mark.parametrize("graph", [np.eye(4), nx.empty_graph(4)])
@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_the_baseline_without_communication_needs_check_false(graph, backend):
    options = {"topology": graph, "steps": 60, "backend": backend}
    np.testing.assert_allclose(dectool.solve(DGD, PROBLEM, **options, check=False).x, TARGETS)
    with pytest.raises(TopologyError, match=r"not connected.*check=False"):
        dectool.solve(DGD, PROBLEM, **options)


@pytest.mark.parametrize("graphs", [[np.eye(4)], {"alone": lambda n: np.eye(n)}])
def test_a_comparison_takes_that_baseline_too(graphs):
    options = {"topologies": graphs, "steps": 60, "processes": 1}
    alone = dectool.solve(DGD, PROBLEM, topology=np.eye(4), steps=60, check=False)
    for run in dectool.compare([DGD, algorithms.ATC(0.5)], PROBLEM, **options, check=False):
        assert run.records["objective"][-1] == pytest.approx(alone.last["objective"])
    with pytest.raises(TopologyError, match=r"not connected.*check=False"):
        dectool.compare([DGD], PROBLEM, topologies=[np.eye(4)], steps=1)


def solve_alone(method, lr, seed):
    return dectool.solve(algorithms.DGD(lr), PROBLEM, topology=np.eye(4), steps=99, check=False)


def test_a_study_takes_that_baseline_too():
    for run in dectool.study(solve_alone, {"dgd": {"lr": [0.5, 0.6]}}, processes=1):
        np.testing.assert_allclose(run.x, TARGETS)


@pytest.mark.parametrize("operation", ["neighbor_allreduce", "neighbor_allgather"])
@pytest.mark.parametrize("requires_grad", [False, True])
def test_learned_weights_outside_the_block_name_it(operation, requires_grad):
    import torch

    weights = torch.tensor([[1.0, -1.0], [-1.0, 1.0]], requires_grad=requires_grad)

    def program(comm):
        with comm.differentiable():
            getattr(comm, operation)(torch.ones(1), weights)
        getattr(comm, operation)(torch.ones(1), weights)

    with pytest.raises(TopologyError, match=r"inside `with comm.differentiable\(\):`"):
        dectool.run(program, 2)


def mix_ring(weight):
    return weight * topology.ring(4).to_dense() + (1 - weight) * np.eye(4)


def draw_with_numpy(k):
    return mix_ring(np.random.uniform(0.1, 0.9))  # noqa: NPY002 (what is tested)


def draw_in_one_step(k):
    return mix_ring(random.uniform(0.1, 0.9) if k == 0 else 0.5)


@pytest.mark.parametrize("make", [draw_with_numpy, draw_in_one_step])
@pytest.mark.parametrize("period", [1, 4, pytest.param(100, marks=pytest.mark.slow), None])
def test_a_schedule_with_global_draws_follows_the_seed(make, period):
    def create():
        return topology.Schedule(make, size=4, period=period, name="drawn")

    def solve(schedule, seed):
        options = {"topology": schedule, "x0": TARGETS, "steps": 6, "seed": seed}
        return dectool.solve(DGD, PROBLEM, **options).x.tolist()

    seen = create()
    seen.at(0)
    copied = pickle.loads(pickle.dumps(seen))
    assert solve(create(), 1) == solve(seen, 1) == solve(copied, 1) != solve(seen, 2)


def test_a_prediction_has_the_graphs_of_the_default_seed():
    schedule = topology.Schedule(draw_with_numpy, size=4, period=2, name="drawn")
    method = algorithms.DGD(0.2)
    limit = dectool.solve(method, PROBLEM, topology=schedule, steps=400).x
    np.testing.assert_allclose(theory.fixed_point(method, PROBLEM, schedule).x, limit)


@pytest.mark.parametrize(
    ("backend", "n"),
    [
        ("sim", 10**7),
        ("stacked", 10**9),
        ("mpi", 10**4),
        ("elastic", 10**4),
        pytest.param("sim", 10**400, id="sim-1e400"),
    ],
)
def test_more_ranks_than_fit_are_refused_at_once(backend, n, monkeypatch):
    for limit in ("memory_limit", "find_node_limit"):
        monkeypatch.setattr(f"dectool._runtime._arguments.{limit}", lambda: 8 << 30)
    monkeypatch.setattr("dectool._runtime._arguments._OF_CLUSTERS", re.compile("$^"))
    monkeypatch.setattr("dectool.backends._registry.Backend.start", None)
    with pytest.raises(ArgumentError, match=f"n={n} does not fit in memory"):
        dectool.run(lambda comm: 0, n, backend=backend)
