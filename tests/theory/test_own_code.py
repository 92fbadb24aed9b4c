"""Predictions for a user's algorithm or problem are those of its per-rank formula, or refused."""

from collections import deque
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, theory, topology
from dectool.algorithms import State
from dectool.errors import ArgumentError

PATH = topology.path(4)
QUADRATIC = problems.Quadratic.random(4, 2, kappa=3.0, seed=1)
H = QUADRATIC.hessian(np.zeros((4, 2)), QUADRATIC.ranks)
B = -QUADRATIC.grad(np.zeros((4, 2)), QUADRATIC.ranks)
DGD = algorithms.DGD(lr=0.1)
SAMPLES = problems.LeastSquares(np.arange(20.0).reshape(10, 2) % 3, np.arange(10.0), n=4)


def define(step, init=lambda x: {}, **attributes):
    """Return an algorithm from its step, and from the fields that its state has beside x."""

    @dataclass(frozen=True)
    class Own(algorithms.Algorithm):
        lr: float = 0.1
        weights: Any = None

        def init(self, comm, x, grad):
            return State(x=x, **init(x))

        def step(self, comm, s, grad):
            return s.replace(**step(comm, s, grad))

    for name, value in attributes.items():
        setattr(Own, name, value)
    return Own(weights=np.ones(2))


def descend(direction, **attributes):
    """Return DGD along another direction."""
    return define(
        lambda comm, s, grad: {
            "x": comm.neighbor_allreduce(s.x) - 0.1 * direction(comm, s.x, grad)
        },
        **attributes,
    )


def in_place(comm, s, grad):
    x = s.x
    x -= 0.1 * grad(x)
    return {"x": comm.neighbor_allreduce(x)}


def delayed(comm, s, grad):
    s.past.append(grad(s.x))
    return {"x": comm.neighbor_allreduce(s.x) - 0.05 * s.past[0]}


def stale_neighbors(comm, s, grad):
    near = s.x if s.near is None else s.near.mean(axis=0)
    return {"x": (s.x + near) / 2 - 0.1 * grad(s.x), "near": comm.neighbor_allgather(s.x)}


AFFINE = {
    "len": descend(lambda comm, x, grad: grad(x) / len(x)),
    "sum": descend(lambda comm, x, grad: grad(x) + x.sum()),
    "index": descend(lambda comm, x, grad: grad(x) + 0.3 * x[::-1] + 0.1 * x[0]),
    "branch on the rank": descend(lambda comm, x, grad: grad(x) * (2.0 if comm.rank else 1.0)),
    "samples": descend(lambda comm, x, grad: grad.full(x) / grad.samples),
    "period": descend(lambda comm, x, grad: grad(x) * (grad.step % 2), period=2),
    "vectorized": descend(lambda comm, x, grad: grad(x) + x.mean(1)[:, None], vectorized=True),
    "in place": define(in_place),
    "queue": define(delayed, lambda x: {"past": deque(maxlen=3)}),
    "row per neighbor": define(stale_neighbors, lambda x: {"near": None}),
    "indices": define(
        lambda comm, s, grad: {"x": comm.neighbor_allreduce(s.x) - 0.1 * grad(s.x[s.order])},
        lambda x: {"order": np.arange(2)},
    ),
}


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("name", AFFINE)
def test_iterates_are_those_of_separate_ranks(name):
    algorithm, x0 = AFFINE[name], np.arange(8.0).reshape(4, 2)
    backend = "stacked" if algorithm.vectorized else "sim"
    history = dectool.solve(algorithm, SAMPLES, topology=PATH, steps=15, x0=x0, backend=backend)
    prediction = theory.predict(algorithm, SAMPLES, PATH, x0)
    np.testing.assert_allclose(prediction.iterates([15])[0], history.x, rtol=1e-11)
    assert theory.compare(history, prediction)


def test_a_sum_couples_coordinates_and_not_ranks():
    M = np.kron(PATH.to_dense(), np.eye(2))
    for i in range(4):
        M[2 * i : 2 * i + 2, 2 * i : 2 * i + 2] -= 0.1 * (H[i] + np.ones((2, 2)))
    np.testing.assert_allclose(
        theory.iteration_matrix(AFFINE["sum"], QUADRATIC, PATH), M, atol=1e-14
    )


@pytest.mark.slow
def test_the_largest_stable_learning_rate_sees_all_coordinates():
    @dataclass(frozen=True)
    class Scaled(algorithms.Algorithm):
        lr: float

        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            return State(x=comm.neighbor_allreduce(s.x) - self.lr / len(s.x) * grad(s.x))

    found = theory.largest_stable_lr(Scaled(1.0), QUADRATIC, PATH)
    assert found == pytest.approx(2 * theory.largest_stable_lr(DGD, QUADRATIC, PATH))


