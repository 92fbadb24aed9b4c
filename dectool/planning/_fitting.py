"""Searches for what fits in memory: the largest batch, and the cheapest recipe."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from dectool._utils._text import format_size
from dectool.errors import ArgumentError
from dectool.optim import AllReduce
from dectool.planning import _arguments, _memory, _uncertainty
from dectool.planning._candidates import Candidate
from dectool.planning._model import Source
from dectool.planning._recipe import FUSED_LOSSES, SHARDINGS, Recipe
from dectool.planning._result import Prediction
from dectool.planning._simulation import Scenario, supports
from dectool.sim import Fabric

_MOST_SAMPLES = 1 << 24

_OUTER_COPIES = 2
"""Models that DiLoCo keeps: the start of the round, and the momentum."""

_WORTH = 1.02
"""Speedup that a recipe must be able to give for it to be simulated."""

_FRACTIONS = tuple(k / 8 for k in range(1, 8))
"""Fractions of the blocks that a remedy may checkpoint."""


class _Estimate(NamedTuple):
    """A worker's step [s] under a recipe and a batch that were extrapolated from ``base``."""

    step_time: float
    base: Scenario
    recipe: Recipe
    samples: int | None


class Remedy(NamedTuple):
    """A recipe that fits: the arguments to change, its memory [byte], and its step [s]."""

    changes: dict[str, Any]
    memory: int
    step_time: float


def create_scenario(
    model: Any, inputs: Any, batch: Any, fabric: Fabric, recipe: Recipe, **options: Any
) -> Scenario:
    """Return the scenario of a model as the user gave it; ``options`` are its other attributes."""
    size = _arguments.batch(batch)
    is_searched = size is not None and not size[0]
    source = Source(model, inputs, size)
    if size is not None and is_searched:
        source = Source(model, inputs).resized((2, *size[1:]))
    found = source.describe(recipe.get_passes(fabric))
    if options.get("given_time") is None:
        found = found.with_typical_batch()
    else:
        options["errors"] = _uncertainty.get_measured_errors(fabric, recipe.count_shards(fabric))
    scenario = Scenario(found, fabric, recipe=recipe, source=source, **options)
    return _find_largest_batch(scenario) if is_searched else scenario


