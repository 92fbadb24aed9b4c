"""The full report of a plan, as text and as HTML."""

from __future__ import annotations

import math
import statistics
import textwrap
from collections.abc import Iterable, Sequence
from html import escape
from typing import TYPE_CHECKING

from dectool._display._html import format_html_table
from dectool._utils._text import digits, duration, format_count, format_size, format_table
from dectool.optim._traits import NOTHING
from dectool.planning import _headline
from dectool.planning._advice import format_options
from dectool.planning._convergence import find_published_factor
from dectool.planning._result import GROUPS, Prediction

if TYPE_CHECKING:
    from dectool.planning._plan import Plan
    from dectool.planning._simulation import Scenario

Table = list[list[str]]
"""A header and rows; a row of one cell is a heading."""

WIDTH, _NAME = 120, 45
"""Columns of a line, and of a name in a table."""


def format_title(scenario: Scenario) -> str:
    """Return the model, the cluster and the time of its computation."""
    model, nodes = scenario.model, len(scenario.fabric.node_sizes)
    gpus = " and ".join(dict.fromkeys(gpu.name for gpu in scenario.fabric._gpus()))
    return (
        f"{model.name} ({model.parameters:,} {'trained ' if model.frozen else ''}parameters, "
        f"{format_size(model.nbytes)}) on "
        f"{scenario.fabric.size} {gpus or 'ranks'} in {format_count(nodes, 'node')}, "
        f"{duration(scenario.step_time - scenario.sharding_time)} of compute per step"
    )


def format_span(low: float, high: float) -> str:
    """Return a range of times, with the unit once if both ends have the same."""
    (first, _, unit), second = duration(low).partition(" "), duration(high)
    return f"{first}-{second}" if second.endswith(f" {unit}") else f"{first} {unit}-{second}"


def format_memory(prediction: Prediction) -> str:
    """Return the memory, with "!" if it does not fit and "?" if it is tight."""
    mark = "?" if prediction.tight else ""
    if prediction.fits is False:
        mark = "!"
    return format_size(prediction.memory) + mark


def _throughput(plan: Plan) -> Table:
    def place(one: Prediction) -> str:
        ahead = sum(p.step_time < one.step_time and p.name not in one.ties for p in plan)
        return f"tie {ahead + 1}-{ahead + 1 + len(one.ties)}" if one.ties else f"{ahead + 1}"

    def row(one: Prediction) -> list[str]:
        return [
            f"{'*' if one.name in finalists else ' '} {one.name}",
            duration(one.step_time),
            format_span(*one.step_range),
            place(one),
            f"{one.efficiency:.0%}",
            duration(one.exposed),
            format_memory(one),
            "-" if one.spectral_gap is None else f"{one.spectral_gap:.2g}",
            "-" if one.bottleneck is None else f"{one.bottleneck} {one.utilization:4.0%}",
        ]

    finalists = {one.name for one in _list_advised(plan, plan._scenario)}
    table = [["", "step", "range", "place", "efficiency", "exposed", "memory", "gap", "bottleneck"]]
    for changes, members in plan.groups.items():
        heading = "changes nothing" if changes == NOTHING else changes
        table += [[f"{heading}: {GROUPS[changes]}"], *map(row, members)]
    return table


def tabulate_ranking(plan: Plan) -> Table:
    """Return the times of the trained candidates to the target loss."""
    table = [[f"time to a loss of {plan.target:g}", "median", "min", "max", "steps", "reached"]]
    for place, one in enumerate(plan.ranking, 1):
        runs = one.steps_to_target
        steps = [statistics.median(runs), min(runs), max(runs)]
        table.append(
            [
                f"{place}. {one.name}",
                *("never" if k == math.inf else duration(k * one.step_time) for k in steps),
                "-" if steps[0] == math.inf else f"{steps[0]:g}",
                f"{sum(map(math.isfinite, runs))} of {len(runs)}",
            ]
        )
    return table


def _list_fitting(plan: Plan) -> list[Prediction]:
    return [one for members in plan.groups.values() for one in members if one.fits is not False]


def _durations(plan: Plan) -> Table:
    def row(one: Prediction) -> list[str]:
        steps = (one.duration or 0) / one.step_time
        span = format_span(*(steps * end for end in one.step_range))
        return [f"  {one.name}", duration(one.duration or 0), span, digits(one.gpu_hours or 0)]

    rows = [row(one) for one in _list_fitting(plan) if one.duration]
    return [["for the same amount of data", "duration", "range", "GPU-hours"], *rows]