def test_code_for_a_rank_axis_is_predicted_once_its_class_declares_it():
    W = PATH.to_dense()
    algorithm = define(lambda comm, s, grad: {"x": W @ s.x - 0.1 * grad(s.x)})
    with pytest.raises(ValueError, match="set vectorized = True"):
        theory.rate(algorithm, QUADRATIC, PATH)
    type(algorithm).vectorized = True
    found = theory.rate(algorithm, QUADRATIC, PATH)
    assert found == pytest.approx(theory.rate(DGD, QUADRATIC, PATH))


@pytest.mark.slow
def test_a_clip_that_is_inactive_at_the_limit_leaves_the_rate():
    clipped = descend(lambda comm, x, grad: grad(x) / np.maximum(1, np.linalg.norm(grad(x)) / 50))
    x0 = np.full(2, 100.0)
    prediction = theory.predict(clipped, QUADRATIC, PATH, x0)
    assert not prediction.exact
    assert prediction.rate == pytest.approx(theory.rate(DGD, QUADRATIC, PATH))
    history = dectool.solve(clipped, QUADRATIC, topology=PATH, steps=80, x0=x0)
    assert theory.compare(history, prediction)
    with pytest.raises(ArgumentError, match="not affine everywhere"):
        prediction.iterates([1])


REFUSED = {
    "is not affine": descend(lambda comm, x, grad: np.sign(grad(x) - 0.123)),
    r"reads grad\.step": descend(lambda comm, x, grad: grad(x) * (grad.step < 100)),
    "does not repeat": descend(lambda comm, x, grad: grad(x) * (grad.step < 100), period=2),
    "Own draws random": descend(lambda comm, x, grad: grad(x) * (comm.rng("a").random() > 1e-9)),
    "draws random": descend(lambda comm, x, grad: grad(x) * (np.random.rand() > 1e-9)),  # noqa: NPY002
    "selects single samples": descend(lambda comm, x, grad: grad.per_sample(x)[0]),
    "or minibatches": descend(lambda comm, x, grad: grad(x, grad.sample(1))),
    r"step to step \(past": define(delayed, lambda x: {"past": []}),
}


@pytest.mark.parametrize("reason", REFUSED)
def test_a_step_without_a_matrix_is_refused(reason):
    with pytest.raises(ArgumentError, match=reason):
        theory.predict(REFUSED[reason], SAMPLES, PATH)


@dataclass
class Momentum:
    m: np.ndarray


def test_arrays_in_a_dataclass_belong_to_the_state():
    def step(comm, s, grad):
        m = 0.8 * s.memory.m + grad(s.x)
        return {"x": s.x - 0.1 * m, "memory": Momentum(m)}

    method = define(step, lambda x: {"memory": Momentum(0 * x)})
    problem = problems.Quadratic(h=np.ones((4, 2)), b=np.ones((4, 2)))
    # The heavy ball with complex roots contracts by the square root of its momentum.
    assert theory.rate(method, problem, PATH) == pytest.approx(np.sqrt(0.8))


def test_a_step_in_init_belongs_to_the_prediction():
    algorithm = descend(lambda comm, x, grad: grad(x))
    type(algorithm).init = lambda self, comm, x, grad: State(x=x - 0.1 * grad(x))
    history = dectool.solve(algorithm, QUADRATIC, topology=PATH, steps=5)
    assert theory.compare(history, theory.predict(algorithm, QUADRATIC, PATH))


class Ridge(problems.Quadratic):
    def value(self, x, rank):
        return super().value(x, rank) + x.sum() ** 2 / 2

    def grad(self, x, rank):
        return super().grad(x, rank) + x.sum()

    def initial(self, rank):
        return np.full(2, float(rank))


def from_functions(**options):
    options.setdefault("grad", lambda x, i: H[i] @ x - B[i] + x.sum())
    return problems.from_functions(
        lambda x, i: x @ H[i] @ x / 2 - B[i] @ x + x.sum() ** 2 / 2,
        [0, 1, 2, 3],
        shape=2,
        **options,
    )


