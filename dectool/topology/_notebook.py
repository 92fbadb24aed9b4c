"""A schedule as the output of a notebook's cell.

Showing a schedule must not change it. So the steps come from a copy with a cache of its own, and
a user's function is called only if it can neither draw random numbers nor change anything.
"""

from __future__ import annotations

import time
import warnings
from typing import TYPE_CHECKING

import numpy as np

from dectool._display._html import panel, picture_of, table_of
from dectool._user_code._effects import is_stateless, may_draw
from dectool.topology._schedule import _CACHED, Schedule
from dectool.topology._topology import _SMALL, Topology

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_PANELS = 6
"""Number of steps that are drawn."""
_DRAWN = 800
"""Largest number of nonzero weights in the steps that are drawn."""
_PATIENCE = 0.5
"""Time after which no further step is computed [s]."""


def format_schedule(schedule: Schedule) -> str:
    """Return the facts of a schedule and a picture of its first steps, as HTML."""
    facts: dict[str, object] = {"ranks": schedule.size, "period": schedule.period or "none"}
    if schedule.period is None and schedule._law is not None:
        facts["steps"] = "random, independent"
    if schedule._base is not None:
        facts["underlying graph"] = schedule._base.name
    notes = list[str]()
    picture = ""
    if schedule.size <= _SMALL and _is_safe_to_call(schedule):
        private = schedule._with_steps(schedule._make)
        steps, notes = _compute_steps(private)
        if steps:
            facts |= _measure(private, steps)
            picture = _draw(private, steps)
    elif schedule.size <= _SMALL:
        notes = ["Not drawn, since its function may be random or have effects; use plot_steps()."]
    rows = list(facts.items())
    table = table_of(["", ""], len(rows), rows.__getitem__)
    return panel(schedule.name, table, notes=notes, picture=picture)


def _is_safe_to_call(schedule: Schedule) -> bool:
    """Return whether computing a step leaves all later steps, and all other draws, as they are."""
    make = schedule._make
    if type(make).__module__.startswith("dectool.topology."):
        return True
    return is_stateless(make) and not may_draw(make)


def _compute_steps(schedule: Schedule) -> tuple[list[Topology], list[str]]:
    """Return a short period or else the first steps, and a note if one of them fails."""
    period = schedule.period
    count = period if period is not None and period <= _CACHED else _PANELS
    deadline = time.monotonic() + _PATIENCE
    steps = list[Topology]()
    with warnings.catch_warnings(action="ignore"):
        for k in range(count):
            try:
                steps.append(schedule.at(k))
            except Exception as error:  # the user's function may raise anything
                return steps, [f"Step {k} raises {type(error).__name__}: {error}"]
            if time.monotonic() > deadline:
                break
    return steps, []


def _measure(schedule: Schedule, steps: list[Topology]) -> dict[str, object]:
    """Return the facts that follow from the first steps of a schedule."""
    degrees = np.array([(step.in_degrees, step.out_degrees) for step in steps])
    low, high = int(degrees.min()), int(degrees.max())
    neighbors = low if low == high else f"{low} to {high}"
    if len(steps) != schedule.period:
        span = f"steps 0 to {len(steps) - 1}" if len(steps) > 1 else "step 0"
        return {f"neighbors in {span}": neighbors}
    # An exact average leaves only rounding errors.
    contraction = round(schedule.contraction(), 12)
    return {"neighbors in a step": neighbors, "contraction of a period": contraction}


def _draw(schedule: Schedule, steps: list[Topology]) -> str:
    """Return a picture of as many of the first steps as stay readable; nothing if none does."""
    sizes = np.cumsum([step.W.nnz for step in steps[:_PANELS]])
    count = int(np.count_nonzero(sizes <= _DRAWN))

    def draw(axes: Axes) -> None:
        from dectool.plotting._graphs import draw_first_steps

        draw_first_steps(axes, schedule, count, schedule._base)

    return picture_of(draw, f"the first steps of {schedule.name}") if count else ""
