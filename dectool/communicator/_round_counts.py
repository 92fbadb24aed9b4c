"""The communication rounds of a rank, counted above the backends so that all of them agree."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dectool.communicator._used_graphs import UsedGraphs
    from dectool.topology import Topology


class ExchangeLog:
    """Counts the rounds of a communicator, its groups and its windows.

    Attributes:
        rounds: Number of rounds so far.
        is_in_flight: Whether the latest operation is pending, so that the next joins its round.
        graphs: Is told of the graphs that the current step uses, if they are checked.
        before_next: Is called once, before the next transfer.
        on_window: Is called with each new window and its first value, in a run that has a history.
        unreceived: The rank's point-to-point sends minus its receives.
        has_read_topology: Whether the program or one of its operations has read the topology.
    """

    def __init__(self) -> None:
        self.rounds: Any = 0
        self.graphs: UsedGraphs | None = None
        self.is_in_flight: Any = False
        self.before_next: Callable[[], None] | None = None
        self.on_window: Callable[[Any, Any], None] | None = None
        self.unreceived = 0
        self.has_read_topology = False
        self._peers: set[tuple[str, int]] = set()

    def begin_step(self, graphs: UsedGraphs | None) -> None:
        """End the current round; none spans two steps, so a resumed run counts the same."""
        self.graphs = graphs
        if graphs is not None:
            graphs.steps += 1
        self.is_in_flight = False
        self._peers.clear()

    def add_neighbors(self, graph: Topology, *, is_own: bool) -> None:
        """Note a neighbor operation; on a graph without edges, it is a local step."""
        if self.graphs is not None and not self.graphs.is_settled:
            self.graphs.add(graph, "own" if is_own else "step")
        if len(graph.W.data) > graph.size or graph.max_degree:
            self._count()

    def add_operation(self, *, within_node: bool = False) -> None:
        """Note a collective, or an average with explicit peers."""
        if not within_node:
            self.settle()
        elif self.graphs is not None:
            self.graphs.joins_nodes = True
        self._count()

    def add_message(self, direction: str, peer: int) -> None:
        """Note a point-to-point message, whose direction is "to" or "from"."""
        self.settle()
        self.unreceived += 1 if direction == "to" else -1
        self._count_transfers({(direction, peer)})

    def add_window(self, graph: Topology, direction: str, peers: Collection[int]) -> None:
        """Note writes to, or reads from, the windows of some peers."""
        if self.graphs is not None and not self.graphs.is_settled:
            self.graphs.add(graph, "window")
        self._count_transfers({(direction, peer) for peer in peers})

    def add_exchange(self) -> None:
        """Note point-to-point messages that one call sends and receives."""
        self.settle()
        self._begin_transfer()
        self.rounds += 1

    @contextmanager
    def as_one_round(self) -> Iterator[None]:
        """Count the parts of an operation, such as its buckets, as at most one round."""
        before = self.rounds
        yield
        self.rounds = min(self.rounds, before + 1)
        self._peers.clear()

    def settle(self) -> None:
        """Stop checking whether the graphs connect the ranks, as other messages may."""
        if self.graphs is not None and not self.graphs.is_settled:
            self.graphs.settle()

    def _begin_transfer(self) -> None:
        if (call := self.before_next) is not None:
            self.before_next = None
            call()

    def _count(self) -> None:
        self._begin_transfer()
        if not self.is_in_flight:
            self.rounds += 1
        self.is_in_flight = False

    def _count_transfers(self, transfers: set[tuple[str, int]]) -> None:
        """Begin a round at a step's first transfer, and whenever a peer and direction recur."""
        if self.before_next is not None:
            self._begin_transfer()
        if self._peers and self._peers.isdisjoint(transfers):
            self._peers |= transfers
        elif transfers:
            self._peers = transfers
            self.rounds += 1
