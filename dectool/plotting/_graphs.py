"""Plots of topologies and schedules."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from fractions import Fraction
from numbers import Integral
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool._utils._checks import check_index
from dectool._utils._text import describe_gap
from dectool._utils._types import Floats
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.plotting._axes import as_label, new_axes, new_figure
from dectool.plotting._data import ScheduleData, TopologyData
from dectool.plotting._graph_layouts import arrange, complete_positions
from dectool.plotting._line_styles import COLORS, INK

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_Edge = tuple[int, int, bool]
_Weights = dict[tuple[int, int], float]
_STEPS = 64
_LABELLED, _LABELLED_IN_SMALL = 64, 10
"""Largest number of ranks that are numbered, and that in the small panels of a notebook."""
_PANELS, _MOST_PANELS = 12, 64
"""Number of steps that get a panel by default, and on request."""
_COLUMNS = 6
_WRITTEN = 12
"""Largest number of ranks, and of edges in a step, for which a panel shows weights as numbers."""
_EDGE = "0.55"
_LARGEST = 20.0
"""Maximum diameter of a rank's marker [point]."""
_STUB = 0.6
"""Length of each of the two stubs of a wraparound edge, in units of the grid spacing."""


class _Layout(NamedTuple):
    """Positions of the ranks, shape (n, 2), and the wraparound edges of a grid."""

    at: Floats
    around: set[tuple[int, int]]
    given: bool = False


def draw_topology(topology: TopologyData | ScheduleData | Any, ax: Axes | None = None) -> Axes:
    """Draw the graph of a topology, with edge widths that grow with the weights.

    Ranks that have ``positions`` are drawn at them. Otherwise grids, tori, hypercubes and trees
    have their own layouts, and other graphs are drawn on a circle.
    Wraparound edges of a torus are shown as stubs on both sides. Arrows of directed graphs
    point to the receiver. For a schedule, all edges of a period are drawn with their mean weights;
    without a period, those of the first 64 steps. ``Schedule.plot_steps`` draws each step.

    Args:
        topology: A topology, schedule, graph or matrix; readable up to a few hundred ranks.
        ax: Axes to draw on; by default, new axes are created.

    Raises:
        MissingDependencyError: matplotlib is not installed.
    """
    if not (isinstance(topology, ScheduleData) or hasattr(topology, "spectral_gap")):
        from dectool.topology.io._one_graph import convert_graph

        topology = convert_graph(topology, connected=False)
    axes = new_axes() if ax is None else ax
    W, text = (
        _describe_schedule(topology)
        if isinstance(topology, ScheduleData)
        else _describe_topology(topology)
    )
    _draw_graph(axes, _read_weights(W), _lay_out([W], topology.positions))
    axes.set_title(as_label(f"{topology.name}\n{text}"), fontsize="small")
    return axes


def draw_steps(
    schedule: ScheduleData,
    steps: int | Iterable[int] | None,
    columns: int | None,
    base: TopologyData | None,
) -> Figure:
    """Draw a panel per step; see :meth:`dectool.topology.Schedule.plot_steps`."""
    shown = _select_steps(schedule, steps)
    if columns is None:
        columns = math.ceil(len(shown) / math.ceil(len(shown) / _COLUMNS))
    columns = min(check_index("columns", columns, 1), len(shown))
    rows = math.ceil(len(shown) / columns)
    matrices = [schedule.at(k).W for k in shown]
    # A few steps of a schedule need not show the grid or the tree that it is built on.
    layout = _lay_out(matrices if base is None else [base.W, *matrices], schedule.positions)
    side = float(np.clip(0.55 * math.sqrt(len(layout.at)), 1.8, 3.2))  # [inch]
    figure = new_figure(figsize=(max(side * columns, 3.4), (side + 0.2) * rows + 0.4))
    for number, (k, W) in enumerate(zip(shown, matrices, strict=True)):
        axes, weights = figure.add_subplot(rows, columns, number + 1), _read_weights(W)
        _draw_graph(axes, weights, layout)
        if len(layout.at) <= _WRITTEN and len(weights) <= 2 * _WRITTEN:
            _write_weights(axes, W, layout)
        _draw_frame(axes)
        axes.set_title(f"step {k}", fontsize="small")
    period = f"period {schedule.period}" if schedule.period else "no period"
    part = f", {len(shown)} steps shown" if len(shown) < (schedule.period or 0) else ""
    figure.suptitle(as_label(f"{schedule.name}; {period}{part}"), fontsize="medium", wrap=True)
    return figure


