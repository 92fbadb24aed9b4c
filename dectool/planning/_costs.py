"""What a candidate costs beside its messages: its own arithmetic, and waiting for slow steps."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import NormalDist
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from dectool.optim._engine._launch_counts import COUNTERS
from dectool.optim._traits import ASYNCHRONY, NOTHING
from dectool.planning._arithmetic import TrafficPeriod, record_arithmetic
from dectool.planning._candidates import Candidate, steps_of

if TYPE_CHECKING:
    from dectool.planning._simulation import Scenario


class StepCosts(NamedTuple):
    """The strategy's arithmetic per step on each rank [s], and jitter's factor on the passes."""

    arithmetic: Sequence[float]
    waiting: float


NONE = StepCosts((), 1.0)


def estimate(scenario: Scenario, candidate: Candidate, traffic: TrafficPeriod) -> StepCosts:
    """Return the costs of a candidate whose work repeats periodically."""
    return StepCosts(
        _arithmetic(scenario, candidate, traffic), _waiting(scenario, candidate, traffic)
    )


def _arithmetic(scenario: Scenario, candidate: Candidate, traffic: TrafficPeriod) -> list[float]:
    """Time the strategy on each GPU, or on a calibrated CPU at the speed of its sums."""
    fabric, model = scenario.simulated, scenario.model.sharded(scenario.shards)
    gpus, least = fabric._gpus(), 0.0
    if fabric.size == 1 and candidate.traits.changes == NOTHING:  # one worker needs no buckets
        return [0.0]
    if candidate.traits.own_codec:  # which does not tell the simulator
        codec = (fabric.compressors or {}).get(candidate.between.name.lower(), fabric.codec)
        least = model.nbytes / codec.compress + model.nbytes / codec.decompress
    if not gpus and fabric.sum_bandwidth == math.inf:
        return [least] * fabric.size
    operators = record_arithmetic(candidate, fabric, scenario.recipe.optimizer, model, traffic)
    if not gpus:  # a sum reads two arrays and writes one
        seconds = sum(one.nbytes for one in operators) / (3 * float(fabric.sum_bandwidth))
        return [max(least, seconds)] * fabric.size
    # The simulated step charges known launches itself, unless its tensors are merged into tiles.
    if type(candidate.strategy) in COUNTERS and candidate.traits.tile in (None, 1):
        operators = [operator._replace(kernels=0) for operator in operators]
    times = {gpu: max(least, gpu.time(operators)) for gpu in set(gpus)}
    return [times[gpu] for gpu in gpus]


def _waiting(scenario: Scenario, candidate: Candidate, traffic: TrafficPeriod) -> float:
    """Return the expected time of the slowest rank that one waits for, relative to the mean.

    The ranks of a worker wait for each other in every step. Workers wait for their partners once
    per period, over which the variation averages out.
    """
    fabric, gpus = scenario.simulated, scenario.fabric._gpus()
    if scenario.jitter is not None or not gpus:
        return 1.0
    local = max(fabric.node_sizes) if candidate.traits.by_node else 1
    partners = 1 if candidate.traits.changes == ASYNCHRONY else fabric.size // local
    if partners > 1 and (graph := candidate.graph(fabric)) is not None:
        partners = max(int(np.diff(one.W.tocsr().indptr).max()) for one in steps_of(graph))
    local *= scenario.shards
    within, both = _expected_maximum(local), _expected_maximum(local * partners)
    sigma = max(gpu.jitter for gpu in gpus)
    return 1.0 + sigma * (within + (both - within) / math.sqrt(traffic.period))


def time_worker(scenario: Scenario) -> float:
    """Return the step of the first worker by itself, whose ranks wait for their slowest [s]."""
    step, sigma = scenario.alone[0], max(gpu.jitter for gpu in scenario.fabric._gpus())
    waiting = sigma * _expected_maximum(scenario.shards)
    return step.seconds + waiting * step.accumulate * step.passes


def _expected_maximum(count: int) -> float:
    """Return the mean of the largest of some standard normal values, by Blom's approximation."""
    return NormalDist().inv_cdf((count - 0.375) / (count + 0.25))