def _break_even(plan: Plan) -> Table:
    def row(one: Prediction) -> list[str]:
        factor, low, high = plan.break_even(one.name)
        published = find_published_factor(plan._scenario, one.strategy)
        return [
            f"  {one.name}",
            f"{factor:.3g} times the steps" if factor > 1 else "is slower already",
            f"{low:.3g}-{high:.3g}",
            "-" if published is None else f"{published:.2f}",
        ]

    has_peers = plan._scenario.simulated.size > 1
    rows = [row(one) for one in _list_fitting(plan) if one.changes != NOTHING and has_peers]
    return [
        ["break-even with data parallel", "wins unless it needs over", "range", "published"],
        *rows,
    ]


def _goodput(plan: Plan) -> Table:
    return [["useful throughput with failures", "surviving", "stall", "from checkpoints"]] + [
        [
            f"  {one.name}",
            "-" if one.goodput is None else f"{one.goodput:.1%}",
            "-" if one.stall is None else duration(one.stall),
            f"{one.checkpoint_goodput:.1%}",
        ]
        for one in _list_fitting(plan)
        if one.checkpoint_goodput is not None
    ]


def _tables(plan: Plan) -> list[Table]:
    candidates = _throughput(plan), _break_even(plan), _durations(plan), _goodput(plan)
    tables = [table for table in candidates if len(table) > 1]  # more than the header
    if plan.ranking:
        tables.append(tabulate_ranking(plan))
    return tables


def _list_advised(plan: Plan, scenario: Scenario) -> list[Prediction]:
    """Return the finalists, unless there is only one worker, which needs no strategy."""
    return plan.finalists if scenario.simulated.size > 1 else []


def format_rows(table: Table) -> list[str]:
    """Return the lines of a table, in which long names continue below."""
    full = [row for row in table if len(row) > 1]
    first, *others = (max(map(len, column)) for column in zip(*full, strict=True))
    first = min(first, _NAME, WIDTH - sum(others) - 2 * len(others))
    rows: Table = []
    for name, *cells in table:
        width = first if cells else WIDTH
        text = name if len(name) <= width else name.replace("(", "( ")
        lines = textwrap.wrap(text, width, subsequent_indent="    ", break_long_words=False)
        top, *rest = [line.replace("( ", "(") for line in lines] or [""]
        rows += [[top, *cells], *([line] for line in rest)]
    return format_table(rows, "<" + ">" * (max(map(len, rows)) - 1), [first])


def text(plan: Plan, scenario: Scenario) -> str:
    """Return the full report."""
    advised = _list_advised(plan, scenario)
    lines = ["* finalists:"] if advised else []
    for finalist in advised:
        lines.append(f"  {finalist.code}")
        if finalist.options:
            lines.append(f"    or: dectool run train.py {format_options(scenario, finalist)}")
    return join_parts(
        [textwrap.fill(_headline.advise(plan, scenario), WIDTH)],
        [format_title(scenario)],
        *map(format_rows, _tables(plan)),
        lines,
        format_notes(plan.notes),
        _headline.instruct(plan, scenario),
    )


def format_notes(notes: Iterable[str]) -> list[str]:
    """Return a list of wrapped sentences."""
    return [
        textwrap.fill(f"- {note}", WIDTH, subsequent_indent="  ", break_on_hyphens=False)
        for note in notes
    ]


def join_parts(*parts: Sequence[str]) -> str:
    """Return groups of lines, with an empty line between them."""
    return "\n\n".join("\n".join(part) for part in parts if part)


def html(plan: Plan, scenario: Scenario) -> str:
    """Return the report for a notebook, with the details folded."""
    tables = "".join(
        format_html_table(head, rows, "<".ljust(len(head), ">")) for head, *rows in _tables(plan)
    )
    code = escape("\n".join(one.code for one in _list_advised(plan, scenario)))
    code = code and f"* finalists:<pre>{code}</pre>"
    remarks = "".join(f"<li>{escape(note)}</li>" for note in plan.notes)
    details = f"<details><summary>Details</summary>{tables}{code}<ul>{remarks}</ul></details>"
    return f"<div><pre>{escape(repr(plan))}</pre>{details}</div>"