def draw_first_steps(
    axes: Axes, schedule: ScheduleData, count: int, base: TopologyData | None
) -> None:
    """Draw a small panel for each of a schedule's first few steps, in the place of some axes."""
    matrices = [schedule.at(k).W for k in range(count)]
    layout = _lay_out(matrices if base is None else [base.W, *matrices], schedule.positions)
    rows = 1 if count <= 2 else 2
    figure = axes.figure
    axes.remove()
    for k, W in enumerate(matrices):
        panel = figure.add_subplot(rows, math.ceil(count / rows), k + 1)
        _draw_graph(panel, _read_weights(W), layout, labelled=_LABELLED_IN_SMALL)
        _draw_frame(panel)
        panel.set_title(f"step {k}", fontsize="small", pad=2.0)


def _draw_frame(axes: Axes) -> None:
    """Frame a panel with a margin, so that the ranks of adjacent panels are told apart."""
    (left, right), (bottom, top) = axes.get_xlim(), axes.get_ylim()
    margin = 0.07 * max(right - left, top - bottom)
    axes.set(xlim=(left - margin, right + margin), ylim=(bottom - margin, top + margin))
    axes.set(xticks=[], yticks=[])
    axes.set_axis_on()
    for spine in axes.spines.values():
        spine.set_color("0.85")


def _select_steps(schedule: ScheduleData, steps: Any) -> list[int]:
    """Return the steps to draw; an endless iterable is not exhausted."""
    if steps is None:
        return list(range(min(schedule.period or _PANELS, _PANELS)))
    if not isinstance(steps, Integral | Iterable):
        raise ArgumentTypeError(
            f"steps must be a number of steps or a list of steps, got {steps!r}; use steps=4 or "
            "steps=range(10, 14)"
        )
    asked = range(check_index("steps", steps, 1)) if isinstance(steps, Integral) else steps
    shown = [
        check_index("a step in steps", k, 0)
        for k, _ in zip(asked, range(_MOST_PANELS + 1), strict=False)
    ]
    if not 0 < len(shown) <= _MOST_PANELS:
        raise ArgumentError(
            f"steps must select 1 to {_MOST_PANELS} steps, got {'more' if shown else 'none'}; "
            "draw a part, as in steps=range(12), or all edges in one graph with plot()"
        )
    return shown


def _read_weights(W: Any) -> _Weights:
    return {(int(i), int(j)): abs(w) for (i, j), w in W.todok().items() if w and i != j}


