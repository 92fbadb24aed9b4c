"""Plots of topologies and schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.plotting._axes import literal, new_axes
from dectool.plotting._data import ScheduleData, TopologyData
from dectool.plotting._looks import COLORS
from dectool.plotting._places import Floats, arrange

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_Edge = tuple[int, int, bool]
_Weights = dict[tuple[int, int], float]
_STEPS = 64
_LABELLED = 64
_EDGE = "0.55"
_LARGEST = 20.0
"""Maximum diameter of a rank's marker [point]."""
_STUB = 0.6
"""Length of each of the two stubs of a wraparound edge, in units of the grid spacing."""


def draw_topology(topology: TopologyData | ScheduleData, ax: Axes | None = None) -> Axes:
    """Draw the graph of a topology, with edge widths that grow with the weights.

    Grids, tori, hypercubes and trees have their own layouts; other graphs are drawn on a circle.
    Wraparound edges of a torus are shown as stubs on both sides. Arrows of directed graphs
    point to the receiver. For a schedule, all edges of a period are drawn with their mean weights;
    without a period, those of the first 64 steps.

    Args:
        topology: The topology to draw; the plot is readable up to a few hundred ranks.
        ax: Axes to draw on; by default, new axes are created.

    Raises:
        MissingDependencyError: matplotlib is not installed.
    """
    axes = new_axes() if ax is None else ax
    W, text = (
        _describe_schedule(topology)
        if isinstance(topology, ScheduleData)
        else _describe_topology(topology)
    )
    n = W.shape[0]
    weights = {(i, j): abs(w) for (i, j), w in W.todok().items() if w and i != j}
    pairs = np.array([sorted(edge) for edge in weights], np.int64)
    first, second = np.unique(pairs.reshape(-1, 2), axis=0).T
    at, around = arrange(n, first, second)
    side = _diameter(axes, at)
    edges = list(zip(first.tolist(), second.tolist(), around.tolist(), strict=True))
    if any((j, i) not in weights for i, j in weights):
        _draw_arrows(axes, weights, at, edges, side)
    else:
        _draw_lines(axes, weights, at, edges)
    axes.scatter(at[:, 0], at[:, 1], s=side**2, color=COLORS[0], zorder=2, clip_on=False)
    if n <= _LABELLED:
        letters = len(str(n - 1))
        for rank, (x, y) in enumerate(at):
            size = min(9.0, 1.25 * side / max(letters, 1.6))
            style: dict[str, Any] = {"ha": "center", "va": "center_baseline", "color": "white"}
            axes.text(x, y, str(rank), fontsize=size, zorder=3, **style)
    axes.set_title(literal(f"{topology.name}\n{text}"), fontsize="small")
    low, high = at.min(axis=0), at.max(axis=0)
    longest = float((high - low).max()) or 1.0
    half = np.maximum(0.57 * (high - low), 0.25 * longest) + _STUB * around.any()
    left, bottom = (low + high) / 2 - half
    right, top = (low + high) / 2 + half
    axes.set(xlim=(left, right), ylim=(bottom, top), aspect="equal")
    axes.set_axis_off()
    return axes


def _diameter(axes: Axes, at: Floats) -> float:
    """Return a marker diameter [point] at which adjacent ranks do not overlap."""
    from scipy.spatial import cKDTree

    if len(at) < 2:
        return _LARGEST
    box: Any = axes.get_window_extent()
    extent = np.maximum(np.ptp(at, axis=0), 1e-9) * 1.25
    scale = min(box.width / extent[0], box.height / extent[1]) * 72.0 / axes.figure.dpi
    nearest = float(np.asarray(cKDTree(at).query(at, k=2)[0])[:, 1].min())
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
        bent = 0.3 if around else 0.12 * all(weights.values())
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
    return topology.W, f"{topology.weights}, spectral gap {topology.spectral_gap:.4g}"


def _describe_schedule(schedule: ScheduleData) -> tuple[Any, str]:
    """Return the mean mixing matrix of a schedule, and a description of the steps it covers."""
    steps = schedule.period or _STEPS
    matrices = [schedule.at(k).W for k in range(steps)]
    mean = sum(matrices[1:], start=matrices[0]) / steps
    text = f"all {steps} steps" if schedule.period else f"the first {steps} steps"
    return mean, text
