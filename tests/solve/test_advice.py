"""Advice for runs that end well but mislead, and silence for right programs that resemble them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._solve.records._divergence import describe_rise
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning, ArgumentError

QUADRATIC = problems.Quadratic.random(4, 2, seed=0)
DGD = algorithms.DGD(lr=0.02)
RING = topology.ring(4)


def solve(**options: Any) -> dectool.History:
    return dectool.solve(DGD, QUADRATIC, **{"steps": 4, "missing": "self", **options})


def compare(methods: Any = (DGD,), **options: Any) -> dectool.Comparison:
    return dectool.compare(list(methods), QUADRATIC, **{"steps": 4, "processes": 1, **options})


# -- faults ------------------------------------------------------------------------------------


def test_faults_choose_the_simulator() -> None:
    options = {"faults": [sim.Crash(1, at=1.5)], "compute": sim.Constant(1.0), "missing": "self"}
    expected = solve(backend="sim", **options)
    assert expected.last["alive"] == 3
    np.testing.assert_array_equal(solve(**options)["distance"], expected["distance"])
    comparison = compare(**options)
    assert comparison.about["backend"] == "sim"
    np.testing.assert_array_equal(comparison.runs[0].records["distance"], expected["distance"])


@pytest.mark.parametrize(
    "fault",
    [
        sim.Crash(1, at=2.5),
        sim.RandomCrashes(5.0),
        sim.LinkDown(0, 1, start=1.0),
        sim.RandomLinkDown(5.0, 1.0),
        sim.Partition([0], start=1.0, stop=2.0),
        sim.SlowPeriod(0, 4.0),
        sim.SlowLink(4.0),
    ],
    ids=lambda fault: type(fault).__name__,
)
def test_a_fault_that_needs_time_is_refused_in_a_run_without_time(fault: sim.Fault) -> None:
    message = f"{type(fault).__name__}.* can never happen.*compute="
    with pytest.raises(ArgumentError, match=message) as caught:
        solve(faults=[fault])
    assert caught.value.history.status == "completed"


def test_the_detection_of_losses_reaches_only_early_faults() -> None:
    faults = [sim.MessageLoss(0.9), sim.Crash(1, at=0.5), sim.Crash(2, at=100.0)]
    with pytest.raises(ArgumentError, match=r"faults=\[Crash\(rank=2[^)]*\)\] can never happen"):
        solve(faults=faults, detection=1.0)
    assert solve(faults=faults, detection=1.0, check=False).last["alive"] == 3


@pytest.mark.parametrize(
    "options",
    [
        {"faults": [sim.Crash(1, at=sim.Steps(2))]},
        {"faults": [sim.Crash(1, at=0.0)]},
        {"faults": [sim.MessageLoss(0.3)]},
        {"faults": [sim.LinkDown(0, 1)]},
        {"faults": [sim.Crash(1, at=100.0)], "compute": sim.Constant(1.0)},
        {"faults": [sim.Crash(1, at=1.0)], "check": False},
    ],
)
def test_other_faults_get_no_advice(options: dict[str, Any]) -> None:
    assert solve(**options).status == "completed"


# -- a rising objective --------------------------------------------------------------------------


@dataclass(frozen=True)
class Drift(Algorithm):
    """Steps of a fixed length along the gradient, which ascend if that is negative."""

    length: float

    def init(self, comm: Any, x: Any, grad: Any) -> State:
        return State(x=x)

    def step(self, comm: Any, s: State, grad: Any) -> State:
        return State(x=comm.neighbor_allreduce(s.x) - self.length * np.tanh(grad(s.x)))


def test_an_ascent_gets_advice_and_keeps_its_status() -> None:
    with pytest.warns(AdviceWarning, match="objective of Drift has risen steadily from 0 to"):
        assert dectool.solve(Drift(-0.5), QUADRATIC, steps=40).status == "completed"
    with pytest.warns(AdviceWarning, match="objective of Drift has risen steadily"):
        compare([Drift(-0.5), DGD], steps=40, seeds=3)
    sweep = {"length": [-0.5, -0.4, 0.05, 0.1]}
    assert len(compare([Drift(0.1)], steps=40, sweep=sweep).runs) == 4


STEPS = np.arange(41.0)
UNKNOWN = np.full(41, np.nan)


@pytest.mark.parametrize(
    ("columns", "about", "is_advised"),
    [
        pytest.param({}, {}, True, id="linear"),
        pytest.param({"objective": STEPS - 1}, {}, True, id="negative start"),
        pytest.param({"objective": STEPS}, {}, True, id="zero start"),
        pytest.param({"objective": 1 + 4 * np.sqrt(STEPS)}, {}, True, id="shrinking steps"),
        pytest.param({"grad_norm": UNKNOWN}, {}, True, id="no gradient"),
        pytest.param({"distance": 1 + STEPS}, {"replaced": ["distance"]}, True, id="own distance"),
        pytest.param({"change": 0.9**STEPS}, {}, False, id="settles"),
        pytest.param({"change": (1 + STEPS) ** -0.5}, {}, True, id="falling step size"),
        pytest.param({"objective": STEPS - 40}, {}, False, id="up to zero"),
        pytest.param({"objective": -1 - STEPS}, {}, False, id="falls below zero"),
        pytest.param({"objective": 50 - 49 * 0.8**STEPS}, {}, False, id="levels off"),
        pytest.param({"objective": 1 + STEPS + 9 * np.sin(STEPS)}, {}, False, id="oscillates"),
        pytest.param({"step": STEPS / 4}, {}, False, id="short"),
        pytest.param({"grad_norm": 0.99**STEPS}, {}, False, id="towards a saddle"),
        pytest.param({"distance": 0.99**STEPS}, {}, False, id="towards the optimum"),
        pytest.param({"grad_norm": 1e-15 + STEPS}, {}, False, id="from the solution"),
        pytest.param({"distance": STEPS}, {"replaced": ["distance"]}, False, id="own from zero"),
        pytest.param({}, {"replaced": ["objective"]}, False, id="own objective"),
        pytest.param({}, {"channel": "attack"}, False, id="attack"),
    ],
)
def test_which_rises_get_advice(
    columns: dict[str, Any], about: dict[str, Any], is_advised: bool
) -> None:
    usual = {"step": STEPS, "objective": 1 + STEPS, "grad_norm": np.ones(41), "distance": UNKNOWN}
    usual["change"] = np.ones(41)
    assert (describe_rise("DGD", usual | columns, about) is not None) == is_advised


# -- seeds -----------------------------------------------------------------------------------------

FAILING = topology.failing_links(RING, 0.3, seed=0)


def draw_graph(k: int) -> topology.Topology:
    return RING if np.random.default_rng([7, k]).random() < 0.5 else topology.star(4)


@pytest.mark.parametrize(
    "schedule",
    [
        pytest.param(FAILING, id="failing links"),
        pytest.param(topology.b_connected(RING, 2, seed=5), id="without a law"),
        pytest.param(topology.Schedule(draw_graph, size=4, period=None, name="own"), id="own"),
        pytest.param(
            topology.Schedule(lambda k: FAILING.at(k // 2), size=4, period=None, name="slow"),
            id="wrapped",
        ),
    ],
)
def test_seeds_that_share_their_only_randomness_get_advice(schedule: topology.Schedule) -> None:
    with pytest.warns(AdviceWarning, match="all seeds give the same run.*omit its seed="):
        compare(topologies=[schedule], seeds=3)


def test_a_study_advises_of_a_shared_schedule_also_when_it_is_loaded(tmp_path: Any) -> None:
    def experiment(method: Any, seed: int) -> dectool.History:
        return dectool.solve(method(0.02), QUADRATIC, topology=FAILING, steps=4, seed=seed)

    for _ in range(2):
        with pytest.warns(AdviceWarning, match="share the random schedule 'ring of 4 with failing"):
            dectool.study(experiment, [algorithms.DGD], seeds=2, processes=1, directory=tmp_path)


@pytest.mark.parametrize(
    "options",
    [
        {"topologies": [lambda n, seed: topology.failing_links(RING, 0.3, seed=seed)]},
        {"topologies": [lambda n, seed: topology.failing_links(RING, 0.0, seed=seed)]},
        {"topologies": [FAILING], "compute": sim.Exponential(1.0)},
        {"topologies": [FAILING], "seeds": 1},
        {"topologies": [topology.failing_links(RING, 0.0)]},
        {"topologies": [RING, topology.one_peer_exponential(4)]},
    ],
)
def test_other_seeds_get_no_advice(options: dict[str, Any]) -> None:
    assert {run.status for run in compare(**{"seeds": 3, **options})} == {"completed"}
