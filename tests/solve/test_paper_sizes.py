"""What keeps large runs fast and small changes no result."""

import pickle
import tracemalloc
import warnings
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from scipy import sparse

import dectool
from dectool import algorithms, problems, sim, theory, topology
from dectool._solve import _run
from dectool._solve.arguments import _record_interval
from dectool._user_code.hashing._hashing import Hasher, list_parts
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError
from dectool.problems import _memory
from dectool.problems._arrays import Casts
from dectool.problems.objectives._features import Dense, Sparse
from dectool.problems.objectives._shards import Shards

RING = topology.ring(5)
RNG = np.random.default_rng(0)
A = RNG.normal(size=(40, 3)) * (RNG.random((40, 3)) < 0.7)
Y = np.arange(40) % 2
PARTS = np.split(RNG.permutation(40), [3, 25, 25, 28])  # 3, 22, 0, 3 and 12 samples
PROBLEM = problems.LogisticRegression(A, Y, partition=PARTS, l2=0.1, allow_empty=True)


def assert_same_run(found, expected):
    np.testing.assert_array_equal(found.x, expected.x)
    for name, column in expected.records.items():
        np.testing.assert_array_equal(found[name], column, err_msg=name)
    assert found.faults == expected.faults


# -- records ---------------------------------------------------------------------------------------

LONG = {"steps": 400, "batch_size": 1, "optimum": False}
MANY = problems.LeastSquares(np.ones((200, 1)), np.ones(200), n=5)


@pytest.fixture
def short_runs_are_long(monkeypatch):
    monkeypatch.setattr(_record_interval, "_LEAST_SAMPLES", 1000)


def descend(method, seed, lr, problem=MANY, **options):
    return dectool.solve(method(lr), problem, seed=seed, **LONG | options)


@pytest.mark.usefixtures("short_runs_are_long")
def test_costly_records_warn_before_the_first_step():
    seen = []
    with pytest.raises(RuntimeWarning, match=r"5 samples.*all 200.*record_every=2,"):
        descend(algorithms.ATC, 0, 0.1, metrics={"seen": seen.append})
    assert not seen
    with pytest.raises(RuntimeWarning, match="record_every=2,"):
        descend(algorithms.GTSAGA, 0, 0.1, batch_size=None)
    with pytest.warns(RuntimeWarning, match="record_every=2,") as caught:
        dectool.compare(
            [algorithms.ATC(0.1)], MANY, topologies=[RING], seeds=[0, 1], processes=1, **LONG
        )
    assert len(caught) == 1


@pytest.mark.usefixtures("short_runs_are_long")
@pytest.mark.parametrize(
    "options",
    [{"record_every": 1}, {"batch_size": 8}, {"steps": 300}, {"metrics": {"distance": np.sum}}],
)
def test_other_runs_do_not_warn(options):
    history = descend(algorithms.ATC, 0, 0.1, **options)
    assert len(history) == history.step + 1


@pytest.mark.parametrize("processes", [1, 2])
def test_a_study_warns_once_without_waiting_for_a_run(processes):
    def experiment(method, seed, lr):
        large = problems.LeastSquares(np.ones((5000, 1)), np.ones(5000), n=5)
        return descend(method, seed, lr, large, steps=5000, stop=lambda record: 1 / 0)

    grid = {algorithms.ATC: {"lr": [0.1, 0.2]}}
    with (
        pytest.warns(RuntimeWarning, match="every=25,") as caught,
        pytest.raises(Exception, match="zero"),
    ):
        dectool.study(experiment, grid, processes=processes)
    assert len(caught) == 1


# -- shards ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("convert", [np.asarray, sparse.csr_array])
@pytest.mark.parametrize(
    "kind", [problems.LeastSquares, problems.LogisticRegression, problems.SoftmaxRegression]
)
def test_a_rank_has_the_same_bits_alone_and_among_unequal_shards(kind, convert):
    problem = kind(convert(A), Y, partition=PARTS, l2=0.1, bias=True, allow_empty=True)
    X = RNG.normal(size=(5, *problem.shape))
    for method in (problem.value, problem.grad, problem.hessian):
        alone = np.array([method(x, rank) for rank, x in enumerate(X)])
        for ranks in (problem.ranks, np.array([4, 0, 3, 4])):
            np.testing.assert_array_equal(method(X[ranks], ranks), alone[ranks])
    one = kind(A[PARTS[1]], Y[PARTS[1]], n=1, l2=0.1, bias=True)
    np.testing.assert_allclose(problem.grad(X[1], 1), one.grad(X[1], 0), rtol=1e-13)
    np.testing.assert_array_equal(problem.grad(X[2], 2), 0.1 * X[2])


