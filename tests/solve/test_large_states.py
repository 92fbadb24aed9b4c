"""States that are measured in tiles, and states with an entry for each neighbor."""

import networkx as nx
import numpy as np
import pytest

import dectool
from dectool import algorithms, metrics, problems, topology
from dectool._batched._ragged import Ragged
from dectool.algorithms import Algorithm, State


@pytest.mark.parametrize("optimum", [True, False])
@pytest.mark.parametrize("shape", [(7, 50_000), (2, 140_000)])
def test_the_metrics_of_several_tiles_are_the_norms_of_the_whole(shape, optimum):
    rng = np.random.default_rng(0)
    X, previous, values = rng.normal(size=(3, *shape))
    X[-1] *= 3
    found = metrics.measure(problems.Averaging(values), X, previous, optimum=optimum)
    assert found["change"] == pytest.approx(np.linalg.norm(X - previous), rel=1e-13)
    assert found["consensus_error"] == pytest.approx(np.linalg.norm(X - X.mean(0)), rel=1e-13)
    distance = np.linalg.norm(X - values.mean(0)) if optimum else np.nan
    assert found["distance"] == pytest.approx(distance, rel=1e-13, nan_ok=True)
    if optimum or len(X) > 2:
        assert found["worst_rank"] == len(X) - 1


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_records_of_a_large_state_do_not_depend_on_the_backend(dtype):
    x0 = np.random.default_rng(0).normal(size=(6, 60_000)).astype(dtype)
    options = {"topology": topology.ring(6), "x0": x0, "steps": 4}
    stacked, sim = (
        dectool.solve(algorithms.Gossip(), backend=name, **options) for name in ("stacked", "sim")
    )
    last = np.linalg.matrix_power(topology.ring(6).to_dense(), 4) @ x0
    assert stacked["consensus_error"][-1] == pytest.approx(np.linalg.norm(last - x0.mean(0)), 1e-5)
    for name in ("change", "consensus_error"):
        np.testing.assert_array_equal(stacked[name], sim[name])


class AdaptiveWeights(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x, far=np.ones(comm.topology.in_degree(comm.rank) + 1))

    def step(self, comm, s, grad):
        rows = np.vstack([s.x, comm.neighbor_allgather(s.x)])
        s.far[...] = 0.9 * s.far + 0.1 * np.sum((rows - s.x) ** 2, axis=1)
        return State(x=(1 / s.far) @ rows / np.sum(1 / s.far), far=s.far)


def test_a_state_for_each_neighbor_has_the_bits_of_single_ranks():
    graph = topology.from_graph(nx.connected_watts_strogatz_graph(30, 4, 0.3, seed=1))
    options = {"topology": graph, "x0": np.random.default_rng(0).normal(size=(30, 3)), "steps": 6}
    default = dectool.solve(AdaptiveWeights(), **options)
    sim = dectool.solve(AdaptiveWeights(), backend="sim", **options)
    assert default.about["backend"] == "stacked"
    np.testing.assert_array_equal(default.x, sim.x)
    for own, expected in zip(default.state["far"], sim.state["far"], strict=True):
        np.testing.assert_array_equal(own, expected)


def test_a_state_for_each_neighbor_is_not_taken_apart_in_each_step(monkeypatch):
    splits = []
    iterate = Ragged.__iter__
    monkeypatch.setattr(Ragged, "__iter__", lambda self: splits.append(1) or iterate(self))

    class Decays(AdaptiveWeights):
        def step(self, comm, s, grad):
            rows = np.vstack([s.x, comm.neighbor_allgather(s.x)])
            return State(x=rows.mean(axis=0), far=0.9 * s.far + np.sum(rows, axis=1))

    graph = topology.from_graph(nx.connected_watts_strogatz_graph(30, 4, 0.3, seed=1))
    dectool.solve(Decays(), topology=graph, x0=np.ones(3), steps=100, record_every=100)
    assert len(splits) < 30