@pytest.mark.parametrize(
    "create",
    [
        lambda: Ridge(H, B),
        from_functions,
        lambda: QUADRATIC.with_penalty(0.5, lambda x: x.sum() ** 2, lambda x: 2 * x.sum() + 0 * x),
    ],
    ids=["subclass", "functions", "penalty"],
)
def test_own_problems_are_predicted_from_their_own_gradients(create):
    problem = create()
    prediction = theory.predict(DGD, problem, PATH)
    same = theory.predict(DGD, problems.Quadratic(H + 1.0, B), PATH, prediction.x0)
    np.testing.assert_allclose(prediction.iterates([9]), same.iterates([9]), rtol=1e-8)
    np.testing.assert_allclose(prediction.trajectory([9])["gap"], same.trajectory([9])["gap"])
    assert theory.compare(dectool.solve(DGD, problem, topology=PATH, steps=9), prediction)


def test_a_loss_that_is_quadratic_only_near_the_optimum_is_not_exact():
    huber = problems.from_functions(
        lambda x, i: np.where(abs(x - i) < 20, (x - i) ** 2 / 2, 20 * abs(x - i) - 200).sum(),
        [0, 1, 2, 3],
        shape=1,
        grad=lambda x, i: np.clip(x - i, -20, 20),
    )
    assert not theory.predict(DGD, huber, PATH).exact


def test_a_nonconvex_penalty_agrees():
    problem, method = QUADRATIC.with_penalty(0.3), algorithms.NIDS(lr=0.2)
    history = dectool.solve(method, problem, topology=PATH, steps=80)
    assert theory.compare(history, theory.predict(method, problem, PATH))


def test_the_cost_of_a_problem_without_an_optimum_is_measured_against_the_computed_one():
    problem, method = QUADRATIC.with_penalty(0.3), algorithms.NIDS(lr=0.2)
    cost = theory.cost_to_accuracy(method, PATH, sim.AlphaBeta(1e-3, 1e9), problem, eps=1e-3)
    distance = dectool.solve(method, problem, topology=PATH, steps=60, optimum=True)["distance"]
    assert cost.steps == np.argmax(distance <= 1e-3 * distance[0]) > 0


class OnlyGradient(problems.Quadratic):
    def grad(self, x, rank):
        return super().grad(x, rank) + x


class RandomGradient(problems.Quadratic):
    rng = np.random.default_rng(0)

    def grad(self, x, rank):
        return super().grad(x, rank) + self.rng.normal(size=2)


@pytest.mark.parametrize(
    ("create", "reason"),
    [
        (lambda: OnlyGradient(H, B), "not the derivative of its grad"),
        (lambda: from_functions(hessian=lambda x, i: H[i], optimum=[0, 0]), "not the derivative"),
        (lambda: RandomGradient(H, B), "with_noise"),
    ],
)
def test_a_problem_without_a_consistent_linearization_is_refused(create, reason):
    with pytest.raises(ArgumentError, match=reason):
        theory.predict(DGD, create(), PATH)


def test_the_noise_defaults_to_that_of_the_problem():
    std = np.array([[1.0], [2.0], [0.0], [3.0]])
    noisy = QUADRATIC.with_noise(3 * std).with_penalty(0.0).with_noise(4 * std)
    for predict in (
        lambda *setting, **noise: theory.steady_state(*setting, **noise).covariance,
        lambda *setting, **noise: theory.mean_square_error(*setting, 9, **noise),
    ):
        expected = predict(DGD, QUADRATIC, PATH, noise=5 * std)
        np.testing.assert_allclose(predict(DGD, noisy, PATH), expected)
        np.testing.assert_allclose(
            predict(DGD, noisy, PATH, noise=1), predict(DGD, QUADRATIC, PATH)
        )


@pytest.mark.parametrize("per_rank", [False, True])
def test_noise_belongs_to_the_minibatch(per_rank):
    def twice(comm, x, grad, *, shared):
        batch = grad.sample() if shared else None
        return (grad(x, batch) + grad(np.array(x) if per_rank else x, batch)) / 2

    def variance(direction):
        return theory.steady_state(descend(direction), QUADRATIC, PATH).variance

    once = theory.steady_state(DGD, QUADRATIC, PATH).variance
    assert variance(lambda *args: twice(*args, shared=True)) == pytest.approx(once)
    assert variance(lambda *args: twice(*args, shared=False)) == pytest.approx(once / 2)
    assert variance(lambda comm, x, grad: grad.full(x)) == 0.0


def test_errors_say_how_to_declare_a_period():
    def alternate(comm, x, grad):
        return grad(x) * (grad.step % 2)

    with pytest.raises(ArgumentError, match=r"class attribute \(period = 4\)") as raised:
        theory.predict(descend(alternate), QUADRATIC, PATH)
    assert raised.value.__context__ is None
    with pytest.raises(TypeError, match=r"period is a method.*@property"):
        theory.predict(descend(alternate, period=lambda self: 2), QUADRATIC, PATH)
