"""The communication rounds of a rank, counted above the backends so that all of them agree."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, final

if TYPE_CHECKING:
    from dectool.topology import Topology


@final
class ExchangeLog:
    """Counts the rounds of a communicator, its groups and its windows.

    Attributes:
        rounds: Number of rounds so far.
        is_in_flight: Whether the latest operation is pending, so that the next joins its round.
    """

    def __init__(self) -> None:
        self.rounds = 0
        self.is_in_flight = False
        self._peers: set[tuple[str, int]] = set()

    def begin_step(self) -> None:
        """End the current round; none spans two steps, so a resumed run counts the same."""
        self.is_in_flight = False
        self._peers.clear()

    def add_neighbors(self, graph: Topology) -> None:
        """Note a neighbor operation; on a graph without edges, it is a local step."""
        if len(graph.W.data) > graph.size or graph.max_degree:
            self._count()

    def add_operation(self) -> None:
        """Note a collective, or an average with explicit peers."""
        self._count()

    def add_message(self, direction: str, peer: int) -> None:
        """Note a point-to-point message, whose direction is "to" or "from"."""
        self._count_transfers(direction, (peer,))

    def add_window(self, direction: str, peers: Collection[int]) -> None:
        """Note writes to, or reads from, the windows of some peers."""
        self._count_transfers(direction, peers)

    def add_exchange(self) -> None:
        """Note point-to-point messages that one call sends and receives."""
        self.rounds += 1

    @contextmanager
    def as_one_round(self) -> Iterator[None]:
        """Count the parts of an operation, such as its buckets, as at most one round."""
        before = self.rounds
        yield
        self.rounds = min(self.rounds, before + 1)
        self._peers.clear()

    def _count(self) -> None:
        if not self.is_in_flight:
            self.rounds += 1
        self.is_in_flight = False

    def _count_transfers(self, direction: str, peers: Collection[int]) -> None:
        """Begin a round at a step's first transfer, and whenever a peer and direction recur."""
        transfers = {(direction, peer) for peer in peers}
        if self._peers and self._peers.isdisjoint(transfers):
            self._peers |= transfers
        elif transfers:
            self._peers = transfers
            self.rounds += 1
