"""The invariant that the graphs which a run uses connect its ranks.

Each rank unites the graphs of its own operations, without any message, until they are connected.
Only steps count: a broadcast at the start does not keep ranks together.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import reduce
from typing import final

from dectool.topology import Schedule, Topology
from dectool.topology._union import GraphUnion, unite
from dectool.topology._validation import count_sources

_PATIENCE = 20
"""Passes through a schedule after which a graph that occurs at random is no longer expected."""


@final
class UsedGraphs:
    """The graphs of one rank's steps, or of all ranks' on "stacked".

    Attributes:
        is_settled: Whether the ranks are connected, or communicate in a way that no graph shows.
        joins_nodes: Whether collectives have run within nodes.
        steps: Number of steps that have begun.
    """

    def __init__(self) -> None:
        self.is_settled = False
        self.joins_nodes = False
        self.steps = 0
        self._union: GraphUnion | None = None
        self._additions = 0  # graphs that have added to the union
        self._uses = 0  # steps that have used a graph
        self._last_use = 0
        self._gaps: set[int] = set()  # between those steps
        self._origins: set[str] = set()

    def settle(self) -> None:
        """End the check without a warning."""
        self.is_settled = True
        self._union = None

    def add(self, graph: Topology, origin: str) -> None:
        """Note the graph of the "step", of a "window", or the algorithm's "own"."""
        if self.is_settled:
            return
        if self._union is not None and len(self._union.labels) != graph.size:
            self.settle()  # graphs of different groups
            return
        union = unite(self._union, graph)
        if union.groups == 1:
            self.settle()
            return
        self._additions += union is not self._union
        self._union = union
        self._origins.add(origin)
        if self.steps > self._last_use:
            if self._uses:
                self._gaps.add(self.steps - self._last_use)
            self._uses += 1
            self._last_use = self.steps

    def _is_conclusive(self, schedule: Schedule) -> bool:
        """Return whether the run is so long that further steps would bring no new graph."""
        period = schedule.period
        if self._origins == {"window"} and self._additions == 1:
            return self._uses > (period or _PATIENCE)
        if period is None or "own" in self._origins or self._additions > period:
            return self._uses > count_patience(schedule) * max(self._additions, period or 1)
        if len(self._gaps) == 1:
            return self._uses > max(2, period // math.gcd(period, *self._gaps))
        return self._uses > _PATIENCE * period

    def _suggest_fix(self, schedule: Schedule, size: int) -> str:
        static = f"a connected static topology, such as topology.ring({size})"
        if "window" in self._origins:
            return f"A window keeps the graph of its creation; use {static}"
        if self._origins == {"step"} and len(self._gaps) == 1 and schedule.period is not None:
            (gap,) = self._gaps
            graphs = map(schedule.at, range(1, schedule.period))
            if gap > 1 and reduce(unite, graphs, unite(None, schedule.at(0))).groups == 1:
                return (
                    f"It communicates every {gap} steps, and so skips graphs of the schedule; hold "
                    f"each for a round with topology.periodic([schedule.at(k // {gap}) for k in "
                    f"range({gap * schedule.period})])"
                )
        return f"Use {static}"


def count_patience(schedule: Schedule) -> int:
    """Return the steps up to which no run on a schedule without a period gets the warning."""
    # A random schedule may have one edge per step, and a bridge that it rarely draws.
    is_random = schedule._law is not None and schedule.period is None
    return _PATIENCE * (schedule.size if is_random else 1)


def describe_split(
    ranks: Sequence[UsedGraphs],
    name: str,
    schedule: Schedule,
    size: int,
    *,
    allows_leader: bool = False,
) -> str | None:
    """Return a warning if the graphs that some ranks have used are not connected.

    Args:
        ranks: What each has used.
        name: The algorithm or strategy.
        schedule: The graphs that it was given.
        size: Number of ranks in the run.
        allows_leader: Whether it suffices that some rank reaches all others.
    """
    unions = list(dict.fromkeys(one._union for one in ranks if one._union is not None))
    if any(one.is_settled for one in ranks) or len({len(one.labels) for one in unions}) != 1:
        return None
    busiest = max(ranks, key=lambda one: one._uses)
    if not busiest._is_conclusive(schedule):
        return None
    union = reduce(GraphUnion.add, (one.edges for one in unions[1:]), unions[0])
    n = len(union.labels)
    is_baseline = schedule.period == 1 and not union.edges.size  # without any communication
    if union.groups == 1 or is_baseline or (busiest.joins_nodes and n == size):
        return None
    if allows_leader and count_sources(union.labels, *divmod(union.edges, n)) == 1:
        return None
    return (
        f"the graphs that {name} used are disconnected: together they leave its {n} "
        f"{'ranks' if n == size else 'workers'} in {union.groups} groups that cannot all reach "
        f"each other. {busiest._suggest_fix(schedule, n)}"
    )
