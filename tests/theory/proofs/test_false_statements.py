"""No proof and no tuned value is returned that a real run contradicts."""

import array
import logging
import time
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest

import dectool
from dectool import algorithms, compression, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.theory.proofs._external_state import read_outside
from dectool.theory.proofs._mixing import Mixing
from dectool.theory.proofs._tracing import extract_system
from tests.theory.proofs.methods import HeavyBall, Tracking

pytest.importorskip("clarabel", reason="needs the extra opt")
pytestmark = pytest.mark.slow

RING = topology.ring(5)
NUMBERS = iter(range(10**9))


def certify(algorithm, graph=RING):
    return theory.certify(algorithm, topology=graph, mu=1, L=10)


@dataclass(frozen=True)
class Descent(Algorithm):
    """Steps to ``update(comm, x, grad)``."""

    update: object

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=self.update(comm, s.x, grad))


@pytest.mark.parametrize("averages", [False, True])
def test_a_state_that_grows_too_slowly_for_a_short_run_has_no_proof(averages):
    class Hidden(HeavyBall):
        def step(self, comm, s, grad):
            mixed = comm.neighbor_allreduce(s.last) if averages else s.last
            x = s.x - self.lr * grad(s.x) + 0.01 * (mixed - s.last)
            return State(x=x, last=1.001 * mixed + s.x)

    assert "grows by a factor of 1.001 " in certify(Hidden(lr=0.1)).reason


class Slots:
    __slots__ = ("count",)


@pytest.mark.parametrize(
    ("value", "change"),
    [
        (Slots(), lambda value: setattr(value, "count", 1)),
        (lambda: 0, lambda value: setattr(value, "count", 1)),
        (SimpleNamespace(), lambda value: setattr(value, "count", 1)),
        ({0}, lambda value: value.add(value.pop() + 1)),
        ({0: 0}, lambda value: value.update({1: value.pop(0)})),
        ([1, 1, 0], lambda value: value.__setitem__(1, 0)),
        (array.array("i", [0, 1]), lambda value: value.reverse()),
    ],
    ids=["slots", "function", "namespace", "set", "key", "repeated item", "extension type"],
)
def test_a_change_outside_the_state_is_seen(value, change):
    before = read_outside(lambda: value)
    assert read_outside(lambda: value) == before
    change(value)
    assert read_outside(lambda: value) != before


def count_on_grad(comm, grad, x):
    grad.count = getattr(grad, "count", 0) + 1
    return x if grad.count < 10**6 else -x


@pytest.mark.parametrize(
    "change",
    [
        count_on_grad,
        lambda comm, grad, x: x if len(str(grad.step)) != 7 else -x,
        lambda comm, grad, x: x if time.process_time() < 1e9 else -x,
        lambda comm, grad, x: x if next(NUMBERS) < 10**6 else -x,
    ],
    ids=["attribute", "str", "clock", "iterator"],
)
def test_a_late_switch_is_refused(change):
    assert certify(Tracking(change=change)).reason.startswith("changes from step to step")


def test_logs_and_settings_are_no_state():
    class Settings(NamedTuple):
        scale: float = 1.0

    log = logging.getLogger(__name__)
    settings = Settings()

    def change(comm, grad, x):
        log.debug("a step")
        return np.multiply(np.sum([x], axis=0), np.float64(settings.scale))

    assert len(extract_system(Tracking(change=change), Mixing(-0.5, 0.5), 1, 10).period) == 1


def test_a_run_withdraws_a_proof_of_what_the_symbols_saw():
    def change(comm, grad, x):
        return -x if isinstance(grad.step, int) and grad.step > 250 else x

    assert "a real run on" in certify(Tracking(lr=0.08, change=change)).reason


@pytest.mark.parametrize(("decay", "is_proved"), [(0.0, True), (1.0, False), (-0.9, False)])
def test_inherited_constants_must_fit_the_gradient(decay, is_proved):
    class Decayed(problems.Quadratic):
        def grad(self, x, rank):
            return super().grad(x, rank) + decay * np.asarray(x)

    problem = Decayed(h=np.tile([1.0, 5.0, 10.0], (5, 1)), b=np.eye(5, 3))
    proof = theory.certify(algorithms.ATC(lr=0.1), topology=RING, problem=problem)
    assert bool(proof) == is_proved


