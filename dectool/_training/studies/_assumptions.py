"""What the times of a study of training rest on, in words."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from dectool._display._html import shorten
from dectool._training.retiming._bandwidth import get_bandwidth
from dectool._utils._text import duration as format_duration, format_rate, listing
from dectool.sim import AlphaBeta, ComputeModel, Constant, NetworkModel

if TYPE_CHECKING:
    from dectool._training.studies._study import RunEnvironment


def list_premises(places: Sequence[RunEnvironment], *, is_script: bool, large: bool) -> list[str]:
    """Return short phrases for the verdict: what holds in all places of a simulated study."""
    phrases = [f"{places[0].settings['n']} ranks"]
    settings = places[0].settings
    _, network, compute = places[0].names
    if len({place.names[1] for place in places}) == 1 and settings["network"] is not None:
        rate = get_bandwidth(settings["network"]) if _describe_link(settings["network"]) else None
        phrases[0] += f" at {format_rate(rate)}" if rate else f" on {shorten(network, 40)}"
    if large or len({place.names[2] for place in places}) > 1:
        return phrases
    model = settings["compute"]
    ranks = range(settings["n"]) if isinstance(model, ComputeModel) else ()
    if gpus := [gpu for rank in ranks if (gpu := model.gpu(rank))]:
        names = ", ".join(dict.fromkeys(gpu.name.upper() for gpu in gpus))
        return [*phrases, f"the step times of a simulated {names}"]
    if isinstance(model, Constant):
        return [*phrases, f"{format_duration(model.time)} of computation per pass"]
    if model is not None:
        return [*phrases, f"the step times of {shorten(compute, 40)}"]
    if is_script:
        return [*phrases, "the step times of one CPU core (--gpu simulates a GPU)"]
    return [*phrases, "no time for computation"]


def list_assumptions(
    place: RunEnvironment, *, simulated: bool, is_script: bool, large: bool
) -> Iterator[str]:
    """Yield the notes on the cluster of one place."""
    settings = place.settings
    _, network, compute = place.names
    if not simulated:
        hosts = listing(settings["hosts"]) if settings.get("hosts") else "this machine"
        yield f"Real runs: {settings['n']} processes on {hosts}."
        return
    if settings["compute"] is None:
        compute = "the measured time on one core of this machine" if is_script else "no time"
    if settings["network"] is None:
        network = "none, so messages take no time"
    elif link := _describe_link(settings["network"]):
        network = link if network.startswith("AlphaBeta(") else f"{network} ({link})"
    elif not (model := shorten(repr(settings["network"]), 200)).startswith(network[:100]):
        network = f"{network}, which is {model}"
    work = "" if large else f"; compute: {compute}"
    yield f"Simulated: {settings['n']} ranks; network: {network}{work}."
    if settings["faults"]:
        yield f"Faults: {listing(settings['faults'])}."
    yield from getattr(settings["network"], "caveats", tuple)()


def _describe_link(network: NetworkModel) -> str:
    """Return a network in words if a latency and a bandwidth say all about it; else nothing."""
    latency = getattr(network, "latency", None)
    rate = getattr(network, "bandwidth", None)
    if not (isinstance(latency, float) and isinstance(rate, float) and math.isfinite(rate)):
        return ""
    is_plain = repr(network) == repr(AlphaBeta(latency, rate))
    return f"latency {format_duration(latency)}, bandwidth {format_rate(rate)}" if is_plain else ""
