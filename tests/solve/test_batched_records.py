"""The default metrics, which solve computes for many records at once."""

import tracemalloc
from dataclasses import dataclass
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems, sim
from dectool._solve.records import _meter
from dectool.metrics import measure
from tests.solving import same_records

N = 9
"""From eight terms on, the order of NumPy's sums depends on the layout."""
RNG = np.random.default_rng(0)
A, Y = RNG.normal(size=(50, 3)), RNG.integers(3, size=50)
FULL = RNG.normal(size=(N, 3, 3))


class Norm(problems.Regularizer):
    """Written for one point."""

    def value(self, X):
        return np.reshape(0.1 * np.sum(X * X), X.shape[:-1])

    def prox(self, V, step):
        return V / (1.0 + 0.2 * step)


def logistic(features=A):
    return problems.LogisticRegression(features, Y > 0, n=N, l2=0.1)


PROBLEMS = {
    "diagonal": lambda: problems.Quadratic.random(N, 3),
    "full": lambda: problems.Quadratic(FULL @ FULL.swapaxes(1, 2) / 9, FULL[:, 0]),
    "scalars": lambda: problems.Averaging(A[:N, 0]),
    "matrices": lambda: problems.Averaging(FULL),
    "least squares": lambda: problems.LeastSquares(A, Y, n=N),
    "logistic": logistic,
    "sparse": lambda: logistic(sparse.csr_array(A * (A > 0))),
    "softmax": lambda: problems.SoftmaxRegression(A, Y, n=N, l2=0.1),
    "lasso": lambda: problems.Composite(logistic(), problems.L1(0.01)),
    "own regularizer": lambda: problems.Composite(logistic(), Norm()),
    "penalty": lambda: logistic().with_penalty(0.1),
    "noise": lambda: logistic().with_noise(0.1),
    "among": lambda: problems.Among(problems.LeastSquares(A[:, :1], Y, n=N + 2), range(N)),
}


@pytest.mark.parametrize("name", PROBLEMS)
def test_a_record_is_bitwise_that_of_its_iterates_alone(name):
    problem, seen = PROBLEMS[name](), []
    metrics = {"seen": lambda X: seen.append(X.reshape(N, -1)) or 0.0}
    history = dectool.solve(algorithms.NIDS(0.1), problem, steps=12, metrics=metrics)
    for k, X in enumerate(seen):
        alone = measure(problem, X, seen[k - 1] if k else None)
        np.testing.assert_equal({column: history[column][k] for column in alone}, alone)


@pytest.mark.parametrize("among", [None, range(1, N)])
def test_records_do_not_depend_on_the_batches(among, monkeypatch, tmp_path):
    def run(steps=14, **options):
        return dectool.solve(algorithms.NIDS(0.1), logistic(), steps=steps, among=among, **options)

    whole = run()
    same_records(whole, run(stop=lambda record: record["gap"] < 0.0))
    same_records(whole, run(resume=run(steps=5)))
    same_records(whole, run(checkpoint=tmp_path, checkpoint_every=6))
    monkeypatch.setattr(_meter, "_RECORDS", 4)
    same_records(whole, run(backend="sim"))


@pytest.mark.parametrize(("d", "batches"), [(2, [21]), (1000, [8, 8, 5]), (9000, [1] * 21)])
def test_a_batch_is_small_in_memory(d, batches, monkeypatch):
    found, measure_batch = [], _meter._measure_spread

    def counted(X, *args, **options):
        found.append(len(X))
        return measure_batch(X, *args, **options)

    monkeypatch.setattr(_meter, "_measure_spread", counted)
    dectool.solve(algorithms.DGD(0.05), problems.Quadratic.random(4, d), steps=20)
    assert found == batches


@pytest.mark.slow
def test_the_memory_of_a_million_variables_does_not_grow_with_the_records():
    problem = problems.Averaging(np.ones((2, 10**6)))
    tracemalloc.start()
    try:
        dectool.solve(algorithms.Gossip(), problem, steps=30)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 14 * 16e6  # copies of the iterates


@pytest.mark.parametrize("name", ["least squares", "logistic"])
def test_tiles_give_the_objective_and_its_gradient(name):
    features = RNG.normal(size=(2100, 3))  # three products
    kind = problems.LeastSquares if name == "least squares" else problems.LogisticRegression
    problem = kind(features, np.sign(features[:, 0]), n=N, l2=0.1)
    points = RNG.normal(size=(11, 3)) * np.geomspace(0.01, 1000, 11)[:, None]
    values, gradients = problem._value_and_gradient(points[None])
    np.testing.assert_allclose(values[0], problem.objective(points), 1e-13)
    np.testing.assert_allclose(gradients[0], problem.gradient(points), 1e-12)