def test_a_cycle_is_not_called_a_limit():
    proof = certify(algorithms.LocalSGD(lr=0.05, period=2))
    assert "a cycle of 2 steps" in str(proof)
    assert r"\bmod 2" in proof._repr_markdown_()


def test_a_warm_up_that_converges_does_not_hide_the_slowest_problem():
    def update(comm, x, grad):
        return x - (1.0 if grad.step < 3 else 3.0) * comm.allreduce(grad(x))

    assert theory.certify(Descent(update), rho=0, mu=1, L=1).slowest.rate == pytest.approx(2)


def test_a_quantity_that_is_conserved_because_another_is_zero():
    proof = certify(algorithms.EF21(lr=0.05, compressor=compression.Identity()))
    assert proof.rate == pytest.approx(0.95, abs=1e-4)


def test_one_rank_has_no_disagreement():
    proof = certify(Descent(lambda comm, x, grad: x - 0.1 * grad(x)), topology.complete(1))
    assert proof.exact
    assert "- on a single rank\n" in str(proof)


@pytest.mark.parametrize("weight", [1.0, 0.5])
def test_consecutive_averages_count_as_one(weight):
    def update(comm, x, grad):
        for _ in range(50):
            x = x + weight * (comm.neighbor_allreduce(x) - x)
        return x

    proof = theory.certify(Descent(update), rho=0.99, mu=1, L=1)
    assert proof.rate == pytest.approx((1 - 0.01 * weight) ** 50, abs=1e-4)
    (mixing,) = proof.certificate.system.period[0].mixings
    assert mixing.high == pytest.approx((1 - 0.01 * weight) ** 50)


def test_too_many_rounds_are_refused():
    assert "more than" in certify(algorithms.DGDt(lr=0.05, rounds=100_000)).reason


@pytest.mark.parametrize(
    "far",
    [10.0, 0.0],
    ids=["steeper far away", "flatter far away"],
)
def test_tuned_values_converge_from_the_start(far):
    problem = problems.from_functions(
        lambda x, c: float(np.sum(far * (x - c) ** 2 / 2 + (1 - far) * np.hypot(1, x - c))),
        [(np.array([3.0]),)] * 2,
        shape=(1,),
        grad=lambda x, c: far * (x - c) + (1 - far) * (x - c) / np.hypot(1, x - c),
        optimum=[3.0],
    )
    best = theory.tune(algorithms.ATC(lr=0.1), topology=topology.ring(2), problem=problem)
    assert "near the optimum" in repr(best)
    assert (best.values["lr"] < 0.9) == (far > 1)
    assert dectool.solve(best.algorithm, problem, steps=100).last["distance"] < 1e-6


def test_a_run_withdraws_a_floor_around_a_wrong_optimum():
    class Shifted(problems.Quadratic):
        def grad(self, x, rank):
            return super().grad(x, rank) + 1.0

    problem = Shifted(h=np.tile([1.0, 2.0], (3, 1)), b=np.ones((3, 2))).with_noise(0.01)
    proof = theory.certify(algorithms.ATC(lr=0.5), topology=topology.ring(3), problem=problem)
    assert proof.floor == np.inf
    assert "a real run on" in str(proof)


@dataclass(frozen=True)
class RepeatedGradients(Algorithm):
    """Gradient tracking that evaluates the first gradient twice, and optionally every other one."""

    recomputes: bool

    def init(self, comm, x, grad):
        return State(x=x, y=grad(x), g=grad(x))

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x - 0.02 * s.y)
        g = grad(x)
        previous = grad(s.x) if self.recomputes else s.g
        return State(x=x, y=comm.neighbor_allreduce(s.y + g - previous), g=g)


@pytest.mark.parametrize("recomputes", [False, True])
def test_gradients_at_one_point_are_equal(recomputes):
    proof = certify(RepeatedGradients(recomputes))
    assert proof.exact
    assert proof.rate == pytest.approx(1 - 0.02, abs=1e-4)
