"""What a ``topology=`` argument accepts besides a topology or a schedule."""

from __future__ import annotations

from typing import Any

from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology.io._one_graph import convert_graph


def convert_topology(given: Any, *, connected: bool = True) -> Topology | Schedule:
    """Convert a graph or a matrix, as :func:`as_schedule` describes; keep a topology or schedule.

    Raises:
        ArgumentTypeError: It is none of these.
        TopologyError: The graph must be ``connected`` and is not, or the matrix is not a valid one.
    """
    return given if isinstance(given, Schedule) else convert_graph(given, connected=connected)
