"""Tuned hyperparameters and stable ranges, against closed forms."""

import math

import numpy as np
import pytest

from dectool import algorithms, problems, theory, topology
from dectool.errors import ArgumentError
from tests.theory.proofs.methods import HeavyBall, Tracking

pytestmark = pytest.mark.slow

PAIR = topology.ring(2)
PROBLEM = problems.Quadratic(h=[[1.0, 9.0]] * 2, b=[[0.0, 1.0], [2.0, 3.0]])


def test_heavy_ball_on_a_quadratic_gets_polyaks_parameters():
    best = theory.tune(HeavyBall(lr=5), "lr", "momentum", topology=PAIR, problem=PROBLEM)
    assert best.values == pytest.approx({"lr": 0.25, "momentum": 0.25}, abs=1e-4)
    assert best.rate == pytest.approx(0.5, abs=1e-4)
    # Stable if lr L < 2 (1 + momentum) and momentum < 1.
    assert best.stable["lr"] == pytest.approx((0, 2.5 / 9), abs=1e-4)
    assert best.stable["momentum"] == pytest.approx((0.125, 1), abs=1e-3)
    assert best.algorithm == HeavyBall(**best.values)


def test_gradient_descent_on_a_class():
    pytest.importorskip("clarabel", reason="needs the extra opt")
    best = theory.tune(algorithms.ATC(lr=1.0), rho=0, mu=1, L=10)
    assert best.values["lr"] == pytest.approx(2 / 11, rel=1e-3)
    assert best.stable["lr"] == pytest.approx((0, 0.2), rel=1e-3)
    assert best.rate == best.proof.rate == pytest.approx(9 / 11, abs=1e-3)


def test_a_class_is_tuned_for_the_proved_rate_not_for_quadratics():
    pytest.importorskip("clarabel", reason="needs the extra opt")
    best = theory.tune(HeavyBall(lr=1 / 9, momentum=4 / 9), "lr", rho=0, mu=1, L=25)
    assert best.proof
    assert best.values["lr"] < best.stable["lr"][1] < 1 / 9


def test_integers_stay_integers_within_what_the_constructor_accepts():
    ring = topology.ring(8)
    problem = problems.Quadratic(h=np.ones((8, 1)), b=np.arange(8.0)[:, None])
    best = theory.tune(algorithms.DGDt(lr=0.5, rounds=1), "rounds", topology=ring, problem=problem)
    # The modes are lambda^rounds - 1/2, and the smallest eigenvalue is -1/3.
    assert best.rate == pytest.approx(0.5)
    assert best.values["rounds"] == 2
    assert best.stable["rounds"] == (1, math.inf)


def test_values_that_stop_the_communication_are_not_stable():
    best = theory.tune(Tracking(lr=0.05, mixing=0.5), "mixing", topology=PAIR, problem=PROBLEM)
    assert best.stable["mixing"][0] >= 0
    assert theory.fixed_point(best.algorithm, PROBLEM, PAIR).bias < 1e-9


def test_a_field_that_does_not_affect_the_iterates_has_no_rate():
    class Smoothed(HeavyBall):
        def init(self, comm, x, grad):
            return algorithms.State(x=x, last=x, average=x)

        def step(self, comm, s, grad):
            return s.replace(**super().step(comm, s, grad), average=0.999 * s.average + s.x / 1000)

    assert theory.rate(Smoothed(lr=0.2), PROBLEM, PAIR) == pytest.approx(0.8)


def test_errors_give_the_reason():
    with pytest.raises(ArgumentError, match=r"no hyperparameter 'momentun'.*momentum"):
        theory.tune(HeavyBall(lr=0.1), "momentun", rho=0.5, mu=1, L=2)
    with pytest.raises(ArgumentError, match="rounds=None"):
        theory.tune(algorithms.Mudag(lr=0.1), "rounds", rho=0.5, mu=1, L=2)
    with pytest.raises(ArgumentError, match="not linear"):
        theory.tune(Tracking(change=lambda comm, grad, x: abs(x)), rho=0.5, mu=1, L=2)
    with pytest.raises(ArgumentError, match="takes a topology"):
        theory.tune(Tracking(), rho=0.5, problem=PROBLEM)
