"""Diagram of a cluster: nodes, switches and the links between them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.plotting._axes import new_axes
from dectool.plotting._line_styles import COLORS, INK

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_LABELED = 24
"""Maximum number of nodes, or of switches, that are labeled."""
_CLASSES = 4
"""Number of bandwidth ranges in the legend."""
_FORCE_DIRECTED = 200
"""Maximum number of non-leaf vertices for a force-directed layout."""


def draw_fabric(
    ranks: Mapping[str, int], edges: Sequence[tuple[str, str, float]], ax: Axes | None = None
) -> Axes:
    """Draw nodes as squares that show their number of ranks, and switches as dots.

    Args:
        ranks: Number of ranks on each vertex; 0 for a switch.
        edges: Both ends and the bandwidth [byte/s] of each link; the slower direction is drawn.
        ax: Axes to draw on; by default, new axes are created.
    """
    axes = new_axes() if ax is None else ax
    import networkx as nx
    from matplotlib.collections import LineCollection

    graph: Any = nx.Graph()
    graph.add_nodes_from(ranks)
    graph.add_weighted_edges_from(sorted(edges, key=lambda edge: -edge[2]), weight="rate")
    at = _layout(graph)
    for k, (low, high) in enumerate(
        _group_bandwidths({rate for *_, rate in graph.edges(data="rate")})
    ):
        lines = [(at[a], at[b]) for a, b, rate in graph.edges(data="rate") if low <= rate <= high]
        label = (
            _format_bit_rate(low)
            if low == high
            else f"{_format_bit_rate(low)} to {_format_bit_rate(high)}"
        )
        look: dict[str, Any] = {"colors": COLORS[k + 1], "linewidths": 0.7 + 0.5 * k, "zorder": 1}
        axes.add_collection(LineCollection(lines, label=label, **look))
    nodes = [name for name in ranks if ranks[name]]
    switches = [name for name in ranks if not ranks[name]]
    few = len(nodes) <= _LABELED
    for names, marker, area, color, label in (
        (nodes, "s", 80 if few else 8, COLORS[0], "node (ranks)" if few else "node"),
        (switches, "o", 20, INK, "switch"),
    ):
        if names:
            x, y = np.array([at[name] for name in names]).T
            axes.scatter(x, y, s=area, marker=marker, color=color, label=label, zorder=2)
    for name in nodes if few else ():
        axes.annotate(str(ranks[name]), at[name], color="white", ha="center", va="center", size=6)
    for name in switches if 1 < len(switches) <= _LABELED else ():
        axes.annotate(name, at[name], (0, 4), textcoords="offset points", ha="center", size=6)
    axes.margins(0.08)
    axes.set_aspect("equal", adjustable="datalim")
    axes.set_axis_off()
    axes.legend(loc="upper center", bbox_to_anchor=(0.5, 0.0), ncols=2, frameon=False, fontsize=6)
    return axes


def _layout(graph: Any) -> dict[str, Any]:
    """Place the inner vertices, and fan out the leaves of each away from the center."""
    import networkx as nx

    inner = graph.copy()
    if len(graph) > 2:
        inner.remove_nodes_from([vertex for vertex in graph if graph.degree(vertex) == 1])
    n = len(inner)
    spread = 2 < n <= _FORCE_DIRECTED and nx.density(inner) < 1.0
    at: dict[str, Any] = dict(
        nx.kamada_kawai_layout(inner) if spread else nx.circular_layout(inner)
    )
    fan = 2 * math.pi if n == 1 else min(math.pi, 4 * math.pi / n)
    for vertex in inner:
        leaves = [other for other in graph[vertex] if other not in inner]
        outward = math.atan2(at[vertex][1], at[vertex][0])
        for k, leaf in enumerate(leaves):
            angle = outward + fan * ((k + 0.5) / len(leaves) - 0.5)
            at[leaf] = at[vertex] + 0.7 * np.array([math.cos(angle), math.sin(angle)])
    return {vertex: at.get(vertex, np.zeros(2)) for vertex in graph}


def _group_bandwidths(rates: set[float]) -> list[tuple[float, float]]:
    """Split the bandwidths into ranges at the largest ratios between neighbors."""
    ordered = np.sort(list(rates))
    cuts = np.sort(np.argsort(ordered[:-1] / ordered[1:])[: _CLASSES - 1]) + 1
    return [(part[0], part[-1]) for part in np.split(ordered, cuts) if len(part)]


def _format_bit_rate(rate: float) -> str:
    from matplotlib.ticker import EngFormatter

    return "unlimited" if math.isinf(rate) else EngFormatter("bit/s")(float(f"{8 * rate:.3g}"))
