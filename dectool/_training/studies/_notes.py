"""What a study of training says about its runs, besides their results."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dectool._studies._arguments import format_swept
from dectool._studies._trial import Outcome
from dectool._utils._text import duration, listing, nearest
from dectool.comparison import Run, _run
from dectool.comparison._tuning import Tuning
from dectool.optim import AsOptimizer
from dectool.optim._traits import ASYNCHRONY, OTHER
from dectool.optim.strategies._from_algorithm import as_strategy

if TYPE_CHECKING:
    from dectool._training.studies._study import StrategyEntry


def describe_retiming(finished: Sequence[tuple[Run, Outcome]]) -> Iterator[str]:
    """Yield notes on the runs that were timed from another's log, and those that could not be."""
    if retimed := [run for run, outcome in finished if outcome.get("is_retimed")]:
        printed = ""
        if any(run.output for run in retimed):
            printed += " Their output is that of the run that trained."
        if any(outcome["timing"].get("printed") for _, outcome in finished if "timing" in outcome):
            printed += " This assumes that the script only displays the times that it reads."
        yield (
            f"Timed again from the log of a run on another network or compute model: "
            f"{len(retimed)} of {len(finished)} runs.{printed}"
        )
    strategies: dict[str, dict[str, None]] = {}
    for run, outcome in finished:
        if reason := outcome.get("trained_again"):
            strategies.setdefault(reason, {})[run.algorithm] = None
    for reason, names in strategies.items():
        yield f"Trained again, not timed from a log: {listing([*names])}, since {reason}."


def describe_probes(probes: Sequence[Run], metric: str, sign: int) -> Iterator[str]:
    """Yield for each place the results of the runs that have measured the strategies' pace."""
    results: dict[str, list[str]] = {}
    names = [name for name in _run.distinguishing(probes) if name != "topology"]
    for (run,) in Tuning(probes, metric, sign).best:
        if run.status == "completed" and math.isfinite(value := _run.final(run, metric)):
            place = "".join(f" on {getattr(run, name)}" for name in names)
            result = f"{run.algorithm} {value:.4g} after {duration(_run.final(run, 'time'))}"
            results.setdefault(place, []).append(result)
    for place, texts in results.items():
        yield (
            f"With equal steps{place}, the final {_run.spell(metric)} of seed {probes[0].seed} "
            f"is: {'; '.join(texts)}."
        )


def describe_strategies(entries: Sequence[StrategyEntry], faults: bool) -> dict[str, Any]:
    """Return the entries of a comparison's metadata that its verdict needs of the strategies."""
    rounds = {}
    timed = []
    ignoring = {}
    for entry in entries:
        strategy = as_strategy(entry.strategy)
        if strategy.round_length and getattr(getattr(strategy, "between", strategy), "momentum", 0):
            swept = (f"{name}={format_swept(value)}" for name, value in entry.values.items())
            rounds[", ".join([entry.name, *swept])] = strategy.round_length
        if faults or strategy.traits.changes in (ASYNCHRONY, OTHER):
            timed.append(entry.name)
        inner = getattr(strategy, "between", strategy)
        if isinstance(inner, AsOptimizer) and inner._create is None:
            ignoring[entry.name] = (
                f"{entry.name} ignores the optimizer's learning rate, schedule, momentum and "
                "weight decay; to use all but the momentum, leave out an lr that has no default."
            )
    about = {"rounds": rounds, "timed": list(dict.fromkeys(timed))}
    return about | {"ignores": ignoring} if ignoring else about


def describe_lengths(runs: Sequence[Run], metric: str, own: int | None) -> Iterator[str]:
    """Yield for each setting that was lengthened the results of its runs with one seed."""
    results: dict[str, list[str]] = {}
    names = _run.distinguishing(runs)
    for run in sorted(runs, key=lambda run: run.length or own or 0):
        name = ", ".join([_run.label(run), *(getattr(run, name) for name in names)])
        result = run.status
        if run.status == "completed":
            result = f"{_run.final(run, metric):.4g} after {duration(_run.final(run, 'time'))}"
        results.setdefault(name, []).append(f"{result} at {run.length or own}")
    for name, texts in results.items():
        if len(texts) > 1:
            yield f"Final {_run.spell(metric)} by length ({name}): {'; '.join(texts)}."


def describe_missing(run: Run, metric: str, labels: Sequence[str]) -> str:
    """Return the error message for a run that lacks a metric, but prints those with some labels."""
    if not (run.output or labels):
        names = [name for name in run.records or () if name not in _run.COSTS]
        return f"the run ({_run.label(run)}) has no metric {metric!r}; {nearest(metric, names)}"
    tail = "\n".join(run.output.splitlines()[-8:])
    kept = "; the run is stored, and is not repeated" if run.directory else ""
    choices = f", or choose from {', '.join(map(repr, labels))}" if labels else ""
    return (
        f"the metric {metric!r} finds no number in the output of the run "
        f"({_run.label(run)}); correct it{choices}{kept}. The output ends with:\n{tail}"
    )


def one_per_kind(warnings: Mapping[str, None]) -> list[str]:
    """Return the warnings without those that differ from an earlier one only in numbers.

    Example:
        >>> one_per_kind(dict.fromkeys(["wrote 2 files to a-9f0c", "wrote 13 files to a-b77e"]))
        ['Warning: wrote 2 files to a-9f0c.']
    """
    number = re.compile(r"[\da-f.+-]*\d[\da-f]*")  # also a hash in the name of a cache
    kinds = {number.sub("", text): text for text in reversed([*warnings])}
    return [f"Warning: {text}." for text in reversed(kinds.values())]