def _list_pairs(edges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    return sorted({(min(edge), max(edge)) for edge in edges})


def _lay_out(matrices: Sequence[Any], positions: Floats | None) -> _Layout:
    """Return one layout for the edges of all matrices."""
    pairs = _list_pairs(edge for W in matrices for edge in _read_weights(W))
    first, second = np.array(pairs, np.int64).reshape(-1, 2).T
    if positions is not None:
        return _Layout(complete_positions(positions, first, second), set(), given=True)
    at, around = arrange(matrices[0].shape[0], first, second)
    return _Layout(at, {pair for pair, wraps in zip(pairs, around, strict=True) if wraps})


def _draw_graph(axes: Axes, weights: _Weights, layout: _Layout, labelled: int = _LABELLED) -> None:
    at, n, side = layout.at, len(layout.at), _diameter(axes, layout)
    edges = [(i, j, (i, j) in layout.around) for i, j in _list_pairs(weights)]
    if any((j, i) not in weights for i, j in weights):
        _draw_arrows(axes, weights, at, edges, side)
    else:
        _draw_lines(axes, weights, at, edges)
    axes.scatter(at[:, 0], at[:, 1], s=side**2, color=COLORS[0], zorder=2, clip_on=False)
    if n <= labelled:
        letters = len(str(n - 1))
        for rank, (x, y) in enumerate(at):
            size = min(9.0, 1.25 * side / max(letters, 1.6))
            style: dict[str, Any] = {"ha": "center", "va": "center_baseline", "color": "white"}
            axes.text(x, y, str(rank), fontsize=size, zorder=3, **style)
    low, high = at.min(axis=0), at.max(axis=0)
    longest = float((high - low).max()) or 1.0
    half = np.maximum(0.57 * (high - low), 0.25 * longest)
    if layout.around:
        half += _STUB
    left, bottom = (low + high) / 2 - half
    right, top = (low + high) / 2 + half
    axes.set(xlim=(left, right), ylim=(bottom, top), aspect="equal")
    axes.set_axis_off()


def _write_weights(axes: Axes, W: Any, layout: _Layout) -> None:
    """Write each weight on its edge; where the directions differ, near the receiver."""
    box = {"facecolor": "white", "edgecolor": "none", "pad": 0.6}
    style: dict[str, Any] = {"ha": "center", "va": "center", "fontsize": 7.0, "color": INK}
    for i, j in _read_weights(W):
        if (i < j or W[i, j] != W[j, i]) and (min(i, j), max(i, j)) not in layout.around:
            # Off center, since the diameters of a circle cross there.
            long = np.linalg.norm(layout.at[i] - layout.at[j]) > 0.6 * np.ptp(layout.at)
            share = 0.3 if long or 0 != W[j, i] != W[i, j] else 0.5
            x, y = (1 - share) * layout.at[i] + share * layout.at[j]
            exact = Fraction(W[i, j]).limit_denominator(99)
            text = str(exact) if abs(exact - W[i, j]) < 1e-12 else f"{W[i, j]:.2g}"
            axes.text(x, y, text, bbox=box, zorder=1.5, **style)


def _diameter(axes: Axes, layout: _Layout) -> float:
    """Return a marker diameter [point] at which adjacent ranks do not overlap."""
    from scipy.spatial import cKDTree

    if len(at := layout.at) < 2:
        return _LARGEST
    box: Any = axes.get_window_extent()
    extent = np.maximum(np.ptp(at, axis=0), 1e-9) * 1.25
    scale = min(box.width / extent[0], box.height / extent[1]) * 72.0 / axes.figure.dpi
    gaps = np.asarray(cKDTree(at).query(at, k=2)[0])[:, 1]
    # On a map some ranks nearly coincide, and would make all markers too small to read.
    nearest = 1.4 * float(np.median(gaps)) if layout.given else float(gaps.min())
    return float(np.clip(0.5 * scale * nearest, 2.0, _LARGEST))


def _draw_lines(axes: Axes, W: _Weights, at: Floats, edges: list[_Edge]) -> None:
    from matplotlib.collections import LineCollection

    straight, stubs = [], []
    for i, j, around in edges:
        width = _width(max(W.get((i, j), 0.0), W.get((j, i), 0.0)))
        if around:
            out = _STUB * np.sign(at[i] - at[j])
            stubs += [([at[i], at[i] + out], width), ([at[j], at[j] - out], width)]
        else:
            straight.append(([at[i], at[j]], width))
    for lines in (straight, stubs):
        if lines:
            segments, widths = zip(*lines, strict=True)
            axes.add_collection(LineCollection(segments, linewidths=widths, color=_EDGE, zorder=1))


def _draw_arrows(axes: Axes, W: _Weights, at: Floats, edges: list[_Edge], side: float) -> None:
    """Draw an arrow to each receiver; opposite pairs and wraparound edges are curved."""
    from matplotlib.patches import FancyArrowPatch

    for i, j, around in edges:
        weights = {(i, j): W.get((j, i), 0.0), (j, i): W.get((i, j), 0.0)}
        bent = 0.12 if all(weights.values()) else 0.0
        if around:
            bent = 0.3
        for (sender, receiver), weight in weights.items():
            if weight:
                arrow = FancyArrowPatch(
                    tuple(at[sender]),
                    tuple(at[receiver]),
                    arrowstyle="-|>",
                    connectionstyle=f"arc3,rad={bent}",
                    mutation_scale=max(4.0, 0.5 * side),
                    shrinkA=side / 2,
                    shrinkB=side / 2,
                    linewidth=_width(weight) / 2,
                    color=_EDGE,
                    zorder=1,
                )
                # The limits are set explicitly, and an arrow's layout costs as much as its drawing.
                arrow.set_in_layout(False)
                axes.add_artist(arrow)


def _width(weight: float) -> float:
    return 4.0 * weight + 0.3


def _describe_topology(topology: TopologyData) -> tuple[Any, str]:
    gap = describe_gap(topology.spectral_gap).replace(" (", "\n(")
    return topology.W, f"{topology.weights}, spectral gap {gap}"


def _describe_schedule(schedule: ScheduleData) -> tuple[Any, str]:
    """Return the mean mixing matrix of a schedule, and a description of the steps it covers."""
    steps = schedule.period or _STEPS
    matrices = [schedule.at(k).W for k in range(steps)]
    mean = sum(matrices[1:], start=matrices[0]) / steps
    text = f"all {steps} steps" if schedule.period else f"the first {steps} steps"
    return mean, text
