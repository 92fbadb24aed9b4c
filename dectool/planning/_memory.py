"""The peak memory of a rank, and whether it fits."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from dectool.planning._simulation import Scenario

USABLE = 0.95
"""Assumed share of a GPU's memory that tensors can use, beside CUDA's context."""

ROOMY = 0.85
"""Share of it up to which there is room for the allocator's fragments and for the error."""

ERROR = 0.15
"""Assumed share by which the planned activations may exceed those of code with the same recipe."""


class Verdict(NamedTuple):
    """See the attributes of :class:`dectool.planning.Prediction`."""

    fits: bool | None
    tight: bool = False


def count(
    scenario: Scenario,
    strategy: int = 0,
    temporary: int = 0,
    in_flight: int = 0,
    *,
    stepped: bool = True,
) -> dict[str, int]:
    """Return the memory of one rank at its peak, by use [byte].

    Args:
        scenario: What is trained.
        strategy: What the strategy holds between steps [byte].
        temporary: What its own step adds [byte].
        in_flight: What it receives during the passes [byte].
        stepped: Whether the optimizer is used, and not replaced by the strategy.
    """
    model, recipe, update = scenario.model, scenario.recipe, scenario.update
    shards = 1 if recipe.shard == "optimizer" else scenario.shards
    parts = {
        "weights": (model.nbytes + model.frozen_bytes) // shards,
        "gradients": model.nbytes // shards,
        "optimizer": stepped * update.state // scenario.shards,
        "activations": 0,
        "strategy": strategy,
    }
    unsharded = -parts["weights"] - parts["gradients"]
    if shards > 1:  # two gathered layers; the gradients of one, also as they are sent
        layers = model.list_layers(recipe.reduce_dtype)
        parts["weights"] += 2 * max(one.weights for one in layers)
        size = (recipe.reduce_dtype or model.tensors[0].dtype).itemsize
        parts["gradients"] += max(one.gradients for one in layers) * (size + model.itemsize) // size
    unsharded += parts["weights"] + parts["gradients"]
    # Master weights need float32 gradients, in which passes also accumulate.
    halves = [one for one in model.tensors if one.dtype.itemsize == 2 and recipe.master_weights]
    widened = 4 * sum(math.prod(one.shape) for one in halves)
    if recipe.accumulate > 1:
        parts["gradients"], widened = parts["gradients"] + widened // shards, 0
    if model.profile is None or not model.has_batch:
        return parts
    # Gradients appear while activations are freed, unless they accumulate or lie in buckets.
    stay = recipe.accumulate > 1 or (shards == 1 and scenario.fabric.size > 1)
    sizes = {one.name: math.prod(one.shape) * one.dtype.itemsize for one in model.tensors}
    missing = 0 if stay else model.nbytes
    peak = max(temporary, stepped * (update.workspace + widened) // scenario.shards)
    peak = max(0, peak - unsharded)  # whole layers exist only in the passes
    for name, activations in model.profile.peaks.items():
        peak = max(peak, activations + in_flight - missing // shards)
        missing = max(0, missing - sizes[name])
    return parts | {"activations": peak}


def get_capacity(scenario: Scenario) -> float:
    """Return the memory of the smallest GPU [byte]."""
    return float(min(gpu.memory for gpu in scenario.fabric._gpus()))


def judge(scenario: Scenario, parts: Mapping[str, int]) -> Verdict:
    """Return whether the result of :func:`count` fits; only the activations are uncertain."""
    if not scenario.fabric._gpus():
        return Verdict(None)
    total, capacity, model = sum(parts.values()), get_capacity(scenario), scenario.model
    if total - ERROR * parts["activations"] > capacity:
        return Verdict(False)
    is_known = bool(model.profile and model.has_batch)
    return Verdict(
        True if is_known and total <= USABLE * capacity else None, total > ROOMY * capacity
    )


def is_hopeless(scenario: Scenario) -> bool:
    """Return whether the model does not fit even without activations and a strategy."""
    return judge(scenario, count(scenario) | {"activations": 0}).fits is False
