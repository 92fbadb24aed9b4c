"""Every strategy passes the conformance suite, and the suite finds typical mistakes."""

import subprocess
import sys
from dataclasses import dataclass
from typing import ClassVar

import pytest

from dectool import algorithms, optim, sim, topology
from dectool.algorithms import State
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.testing import BackendRunner, ClusterRunner
from dectool.testing.strategies import (
    CHECKS,
    StrategyCase,
    builtin_cases,
    check_random_events,
    check_strategy,
)

CASES = builtin_cases() | {
    "AllReduce-buckets": StrategyCase(optim.AllReduce(bucket_bytes=256)),
    "AllReduce-sign": StrategyCase(optim.AllReduce(compressor="sign")),
    "AWC-minmax8": StrategyCase(optim.AWC("minmax8")),
    "DecoupledDiLoCo-quorum": StrategyCase(
        optim.DecoupledDiLoCo(4, quorum=2),
        # Distinct speeds: which of several simultaneous reports form a quorum is arbitrary.
        BackendRunner("sim", compute=sim.PerRank({0: 0.97, 1: 0.98, 2: 0.99}, sim.Constant(1.0))),
        topology=topology.path(4),
    ),
    "OverlapSGP-schedule": StrategyCase(
        optim.OverlapSGP(), topology=topology.one_peer_exponential(3)
    ),
    "EXTRA": StrategyCase(algorithms.EXTRA(lr=1.0)),
}


@pytest.mark.slow
@pytest.mark.sample(33)
@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("name", CASES)
def test_strategy_conforms(name, check):
    CHECKS[check](CASES[name])


@pytest.fixture(scope="module", params=["AllReduce-buckets", "StreamingDiLoCo", "WindowAverage"])
def case_on_processes(request, cluster):
    runner = ClusterRunner(cluster, timeout=60)
    return StrategyCase(CASES[request.param].strategy, runner, topology=topology.path(2))


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.usefixtures("no_user_modules")
def test_strategy_conforms_on_processes(case_on_processes, check):
    CHECKS[check](case_on_processes)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_random_events_with_all_reduce_equal_a_single_process(seed):
    case = CASES["AllReduce-buckets" if seed == 3 else "AllReduce"]
    assert case._trial.exact
    check_random_events(case, seed)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("name", CASES)
def test_random_events_with_sync_backward(name):
    check_random_events(CASES[name], seed=2 * list(CASES).index(name) + 5)


@dataclass(frozen=True)
class Smoothed(optim.Strategy):
    """Descent along a moving average of the mean gradient, with an optional mistake."""

    mistake: str = ""
    kinds: ClassVar = {"m": "shared"}

    def init(self, r):
        return State(m=r.zeros(), first=r.x.copy() if self.mistake == "half precision" else None)

    def synchronize(self, r, s):
        r.compute()
        m = 0.5 * (s.m + r.comm.allreduce(r.gradient))
        r.replace_gradient(m.copy())
        if self.mistake == "commits early":
            s.m.copy_from(m)
        return s.replace(m=m)

    def step(self, r, s):
        r.descend()
        if self.mistake == "divides by lr":
            r.x = r.x / r.option("lr") * r.option("lr")
        if self.mistake == "decays all":
            r.x = 0.999 * r.x
        return s

    def reanchored(self, r, s):
        return s if self.mistake == "stale" else super().reanchored(r, s)

    def restored(self, r, saved):
        return self.init(r) if self.mistake == "forgets" else State(**saved)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "check"),
    [
        ("half precision", "bfloat16_models_have_float32_state"),
        ("commits early", "a_skipped_step_leaves_no_trace"),
        ("divides by lr", "the_learning_rate_may_be_zero"),
        ("decays all", "parameters_without_gradients_stay"),
        ("stale", "a_load_resets_the_state"),
        ("forgets", "state_dict_resumes_exactly"),
        ("forgets", "checkpoints_resume_exactly"),
        ("forgets", "random_events"),
    ],
)
def test_the_suite_finds_a_mistake(mistake, check):
    others = CHECKS.keys() - {check}
    check_strategy(Smoothed(), skip=others)
    with pytest.raises(AssertionError, match=f"fails 1 of .*\n  {check}: AssertionError"):
        check_strategy(Smoothed(mistake), skip=others)


def test_bad_arguments_are_named():
    with pytest.raises(ArgumentError, match="did you mean 'random_events'"):
        check_strategy(optim.ATC(), skip=["random_event"])
    with pytest.raises(ArgumentTypeError, match="runner='mpi' must be a Runner"):
        StrategyCase(optim.ATC(), "mpi")
    with pytest.raises(ArgumentError, match="at least 2 ranks"):
        StrategyCase(optim.ATC(), topology=topology.path(1))


@pytest.mark.slow
def test_dectool_testing_imports_without_torch():
    code = "import sys, dectool.testing; sys.exit(bool({'torch', 'ml_dtypes'} & set(sys.modules)))"
    subprocess.run([sys.executable, "-c", code], check=True)
