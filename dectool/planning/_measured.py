"""A measured step, which corrects the speed of the computation in a plan."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, NamedTuple

from dectool._utils._checks import check_int
from dectool._utils._text import duration, format_count
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.optim import AllReduce
from dectool.planning import _arguments, _costs, _uncertainty
from dectool.planning._candidates import Candidate
from dectool.planning._model import Source
from dectool.planning._simulation import Scenario
from dectool.sim import Fabric, _validation as values

_EXAMPLE = "'1.21s', '1.21s@1x4096' or '1.21s@1x4096,n=8,model=llama-3.2-1b'"
_WORDS = {"true": True, "false": False}


class Measurement(NamedTuple):
    """The time of a step [s], and where it differs from the planned one."""

    seconds: float
    batch: tuple[int, ...] | None
    ranks: int | None
    model: Any
    recipe: dict[str, Any]


def parse(value: Any, step_time: Any) -> Measurement | None:
    """Return the argument ``measured`` of :func:`dectool.plan`, checked."""
    if value is None:
        return None
    if step_time is not None:
        raise ArgumentError("measured and step_time both state the speed of a step; pass only one")
    if isinstance(value, (str, int, float)):
        first, *pairs = (part.strip() for part in str(value).split(","))
        time, _, batch = first.partition("@")
        given: dict[str, Any] = {"time": time, "batch": batch or None}
        for key, equals, text in (pair.partition("=") for pair in pairs):
            if not equals:
                raise ArgumentError(f"measured={value!r} has {key!r}; write it as {_EXAMPLE}")
            word = int(text) if text.isdecimal() else _WORDS.get(text.lower(), text)
            given[key.strip().replace("-", "_")] = None if word == "none" else word
    elif isinstance(value, Mapping) and "time" in value:
        given = dict(value)
    else:
        raise ArgumentTypeError(
            f"measured={value!r} must be a text such as {_EXAMPLE}, or a mapping with a 'time'"
        )
    seconds = values.seconds("measured", given.pop("time"))
    size, ranks = _arguments.batch(given.pop("batch", None)), given.pop("n", None)
    if not seconds or (size and not size[0]):
        raise ArgumentError(f"measured={value!r} needs a time and a batch above 0, as {_EXAMPLE}")
    ranks = None if ranks is None else check_int("measured: n", ranks, 1)
    return Measurement(seconds, size, ranks, given.pop("model", None), given)


def calibrate(scenario: Scenario, measured: Measurement) -> Scenario:
    """Return the scenario with computation as much slower as the measured step was.

    Raises:
        ArgumentError: The step cannot be planned, or its communication alone takes longer.
    """
    source, fabric = scenario.source, scenario.fabric
    assert source is not None
    if not fabric._gpus() or scenario.model.profile is None:
        raise ArgumentError(
            "measured corrects the model of a GPU, which needs the GPU (--gpu) and the model's "
            "operators; without them, pass step_time (--step-time)"
        )
    if measured.model is not None:
        source = Source(measured.model, None, measured.batch or source.batch)
    elif measured.batch is not None:
        source = source.resized(measured.batch)
    with values.prefix_errors("measured"):
        reference = scenario.vary(
            source,
            recipe=scenario.recipe.replace(measured.recipe),
            fabric=fabric if measured.ranks is None else _resize(fabric, measured.ranks),
            stragglers={},
            jitter=None,
            failures=None,
        )

    def time(slowdown: float) -> float:
        one = dataclasses.replace(reference, slowdown=slowdown)
        if measured.ranks is None or one.simulated.size == 1:
            return _costs.time_worker(one)
        return one.predict("", Candidate(AllReduce())).step_time

    # The time is convex and nearly linear in the slowdown, so few secant steps find it.
    points = [(1.0, planned := time(1.0))]
    slowdown = measured.seconds / planned
    while abs(points[-1][1] / measured.seconds - 1) > 1e-3:
        points.append((slowdown, time(slowdown)))
        (a, first), (b, second) = points[-2:]
        slowdown = b + (measured.seconds - second) * (b - a) / (second - first or float("inf"))
        if len(points) > 12 or not slowdown > 0 or (slowdown == b and second != measured.seconds):
            raise ArgumentError(
                f"measured has a step of {duration(measured.seconds)}, but on this network its "
                f"communication alone takes about {duration(time(1e-9))}; say on which ranks and "
                "with which sharding it was measured, as in '1.21s@1x4096,n=8,shard=node'"
            )
    slowdown = points[-1][0]
    is_same = (reference.model.profile, reference.recipe, reference.shards) == (
        scenario.model.profile,
        scenario.recipe,
        scenario.shards,
    )
    ranks = measured.ranks or reference.shards
    errors = _uncertainty.get_measured_errors(fabric, ranks, is_same=is_same)
    if measured.model is not None and _list_shapes(reference) != _list_shapes(scenario):
        errors = _uncertainty.OTHER_MODEL
    note = (
        f"Measured: {duration(measured.seconds)} for {reference.model.name} with "
        f"{reference.recipe.accumulate} x ({reference.model.shape}) on "
        f"{format_count(ranks, 'GPU')}, where the model gives {duration(planned)}; "
        f"all computation is scaled by {slowdown:.3g}."
    )
    if not 0.5 <= slowdown <= 2.0:
        note += " That is far off: check that the recipe and the GPU are those of the measurement."
    return dataclasses.replace(
        scenario,
        model=dataclasses.replace(scenario.model, notes=(*scenario.model.notes, note)),
        slowdown=slowdown,
        errors=errors,
    )


def _list_shapes(scenario: Scenario) -> list[tuple[int, ...]]:
    """Return the shapes of the parameters, which identify a model however it was named."""
    return sorted(tensor.shape for tensor in (*scenario.model.tensors, *scenario.model.frozen))


def _resize(fabric: Fabric, ranks: int) -> Fabric:
    """Return some ranks of a cluster; one node needs none of its network."""
    local, links = fabric.node_sizes[0], fabric.intra_node
    if ranks <= local:
        link = links[0] if isinstance(links, tuple) else links
        return Fabric(1, ranks, intra_node=link, gpu=fabric._gpus()[0])
    if fabric.size == 1:
        raise ArgumentError(f"n={ranks} needs the links between those GPUs; pass --network")
    if ranks % local:
        raise ArgumentError(f"n={ranks} must be at most a node's {local} ranks, or whole nodes")
    return fabric if ranks == fabric.size else _arguments.resize(fabric, ranks // local)