def test_a_table_of_gradients_may_be_empty():
    problem = problems.LeastSquares(sparse.csr_array(A), Y, partition=PARTS, allow_empty=True)
    found, expected = (
        dectool.solve(algorithms.GTSAGA(0.1), problem, steps=2, optimum=False, backend=backend)
        for backend in ("sim", "stacked")
    )
    assert_same_run(found, expected)


def test_unequal_shards_are_stored_once():
    features = RNG.normal(size=(3000, 100))
    parts = np.split(np.arange(3000), np.arange(1, 50) * 10)
    tracemalloc.start()
    problem = problems.LogisticRegression(
        features, np.arange(3000) % 2, partition=parts, l2=0.1, bias=True
    )
    assert problem.L_max > problem.L
    Hasher(list_parts, None).digest(problem)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 3 * features.nbytes
    assert len(pickle.dumps(problem)) < 1.1 * features.nbytes


@pytest.mark.parametrize("convert", [np.asarray, sparse.csr_array])
def test_padded_shards_of_version_06_load_and_have_the_same_key(convert):
    problem = problems.LeastSquares(convert(A), Y, partition=PARTS, allow_empty=True)
    counts = np.array([*map(len, PARTS)])
    rows, targets, weights = np.zeros((5, 22, 3)), np.zeros((5, 22)), np.zeros((5, 22))
    for rank, part in enumerate(PARTS):
        own = rank, slice(len(part))
        rows[own], targets[own], weights[own] = A[part], Y[part], 1 / max(len(part), 1)
    padded = Dense(rows) if convert is np.asarray else Sparse(convert(rows.reshape(-1, 3)), 5)
    state = {"counts": counts, "_data": Casts(padded, targets, weights, np.minimum(counts, 1.0))}
    digest = Hasher(list_parts, None).digest
    assert digest(problem._shards._describe_state()) == digest(state)
    X = RNG.normal(size=(5, 3))
    expected = problem.grad(X, problem.ranks)
    problem._shards = Shards.__new__(Shards)
    problem._shards.__setstate__(state)
    np.testing.assert_array_equal(problem.grad(X, problem.ranks), expected)


# -- lost messages ---------------------------------------------------------------------------------

OPERATIONS = {
    "average": lambda comm, x: comm.neighbor_allreduce(x),
    "tuple": lambda comm, x: sum(comm.neighbor_allreduce((x / 2, x / 2))),
    "non-blocking": lambda comm, x: comm.ineighbor_allreduce(x).wait(),
    "float32": lambda comm, x: comm.neighbor_allreduce(x.astype(np.float32)).astype(float),
    "gather": lambda comm, x: comm.neighbor_allgather(x, RING).mean(axis=0),
    "other graph": lambda comm, x: comm.neighbor_allreduce(x, STAR),
    "all-reduce": lambda comm, x: comm.allreduce(x),
    "broadcast": lambda comm, x: comm.broadcast(x, 1),
}
STAR = topology.star(5)


@dataclass(frozen=True)
class Generated(Algorithm):
    names: tuple

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        x = s.x
        for name in self.names:
            x = OPERATIONS[name](comm, x - 0.1 * grad(x))
        return State(x=x)


def run_both(algorithm, **options):
    """Return a run with losses, and the same with simulated events."""
    options = {"topology": RING, "steps": 6, "backend": "sim", "missing": "self", **options}
    found = dectool.solve(algorithm, PROBLEM, **options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_run, "find_losses", lambda *args: None)
        expected = dectool.solve(algorithm, PROBLEM, **options)
    assert expected.about["execution"] == "per rank"
    return found, expected


LOSSES = st.builds(
    sim.MessageLoss,
    st.sampled_from([0.0, 0.2, 0.7, 1.0]),
    source=st.sampled_from([None, 0]),
    both=st.booleans(),
)


