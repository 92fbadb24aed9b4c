"""``for_problem`` keeps values that converge, repairs the others, and leaves no trace."""

import itertools
import logging
import random
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._user_code._global_generators import global_states
from dectool.algorithms import Algorithm, State
from tests.algorithms import suggestions

pytestmark = pytest.mark.slow

RING = topology.ring(4)
PROBLEM = problems.Quadratic.random(4, 3, seed=1)
DEFAULT = 0.5 / PROBLEM.L_max


def define_overshooting(effect):
    @dataclass(frozen=True)
    class Overshooting(Algorithm):
        lr: float

        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            effect(s.x)
            return State(x=comm.neighbor_allreduce(s.x - 8 * self.lr * grad(s.x)))

    return Overshooting


@pytest.mark.parametrize("name", ["DIGing", "ATCGradientTracking", "DmSGD"])
def test_a_diverging_step_size_is_reduced(name):
    problem = problems.Quadratic.random(16, 3, seed=1)
    torus = topology.torus(4, 4)
    chosen = algorithms.ALGORITHMS[name].for_problem(problem, torus)
    assert chosen.lr < 0.5 / problem.L_max
    assert suggestions.judge(chosen, problem, torus, 400) == "converges"


def test_a_step_size_stays_if_only_the_worst_case_diverges():
    problem = problems.LogisticRegression.from_data(problems.breast_cancer(), n=16, l2=0.01)
    assert algorithms.DIGing.for_problem(problem, topology.torus(4, 4)).lr == 0.5 / problem.L_max


def test_it_warns_if_no_step_size_converges():
    problem = problems.Quadratic.random(16, 3, seed=1)
    with pytest.warns(RuntimeWarning, match=r"diverges.*topology.ring\(16\).*beta") as caught:
        chosen = algorithms.DecentLaM.for_problem(problem, topology.one_peer_exponential(16))
    assert chosen.lr == 0.5 / problem.L_max
    assert [one.filename for one in caught] == [__file__]


def test_given_values_and_those_that_cannot_be_tried_stay():
    constants = problems.Curvature(L=1.0, L_max=1.0, mu=0.1)
    counter = itertools.count()
    assert algorithms.DIGing.for_problem(PROBLEM, RING, lr=5.0).lr == 5.0
    assert algorithms.DIGing.for_problem(constants, RING).lr == 0.5
    assert algorithms.DIGing.for_problem(PROBLEM, topology.ring(5)).lr == DEFAULT
    for effect in (lambda x: 1 / 0, lambda x: next(counter)):
        assert define_overshooting(effect).for_problem(PROBLEM, RING).lr == DEFAULT
    assert next(counter) == 0


def test_the_pilot_of_an_own_algorithm_leaves_no_trace(capsys, caplog):
    log = []
    calls = 0
    rng = np.random.default_rng(0)
    own = random.Random(0)
    logger = logging.getLogger("own")

    def effect(x):
        nonlocal calls
        calls += 1
        log.append(rng.random() + own.random() + random.random())
        logger.error("step")
        print("step")

    before = global_states()
    assert define_overshooting(effect).for_problem(PROBLEM, RING).lr == DEFAULT / 2
    assert (log, calls, capsys.readouterr().out, caplog.text) == ([], 0, "", "")
    assert rng.random() == np.random.default_rng(0).random()
    assert own.random() == random.Random(0).random()
    assert global_states() == before


@pytest.mark.usefixtures("_long_runs")
def test_the_first_run_still_warns_of_a_slow_path():
    chosen = define_overshooting(lambda x: float(x[0])).for_problem(PROBLEM, RING)
    with pytest.warns(RuntimeWarning, match="Overshooting"):
        dectool.solve(chosen, PROBLEM, steps=3)


@pytest.mark.parametrize("seed", [17, 192])
def test_a_sample_of_the_generated_cases(seed):
    assert not suggestions.main(seed, 1)


def test_a_noise_floor_is_no_reason_to_change_the_step_size():
    """A smaller step is still on its way when the pilot ends, which hides its own floor."""

    @dataclass(frozen=True)
    class Shaken(Algorithm):
        lr: float
        vectorized = True

        def init(self, comm, x, grad):
            return State(x=x)

        def step(self, comm, s, grad):
            return State(x=s.x - self.lr * (grad(s.x) + 0.05 * (-1) ** grad.step))

    assert Shaken.for_problem(PROBLEM, RING).lr == DEFAULT
