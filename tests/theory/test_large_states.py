"""Predictions from products with the iteration matrix equal those from the matrix, or refuse."""

import pickle
from dataclasses import dataclass

import numpy as np
import pytest
import scipy.linalg

import dectool
from benchmarks.theory.predictions import judge, list_settings, without_matrices
from dectool import algorithms, problems, theory, topology
from dectool.algorithms import State
from dectool.errors import ArgumentError
from dectool.theory import _diagonal_blocks, _iteration
from dectool.topology.spectra import _arnoldi
from dectool.topology.spectra._arnoldi import estimate_rate
from tests.theory.test_own_code import define

RING = topology.ring(6)
A = np.random.default_rng(0).normal(size=(60, 4))
SQUARES = problems.LeastSquares(A, np.arange(60.0) % 7, n=6)
TRACKING = algorithms.DIGing(lr=0.05)


@dataclass(frozen=True)
class OwnTracking(algorithms.Algorithm):
    lr: float

    def init(self, comm, x, grad):
        return State(x=x, y=grad(x), g=grad(x))

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x - self.lr * s.y)
        g = grad(x)
        return State(x=x, y=comm.neighbor_allreduce(s.y + g - s.g), g=g)


def estimate(*blocks, bulk=600):
    """Return the estimate for a matrix with these blocks, beside many modes within ±0.9."""
    small = scipy.linalg.block_diag(*blocks)
    rest = np.linspace(-0.9, 0.9, bulk)

    def product(v):
        return np.concatenate([small @ v[: len(small)], rest * v[len(small) :]])

    return estimate_rate(product, len(small) + bulk, 1, 0.0)


def rotation(radius, angle):
    return radius * np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]])


SPECTRA = {
    "conserved": ([np.eye(20), [[0.95]]], 0.95),
    "jordan block at 1": ([[[1.0, 1.0], [0.0, 1.0]], [[0.95]]], 0.95),
    "slow beside conserved": ([np.eye(20), [[1 - 1e-7]]], 1 - 1e-7),
    "growing beside conserved": ([np.eye(20), [[1 + 1e-7]]], 1 + 1e-7),
    "oscillation": ([np.eye(3), [[-1.0]]], 1.0),
    "seventh root of 1": ([np.diag(np.linspace(0.9, 0.999, 150)), rotation(1, 2 * np.pi / 7)], 1.0),
    "growing in a cluster": ([[[0.999]], np.diag(np.linspace(-1.0005, -0.9, 200))], 1.0005),
    "complex": ([[[0.99]], rotation(1.001, 2.0)], 1.001),
}


@pytest.mark.parametrize("name", SPECTRA)
def test_the_rate_of_a_known_spectrum(name):
    blocks, expected = SPECTRA[name]
    rate = estimate(*blocks)
    assert rate.is_certain
    assert abs(rate.value - expected) <= 0.01 * abs(1 - expected)


@pytest.mark.parametrize("name", ["DIGing", "PushDIGing", "LocalSGD", "DecentLaM", "LEAD"])
def test_builtin_methods_have_the_rate_and_limit_of_their_matrix(name):
    # A ring with a suggested, a small and a large step size; LEAD's limit needs the first.
    settings = [setting for setting in list_settings(4, 3) if setting[0].name == name]
    for setting in settings[: 1 if name == "LEAD" else 3]:
        assert judge(*setting)[0] == "agrees"


@pytest.mark.slow
def test_no_builtin_method_gets_a_wrong_result():
    settings = [setting for setting in list_settings(4, 3) if setting[0].uses_gradient]
    outcomes = [judge(*setting)[0] for setting in settings[::4]]
    assert not {"wrong rate", "wrong limit"} & {*outcomes}
    assert outcomes.count("agrees") > 60


def test_a_state_beyond_the_threshold_needs_no_matrix(monkeypatch):
    # The first variable has the curvature 0.1 on all ranks, and all others are faster.
    n, d = 10, 90
    rng = np.random.default_rng(0)
    turns = np.linalg.qr(rng.normal(size=(n, d - 1, d - 1)))[0]
    H = np.zeros((n, d, d))
    H[:, 0, 0] = 0.1
    H[:, 1:, 1:] = (turns * rng.uniform(0.5, 1.0, (n, 1, d - 1))) @ turns.transpose(0, 2, 1)
    problem = problems.Quadratic(h=(H + H.transpose(0, 2, 1)) / 2, b=rng.normal(size=(n, d)))
    monkeypatch.setattr(_iteration, "diagonal_blocks", None)
    prediction = theory.predict(OwnTracking(0.5), problem, topology.exponential(n))
    assert prediction.rate == pytest.approx(0.95, abs=1e-6)
    assert prediction.bias < 1e-9
    assert repr(prediction.iteration) == "<Iteration of 2,700 state variables, period 1>"


