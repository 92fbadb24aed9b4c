"""The formulas of docs/reference/solve.md hold, and the main docstrings lead to the reference."""

import re
from pathlib import Path

import numpy as np
import pytest
from numpy.linalg import norm

import dectool
from dectool import algorithms, problems, sim, theory
from dectool.errors import ArgumentError
from dectool.metrics import KNOWN

PAGE = Path(__file__).parents[2] / "docs/reference/solve.md"
H, B, X0 = np.random.default_rng(0).uniform(1, 3, (3, 4, 3))
QUADRATIC = problems.Quadratic(h=H, b=B)
LASSO = problems.Composite(QUADRATIC, problems.L1(0.5))


class Descent(algorithms.Algorithm):
    def init(self, comm, x, grad):
        return algorithms.State(x=x, g=grad(x))

    def step(self, comm, s, grad):
        x = grad.prox_regularizer(comm.neighbor_allreduce(s.x) - 0.1 * s.g, 0.1)
        return algorithms.State(x=x, g=grad(x))


class ProximalDescent(Descent):
    composite = True


def objective(x):
    return x**2 @ H.mean(0) / 2 - x @ B.mean(0)


def list_nan(history):
    return {name for name, value in history.last.items() if np.isnan(value)}


def test_the_page_names_every_column():
    columns = PAGE.read_text(encoding="utf-8").partition("## Your own metrics")[0]
    assert set(re.findall(r'`"(\w+)"`', columns)) >= set(KNOWN)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_each_column_has_its_formula(backend):
    options = {"x0": X0, "metrics": {"x": lambda X: X}, "compute": sim.PerRank([1, 1, 5, 1])}
    history = dectool.solve(
        Descent(), QUADRATIC, steps=4, record_every=2, backend=backend, **options
    )
    X, k, optimum = history["x"], np.array([0, 2, 4]), B.sum(0) / H.sum(0)
    mean = X.mean(1)
    expected = {
        "objective": objective(mean),
        "gap": objective(mean) - objective(optimum),
        "grad_norm": norm(H.mean(0) * mean - B.mean(0), axis=1),
        "distance": norm(X - optimum, axis=(1, 2)),
        "consensus_error": norm(X - mean[:, None], axis=(1, 2)),
        "change": [np.nan, *norm(np.diff(X, axis=0), axis=(1, 2))],
        "worst_distance": norm(X - optimum, axis=2).max(1),
        "worst_rank": norm(X - optimum, axis=2).argmax(1),
        "alive": 4,
        "step": k,
        "time": 5 * (k + 1),
        "messages": 4 * 2 * k,
        "bytes": 4 * 2 * k * X0[0].nbytes,
        "gradients": 4 * (k + 1),
        "communication_rounds": k,
    }
    assert set(history.records) == {*expected, "x"}
    for name, values in expected.items():
        np.testing.assert_allclose(history[name], values, rtol=1e-12, err_msg=name)


def test_a_dataset_counts_samples_and_is_measured_whole():
    A, y = np.vstack([H, B, X0]), np.arange(12.0)
    history = dectool.solve(Descent(), problems.LeastSquares(A, y, n=4), steps=1, batch_size=2)
    assert list(history["gradients"]) == [8, 16]
    assert history.last["grad_norm"] == pytest.approx(norm((A @ history.x.mean(0) - y) @ A / 12))


def test_a_regularizer_counts_in_the_objective_and_the_gradient_mapping():
    history = dectool.solve(ProximalDescent(), LASSO, steps=1, x0=X0 - 2)
    x, L = history.x.mean(0), LASSO.L
    v = x - (H.mean(0) * x - B.mean(0)) / L
    proximal = np.sign(v) * np.maximum(abs(v) - 0.5 / L, 0)
    assert history.last["objective"] == pytest.approx(objective(x) + 0.5 * norm(x, 1))
    assert history.last["grad_norm"] == pytest.approx(L * norm(x - proximal))


def test_an_own_proximal_method_is_told_of_the_declaration():
    with pytest.raises(ArgumentError, match=r"grad\.prox_regularizer.*composite = True"):
        dectool.solve(Descent(), LASSO, steps=1)


def test_columns_without_an_optimum_are_nan():
    unknown = dectool.solve(Descent(), QUADRATIC, steps=1, x0=X0, optimum=False)
    assert list_nan(unknown) == {"gap", "distance", "worst_distance"}
    assert unknown["worst_rank"][0] == norm(X0 - X0.mean(0), axis=1).argmax()
    own = dectool.solve(Descent(), QUADRATIC, steps=1, metrics={"distance": norm})
    assert list_nan(own) == {"gap", "worst_distance", "grad_norm", "objective"}


@pytest.mark.slow
def test_the_accuracy_is_that_of_the_mean_model_on_the_test_set():
    import torch

    inputs = torch.randn(80, 3, generator=torch.Generator().manual_seed(0))
    labels = inputs.argmax(1)
    train, test = (inputs[:16], labels[:16]), (inputs[16:], labels[16:])
    problem = problems.Network(torch.nn.Linear(3, 3, bias=False), train, n=4, test=test)
    history = dectool.solve(Descent(), problem, steps=2, x0=np.zeros(9))
    predicted = (test[0].numpy() @ history.x.mean(0).reshape(3, 3).T).argmax(1)
    assert history.last["accuracy"] == np.mean(predicted == test[1].numpy())
    assert list_nan(history) == {"gap", "distance", "worst_distance", "grad_norm"}


@pytest.mark.parametrize(
    "entry", [dectool.solve, theory.certify, problems.Network, dectool.Communicator]
)
def test_a_main_docstring_opens_with_an_example_and_links_to_the_rest(entry):
    assert "Example:" in entry.__doc__.split()[:100]
    assert f":doc:`/reference/{entry.__name__.lower()}`" in entry.__doc__
    assert len(entry.__doc__.split()) <= 1400
