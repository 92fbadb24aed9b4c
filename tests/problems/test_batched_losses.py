"""One call of a NumPy loss for all ranks cannot be told from one call per rank."""

import math
import pickle
from functools import partial

import numpy as np
import pytest
from scipy import special

import dectool
from dectool import problems
from dectool.algorithms import Algorithm, State
from dectool.problems.objectives import _batched_loss
from tests.solving import same_bits

N, D = 5, 3
TABLE = np.random.default_rng(0).normal(size=(N, 20, D + 1))
POINTS = np.random.default_rng(1).normal(size=(N, 2, D))
WEIGHT = 0.1


def squares(x, A, y, weight=0.0):
    return 0.5 * (A @ x - y) ** 2 + weight * WEIGHT * x.dot(x)


def slope(x, A, y):
    return A.T @ (np.dot(A, x) - y) / len(y)


def create(loss=squares, grad=slope, layout=np.copy):
    shards = [(layout(rows[:, :D]), layout(rows[:, D])) for rows in TABLE]
    return problems.from_functions(loss, shards, shape=D, grad=grad, check=False)


def assert_as_in_a_loop(problem, X=POINTS):
    for method in (problem.value, problem.grad):
        expected = np.array([method(X[rank], rank) for rank in range(N)])
        assert method(X, problem.ranks).tobytes() == expected.tobytes()


class Descent(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x - 0.1 * grad(s.x)))


LOSSES = {
    "per sample": partial(squares, weight=2.0),
    "float": lambda x, A, y: float(np.linalg.norm(A @ np.asarray(x, float) - y)) / math.sqrt(2),
    "expit": lambda x, A, y: np.mean(special.expit(y * A.dot(x))) + np.linalg.norm(x, 1) ** 2,
    "logsumexp": lambda x, A, y: special.logsumexp(A * x, axis=1) + special.softmax(y),
    "where": lambda x, A, y: np.where(abs(A - x) < 1, (A - x) ** 2, 1).sum(axis=0).max(),
}


@pytest.mark.parametrize("layout", [np.copy, np.asarray, np.asfortranarray])
@pytest.mark.parametrize("name", LOSSES)
def test_usual_losses_need_the_loop_only_once(name, layout):
    problem = create(LOSSES[name], layout=layout)
    assert_as_in_a_loop(problem)
    assert_as_in_a_loop(problem, POINTS.astype(np.float32))
    problem._loop_over_ranks = lambda *_: pytest.fail("not batched")
    problem.value(POINTS, problem.ranks)
    problem.grad(POINTS, problem.ranks)
    assert problem.with_noise(1.0)._takes_batches


def test_minibatches_of_unequal_dicts_are_batched():
    shards = [{"A": rows[i:, :D], "y": rows[i:, D], "w": 1.0 + i} for i, rows in enumerate(TABLE)]
    problem = problems.from_functions(
        lambda x, s: s["w"] * squares(x, s["A"], s["y"]),
        shards,
        shape=D,
        grad=lambda x, s: s["w"] * slope(x, s["A"], s["y"]),
    )
    solve = partial(dectool.solve, Descent(), problem, steps=4, batch_size=3)
    same_bits(solve(), solve(backend="sim"))
    assert problem._batched["gradient"].is_usable
    assert problem._batched["gradient"]._checked


def test_a_late_branch_leaves_the_step_on_stacked():
    problem = create(grad=lambda x, A, y: slope(x, A, y) - (1 if x[0] < 0.45 else 0))
    history = dectool.solve(Descent(), problem, steps=20)
    assert history.about["backend"] == "stacked"
    assert not problem._batched["gradient"].is_usable
    same_bits(history, dectool.solve(Descent(), problem, steps=20, backend="sim"))


def test_side_effects_happen_once_per_rank():
    count, array, items, log = 0, np.zeros(1), {"calls": 0}, []

    def assign():
        nonlocal count
        count += 1

    def store():
        items["calls"] += 1

    effects = [
        (assign, lambda: count),
        (store, lambda: items["calls"]),
        (lambda: np.add(array, 1, array), array.item),
        (lambda: np.add.at(array, 0, 1), array.item),
        (lambda: log.append(0), log.__len__),
    ]
    for effect, read in effects:
        problem = create(grad=lambda x, A, y, effect=effect: (effect(), x)[1])
        before = read()
        assert not problem._takes_batches
        for _ in range(2):
            problem.grad(POINTS[:, 0], problem.ranks)
        assert read() - before == 2 * N


def test_a_late_draw_differs_between_ranks():
    problem = create(grad=lambda x, A, y: x + (np.random.default_rng().random() if x[0] > 9 else 0))
    assert not problem._takes_batches
    assert_as_in_a_loop(problem)
    assert len(np.unique(problem.grad(np.full((N, D), 10.0), problem.ranks))) == N


def test_changed_variables_and_data_take_effect():
    scale = 1.0

    def double():
        nonlocal scale
        scale *= 2

    problem = create(grad=lambda x, A, y: scale * slope(x, A, y))
    assert not problem._takes_batches
    assert_as_in_a_loop(problem)
    double()
    problem._shards[2][1][:] = 7.0
    assert_as_in_a_loop(problem)


def test_a_wrong_batched_result_is_not_used(monkeypatch):
    monkeypatch.setattr(_batched_loss, "stacked", lambda value: value._rows + 1e-15)
    problem = create()
    assert_as_in_a_loop(problem)
    assert_as_in_a_loop(problem)


def test_batching_leaves_the_pickle_unchanged():
    problem = create()
    before = pickle.dumps(problem)
    assert_as_in_a_loop(problem)
    assert pickle.dumps(problem) == before