@settings(max_examples=25, deadline=None, derandomize=True)
@given(
    names=st.lists(st.sampled_from([*OPERATIONS]), min_size=1, max_size=3),
    faults=st.lists(LOSSES, min_size=1, max_size=2),
    graphs=st.sampled_from([RING, topology.one_peer_exponential(5), topology.random_pair(RING)]),
    network=st.sampled_from([None, sim.AlphaBeta(0.01, 1e3)]),
    compute=st.sampled_from([None, sim.Exponential(0.1)]),
    detection=st.sampled_from([0.0, 0.3]),
    seed=st.integers(0, 99),
)
def test_generated_steps_under_generated_losses_equal_the_event_simulation(
    names, graphs, **options
):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*not connect")
        found, expected = run_both(Generated(tuple(names)), topology=graphs, **options)
    assert found.about["execution"] == "batched"
    assert_same_run(found, expected)


@dataclass(frozen=True)
class WithPolicy(Algorithm):
    policy: str

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x - 0.1 * grad(s.x), missing=self.policy))


@pytest.mark.parametrize(
    ("algorithm", "path"),
    [
        (algorithms.DIGing(0.1), "vectorized"),
        (algorithms.EXTRA(0.1), "vectorized"),
        (algorithms.RobustPushSum(), "vectorized"),
        (WithPolicy("self"), "batched"),
        (WithPolicy("renormalize"), "per rank"),
    ],
)
def test_losses_keep_a_step_vectorized_under_their_policy(algorithm, path):
    options = {"faults": [sim.MessageLoss(0.3)], "network": sim.AlphaBeta(0.01, 1e3)}
    found, expected = run_both(algorithm, x0=RNG.normal(size=(5, 3)), **options)
    assert (found.about["backend"], found.about["execution"]) == ("sim", path)
    assert found.faults.lost
    assert_same_run(found, expected)


# -- steps that run rank by rank -------------------------------------------------------------------


@dataclass(frozen=True)
class Loopless(Algorithm):
    skips: bool

    def init(self, comm, x, grad):
        return State(x=x, w=x, full=grad.per_sample(x).sum(axis=0) / max(grad.samples, 1))

    def step(self, comm, s, grad):
        w, full, v = s.w, s.full, s.full
        if refreshes := comm.rng("coin").random() < 0.3:
            w, full = s.x, grad.full(s.x) + 0 * grad.value(s.x)
        if not (refreshes and self.skips):
            batch = grad.sample()
            v = grad(s.x, batch) - grad(w, batch) + full
        return State(x=comm.neighbor_allreduce(s.x - 0.1 * v), w=w, full=full)


@pytest.mark.filterwarnings("ignore:Loopless on")
@pytest.mark.parametrize("compute", [None, sim.Exponential(0.1)])
@pytest.mark.parametrize("skips", [False, True])
def test_ranks_share_their_minibatches_while_they_draw_alike(skips, compute, monkeypatch):
    noisy = PROBLEM.with_noise(0.1)
    options = {"topology": RING, "steps": 12, "batch_size": 2, "compute": compute}
    expected = dectool.solve(Loopless(skips), noisy, backend="sim", **options)
    sizes, draw = [], Shards.draw
    monkeypatch.setattr(Shards, "draw", lambda *args: sizes.append(args[2].shape) or draw(*args))
    found = dectool.solve(Loopless(skips), noisy, **options)
    assert found.about["execution"] == "lockstep"
    assert_same_run(found, expected)
    assert ((1, 2) in sizes) == skips


# -- memory ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_what_does_not_fit_is_refused_with_its_size(backend, monkeypatch):
    wide = problems.LeastSquares(sparse.eye_array(500, 20_000), np.ones(500), n=5, l2=0.1)
    monkeypatch.setattr(_memory, "memory_limit", lambda: 10**8)
    with pytest.raises(ArgumentError, match=r"500 samples, of 20,000 variables.*GTSARAH"):
        dectool.solve(algorithms.GTSAGA(0.1), wide, steps=1, optimum=False, backend=backend)
    with pytest.raises(ArgumentError, match=r"100,000 state variables would take 320\.0 GB"):
        theory.iteration(algorithms.ATC(0.1), wide, RING)
