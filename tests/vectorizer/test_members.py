"""Each member of the communicator is described once, and its imitations follow that."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import compression, problems, sim, topology
from dectool._studies._joint_run import JointRun
from dectool.algorithms import Algorithm, State
from dectool.communicator import _members as members
from dectool.errors import ContractError
from tests.solving import same_bits, same_records

pytestmark = pytest.mark.usefixtures("_always_groups")

N = 8
GRAPH = topology.erdos_renyi(N, 0.4, seed=1)
START = np.random.default_rng(0).normal(size=(N, N))
TIMED = {
    "network": sim.AlphaBeta(latency=1e-3, bandwidth=1e6, port="parallel"),
    "ranks_per_node": 2,
}
NODES = topology.ring(N // 2)
PROBLEM = problems.LeastSquares(np.tile(START, (3, 1)), np.arange(3.0 * N), n=N, l2=0.1)


@dataclass(frozen=True)
class Applies(Algorithm):
    update: Any
    lr: float = 0.5

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=np.tanh(s.x + self.lr * self.update(comm, s.x, grad)))


def solve(update, **options):
    options = {"topology": GRAPH, "x0": START, "steps": 3, **options}
    return dectool.solve(Applies(update), PROBLEM, **options)


def check(update, **options):
    found = solve(update, **options)
    expected = solve(update, backend="sim", **options)
    same_bits(found, expected)
    same_records(found, expected)
    return found.about["execution"]


def edges(comm, x):
    return comm.neighbor_allgather(x) - 2 * x


CALLS = {
    "neighbor_allreduce": lambda comm, x: comm.neighbor_allreduce(x, GRAPH, missing="self"),
    "neighbor_allgather": lambda comm, x: comm.neighbor_allgather(x).sum(axis=0),
    "neighbor_alltoall": lambda comm, x: comm.neighbor_alltoall(edges(comm, x)).max(axis=0),
    "hierarchical_neighbor_allreduce": lambda comm, x: comm.hierarchical_neighbor_allreduce(
        x, NODES
    ),
    "allreduce": lambda comm, x: comm.allreduce(x, "sum", "ring"),
    "broadcast": lambda comm, x: comm.broadcast(x, 3),
    "allgather": lambda comm, x: comm.allgather(x)[1],
    "alltoall": lambda comm, x: comm.alltoall(x),
    "reduce_scatter": lambda comm, x: comm.reduce_scatter(x) * comm.reduce_scatter(np.outer(x, x)),
    "laplacian": lambda comm, x: comm.laplacian(x, GRAPH, missing="self"),
    "mix": lambda comm, x: comm.mix(edges(comm, x), GRAPH, x) + comm.mix(edges(comm, x)),
    "ineighbor_allreduce": lambda comm, x: comm.ineighbor_allreduce(x).wait(),
    "ineighbor_allgather": lambda comm, x: comm.ineighbor_allgather(x).wait()[0],
    "ineighbor_alltoall": lambda comm, x: comm.ineighbor_alltoall(
        edges(comm, x), compressor=compression.RandomK(3)
    ).wait()[-1],
    "ihierarchical_neighbor_allreduce": lambda comm, x: comm.ihierarchical_neighbor_allreduce(
        x, NODES
    ).wait(),
    "iallreduce": lambda comm, x: comm.iallreduce(x, op="max").wait(),
    "ibroadcast": lambda comm, x: comm.ibroadcast(x, root=2).wait(),
    "iallgather": lambda comm, x: comm.iallgather(x).wait()[2],
    "ialltoall": lambda comm, x: comm.ialltoall(x).wait(),
    "ireduce_scatter": lambda comm, x: comm.ireduce_scatter(x, "sum").wait() * x,
}


def test_each_member_is_vectorized_or_has_a_reason():
    kinds = (members.OPERATIONS, members.SAME_ON_ALL_RANKS, members.LOCAL, members.NOT_VECTORIZED)
    public = [name for name in dir(dectool.Communicator) if not name.startswith("_")]
    assert sorted(name for kind in kinds for name in kind) == public
    assert all(members.NOT_VECTORIZED.values())
    assert CALLS.keys() == members.OPERATIONS.keys()


@pytest.mark.parametrize("name", CALLS)
def test_an_operation_equals_the_simulator_on_each_path(name):
    call = CALLS[name]

    def after_branch(comm, x, grad):
        return call(comm, x if x[0] > 0 else -x)

    def with_effect(comm, x, grad):
        return after_branch(comm, x, print(end=""))

    assert check(lambda comm, x, grad: call(comm, x), **TIMED) == "batched"
    assert check(after_branch, **TIMED) == "batched"
    assert check(with_effect, **TIMED) == "lockstep"


@pytest.mark.parametrize("name", [name for name in CALLS if "hierarchical" not in name])
def test_runs_are_joined_if_an_operation_keeps_them_apart(name, monkeypatch):
    joined = []
    run = JointRun.run
    monkeypatch.setattr(JointRun, "run", lambda self: run(self) or joined.append(self))
    call = CALLS[name]

    def update(comm, x, grad):
        return call(comm, x - 0.01 * grad(x))

    options = {"x0": START, "steps": 3, "batch_size": 2}
    runs = dectool.compare(
        [Applies(update)], PROBLEM, topologies=[GRAPH], seeds=3, processes=1, **options
    )
    assert bool(joined) == members.OPERATIONS[name].joins_runs
    for run in runs:
        expected = solve(update, seed=run.seed, backend="sim", **options)
        np.testing.assert_equal(dict(run.records), expected.records)


@pytest.mark.parametrize("name", ["mix", "neighbor_alltoall"])
def test_wrong_numbers_of_edge_rows_raise_although_their_total_fits(name):
    graph = topology.from_matrix(
        np.array([[2, 1, 1, 0], [1, 2, 1, 0], [1, 1, 1, 1], [0, 0, 1, 3]]) / 4
    )
    method = Applies(lambda comm, x, grad: getattr(comm, name)(np.stack([x, x])).sum())
    with pytest.raises(ContractError, match="one row for each"):
        dectool.solve(method, topology=graph, x0=np.ones(2), steps=1)


def exchange(comm, x, grad):
    neighbors = comm.topology.in_neighbors(comm.rank)
    got = comm.exchange({j: (j * x if j % 2 else {"x": x}) for j in neighbors}, neighbors)
    return sum(value if comm.rank % 2 else value["x"] for value in got.values()) - grad(x)


def weigh(comm, x, grad):
    weights = dict.fromkeys(comm.topology.in_neighbors(comm.rank), 0.1 + 0.1 * (grad.step % 2))
    factors = {j: 1 / (1 + j) for j in weights}
    first = comm.ineighbor_allreduce(x, self_weight=0.3, src_weights=weights, dst_weights=factors)
    x = x - 0.1 * grad(x)
    for j in weights:
        weights[j] *= 2
    return first.wait() + comm.neighbor_allreduce(x, GRAPH, self_weight=x[0], src_weights=weights)


def evaluate(comm, x, grad):
    print(end="")
    if comm.rank % 3:
        x = grad.prox(x, 1 + comm.rank) - 0.1 * grad(x, np.array([comm.rank % 2]))
    while grad.value(x, grad.sample(2)) > 200:
        x = x + 0.01 * grad.hessian(x)[0] * (grad.value(x) < 0) - 0.01 * grad(x, [0, 2])
        if comm.rng("end").random() < 0.5:
            break
    return x - 0.1 * grad(x) + grad.per_sample(x)[0]


@pytest.mark.parametrize("clock", ["ideal", "stragglers", "latency"])
@pytest.mark.parametrize("update", [exchange, weigh, evaluate])
def test_calls_of_single_ranks_need_events_only_for_a_network(update, clock):
    options = {"batch_size": 2, "compute": None if clock == "ideal" else sim.Exponential(0.1)}
    options |= TIMED if clock == "latency" else {}
    needs_events = update is exchange and clock == "latency"
    assert check(update, **options) == ("per rank" if needs_events else "lockstep")
