"""A step that is not affine is predicted at the limit of its run, or refused with the reason."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass

import numpy as np
import pytest
import scipy.linalg

import dectool
from dectool import algorithms, problems, sim, theory, topology
from dectool.algorithms import State
from dectool.errors import ArgumentError

pytestmark = pytest.mark.slow

RING = topology.ring(4)
W = RING.to_dense()
H = np.array([[1.0, 2.0], [2.0, 3.0], [3.0, 4.0], [2.0, 3.0]])
# The optimum is (20, 1).
QUADRATIC = problems.Quadratic(h=H, b=H * [20, 1] + [[1, 1], [-1, -1], [1, 1], [-1, -1]])
ALIKE = problems.Quadratic(h=[[1.0, 2.0]] * 4, b=[[3.0, 8.0]] * 4)
_RNG = np.random.default_rng(0)
_A = _RNG.normal(size=(40, 2)) * [2.0, 1.5]
LOGISTIC = problems.LogisticRegression(
    _A, np.sign(_A @ [1.0, -0.3] + _RNG.normal(size=40)), n=4, l2=0.1
)
NETWORK = sim.AlphaBeta(1e-3, 1e9)


@dataclass(frozen=True)
class Tracking(algorithms.Algorithm):
    """Gradient tracking with a projection."""

    project: Callable
    lr: float = 0.05

    def init(self, comm, x, grad):
        g = grad(x)
        return State(x=x, y=g, g=g)

    def step(self, comm, s, grad):
        x = self.project(comm.neighbor_allreduce(s.x) - self.lr * s.y)
        g = grad(x)
        return State(x=x, y=comm.neighbor_allreduce(s.y) + g - s.g, g=g)


def define(update, **attributes):
    """Return an algorithm whose step is update(the average of the neighbors, x, grad)."""
    methods = {
        "init": lambda self, comm, x, grad: State(x=x),
        "step": lambda self, comm, s, grad: State(
            x=update(comm.neighbor_allreduce(s.x), s.x, grad)
        ),
    }
    return type("Own", (algorithms.Algorithm,), {**methods, **attributes})()


def box(low, high):
    return lambda x: np.clip(x, low, high)


def simplex(v):
    ordered = np.sort(v)[::-1]
    shifts = (np.cumsum(ordered) - 1) / np.arange(1, len(v) + 1)
    return np.maximum(v - shifts[ordered > shifts][-1], 0)


def mirror(mean, x, grad):
    weights = np.exp(np.log(mean) - 0.3 * grad(x))
    return weights / weights.sum()


def clipped(radius, lr=0.1):
    return define(lambda mean, x, grad: mean - lr * np.clip(grad(x), -radius, radius))


def coordinate(problem, j):
    """Return the problem of one variable of a diagonal quadratic."""
    zero = np.zeros((4, problem.dim))
    h = problem.hessian(zero, problem.ranks)[:, j, [j]]
    return problems.Quadratic(h=h, b=-problem.grad(zero, problem.ranks)[:, [j]])


def test_an_active_bound_leaves_the_rate_of_the_free_variable():
    prediction = theory.predict(Tracking(box(-10, 10)), QUADRATIC, RING)
    free = theory.rate(Tracking(lambda x: x), coordinate(QUADRATIC, 1), RING)
    assert prediction.rate == pytest.approx(free, abs=1e-10)
    np.testing.assert_allclose(prediction.limit.x, [[10.0, 1.0]] * 4, atol=1e-10)
    assert prediction.bias == pytest.approx(20.0)
    assert (prediction.exact, prediction.iteration.conserved) == (False, 2)


@pytest.mark.parametrize("lr", [0.05, 1e-6])
def test_a_bound_that_is_active_only_near_the_origin_has_no_effect(lr):
    # With the small lr, a run would need ten million steps to come to rest.
    prediction = theory.predict(Tracking(box(0.5, 100), lr), QUADRATIC, RING, x0=[1.0, 2.0])
    plain = theory.rate(Tracking(lambda x: x, lr), QUADRATIC, RING)
    assert 1 - prediction.rate == pytest.approx(1 - plain, rel=1e-6)
    assert prediction.bias < 1e-6


@pytest.mark.sample(1)
@pytest.mark.parametrize("margin", [0.039, 0.0039, 0.00039])
def test_a_kink_close_to_the_limit_has_no_effect(margin):
    method = define(lambda mean, x, grad: mean - 0.2 * grad(np.minimum(x, 4 + margin)))
    assert theory.rate(method, ALIKE, RING) == pytest.approx(0.8, abs=1e-9)


def test_the_hessians_are_those_at_the_limit():
    method = define(lambda mean, x, grad: np.minimum(mean - 0.5 * grad(x), [0.2, np.inf]))
    prediction = theory.predict(method, LOGISTIC, RING)
    X = prediction.limit.x
    assert (X[:, 0] == 0.2).all()
    assert LOGISTIC.optimum[0] > 0.5
    M = np.kron(W, np.eye(2)) - 0.5 * scipy.linalg.block_diag(*LOGISTIC.hessian(X, LOGISTIC.ranks))
    M[::2] = 0.0
    np.testing.assert_allclose(prediction.iteration.matrix, M, atol=1e-8)


def test_a_retraction_needs_no_minimizer():
    # The power method: f is concave, and the rate is the ratio of two eigenvalues of I + A.
    A = np.array([3.0, 1.0])
    concave = problems.from_functions(
        lambda x, i: -A @ x**2 / 2, range(4), shape=2, grad=lambda x, i: -A * x
    )

    def retract(mean, x, grad):
        return (mean - grad(mean)) / np.linalg.norm(mean - grad(mean))

    prediction = theory.predict(define(retract), concave, RING, x0=[0.6, 0.8])
    assert prediction.rate == pytest.approx(2 / 4, abs=1e-8)
    np.testing.assert_allclose(prediction.limit.x, [[1.0, 0.0]] * 4, atol=1e-12)
    assert theory.rate(algorithms.DGD(lr=0.1), concave, RING) == pytest.approx(1 + 0.1 * 3)
    with pytest.raises(ArgumentError, match="no smooth minimum"):
        theory.linearize(concave)


def test_the_limit_is_that_of_the_starting_point():
    wells = define(lambda mean, x, grad: mean - 0.25 * np.sin(x), uses_gradient=False)
    for start, limit in ((1.0, 0.0), (5.0, 2 * np.pi)):
        prediction = theory.predict(wells, ALIKE, RING, x0=[start, start])
        np.testing.assert_allclose(prediction.limit.x, limit, atol=1e-12)
        assert prediction.rate == pytest.approx(0.75, abs=1e-8)


def test_a_step_that_is_affine_except_near_its_limit_is_noticed():
    method = define(lambda mean, x, grad: mean - 0.2 * grad(x) * np.where(abs(x - 3) < 0.01, 2, 1))
    assert theory.rate(method, coordinate(ALIKE, 0), topology.complete(4)) == pytest.approx(0.6)


def test_a_saturated_array_is_not_taken_for_a_constant():
    class Stored(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return State(x=x, g=np.clip(grad(x), -1, 1))

        def step(self, comm, s, grad):
            x = comm.neighbor_allreduce(s.x) - 0.2 * s.g
            return State(x=x, g=np.clip(grad(x), -1, 1))

    end = theory.fixed_point(Stored(), ALIKE, RING, x0=[-6.0, -6.0])
    np.testing.assert_allclose(end.x, [[3.0, 4.0]] * 4)


def test_an_affine_step_whose_states_cancel_to_zero_stays_exact():
    problem = problems.Quadratic(h=[[3.0]] * 4, b=[[0.1], [0.7], [-0.3], [-0.5]])
    method = define(lambda mean, x, grad: mean - grad(mean) / 3 + grad(0 * x) / 3)
    assert theory.predict(method, problem, RING, x0=[1.7]).exact


ON_SIMPLEX = problems.Quadratic(h=[[1.0, 2.0, 3.0]] * 4, b=[1.0, 1.5, -2.0] + np.eye(4, 3) / 5)
CENTER = np.full(3, 1 / 3)
RUNS = {
    "box": (Tracking(box(-10, 10)), QUADRATIC, RING, np.array([[1.0, 5.0], [0.0, -5.0]] * 2)),
    "ball": (Tracking(lambda x: x / np.maximum(1, np.linalg.norm(x) / 15)), QUADRATIC, RING, None),
    "simplex": (Tracking(simplex), ON_SIMPLEX, RING, None),
    "box, logistic": (Tracking(box(-0.4, 0.4), 0.3), LOGISTIC, RING, None),
    "schedule": (Tracking(box(-10, 10)), QUADRATIC, topology.one_peer_exponential(4), None),
    "clipped gradients": (clipped(5.0), QUADRATIC, RING, None),
    "tanh": (define(lambda mean, x, grad: mean - 0.2 * np.tanh(grad(x))), ALIKE, RING, None),
    "normalized": (
        define(lambda mean, x, grad: mean - 0.2 * grad(x) / (1 + np.linalg.norm(grad(x)))),
        ALIKE,
        RING,
        None,
    ),
    "mirror descent": (define(mirror), ON_SIMPLEX, RING, CENTER),
    "local steps": (
        define(
            lambda mean, x, grad: np.minimum((x if grad.step % 2 else mean) - grad(x) / 20, 10),
            period=2,
        ),
        QUADRATIC,
        RING,
        None,
    ),
    "clipped gossip": (algorithms.ClippedGossipSGD(lr=0.1, radius=0.1), QUADRATIC, RING, None),
    "NIDS": (algorithms.NIDS(lr=0.4), problems.Composite(LOGISTIC, problems.L1(0.2)), RING, None),
    "PGEXTRA": (
        algorithms.PGEXTRA(lr=0.05),
        problems.Composite(QUADRATIC, problems.Box(-10, 10)),
        RING,
        None,
    ),
}


@pytest.mark.parametrize("name", RUNS)
def test_rate_and_limit_are_those_of_a_run(name):
    algorithm, problem, graph, x0 = RUNS[name]
    prediction = theory.predict(algorithm, problem, graph, x0)
    history = dectool.solve(algorithm, problem, topology=graph, steps=500, x0=x0, record_every=2)
    np.testing.assert_allclose(prediction.limit.x, history.x, atol=1e-10)
    late = history["change"][history["change"] > 1e-11][-8:]
    measured = (late[-1] / late[0]) ** (0.5 / (len(late) - 1))
    assert prediction.rate == pytest.approx(measured, abs=2e-3)
    assert theory.compare(history, prediction)


REFUSED = {
    "ends in a cycle of 2 steps": (Tracking(box(-10, 10), 1.0), QUADRATIC),
    "diverges": (define(lambda mean, x, grad: mean - 9 * grad(x) + np.tanh(x)), QUADRATIC),
    "x drifts": (define(lambda mean, x, grad: np.maximum(mean, 0) + 1), QUADRATIC),
    "contains NaN": (define(mirror), ON_SIMPLEX),
    "kink": (define(lambda mean, x, grad: np.minimum(mean - 0.4 * grad(x), 4)), ALIKE),
    "one-sided Jacobians": (algorithms.ClippedGossip(), problems.Averaging(H)),
    "does not repeat": (
        define(lambda mean, x, grad: mean - np.tanh(grad(x)) / (4 + grad.step), period=2),
        ALIKE,
    ),
    "ignores its regularizer": (algorithms.DGD(lr=0.1), problems.Composite(ALIKE, problems.L1(1))),
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("reason", REFUSED)
def test_a_run_without_a_rate_is_refused(reason):
    with pytest.raises(ArgumentError, match=reason):
        theory.rate(*REFUSED[reason], RING)


def test_a_chaotic_run_is_refused():
    logistic_map = define(lambda mean, x, grad: 3.9 * x * (1 - x), vectorized=True)
    with pytest.raises(ArgumentError, match="does not come to rest within"):
        theory.predict(logistic_map, ALIKE, RING, x0=[0.3, 0.4])


def test_noise_is_predicted_only_while_it_stays_clear_of_a_kink():
    method = define(lambda mean, x, grad: np.minimum(mean - 0.2 * grad(x), 10))
    covariance = theory.steady_state(method, QUADRATIC, RING, noise=0.5).covariance
    free = theory.steady_state(algorithms.DGD(lr=0.2), coordinate(QUADRATIC, 1), RING, noise=0.5)
    np.testing.assert_allclose(covariance, np.kron(free.covariance, np.diag([0, 1])), atol=1e-10)
    with pytest.raises(ArgumentError, match="noise=20 takes it beyond the range"):
        theory.steady_state(method, QUADRATIC, RING, noise=20)


def test_the_error_of_a_clipped_transient_is_refused():
    def error(method, steps, x0):
        return theory.mean_square_error(method, ALIKE, RING, steps, noise=0.01, x0=x0)

    method, plain = clipped(1.0, 0.3), algorithms.DGD(lr=0.3)
    assert error(method, 5, [3.1, 4.1]) == pytest.approx(error(plain, 5, [3.1, 4.1]))
    assert error(method, 500, None) == pytest.approx(error(plain, 500, None))
    with pytest.raises(ArgumentError, match="follows its linearization only from step 12"):
        error(method, 8, None)


def test_a_cost_is_not_extrapolated_from_a_clipped_transient():
    def cost(most):
        return theory.cost_to_accuracy(clipped(1.0, 0.2), RING, NETWORK, ALIKE, most=most)

    assert cost(5).reason == "not within 5 steps"
    whole, continued = cost(100), cost(40)
    assert (whole.source, continued.source) == ("measured", "extrapolated")
    assert continued.steps == whole.steps


@pytest.mark.sample(1)
@pytest.mark.parametrize("steps", [20, 200])
def test_a_window_in_a_transient_confirms_nothing(steps):
    # x^2 / 2 with a narrow well at 2, which catches the iterates after about 40 steps.
    trapped = problems.from_functions(
        lambda x, i: (x**2 / 2 - 2 * np.exp(-4 * (x - 2) ** 2)).sum(),
        range(4),
        shape=1,
        grad=lambda x, i: x + 16 * (x - 2) * np.exp(-4 * (x - 2) ** 2),
        optimum=[0.0],
    )
    method = algorithms.DGD(lr=0.05)
    prediction = theory.predict(method, trapped, RING, x0=[30.0])
    # The well is deeper than the given optimum, which a run that reaches it reports.
    with pytest.warns(RuntimeWarning, match="no minimizer") if steps > 40 else nullcontext():
        history = dectool.solve(method, trapped, topology=RING, steps=steps, x0=[30.0])
    agreement = theory.compare(history, prediction)
    assert agreement.outcome == "inconclusive"
    assert "where the linearization does not hold" in agreement.reason


def test_iterates_that_a_bound_holds_for_a_while_are_not_at_rest():
    class Wound(algorithms.Algorithm):
        def init(self, comm, x, grad):
            return State(x=x, z=x - 40.0)

        def step(self, comm, s, grad):
            z = comm.neighbor_allreduce(s.z) - 0.25 * grad(s.x)
            return State(x=np.maximum(z, 0), z=z)

    prediction = theory.predict(Wound(), ALIKE, RING)

    def judge(steps):
        return theory.compare(dectool.solve(Wound(), ALIKE, topology=RING, steps=steps), prediction)

    short = judge(8)
    assert short.steps_needed > 40 / (0.25 * 3)
    assert judge(short.steps_needed)
