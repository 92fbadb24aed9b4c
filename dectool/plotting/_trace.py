"""Timelines of a trace: the activity of each rank, messages, and link utilization."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from dectool.errors import ArgumentTypeError
from dectool.plotting._axes import as_label, literal, new_axes
from dectool.plotting._legends import LegendSection, draw_legend
from dectool.plotting._line_styles import COLORS, INK

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_KINDS = {
    "compute": (COLORS[0], 0.8),
    "communication": (COLORS[1], 0.8),
    "waiting": ("#F2C879", 0.8),
    "background": (COLORS[2], 0.25),
}
"""Color and height of the bars of each activity."""
_READABLE = 150
"""Maximum number of messages whose lines are opaque."""


class TraceData(Protocol):
    """The data of a :class:`dectool.sim.Trace` that are drawn."""

    size: int

    @property
    def spans(self) -> Sequence[Any]:
        """Activities with ``rank``, ``kind``, ``start`` and ``end``."""

    @property
    def messages(self) -> Sequence[Any]:
        """Messages with ``source``, ``dest``, ``start`` and ``arrival``."""

    def intervals(self) -> Sequence[Mapping[str, Sequence[tuple[float, float]]]]:
        """Return for each rank the (start, end) intervals of each activity."""


def draw_trace(trace: TraceData | Mapping[str, TraceData], ax: Axes | None = None) -> Axes:
    """Draw the activities of each rank over time, and messages from sender to receiver.

    Args:
        trace: The trace of a run, ``dectool.run(..., trace=True).trace``; or several by name, such
            as ``{"simulated": a, "measured": b}``, which are drawn on one time axis.
        ax: Axes to draw on; by default, new axes are created. Use ``set_xlim`` to zoom in.

    Raises:
        ArgumentTypeError: ``trace`` is neither a trace nor a non-empty dict of traces.
        MissingDependencyError: matplotlib is not installed.
    """
    traces = trace if isinstance(trace, Mapping) else {"": trace}
    if not traces or not all(hasattr(one, "spans") for one in traces.values()):
        raise ArgumentTypeError(
            f"draw_trace: expected a trace or a dict of traces, got {trace!r}; pass "
            "dectool.run(..., trace=True).trace"
        )
    axes = new_axes() if ax is None else ax
    from matplotlib.ticker import MaxNLocator

    gap = max(1.0, sum(one.size for one in traces.values()) / 12)
    legend: dict[str, Any] = {}
    ticks: dict[float, str] = {}
    top = 0.0
    for name, one in traces.items():
        if name != "":
            top += gap
            where = axes.get_yaxis_transform()
            axes.text(0.01, top - 0.5, as_label(str(name)), transform=where, va="bottom")
        legend |= _draw_timeline(axes, one, top)
        ticks |= {top + rank: str(rank) for rank in range(0, one.size, -(-one.size // 4))}
        top += one.size
    axes.autoscale_view()
    axes.margins(x=0.0)
    axes.set_ylim(top - 0.5, -0.5)
    if isinstance(trace, Mapping):
        axes.set_yticks(list(ticks), list(ticks.values()))
    else:
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set(xlabel="time [s]", ylabel="rank")
    entries = [(legend[kind], kind) for kind in (*_KINDS, "message") if kind in legend]
    draw_legend(axes, [LegendSection("", entries)])
    return axes


def _draw_timeline(axes: Axes, trace: TraceData, top: float) -> dict[str, Any]:
    """Draw one trace with rank 0 at height ``top``; return the legend handles by label."""
    from matplotlib.collections import LineCollection, PolyCollection
    from matplotlib.lines import Line2D
    from matplotlib.patches import Patch

    bars = {"background": [(s.rank, s.start, s.end) for s in trace.spans if s.kind == "background"]}
    for rank, kinds in enumerate(trace.intervals()):
        for kind, parts in kinds.items():
            bars.setdefault(kind, []).extend((rank, *part) for part in parts)
    legend: dict[str, Any] = {}
    for kind, (color, height) in _KINDS.items():
        if bars.get(kind):
            ranks, start, end = np.array(bars[kind]).T
            low, high = top + ranks - height / 2, top + ranks + height / 2
            corners = np.stack([start, low, start, high, end, high, end, low], axis=1)
            boxes = PolyCollection(list(corners.reshape(-1, 4, 2)), facecolor=color, label=kind)
            axes.add_collection(boxes)
            legend[kind] = Patch(facecolor=color)
    if trace.messages:
        ends = [[(m.start, top + m.source), (m.arrival, top + m.dest)] for m in trace.messages]
        alpha = float(np.clip(_READABLE / len(ends), 0.05, 1.0))
        lines = LineCollection(ends, color=INK, alpha=alpha, linewidth=0.5, label="message")
        axes.add_collection(lines)
        legend["message"] = Line2D([], [], color=INK, linewidth=0.6)
    return legend


def draw_links(links: Sequence[Any], duration: float, ax: Axes | None = None) -> Axes:
    """Draw one row per link, filled to the fraction of its bandwidth that is in use.

    Args:
        links: Each with ``name``, ``bandwidth``, ``utilization``, and the step function ``times``,
            ``rates``.
        duration: End of the time axis [s].
        ax: Axes to draw on; by default, new axes are created.
    """
    axes = new_axes() if ax is None else ax
    color, height = _KINDS["communication"]
    for row, link in enumerate(links):
        base = row + height / 2
        level = base - height * np.asarray(link.rates) / link.bandwidth
        axes.axhspan(base - height, base, color="0.93", linewidth=0, zorder=0)
        axes.fill_between(link.times, base, level, step="post", color=color, linewidth=0)
    names = [literal(f"{link.name} ({link.utilization:.0%})") for link in links]
    axes.set_yticks(range(len(links)), names)
    axes.set(xlim=(0.0, duration), ylim=(len(links) - 0.5, -0.5))
    axes.set(xlabel="time [s]", ylabel="link (mean utilization)")
    return axes
