"""Schedules that touch 0, and the warning about iterates that become float64."""

from dataclasses import dataclass, fields

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool.errors import ArgumentError

RNG = np.random.default_rng(0)
PROBLEM = problems.LeastSquares(RNG.normal(size=(24, 4)), RNG.normal(size=24), n=3)
SINGLE = np.ones(4, np.float32)
DIVIDE = {"DLM", "DecentLaM", "LEAD", "OPAPC", "ProxSkip", "QuasiGlobalMomentum", "SlowMo"}
WITH_LR = [
    kind for kind in algorithms.ALGORITHMS.values() if "lr" in {f.name for f in fields(kind)}
]


@pytest.mark.slow
@pytest.mark.parametrize("kind", WITH_LR)
def test_a_schedule_may_touch_zero_unless_the_method_divides_by_it(kind):
    def solve():
        method = kind(lambda k: 0.005 * min(k, 1) * (1 + np.cos(np.pi * min(k / 3, 1))))
        graph = topology.complete(3) if "Average" in kind.__name__ else topology.path(3)
        options = {"backend": "sim"} if kind.asynchronous else {}
        return dectool.solve(
            method, PROBLEM, topology=graph, steps=12, x0=SINGLE, check=False, **options
        )

    if kind.__name__ in DIVIDE:
        with pytest.raises(ArgumentError, match="divides by it"):
            solve()
    else:
        x = solve().x
        assert np.isfinite(x).all()
        assert x.dtype == np.float32


@dataclass(frozen=True)
class Scaled(algorithms.Algorithm):
    lr: float
    widens: bool = False

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        scale = np.sqrt(0.5) if self.widens else 0.5
        return algorithms.State(x=comm.neighbor_allreduce(s.x - scale * self.lr * grad(s.x)))


@pytest.mark.parametrize("kind", [Scaled, algorithms.ATC])
def test_only_a_scheduled_zero_is_accepted(kind):
    assert kind(lambda k: k).at(0).lr == 0
    for create in (lambda: kind(0.0), lambda: kind(0), lambda: kind(lambda k: -1.0).at(0)):
        with pytest.raises(ArgumentError, match="lr="):
            create()


@pytest.mark.parametrize("backend", ["stacked", "sim", pytest.param("mpi", marks=pytest.mark.slow)])
def test_widened_iterates_cause_one_warning(backend):
    if backend == "mpi":
        pytest.importorskip("mpi4py")
    with pytest.warns(RuntimeWarning, match=r"float64.*float\(np.sqrt") as caught:
        history = dectool.solve(Scaled(0.1, True), PROBLEM, x0=SINGLE, steps=3, backend=backend)
    assert len(caught) == 1
    assert history.x.dtype == np.float64


def test_joint_runs_warn_of_widened_iterates():
    with pytest.warns(RuntimeWarning, match="float64"):
        dectool.compare(
            [Scaled(0.1, True)],
            PROBLEM,
            x0=SINGLE,
            steps=3,
            seeds=range(3),
            topologies=[topology.ring(3)],
            batch_size=2,
            processes=1,
        )
