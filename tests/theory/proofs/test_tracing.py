"""Which steps are read as linear systems, and the reasons for which the others are refused."""

import itertools
import random
from collections import deque
from dataclasses import dataclass

import numpy as np
import pytest

from dectool import algorithms, problems, theory, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentError
from dectool.theory.proofs._mixing import Mixing
from dectool.theory.proofs._tracing import extract_system
from tests.theory.proofs.methods import Tracking

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
CALLS = itertools.count()


def caught(comm, grad, x):
    try:
        return np.clip(x, -1e9, 1e9)
    except BaseException:
        return x


REFUSED = {
    "not linear": {
        "norm": lambda comm, grad, x: x / max(1.0, np.linalg.norm(x) / 1e12),
        "far clip": lambda comm, grad, x: np.clip(x, -1e300, 1e300),
        "caught clip": caught,
        "sign": lambda comm, grad, x: x - 1e-30 * np.sign(x),
        "tanh": lambda comm, grad, x: np.tanh(x),
        "float32": lambda comm, grad, x: x.astype(np.float32),
        "constant": lambda comm, grad, x: x + 1e-3,
        "length": lambda comm, grad, x: x * (1 - 0.01 / len(x)),
        "dtype": lambda comm, grad, x: x if x.dtype == object else np.minimum(x, 0),
        "maximum": lambda comm, grad, x: comm.allreduce(x, "max"),
        "hvp": lambda comm, grad, x: grad.hvp(x, v=x),
        "value": lambda comm, grad, x: x * (grad.value(x) < 1e9),
    },
    "random": {
        "normal": lambda comm, grad, x: x if comm.rng("coin").normal() < 9 else -x,
        "global coin": lambda comm, grad, x: x if random.random() < 1 else -x,
        "own noise": lambda comm, grad, x: x + RNG.normal(size=x.shape),
        "new generator": lambda comm, grad, x: x * (np.random.default_rng().random() < 1),
        "minibatch": lambda comm, grad, x: x - 0 * grad(x, grad.sample(4)),
    },
    "depends on the rank": {
        "rank": lambda comm, grad, x: -x if comm.rank == 1000 else x,
        "per_rank": lambda comm, grad, x: x * comm.per_rank(lambda i: np.ones(1) - i / 100),
        "broadcast": lambda comm, grad, x: comm.broadcast(x),
    },
    "changes from step to step": {
        "late": lambda comm, grad, x: x if grad.step < 10**6 else -x,
        "vanishing": lambda comm, grad, x: x * (1 - 0.1 / (grad.step + 1)),
        "hidden count": lambda comm, grad, x: x if next(CALLS) < 10**9 else -x,
    },
    "no proof found": {
        "coupled": lambda comm, grad, x: x - 0.01 * x.mean(),
        "reversed": lambda comm, grad, x: x[::-1],
    },
}


@pytest.mark.parametrize(
    ("obstacle", "name"), [(obstacle, name) for obstacle in REFUSED for name in REFUSED[obstacle]]
)
def test_refusals(obstacle, name):
    method = Tracking(change=REFUSED[obstacle][name])
    proof = theory.certify(method, topology=topology.ring(5), mu=1, L=10)
    assert not proof
    assert proof.reason.startswith(f"{obstacle}: ")
    assert proof.slowest is None


def test_a_refusal_names_the_line():
    proof = theory.certify(Tracking(change=caught), rho=0.5, mu=1, L=10)
    assert f"{__file__}, line {caught.__code__.co_firstlineno + 2}" in proof.reason


def test_schedules_regularizers_and_unknown_graphs_are_refused():
    def reason(algorithm, **graphs):
        return theory.certify(algorithm, **graphs, mu=1, L=10).reason

    assert "lr is a schedule" in reason(algorithms.DGD(lr=lambda k: 0.1), rho=0.5)
    assert "pass topology=" in reason(algorithms.ChebyshevGossip(), rho=0.5)
    assert "no period" in reason(Tracking(), topology=topology.random_pair(topology.complete(13)))
    lasso = problems.Composite(problems.Averaging([[1.0], [2.0]]), problems.L1(0.1))
    assert "regularizer" in theory.certify(algorithms.NIDS(lr=0.1), rho=0.5, problem=lasso).reason


def test_a_mistake_in_the_step_raises_its_own_error():
    with pytest.raises(AttributeError, match="neighbour_allreduce"):
        theory.certify(
            Tracking(change=lambda comm, grad, x: comm.neighbour_allreduce(x)), rho=0, mu=1, L=2
        )


@dataclass(frozen=True)
class Idioms(Algorithm):
    """Delayed gradients and local steps, with containers, counters and updates in place."""

    def init(self, comm, x, grad):
        queue = deque([np.zeros(x.shape)], maxlen=2)
        return State(x=x.copy(), queue=queue, both=np.stack([x, x]), total=0 * x, count=0)

    def step(self, comm, s, grad):
        s.queue.append(grad(s.x))
        x = np.mean(s.both, axis=0)
        x -= (0.01 if grad.step < 4 else 0.02) * sum(s.queue)
        if s.count % 3 == 2:
            x = comm.ineighbor_allreduce({"x": x}).wait()["x"]
        if grad.step % 2:
            x = comm.allreduce(x)
        both = np.array([x, s.x])
        return State(x=x, queue=s.queue, both=both, total=s.total + x, count=s.count + 1)


def test_first_steps_and_period_are_found_and_unused_fields_dropped():
    # extract_system compares the system with a real run.
    system = extract_system(Idioms(), Mixing(-0.5, 0.5), 1.0, 10.0)
    assert (system.first_step, len(system.period)) == (5, 6)
    assert system.period[0].fields == ("x", "queue[1]", "both[0]", "both[1]")


@pytest.mark.parametrize(
    ("phase", "period"),
    [(lambda k: k & 2, 4), (lambda k: (-1) ** k, 2), (lambda k: (k + 1) // 5 % 2, 10)],
)
def test_periods_are_found_in_any_spelling(phase, period):
    method = Tracking(change=lambda comm, grad, x: x * (1 - phase(grad.step) / 100))
    assert len(extract_system(method, Mixing(-0.5, 0.5), 1.0, 10.0).period) == period


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"mu": 1, "L": 2}, "pass one of them"),
        ({"rho": 0.5, "topology": topology.ring(3), "mu": 1, "L": 2}, "pass one of them"),
        ({"rho": 1, "mu": 1, "L": 2}, "rho"),
        ({"rho": 0.5, "mu": 1}, "pass both"),
        ({"rho": 0.5, "mu": -1, "L": 0}, "L"),
        ({"rho": 0.5, "mu": 3, "L": 2}, "L"),
        ({"topology": topology.ring(3), "problem": problems.Averaging([[1.0]])}, "same number"),
    ],
)
def test_bad_arguments(arguments, message):
    with pytest.raises(ArgumentError, match=message):
        theory.certify(Tracking(), **arguments)
