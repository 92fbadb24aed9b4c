"""The seeds of a comparison run together, each with the results and warnings of its own run."""

import gc

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._studies import _groups, _joint_run
from dectool.algorithms import Algorithm, Needs, State
from dectool.communicator.imperfect._inbox import Inbox
from dectool.problems.objectives._batched_loss import BatchedFunction
from tests.solving import ALL
from tests.studies.generated_trials import NETWORKS, check, check_generated, compare, create_problem

RING = topology.ring(4)
VALUES = np.arange(4.0)[:, None]
GOSSIP = algorithms.Gossip()
QUICK = 1, 3, 38
"""Idle ranks, branches, draws, the user's functions, and steps without edges."""


@pytest.fixture
def sizes(monkeypatch):
    """The number of members of each joint run."""
    counted = []

    def create(members):
        counted.append(len(members))
        return _joint_run.JointRun(members)

    monkeypatch.setattr(_groups, "JointRun", create)
    return counted


@pytest.mark.parametrize("seed", QUICK)
def test_generated_trials_join_and_equal_separate_runs(seed):
    assert check_generated(seed)[1] == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", [seed for seed in range(126) if seed not in QUICK])
def test_further_generated_trials_equal_separate_runs(seed):
    check_generated(seed)


def test_a_member_has_the_bits_of_solve_with_its_seed():
    runs, _, solves = compare(
        GOSSIP, None, topologies=[topology.random_pair(RING)], x0=VALUES, seeds=[3, 5, 8], steps=6
    )
    graphs = topology.random_pair(RING, seed=8)
    alone = dectool.solve(GOSSIP, topology=graphs, x0=VALUES, steps=6, backend="sim")
    np.testing.assert_equal(dict(runs[2].records), dict(alone.records))
    assert solves == 1


def test_only_the_seeds_whose_graphs_stay_apart_warn():
    halves = topology.from_matrix(np.kron(np.eye(2), np.full((2, 2), 0.5)), require_connected=False)
    graphs = topology.random_choice([RING, halves], [0.02, 0.98])
    firsts = [
        next(k for k in range(999) if graphs._with_seed(seed).at(k) is RING) for seed in range(30)
    ]
    early = [seed for seed, k in enumerate(firsts) if k < 82][:2]
    late = next(seed for seed, k in enumerate(firsts) if k >= 82)
    options = {"topologies": [graphs], "x0": VALUES, "steps": 82, "record_every": 82}
    _, warned, _ = check(GOSSIP, None, seeds=[*early, late], **options)
    assert any("disconnected" in text for text in warned)


def test_only_the_seeds_whose_first_graph_is_unfit_are_refused():
    graphs = topology.random_choice([RING, topology.star(4, weights="uniform")], [0.7, 0.3])
    runs, _, _ = check(GOSSIP, None, topologies=[graphs], x0=VALUES, seeds=6, steps=1)
    assert runs[0].status == "completed"
    assert "refused" in {run.status for run in runs}


def test_equal_runs_on_their_own_networks_get_no_advice():
    network = topology.imperfect(RING, receive="newest", loss=1e-9)
    _, warned, solves = check(GOSSIP, None, topologies=[network], x0=VALUES, seeds=3, steps=2)
    assert (warned, solves) == ([], 1)


def test_the_networks_of_a_function_of_n_join():
    def create(n):
        return topology.imperfect(topology.ring(n), receive="self", loss=0.5)

    problem = problems.Averaging(VALUES)
    assert check(GOSSIP, problem, topologies=[create], seeds=3, steps=2)[2] == 1


class Follow(Algorithm):
    needs = Needs("row stochastic")

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x) + comm.rng("noise").normal(size=1))


def test_the_followers_of_a_leader_join():
    chain = topology.from_matrix([[1, 0, 0], [0.5, 0.5, 0], [0, 0.5, 0.5]])
    assert check(Follow(), None, topologies=[chain], x0=np.zeros(1), seeds=3, steps=5)[2] == 1


def test_an_array_after_the_stop_leaves_a_column_of_numbers():
    metrics = {"late": lambda X: X if np.ptp(X) < 0.7 else np.nan}
    options = {"x0": VALUES, "metrics": metrics, "stop": {"consensus_error": 1.0}}
    runs, _, solves = check(
        GOSSIP, None, topologies=[topology.random_pair(RING)], seeds=4, steps=30, **options
    )
    assert 1 in {run.records["late"].ndim for run in runs[1:]}
    assert solves == 1


@pytest.mark.parametrize(
    "options",
    [
        {"topologies": [topology.imperfect(RING, receive="sum", delay=range(20))]},
        {"topologies": [RING], "metrics": {"large": lambda X: np.zeros((4, 80))}},
    ],
    ids=["messages", "arrays"],
)
def test_groups_of_seeds_bound_the_memory(options, sizes, monkeypatch):
    monkeypatch.setattr(_groups, "_DATA", 4000)
    check(Follow(), None, x0=VALUES, seeds=9, steps=2, **options)
    assert sizes == [3, 3, 3]


def test_the_calls_of_the_users_functions_do_not_grow_with_seeds_or_records(monkeypatch):
    rows = []
    call = BatchedFunction.call
    monkeypatch.setattr(
        BatchedFunction, "call", lambda self, X, given: rows.append(X.shape) or call(self, X, given)
    )
    problem = create_problem("functions", np.random.default_rng(0))
    compare(algorithms.DGD(0.1), problem, seeds=5, steps=7, batch_size=2)
    assert rows.count((5 * 6, 1, 3)) == 7  # the gradients of all members in a step
    assert rows.count((6 * 8, 1, 3)) == 2 * (1 + 5)  # the loss and its gradient at all records


@pytest.mark.slow
@pytest.mark.parametrize("network", ["newest", "sum", "matching"])
@pytest.mark.parametrize("name", ALL)
def test_built_in_algorithms_equal_separate_runs(name, network):
    problem = create_problem("exact", np.random.default_rng(0))
    options = {"x0": np.ones(3, np.float32), "steps": 4}
    check(ALL[name], problem, topologies=[NETWORKS[network]()], seeds=3, **options)


def test_a_group_frees_its_messages_without_the_garbage_collector():
    network = topology.imperfect(RING, receive="newest", delay=range(3), active=0.5)
    gc.collect()
    gc.disable()
    try:
        before = sum(type(value) is Inbox for value in gc.get_objects())
        compare(GOSSIP, None, topologies=[network], x0=VALUES, seeds=3, steps=2)
        after = sum(type(value) is Inbox for value in gc.get_objects())
    finally:
        gc.enable()
    assert after - before <= 1  # that of the first run, which is an ordinary solve
