"""The default metrics, which solve computes for many records at once."""

import numpy as np
import pytest
from scipy import sparse

import dectool
from dectool import algorithms, problems
from dectool._experiments.solving import _meter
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
