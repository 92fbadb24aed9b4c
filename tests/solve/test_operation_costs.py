"""On "stacked", an operation does the work of its data, and what all ranks agree on exists once."""

import tracemalloc
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import problems, sim, topology
from dectool._batched import _ragged, _values
from dectool._vectorizer._spot_check import SpotCheck
from dectool.algorithms import Algorithm, State
from dectool.sim.stacked._clocks import Clocks
from tests.solving import same_records

N = 12
X0 = np.random.default_rng(0).normal(size=(N, 3))
IRREGULAR = topology.erdos_renyi(N, 0.4, seed=0)


@dataclass(frozen=True)
class Applies(Algorithm):
    function: Any

    def init(self, comm, x, grad):
        return State(x=x, r=x)

    def step(self, comm, s, grad):
        with comm.computing():
            return State(x=0.9 * s.x, r=self.function(comm, s.x))


def solve(function, steps=3, **options):
    options = {"topology": IRREGULAR, "x0": X0} | options
    return dectool.solve(Applies(function), steps=steps, **options)


def check_as_on_sim(function, **options):
    found = solve(function, **options)
    expected = solve(function, backend="sim", **options)
    assert found.about["execution"] == "batched"
    np.testing.assert_equal(found.state, expected.state)
    same_records(found, expected)
    return found


def count_calls(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(a) or original(*a, **k))
    return calls


COLLECTIVES = {
    "allgather": lambda comm, x: comm.allgather(x),
    "two sizes": lambda comm, x: (comm.allgather(x), comm.allgather((x[0], x > 0))),
    "broadcast": lambda comm, x: (comm.broadcast(x, 5), comm.ibroadcast(x).wait()),
    "alltoall": lambda comm, x: comm.alltoall(np.outer(np.arange(N), x)),
    "reduce_scatter": lambda comm, x: comm.reduce_scatter(np.outer(np.arange(N), x)),
    "large allgather": lambda comm, x: comm.allgather(np.tile(x, 3000))[:, :2] + 0,
}
NETWORKS = {
    "ideal": {},
    "nodes": {"ranks_per_node": 4},
    "slow": {"network": sim.AlphaBeta(1e-3, 1e6), "compute": sim.Exponential(0.1)},
    "scaled": {"network": sim.AlphaBeta(1e-3, 1e6).scaled(2.5), "ranks_per_node": 3},
}


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_collective_has_the_values_counts_and_times_of_sim(name, network):
    check_as_on_sim(COLLECTIVES[name], **NETWORKS[network])


@pytest.mark.parametrize("name", COLLECTIVES)
def test_rounds_are_played_once_if_no_clock_can_change(name, monkeypatch):
    rounds = count_calls(monkeypatch, Clocks, "deliver")
    solve(COLLECTIVES[name], steps=1)
    once = len(rounds)
    solve(COLLECTIVES[name], steps=9)
    assert len(rounds) == 2 * once


@pytest.mark.parametrize("size", [N, 513])
@pytest.mark.parametrize("port", ["serial", "parallel"])
def test_the_messages_of_a_rank_leave_in_turn(port, size):
    """The hub of a star sends 8 bytes to each leaf; the last has them after its turn."""
    network = sim.AlphaBeta(latency=0.25, bandwidth=16, port=port)
    options = {"topology": topology.star(size), "x0": np.ones(1), "network": network}
    history = solve(lambda comm, x: comm.neighbor_allreduce(x), steps=1, **options)
    assert history.last["time"] == 0.25 + 0.5 * (size - 1 if port == "serial" else 1)


def test_a_tuple_is_one_message_per_edge():
    history = check_as_on_sim(
        lambda comm, x: comm.neighbor_allreduce((x, x.astype("f4"), np.outer(x, x), x[0]))
    )
    edges = IRREGULAR.in_degrees.sum()
    assert history.last["messages"] == 3 * edges
    assert history.last["bytes"] == 3 * edges * (24 + 12 + 72 + 8)


def invert(comm, x):
    own = comm.per_rank(lambda i: X0[i])
    return np.linalg.inv(comm.allreduce(np.outer(x, own)) + np.eye(3))


def test_a_function_of_a_common_result_is_computed_once(monkeypatch):
    calls = count_calls(monkeypatch, np.linalg, "inv")
    monkeypatch.setattr(SpotCheck, "_repeat", lambda *_: None)  # it computes for single ranks
    history = solve(invert)
    assert [type(matrix) for (matrix,) in calls] == [np.ndarray] * 3
    rows = history.state["r"]
    assert (rows.shape, rows.flags.carray) == ((N, 3, 3), True)


@pytest.mark.parametrize("options", [{}, {"record_every": 20}, {"stop": lambda record: False}])
def test_a_common_matrix_is_held_once_until_the_history_is_made(options):
    def run():
        return solve(lambda comm, x: np.eye(300) * comm.allreduce(x[0]), steps=20, **options)

    run()
    tracemalloc.start()
    try:
        run()
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < (N + 6) * 8 * 300**2


def test_a_metric_reads_a_row_for_each_rank():
    def last_entry(X, state):
        assert state.r.flags.carray
        return state.r[N - 1].flat[-1]

    check_as_on_sim(invert, steps=20, metrics={"entry": last_entry})


