"""The graphs of a joint run whose built-in random schedule follows the seed of each member.

The communicator averages on one graph that has those of all members side by side.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._rank_objects import Served
from dectool._batched._scalar_rules import look_up
from dectool._batched._values import Batched, stacked
from dectool._utils._types import Ints
from dectool.communicator import Communicator
from dectool.communicator._round_counts import ExchangeLog
from dectool.topology import Schedule, Topology
from dectool.topology._union import GraphUnion, unite
from dectool.topology.schedules._side_by_side import join_steps

_DEGREES = ("in_degree", "out_degree")
_OF_A_RANK = (*_DEGREES, "in_neighbors", "out_neighbors", "row", "self_weight", "weight")
"""The methods whose results are small enough for each row to have its own."""


@final
class JointGraphs(ExchangeLog):
    """Selects the graphs of each step, and counts the rounds of each member on them.

    Args:
        schedules: That of each member.

    Attributes:
        rounds: Number of rounds of each member, since a step may have no edge for some.
    """

    def __init__(self, schedules: Sequence[Schedule]) -> None:
        super().__init__()
        self.rounds = np.zeros(len(schedules), np.int64)
        self._schedules = schedules
        self._size = schedules[0].size
        self._rows = np.arange(self._size * len(schedules))
        self._join = join_steps([schedule._make for schedule in schedules])
        self._union: GraphUnion | None = None

    def select(self, comm: Communicator, k: int) -> None:
        """Give the communicator the graphs of step k."""
        comm._topology = whole = self._join(k)
        self._step = _Step(whole, self._schedules, k)

    def view(self, graph: Topology) -> Any:
        """Return the communicator's graph as each rank has it; the step may have set its own."""
        return Batched(Served(self._step, self._rows)) if graph is self._step.whole else graph

    def add_neighbors(self, graph: Topology, *, is_own: bool) -> None:
        """Note an operation; the check of the graphs ends once each member is connected."""
        if self.graphs is not None and not self.graphs.is_settled:
            # Leaving out the step's own graphs can only delay that.
            if graph.size > self._size:
                self._union = unite(self._union, graph)
                if self._union.groups == len(self._schedules):
                    self.settle()
            elif graph.is_connected:
                self.settle()
        self._count(graph.in_degrees.reshape(-1, self._size).any(axis=1))

    def _count(self, takes_part: Any = np.True_) -> None:
        self.rounds = self.rounds + (takes_part & np.logical_not(self.is_in_flight))
        self.is_in_flight = self.is_in_flight & ~takes_part


@final
class _Step:
    """The graph of each row in one step; that of a member is built only if the code needs it."""

    def __init__(self, whole: Topology, schedules: Sequence[Schedule], k: int) -> None:
        self.whole = whole
        self._schedules = schedules
        self._size = schedules[0].size
        self._k = k
        self._graphs: dict[int, Topology] = {}

    def __getitem__(self, row: int) -> Topology:
        if (member := row // self._size) not in self._graphs:  # each schedule would keep many
            self._graphs[member] = self._schedules[member]._make_step(self._k)
        return self._graphs[member]

    def call(self, rows: Ints, name: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Return the degree of a rank for each row, or ``None`` for another method of a rank."""
        if name not in _OF_A_RANK:
            raise NotVectorized(f"calls {name} of a graph that follows the seed")
        if name not in _DEGREES or len(args) != 1 or options:
            return None
        ranks = stacked(args[0])
        if ranks.ndim > 1 or not 0 <= ranks.min() <= ranks.max() < self._size:
            return None
        first = rows // self._size * self._size
        return look_up(getattr(self.whole, f"{name}s"), Batched(first + ranks))


def read_topology(comm: Communicator) -> Any:
    """Return ``comm.topology`` as the ranks of a batched step see it."""
    log = comm._exchanges
    return log.view(comm.topology) if type(log) is JointGraphs else comm.topology