def test_variables_that_decouple_keep_the_matrix():
    problem = problems.Quadratic.random(10, 90)
    prediction = theory.predict(algorithms.DIGing(0.01), problem, topology.ring(10))
    assert type(prediction.iteration) is theory.Iteration


@pytest.mark.parametrize("graph", [RING, topology.one_peer_exponential(6)], ids=["ring", "period"])
def test_a_run_agrees_with_the_prediction(graph):
    history = dectool.solve(TRACKING, SQUARES, topology=graph, steps=40)
    dense = theory.predict(TRACKING, SQUARES, graph)
    with without_matrices():
        prediction = pickle.loads(pickle.dumps(theory.predict(TRACKING, SQUARES, graph)))
        assert theory.compare(history, prediction)
    np.testing.assert_allclose(prediction.iterates([40])[0], history.x, atol=1e-12)
    np.testing.assert_array_equal(prediction.iteration.matrix, dense.iteration.matrix)
    assert prediction.iteration.conserved == 4


def test_a_nonlinear_step_has_the_rate_of_its_jacobian():
    lasso, method = problems.Composite(SQUARES, problems.L1(0.2)), algorithms.NIDS(0.3)
    history = dectool.solve(method, lasso, topology=RING, steps=150)
    dense = theory.predict(method, lasso, RING)
    with without_matrices():
        for at in (None, history):
            prediction = theory.predict(method, lasso, RING, at=at)
            assert prediction.rate == pytest.approx(dense.rate, abs=1e-6)
            np.testing.assert_allclose(prediction.limit.x, dense.limit.x, atol=1e-10)
        assert theory.compare(history, prediction)


def test_an_array_that_x_does_not_depend_on_has_no_rate():
    method = define(
        lambda comm, s, grad: {"x": s.x - 0.5 * s.x, "mean": 0.999 * s.mean + s.x},
        lambda x: {"mean": x},
    )
    with without_matrices():
        assert theory.rate(method, SQUARES, RING) == pytest.approx(0.5)


@pytest.mark.parametrize(
    "step",
    [
        lambda x: 0.5 * np.sort(x) + np.arange(4.0),
        lambda x: 1 + np.where(np.abs(x - 1) < 1e-3, 0.25, 0.5) * (x - 1),
        lambda x: 1 + 0.5 * np.maximum(x, -50.0),
    ],
    ids=["homogeneous", "near the limit", "far away"],
)
def test_a_step_that_is_not_affine_is_noticed(step):
    method = define(lambda comm, s, grad: {"x": step(s.x)})
    dense = theory.predict(method, SQUARES, RING)
    with without_matrices():
        prediction = theory.predict(method, SQUARES, RING)
    assert not prediction._found.is_global
    assert prediction.rate == pytest.approx(dense.rate, abs=1e-6)


def test_the_largest_step_is_that_of_the_matrix(monkeypatch):
    expected = theory.largest_stable_lr(TRACKING, SQUARES, RING)
    monkeypatch.setattr("dectool.theory._stability.LONG", 0.0)
    with without_matrices():
        edge = theory.largest_stable_lr(TRACKING, SQUARES, RING)
    assert expected * (1 - 3e-6) <= edge <= expected * (1 + 1e-9)


def test_an_uncertain_rate_comes_from_the_matrix_or_is_refused(monkeypatch):
    expected = theory.rate(TRACKING, SQUARES, RING)
    monkeypatch.setattr(_arnoldi, "count_vectors", lambda size, wanted: 2)
    monkeypatch.setattr(_arnoldi, "POWERS", (1,))
    monkeypatch.setattr(_iteration, "LONG", 0.0)
    assert theory.rate(TRACKING, SQUARES, RING) == expected
    with without_matrices(), pytest.raises(ArgumentError, match=r"is about .* not known to 1%"):
        theory.rate(TRACKING, SQUARES, RING)


def test_a_drift_has_no_fixed_point():
    method = define(lambda comm, s, grad: {"x": comm.neighbor_allreduce(s.x) + 1.0})
    with without_matrices(), pytest.raises(ArgumentError, match=r"no fixed point .* moves by 1"):
        theory.fixed_point(method, SQUARES, RING)


@pytest.mark.parametrize("function", [theory.iteration, theory.steady_state])
def test_a_function_that_needs_the_matrix_names_those_that_do_not(function):
    problem = problems.Quadratic.random(4, 10**5)
    with pytest.raises(ArgumentError, match=r"GB of memory.* needs no matrix: theory\.rate"):
        function(TRACKING, problem, topology.ring(4))


def test_the_warning_of_a_long_wait_points_at_the_caller(monkeypatch):
    monkeypatch.setattr(_diagonal_blocks, "LONG", 0.0)
    with pytest.warns(RuntimeWarning, match="minutes") as caught:
        theory.iteration(TRACKING, SQUARES, RING).rate  # noqa: B018
    assert caught[0].filename == __file__
