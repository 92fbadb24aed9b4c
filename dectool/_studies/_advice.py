"""Advice that only several runs of a study together can give."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from dectool._solve.records._divergence import describe_rise
from dectool._studies._trial import Outcome
from dectool._utils._grouping import group_by
from dectool._utils._warnings import Advice
from dectool.comparison import Run
from dectool.comparison._run import get_cell

SCHEDULES = "schedules"
"""The entry of an outcome that names its random schedules, with their seeds."""


class Evidence(NamedTuple):
    """A run that has records, with its random schedules and the advice if its objective rises."""

    run: Run
    records: Mapping[str, Any]
    schedules: list[str]
    rise: str | None


def collect_evidence(run: Run, outcome: Outcome) -> Evidence:
    """Return what :func:`review_runs` needs of a run that has records."""
    records = run.records or {}
    about = {name: json.loads(outcome[name]) for name in ("replaced", "channel") if name in outcome}
    rise = None if run.status == "diverged" else describe_rise(run.algorithm, records, about)
    return Evidence(run, records, json.loads(outcome.get(SCHEDULES, "[]")), rise)


def review_runs(runs: Sequence[Evidence]) -> Iterator[str]:
    """Yield the advice for the runs of a study, which may repeat itself."""
    settings = group_by(runs, lambda evidence: evidence.run.key)
    for seeds in filter(_share_schedule, settings.values()):
        yield Advice(
            f"all seeds give the same run, because they share the random schedule "
            f"{seeds[0].schedules[0]!r} and nothing else is random; omit its seed=, or draw from a "
            "global generator such as np.random in your own schedule, so that it follows the "
            "run's seed"
        )
    bounded = [evidence for evidence in runs if evidence.run.status != "diverged"]
    for first, *others in group_by(bounded, lambda evidence: get_cell(evidence.run)).values():
        # A sweep may well include some step sizes that are too large.
        if first.rise and all(other.rise for other in others):
            yield first.rise


def _share_schedule(seeds: Sequence[Evidence]) -> bool:
    """Return whether the runs of several seeds have the same random schedules and records."""
    first, *others = seeds
    if not (others and first.schedules and first.records["step"][-1]):
        return False
    return all(
        other.schedules == first.schedules and are_equal_records(first.records, other.records)
        for other in others
    )


def are_equal_records(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return whether two runs have the same columns, with the same types and values."""
    return first.keys() == second.keys() and all(
        column.dtype == second[name].dtype and np.array_equal(column, second[name], equal_nan=True)
        for name, column in first.items()
    )