def create_fitting_scenario(
    create: Callable[[Recipe], Scenario], recipe: Recipe, *, leaves_room: bool
) -> Scenario:
    """Return the scenario of a recipe without sharding, or with it if the model needs that.

    A worker is then a node, or all nodes of a site if one node is too small.

    Args:
        create: Returns the scenario of a recipe.
        recipe: The recipe.
        leaves_room: Whether to shard also if the state of an outer optimizer would be tight.
            Otherwise it shards only if nothing fits without sharding, and all-reduce fits with it.
    """

    def fits(scenario: Scenario) -> bool:
        state = _OUTER_COPIES * scenario.model.nbytes // scenario.shards
        state *= leaves_room and scenario.simulated.size > 1
        verdict = _memory.judge(scenario, _memory.count(scenario, state))
        return verdict.fits is not False and not (leaves_room and verdict.tight)

    plain = create(recipe)
    fabric = plain.fabric
    local = fabric.node_sizes[0]
    if len(set(fabric.node_sizes)) > 1 or fits(plain):
        return plain
    options: list[str | int] = ["node"] if local > 1 else []
    if leaves_room and (per_site := fabric.size // len(fabric.sites or [""])) > local:
        options.append(per_site)
    for shard in options:
        sharded = create(dataclasses.replace(recipe, shard=shard))
        if fits(sharded) or (leaves_room and shard == options[-1]):
            note = (
                f"Chosen: FSDP2 over {sharded.shards} GPUs (--shard {shard}), since one GPU would "
                f"need {format_size(_count_total(plain))} before a strategy's state. Your script "
                "must call fully_shard."
            )
            return dataclasses.replace(sharded, choices=(*sharded.choices, note))
    return plain


def _count_total(scenario: Scenario) -> int:
    return sum(_memory.count(scenario).values())


def _with_samples(scenario: Scenario, samples: int, **changes: Any) -> Scenario:
    assert scenario.source is not None
    return scenario.vary(scenario.source.resized((samples,)), **changes)


def _find_largest_batch(scenario: Scenario) -> Scenario:
    """Return the scenario, which has 2 samples, with the most that are not tight; at least one."""
    if not scenario.fabric._gpus() or scenario.model.profile is None or scenario.given_time:
        raise ArgumentError(
            "batch='max' needs a GPU and the model's operators, and contradicts step_time; name "
            "the GPU (--gpu), pass inputs for a module, and a measured step as measured="
        )
    limit, tried = _memory.ROOMY * _memory.get_capacity(scenario), {2: scenario}
    low, high, samples = 0, _MOST_SAMPLES, 2
    while True:
        one = tried[samples] = tried.get(samples) or _with_samples(scenario, samples)
        low, high = (samples, high) if _count_total(one) <= limit else (low, samples)
        if high - low <= 1:
            break
        # Memory is convex in the batch, and linear once the activations dominate.
        a, b = [*tried][-2:] if len(tried) > 1 else (samples, samples)
        slope = (_count_total(tried[b]) - _count_total(tried[a])) / (b - a or 1)
        guess = b + (limit - _count_total(one)) / slope if slope > 0 else 8 * samples
        samples = min(max(int(guess), low + 1), high - 1)
    found = tried[max(low, 1)]
    note = f"The largest batch that fits without being tight is {found.model.shape} per GPU."
    if not low:
        note = f"Even one sample takes more than {format_size(limit)}; it is the batch planned."
    model = dataclasses.replace(found.model, notes=(*found.model.notes, note))
    return dataclasses.replace(found, model=model)


def find_remedy(
    scenario: Scenario, prediction: Prediction, candidate: Candidate, *, alone: bool
) -> Remedy | None:
    """Return the recipe with the shortest step in which a candidate is not tight.

    It has the same global batch and the same precision, so it trains the same model. Only if no
    such recipe fits does FSDP2 reduce the gradients in 16 bits.

    Args:
        scenario: The scenario in which the candidate does not fit.
        prediction: Its prediction.
        candidate: The candidate.
        alone: Whether all ranks may become one worker, which needs no strategy.
    """
    if scenario.source is None or not (scenario.model.profile and scenario.model.has_batch):
        return None
    state = prediction.memory_parts["strategy"] * scenario.shards

    def count(one: Scenario) -> int:
        held = state // one.shards if one.simulated.size > 1 else 0
        return _count_total(one) + held

    def is_able(one: Scenario) -> bool:
        if one.simulated.size == 1 < scenario.simulated.size:
            return alone
        return supports(candidate, one.recipe, one.shards)

    def time(one: Scenario) -> float:
        if one.simulated.size == 1:
            return one.predict("", Candidate(AllReduce())).step_time
        resized = candidate.resized(scenario.simulated, one.simulated)
        return one.predict("", resized).step_time

    def confirm(estimate: _Estimate, limit: float) -> Scenario | None:
        """Return the scenario that was estimated if it fits, with the simplest loss that does."""
        base = estimate.base
        recipe = estimate.recipe
        source = base.source
        if source is not None and estimate.samples != base.model.samples:
            source = source.resized((estimate.samples or 1,))
        if count(exact := base.vary(source, recipe=recipe)) > limit:
            return None
        stated, estimated = map(FUSED_LOSSES.index, (plain.recipe.fused_loss, recipe.fused_loss))
        for loss in FUSED_LOSSES[stated:estimated]:
            simpler = exact.vary(recipe=dataclasses.replace(recipe, fused_loss=loss))
            if count(simpler) <= limit:
                return simpler
        return exact

    plain = dataclasses.replace(scenario, given_time=None, failures=None, jitter=None)
    recipes = [*filter(is_able, _list_recipes(plain))]
    tiers = [recipes, [*_narrow_reductions(recipes)]]
    for share, tier in itertools.product((_memory.ROOMY, _memory.USABLE), tiers):
        limit = share * _memory.get_capacity(scenario)
        # Of each sharding, only the recipe with the fastest worker is simulated.
        remedies: dict[Any, Remedy] = {}
        for estimate in sorted(_estimate(tier, count, limit), key=lambda guess: guess.step_time):
            best = min((remedy.step_time for remedy in remedies.values()), default=math.inf)
            if estimate.recipe.shard in remedies or estimate.step_time * _WORTH > best:
                continue
            with contextlib.suppress(ArgumentError):  # a topology that cannot be resized
                if (exact := confirm(estimate, limit)) is not None:
                    changes = _list_changes(scenario, exact)
                    remedies[exact.recipe.shard] = Remedy(changes, count(exact), time(exact))
        if remedies:
            fastest = min(remedies.values(), key=lambda remedy: remedy.step_time)
            return fastest if fastest.changes else None
    return None


def _list_recipes(scenario: Scenario) -> Iterator[Scenario]:
    """Yield the scenario with at least as much checkpointing, sharding and fusion of the loss."""
    stated = scenario.recipe
    if stated.fused_loss is None:  # fusing the softmax only saves time and memory
        with contextlib.suppress(ArgumentError):  # the model has no cross entropy
            scenario = scenario.vary(recipe=dataclasses.replace(stated, fused_loss="softmax"))
    recipe = scenario.recipe
    ends = dict.fromkeys([recipe.checkpointing, "full"])
    variants = [(checkpointing, recipe.fused_loss) for checkpointing in ends]
    if recipe.checkpointing is None:
        variants.insert(1, ("selective", recipe.fused_loss))
    if recipe.fused_loss == "softmax":
        variants += [(checkpointing, "linear") for checkpointing in ends]
    fabric = scenario.fabric
    groups = [fabric.node_sizes[0] << k for k in range(1, len(fabric.node_sizes).bit_length())]
    shardings = [*SHARDINGS, *(one for one in groups if one < fabric.size)]
    for checkpointing, loss in variants:
        latest, seen = scenario, set[tuple[int, bool]]()
        for shard in (recipe.shard, *shardings):
            changed = dataclasses.replace(
                recipe, shard=shard, checkpointing=checkpointing, fused_loss=loss
            )
            with contextlib.suppress(ArgumentError):  # no such workers, or no blocks
                shards = changed.count_shards(fabric)
                kind = shards, shard == "optimizer" and shards > 1
                if kind not in seen and (shards >= scenario.shards or recipe.shard == "optimizer"):
                    seen.add(kind)
                    yield (latest := latest.vary(recipe=changed))


def _narrow_reductions(scenarios: Sequence[Scenario]) -> Iterator[Scenario]:
    """Yield those with FSDP2 and mixed precision, with gradients that are reduced in 16 bits."""
    for scenario in scenarios:
        recipe = scenario.recipe
        half = scenario.model.half
        if half and recipe.reduce_dtype is None and recipe.uses_fsdp(scenario.fabric):
            yield scenario.vary(recipe=dataclasses.replace(recipe, reduce_dtype=half))


def _estimate(
    scenarios: Sequence[Scenario], count: Callable[[Scenario], int], limit: float
) -> Iterator[_Estimate]:
    """Yield the recipes that probably fit: with the fewest passes, or the fewest recomputed blocks.

    Args:
        scenarios: The recipes before accumulation.
        count: Returns the memory of a scenario [byte].
        limit: The memory that it may have [byte].
    """
    by_recipe = {scenario.recipe: scenario for scenario in scenarios}
    for base in scenarios:
        least = base.recipe.checkpointing or 0.0
        full = by_recipe.get(dataclasses.replace(base.recipe, checkpointing="full"))
        fully = _estimate_accumulations(full) if full and isinstance(least, float) else iter(())
        for small in _estimate_accumulations(base):
            samples = small.model.samples
            if (memory := count(small)) <= limit:
                yield _Estimate(small.step_time, base, small.recipe, samples)
                break
            if (lean := next(fully, None)) is None or count(lean) > limit:
                continue
            # Time and memory are about linear in the fraction of the blocks.
            needed = (memory - limit) / (memory - count(lean))
            for fraction in _FRACTIONS:
                if (share := (fraction - least) / (1 - least)) >= needed:
                    step_time = small.step_time + share * (lean.step_time - small.step_time)
                    recipe = dataclasses.replace(small.recipe, checkpointing=fraction)
                    yield _Estimate(step_time, base, recipe, samples)


def _estimate_accumulations(scenario: Scenario) -> Iterator[Scenario]:
    """Yield the scenario with ever more passes of fewer samples, whose costs are only scaled."""
    yield scenario
    model, recipe, samples = scenario.model, scenario.recipe, scenario.model.samples or 1
    assert model.profile is not None
    for parts in (k for k in range(2, samples + 1) if samples % k == 0):
        operators = [
            one._replace(nbytes=one.nbytes / parts, flops=one.flops / parts)
            for one in model.profile.operators
        ]
        peaks = {name: peak // parts for name, peak in model.profile.peaks.items()}
        profile = model.profile._replace(operators=operators, peaks=peaks)
        yield dataclasses.replace(
            scenario,
            model=dataclasses.replace(model, profile=profile, samples=samples // parts),
            recipe=dataclasses.replace(recipe, accumulate=recipe.accumulate * parts),
        )


def _list_changes(old: Scenario, new: Scenario) -> dict[str, Any]:
    changes = {
        name: "none" if value is None else value
        for name in ("shard", "checkpointing", "fused_loss", "accumulate")
        if (value := getattr(new.recipe, name)) != getattr(old.recipe, name)
    }
    if new.recipe.reduce_dtype != old.recipe.reduce_dtype:
        changes["reduce_dtype"] = str(new.recipe.reduce_dtype).removeprefix("torch.")
    if "accumulate" in changes:
        assert new.source is not None and new.source.batch is not None  # noqa: PT018
        changes["batch"] = "x".join(map(str, new.source.batch))
    return changes