def subtract_in_place(comm, x):
    mean = comm.allreduce(x)
    mean -= x
    return mean


def write_to_own_row(comm, x):
    everything = comm.allgather(x)
    everything[comm.rank] = 0
    return everything


@pytest.mark.parametrize("function", [subtract_in_place, write_to_own_row])
def test_a_step_that_writes_to_a_common_result_stays_vectorized(function):
    check_as_on_sim(function)


@pytest.mark.parametrize(
    "write",
    [
        lambda a, i: a[i].fill(0),
        lambda a, i: a.__setitem__(i, 0),
        lambda a, i: a[i].__iadd__(1).shape,
        lambda a, i: np.negative(a[i], out=a[i]).shape,
    ],
)
def test_per_rank_cannot_write_to_the_result_of_another_rank(write):
    def clear(comm, x):
        everything = comm.allgather(x)
        comm.per_rank(lambda i: write(everything, i))
        return everything

    np.testing.assert_equal(solve(clear).state, solve(clear, backend="sim").state)


def test_a_channel_gives_each_rank_its_own_result():
    history = check_as_on_sim(
        lambda comm, x: comm.allreduce(x), channel=lambda x, source, dest, step: x + dest
    )
    assert len(np.unique(history.state["r"], axis=0)) == N


def weigh_neighbors(comm, x):
    rows = np.vstack([x, comm.neighbor_allgather(x)])
    weights = np.exp(-np.linalg.norm(rows - x, axis=1))
    sent = comm.neighbor_allgather(x)
    sent *= 0.5
    received = comm.neighbor_alltoall(sent - x).sum(axis=0)
    return weights @ rows / weights.sum() + (weights[:, None] * rows).max(axis=0) + received


def test_edge_arrays_of_an_irregular_graph_need_no_loop_over_the_ranks(monkeypatch):
    loops = count_calls(monkeypatch, _values, "list_by_rank")
    check_as_on_sim(weigh_neighbors)
    assert not loops


def test_large_edge_arrays_give_the_same_bits():
    x0 = np.random.default_rng(0).normal(size=(N, _ragged.LARGEST))
    check_as_on_sim(weigh_neighbors, x0=x0)


def test_edge_arrays_resume_bitwise():
    class Admm(Algorithm):
        def init(self, comm, x, grad):
            z = comm.neighbor_allgather(x)
            return State(x=x, z=z, same=z)

        def step(self, comm, s, grad):
            z = s.z
            z -= 0.1 * comm.neighbor_alltoall(z - s.x)
            return State(x=s.same.mean(axis=0), z=z, same=s.same)

    options = {"topology": IRREGULAR, "x0": X0}
    whole = dectool.solve(Admm(), steps=6, backend="sim", **options)
    half = dectool.solve(Admm(), steps=3, **options)
    rest = dectool.solve(Admm(), steps=6, resume=half, topology=IRREGULAR)
    np.testing.assert_equal(rest.state, whole.state)


A = np.random.default_rng(0).normal(size=(40, 5))
PROBLEMS = {
    "least squares": lambda: problems.LeastSquares(A, A[:, 0] ** 3, n=4, l2=0.1),
    "logistic": lambda: problems.LogisticRegression(A, np.sign(A[:, 0]), n=4, l2=0.1),
    "quadratic": lambda: problems.Quadratic(h=np.tile(A.T @ A, (4, 1, 1)), b=A[:4]),
}


@pytest.mark.parametrize("name", PROBLEMS)
def test_a_run_does_not_compute_the_spectra_of_the_ranks(name, monkeypatch):
    problem = PROBLEMS[name]()
    calls = count_calls(monkeypatch, type(problem), "_curvature")
    history = dectool.solve(dectool.algorithms.DGD(1e-3), problem, steps=2)
    assert np.isfinite(history.last["gap"])
    assert not calls


def test_a_step_with_messages_gets_no_advice_that_cannot_vectorize_it():
    def pass_on(comm, x):
        for _ in comm.neighbor_allgather(x):
            x = x + 1
        return comm.sendrecv(x, (comm.rank + 1) % N, (comm.rank - 1) % N)

    reason = solve(pass_on).about["fallback"]
    assert "loops over a different number" in reason
    assert "To vectorize" not in reason


def test_a_pairing_that_recurs_keeps_its_own_weights_and_peers():
    def program(comm):
        x = np.arange(4.0)[:, None]
        near, far = np.array([1, 0, 3, 2]), np.array([2, 3, 0, 1])
        calls = [(near, 0.5, 0.5), (far, 0.5, 0.5), (near, 0.0, 1.0), (near, 0.5, 0.5)]
        return np.hstack([comm.pair_gossip(x, *call) for call in calls])

    found = np.array(dectool.run(program, 4, backend="stacked").values)
    expected = [[0.5, 0.5, 2.5, 2.5], [1, 2, 1, 2], [1, 0, 3, 2], [0.5, 0.5, 2.5, 2.5]]
    np.testing.assert_array_equal(found.reshape(4, 4).T, expected)
