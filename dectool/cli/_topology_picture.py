"""Figure of ``dectool topology``: costs of the topologies, and their graphs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._text import format_size
from dectool.cli._output import format_number, new_figure
from dectool.cli._topology_metrics import Row
from dectool.plotting import draw_topology, literal
from dectool.plotting._axes import show_bytes
from dectool.plotting._line_styles import COLORS, shape
from dectool.topology import Schedule, Topology

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_COLUMNS = 3
_PANEL = 4.5
_BAR = 0.28


def new_picture(many: int, path: Path) -> Figure:
    """Create a figure large enough for ``many`` graphs.

    Raises:
        MissingDependencyError: matplotlib is not installed.
        ArgumentError: matplotlib cannot write this format.
    """
    return new_figure(path, _PANEL * _COLUMNS, _upper_height(many) + _PANEL * -(-many // _COLUMNS))


def draw(found: Sequence[tuple[Topology | Schedule, Row]], figure: Figure, to: float) -> None:
    """Plot the total costs, the cost per round against the rounds, and every graph.

    Args:
        found: The graphs and their rows.
        figure: The figure to draw on; see :func:`new_picture`.
        to: Target consensus error.
    """
    lines = -(-len(found) // _COLUMNS)
    heights = [_upper_height(len(found)), _PANEL * lines]
    parts: Any = figure.subfigures(2, 1, height_ratios=heights)
    upper, lower = parts
    rows = [row for _, row in found]
    bars, costs = upper.subplots(1, 2)
    _draw_totals(rows, to, bars)
    _draw_costs(rows, to, costs)
    panels = lower.subplots(lines, _COLUMNS, squeeze=False).ravel()
    for panel in panels[len(found) :]:
        panel.set_axis_off()
    for (graph, _), panel in zip(found, panels, strict=False):
        draw_topology(graph, ax=panel)


def _upper_height(many: int) -> float:
    return max(5.0, _BAR * many + 1.5)


def _draw_totals(rows: Sequence[Row], to: float, axes: Axes) -> None:
    """Plot the total cost of reaching the target error, one line per row."""
    for place, row in enumerate(rows):
        total = row.rounds * _cost(row)
        if math.isfinite(total):
            color, mark = _style(rows, row)
            axes.plot([total], [place], color=color, marker=mark)
            axes.annotate(
                f"  {format_number(total) if _has_times(rows) else format_size(total, 6)}",
                (total, place),
                va="center",
                fontsize="small",
            )
        else:
            where = (0.02, place)
            never = "no mean" if math.isnan(row.rounds) else "never"
            axes.annotate(never, where, xycoords=("axes fraction", "data"), fontsize="small")
    labels = [literal(_label(rows, row)) for row in rows]
    axes.set_yticks(range(len(rows)), labels, fontsize="small")
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.grid(axis="y", linewidth=0.5)
    axes.set_xlabel(f"{_unit(rows)} to {to:g}")
    if any(row.rounds * _cost(row) > 0.0 for row in rows):
        axes.set_xscale("log")
    if not _has_times(rows):
        show_bytes(axes.xaxis)
    axes.margins(x=0.25)


def _draw_costs(rows: Sequence[Row], to: float, axes: Axes) -> None:
    """Plot the cost per round against the rounds, with dotted lines of equal total cost."""
    there = [row for row in rows if math.isfinite(row.rounds) and _cost(row) > 0.0]
    for row in there:
        color, mark = _style(rows, row)
        axes.plot([row.rounds], [_cost(row)], color=color, marker=mark)
    axes.set_xlabel(f"rounds to {to:g}")
    axes.set_ylabel(f"{_unit(rows)} per round")
    axes.set_title("markers as on the left; totals are equal along a dotted line", fontsize="small")
    if there:
        axes.loglog()
        if not _has_times(rows):
            show_bytes(axes.yaxis)
        axes.margins(0.15)
        _draw_equal_totals(axes)


def _draw_equal_totals(axes: Axes) -> None:
    (left, right), (low, high) = axes.get_xlim(), axes.get_ylim()
    along = np.array([left, right])
    first, last = math.floor(math.log10(left * low)), math.ceil(math.log10(right * high))
    for power in range(first, last + 1):
        axes.plot(along, 10.0**power / along, ":", color="0.7", linewidth=0.8, zorder=0)
    axes.set(xlim=(left, right), ylim=(low, high))


def _cost(row: Row) -> float:
    """Return the time of a round [s], or the bytes of the busiest rank without a network."""
    return row.bytes_per_rank if math.isnan(row.seconds_per_round) else row.seconds_per_round


def _unit(rows: Sequence[Row]) -> str:
    return "seconds" if _has_times(rows) else "bytes of the busiest rank"


def _has_times(rows: Sequence[Row]) -> bool:
    return not math.isnan(rows[0].seconds_per_round)


def _label(rows: Sequence[Row], row: Row) -> str:
    alone = sum(other.topology == row.topology for other in rows) == 1
    return row.topology if alone else f"{row.topology}, {row.weights}"


def _style(rows: Sequence[Row], row: Row) -> tuple[str, Any]:
    """Return a color for the graph and a marker for its weights, unique to the row."""
    graphs = list(dict.fromkeys(other.topology for other in rows))
    rules = list(dict.fromkeys(other.weights for other in rows))
    again, place = divmod(graphs.index(row.topology), len(COLORS))
    return COLORS[place], shape(rules.index(row.weights) + len(rules) * again)
