"""Coordinates of nodes, from the attributes that networkx and graph files use for them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.topology._edges import Floats

if TYPE_CHECKING:
    import networkx as nx

_DEGREES = (("longitude", "latitude"), ("lon", "lat"))
_UNKNOWN = (math.nan, math.nan)


def read_positions(graph: nx.Graph[Any], labels: Sequence[Any]) -> Floats | None:
    """Return each rank's position, shape (n, 2), or None unless most have one of their own."""
    nodes = [graph.nodes[label] for label in labels]
    if not any(nodes):
        return None
    nodes = [{str(key).lower(): value for key, value in node.items()} for node in nodes]
    for names in (*_DEGREES, None):
        at = np.array([_read_point(node, names) for node in nodes])
        known = np.isfinite(at).all(axis=1)
        # Some writers put every node at the origin.
        if 2 * len(np.unique(at[known], axis=0)) > len(at):
            at[~known] = math.nan
            if names is not None:  # the equirectangular projection around the mean latitude
                at[:, 0] *= math.cos(math.radians(at[known, 1].mean()))
            at.setflags(write=False)
            return at
    return None


def _read_point(node: Mapping[str, Any], names: tuple[str, str] | None) -> tuple[float, float]:
    try:
        if names is None and "pos" in node:
            pos = node["pos"]  # Graphviz writes "x,y", and "x,y!" to pin a node
            x, y = pos.rstrip("!").split(",") if isinstance(pos, str) else pos
        else:
            inner = node if names else node.get("graphics", node)  # GML
            x, y = (inner[name] for name in names or "xy")
        return float(x), float(y)
    except KeyError, IndexError, TypeError, ValueError:
        return _UNKNOWN
