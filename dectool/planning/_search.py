"""The shortest rounds that keep the GPUs busy.

An exchange takes the same time whatever the length of its round. So the prediction for one period
gives, in closed form, the period and the delay that hide enough of it, and only those are
simulated.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from dectool import optim
from dectool.optim._traits import NOTHING, RARE
from dectool.planning import _costs
from dectool.planning._candidates import Candidate
from dectool.planning._convergence import PUBLISHED_PERIOD
from dectool.planning._result import TIE, Prediction
from dectool.planning._simulation import Scenario

BUSY = 0.9
"""Share of the time in which the GPUs are to compute."""

ABOUT = 1.02
"""Factor by which a step may miss that."""

_LONGEST = 500
"""Steps of the longest round, which is that of the DiLoCo paper."""

_RIVAL = 4
"""A strategy is simulated only if its round is at most this many times the shortest."""


class _Tuned(NamedTuple):
    """A strategy between workers, and the prediction from which it is derived."""

    strategy: Any
    probe: Prediction


def time_unhindered(scenario: Scenario) -> float:
    """Return the step of the slowest worker without communication between workers [s]."""
    slowest = max(
        step.seconds * factor
        for step, factor in zip(scenario.alone, scenario._factors, strict=True)
    )
    if not scenario.fabric._gpus():
        return slowest
    return slowest * _costs.time_worker(scenario) / scenario.alone[0].seconds


def find_allowed_step(scenario: Scenario) -> float:
    """Return the longest step that keeps the GPUs busy, or as busy as a worker can [s]."""
    computing = scenario.step_time - scenario.sharding_time
    return max(computing / BUSY, TIE * time_unhindered(scenario))


def search(scenario: Scenario, predictions: Sequence[Prediction]) -> list[Any]:
    """Return for each strategy with rounds the shortest one, with the mildest compressor for it.

    Returns:
        Nothing if the exact all-reduce keeps the GPUs busy.
    """
    allowed = find_allowed_step(scenario)
    if any(p.changes == NOTHING and p.step_time <= ABOUT * allowed for p in predictions):
        return []
    tuned = [
        _Tuned(strategy, probe)
        for probe in predictions
        if probe.changes == RARE
        for strategy in _tune(scenario, probe, allowed)
    ]
    tuned.sort(key=lambda entry: (entry.strategy.every, -_count_round_bytes(entry.probe)))
    best: dict[tuple[type, type], Any] = {}
    for strategy, probe in tuned:
        if strategy.every > _RIVAL * max(PUBLISHED_PERIOD, tuned[0].strategy.every):
            break
        if hasattr(strategy, "offload") and (probe.tight or probe.fits is False):
            strategy = dataclasses.replace(strategy, offload=True)
        kind = type(probe.strategy), type(strategy)
        if isinstance(probe.strategy, optim.PerNode):
            strategy = dataclasses.replace(probe.strategy, between=strategy)
        best.setdefault(kind, strategy)
    return list(best.values())


def _count_round_bytes(probe: Prediction) -> float:
    return probe.bytes * int(Candidate(probe.strategy).between.every)


def _tune(scenario: Scenario, probe: Prediction, allowed: float) -> Iterator[Any]:
    """Yield the probe's strategy with the shortest round whose mean step is at most ``allowed``."""
    strategy = Candidate(probe.strategy).between
    step = time_unhindered(scenario)
    # Each step of a round makes up for this much of its exchange.
    slack = allowed - step
    waited = max(0.0, probe.step_time - step) * strategy.every
    if isinstance(strategy, optim.LocalSGD):
        # Without outer momentum it suits only rounds that are too short for the others.
        if (every := max(1, math.ceil(waited / slack))) < PUBLISHED_PERIOD:
            yield dataclasses.replace(strategy, every=every)
        return
    if isinstance(strategy, optim.EagerDiLoCo):
        return
    # Shorter rounds compound the outer momentum with Adam's, and need tuned hyperparameters.
    turns = getattr(strategy, "fragments", 1)
    least = math.ceil(PUBLISHED_PERIOD / turns)
    if not hasattr(strategy, "delay"):
        every = min(max(least, math.ceil(waited / slack)), _LONGEST)
        if probe.step_time <= ABOUT * allowed:  # a few more steps would gain nothing
            every = min(every, max(least, strategy.every))
        yield dataclasses.replace(strategy, every=every)
        return
    exchange = waited / turns + strategy.delay * step
    # The longest delay hides all steps of a turn but one.
    turn = min(max(least, math.ceil((exchange + step) / allowed)), _LONGEST // turns)
    delay = min(max(strategy.delay, math.ceil((exchange - turn * slack) / step)), turn - 1)
    yield dataclasses.replace(strategy, every=turn * turns, delay=delay)
