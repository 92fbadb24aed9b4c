"""The search for a faster path costs little, and changes no result."""

from dataclasses import dataclass
from unittest import mock

import numpy as np
import pytest

import dectool
from dectool import problems
from dectool._solve.execution._execute import _Attempts
from dectool.algorithms import Algorithm, State

N = 16


@dataclass(frozen=True)
class Descent(Algorithm):
    lr: float

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x - self.lr * self.scale(comm, grad, grad(s.x))))


class Normalized(Descent):
    def scale(self, comm, grad, g):
        return g / (1 + float(np.linalg.norm(g)))


class AsksForTheType(Descent):
    def scale(self, comm, grad, g):
        return g / (1 + float(np.linalg.norm(g))) if type(self.lr) is float else g


class LateAttack(Descent):
    def scale(self, comm, grad, g):
        return -g if grad.step >= 15 and comm.rank == 0 else g


def spy(kind, name):
    return mock.patch.object(kind, name, autospec=True, side_effect=getattr(kind, name))


def solve(algorithm, problem, **options):
    """Return the history, which has the iterates of the event simulator."""
    history = dectool.solve(algorithm, problem, **options)
    expected = dectool.solve(algorithm, problem, backend="sim", **options)
    np.testing.assert_array_equal(history.x, expected.x)
    return history


def test_float_stays_vectorized_beside_a_field_of_that_type():
    history = solve(Normalized(0.1), problems.Quadratic.random(40, 3, seed=0), steps=5)
    assert history.about["execution"] == "batched"


def test_code_that_asks_for_a_type_sees_the_real_float():
    problem = problems.Quadratic.random(N, 3, seed=0)
    history = solve(AsksForTheType(0.1), problem, steps=5)
    np.testing.assert_array_equal(history.x, solve(Normalized(0.1), problem, steps=5).x)


@pytest.mark.parametrize(("samples", "second"), [(10, "batched"), (5000, "lockstep")])
def test_costly_steps_are_not_repeated_for_a_late_branch(samples, second):
    A = np.random.default_rng(0).normal(size=(N * samples, 100))
    problem = problems.LogisticRegression(A, np.sign(A[:, 0]), n=N, l2=0.1)
    with spy(_Attempts, "attempt") as attempt:
        solve(LateAttack(0.1), problem, steps=20, optimum=False)
    assert [call.args[1] for call in attempt.call_args_list[:2]] == ["batched", second]


def test_ranks_in_lockstep_share_the_pass_of_a_model():
    torch = pytest.importorskip("torch", reason="needs the extra torch")
    model = torch.nn.Sequential(torch.nn.Linear(64, 8), torch.nn.Dropout(), torch.nn.Linear(8, 10))
    problem = problems.Network(model, problems.digits(), n=N)
    options = {"steps": 6, "batch_size": 4}
    assert solve(Normalized(0.1), problem, **options).about["execution"] == "lockstep"
    with spy(problems.Oracle, "__call__") as grad:
        dectool.solve(Normalized(0.1), problem, **options)
    assert 6 <= grad.call_count <= 7  # once more in the attempt at batched values