@dataclass(frozen=True)
class Late(algorithms.Algorithm):
    """Descends with momentum, in place, until something happens within a block of records."""

    event: str = ""

    def init(self, comm, x, grad):
        return algorithms.State(x=x, m=np.zeros_like(x))

    def step(self, comm, s, grad):
        m = s.m
        m += 0.5 * (grad(s.x) - m)
        x = comm.neighbor_allreduce(s.x - 0.05 * m)
        if grad.step == 17 and "draws" in self.event:
            x = x + np.random.normal()  # noqa: NPY002
        if grad.step == 20 and "branches" in self.event and comm.rank == 1:
            x = 2 * x
        if grad.step == 20 and "overflows" in self.event:
            x = x * np.inf
        if grad.step == 20 and "is interrupted" in self.event:
            raise KeyboardInterrupt
        return s.replace(x=x)


def solve_late(event="", problem=None, **options):
    options = {"steps": 30, "compute": sim.Exponential(1.0), **options}
    return dectool.solve(Late(event), problem or problems.Quadratic.random(3, 2), **options)


@pytest.mark.filterwarnings("ignore:Late:RuntimeWarning")
@pytest.mark.parametrize("metrics", [None, {"largest": np.max}], ids=["default", "own"])
@pytest.mark.parametrize("event", ["draws", "branches", "draws, branches", "overflows"])
def test_an_event_within_a_block_gives_the_records_of_sim(event, metrics):
    ours, theirs = (solve_late(event, metrics=metrics, backend=b) for b in ("stacked", "sim"))
    same_records(ours, theirs)
    np.testing.assert_equal((ours.status, ours.state), (theirs.status, theirs.state))


@pytest.mark.parametrize(("event", "kept"), [("is interrupted", 20), ("draws, is interrupted", 11)])
def test_an_interrupt_keeps_the_block_unless_ranks_have_shared_a_draw(event, kept):
    with pytest.raises(KeyboardInterrupt) as raised:
        solve_late(event)
    expected = solve_late(steps=kept)
    same_records(raised.value.history, expected)
    np.testing.assert_array_equal(raised.value.history.x, expected.x)


@pytest.mark.parametrize("name", ["diagonal", "noise", "logistic"])
@pytest.mark.parametrize("metric", ["distance", "gap", "change", "grad_norm", "own"])
def test_a_run_stops_exactly_at_its_threshold_with_its_whole_state(name, metric):
    problem = PROBLEMS[name]()
    options = {"metrics": {"own": lambda X: -np.abs(X).sum()} if metric == "own" else None}
    whole = solve_late("", problem, **options)
    limits = {metric: whole[metric][20].item()}
    stopped = solve_late("", problem, stop=limits, **options)
    assert (stopped.status, stopped.step) == ("stopped", whole.first(**limits)["step"])
    np.testing.assert_equal(solve_late("", problem, resume=stopped, **options).state, whole.state)


def test_a_record_has_the_data_of_its_step_if_a_metric_replaces_them():
    targets = np.zeros((4, 1))

    def advance(X):
        targets[:] += 1.0
        return 0.0

    problem = problems.from_functions(
        lambda x, t: (x - t) @ (x - t), list(targets), shape=1, grad=lambda x, t: 2 * (x - t)
    )
    history = dectool.solve(algorithms.Gossip(), problem, steps=20, metrics={"advance": advance})
    np.testing.assert_array_equal(history["objective"], np.arange(21) ** 2)


@pytest.mark.parametrize("limit", [{"grad_norm": 1e-4}, {"gap": 1e-8}])
def test_records_far_from_a_limit_share_their_pass_over_the_data(limit, monkeypatch):
    rng = np.random.default_rng(0)
    problem = problems.LogisticRegression(
        rng.normal(size=(60, 3)), rng.choice([-1, 1], 60), n=3, l2=1.0
    )
    if not problem._takes_tiles:
        pytest.skip("this BLAS rounds the rows of a product differently")
    ((name, most),) = limit.items()
    solve = partial(dectool.solve, algorithms.DIGing(0.1), problem, steps=200)
    expected = solve(stop=lambda record: record[name] <= most)
    passes = Mock(wraps=_meter._measure_means)
    monkeypatch.setattr(_meter, "_measure_means", passes)
    history = solve(stop=limit)
    assert history.status == "stopped"
    np.testing.assert_array_equal(history[name], expected[name])
    assert passes.call_count < len(history) / 3
