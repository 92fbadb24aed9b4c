"""Message matching: pairs each message sent with the receipt that expects it, in order per key."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, final

from dectool.communicator import Channel, Pending

if TYPE_CHECKING:
    from dectool.sim._arrivals import Arrivals
    from dectool.sim._task import Task

MISSING: Any = object()
"""Content of a receipt that is not complete yet."""

Key = tuple[int, int, Channel]
"""Source, destination and channel, by which messages are matched."""


@final
class Receipt(Pending):
    """A message or its placeholder, or the result of a non-blocking operation.

    Created by the send or the receive, whichever comes first.

    Attributes:
        key: Source, destination and channel; for a non-blocking operation, its rank and name.
        overhead: CPU time to receive it [s].
        content: The message or result, or ``MISSING``.
        arrival: Time of arrival [s].
        waiter: The task that waits for it.
        after: The next receipt with the same key.
        last: Tail of the key's list; set only on the head, and ``None`` for a single receipt.
        count: Length of the key's list; set only on the head, and unset for a single receipt.
        origin: Where in the run's log it was created; unset without a log.
    """

    __slots__ = (
        *("after", "arrival", "content", "count", "key"),
        *("last", "origin", "overhead", "waiter"),
    )

    count: int
    origin: tuple[Any, int]

    def __init__(
        self, key: Key, overhead: float, content: Any = MISSING, arrival: float = 0.0
    ) -> None:
        self.key = key
        self.overhead = overhead
        self.content = content
        self.arrival = arrival
        self.waiter: Task | None = None
        self.after: Receipt | None = None
        self.last: Receipt | None = None


@final
class ByRank(dict[Key, Receipt]):
    """First receipt of each key, with an index from each rank to its keys, in a fixed order."""

    def __init__(self) -> None:
        super().__init__()
        self.of: dict[int, dict[Key, None]] = {}

    def __setitem__(self, key: Key, first: Receipt) -> None:
        """Store the first receipt of a key; an existing key keeps its position."""
        super().__setitem__(key, first)
        for rank in key[:2]:
            self.of.setdefault(rank, {})[key] = None

    def __delitem__(self, key: Key) -> None:
        """Remove a key from the table and from the index."""
        super().__delitem__(key)
        for rank in {*key[:2]}:
            del self.of[rank][key]


@final
class Mailbox:
    """All messages that were sent but not yet expected, or expected but not yet sent.

    Receipts with the same key form a linked list in order. A list holds either messages or
    expectations, never both, since a match removes both. One table serves all ranks: with thousands
    of ranks, a table per rank is slower, as every access to another table misses the processor's
    cache.

    Args:
        overhead: CPU time to receive a message [s].
        by_rank: Whether to index keys by rank, which costs time per message and pays off only where
            ranks crash and restart.
    """

    def __init__(self, overhead: float, *, by_rank: bool = False) -> None:
        self._overhead = overhead
        self._first: dict[Key, Receipt] = ByRank() if by_rank else {}
        self._arrivals: Arrivals | None = None

    def index_in(self, arrivals: Arrivals) -> None:
        """Enter the unread messages in an index, and keep it up to date from now on."""
        self._arrivals = arrivals
        for key in self._first:
            self._update_index(key, arrivals)

    def _update_index(self, key: Key, arrivals: Arrivals) -> None:
        first = self._first.get(key)
        if first is None or first.content is MISSING:
            arrivals.discard(key)
        else:
            arrivals.add(key, first.arrival)

    def put(self, key: Key, message: Any, arrival: float) -> Receipt | None:
        """Deliver a message; return the receipt that expects it, if there is one."""
        first = self._first.get(key)
        if first is None:
            self._first[key] = Receipt(key, self._overhead, message, arrival)
            if self._arrivals is not None:
                self._arrivals.add(key, arrival)
            return None
        if first.content is MISSING:
            self._remove(first)
            return first
        self._append(first, Receipt(key, self._overhead, message, arrival))
        return None

    def take(self, keys: Sequence[Key]) -> list[Receipt]:
        """Return the next receipt for each key, complete or not."""
        receipts = []
        for key in keys:
            receipt = self._first.get(key)
            if receipt is None:
                receipt = self._first[key] = Receipt(key, self._overhead)
            elif receipt.content is not MISSING:
                self._remove(receipt)
                if self._arrivals is not None:
                    self._update_index(key, self._arrivals)
            else:
                first, receipt = receipt, Receipt(key, self._overhead)
                self._append(first, receipt)
            receipts.append(receipt)
        return receipts

    def unexpected(self) -> Iterator[Key]:
        """Yield the key of every message that was sent and never expected."""
        for key, first in self._first.items():
            receipt: Receipt | None = first
            while receipt is not None and receipt.content is not MISSING:
                yield key
                receipt = receipt.after

    def sweep(self, leaves: Callable[[Receipt], bool], rank: int | None = None) -> list[Receipt]:
        """Remove and return the receipts that satisfy a predicate, in order.

        Args:
            leaves: The predicate.
            rank: Look only at receipts from or to this rank.
        """
        taken = []
        known = self._first
        keys = known.of.get(rank, ()) if rank is not None and type(known) is ByRank else known
        for key in list(keys):
            first = known[key]
            chain: list[Receipt] = []
            receipt: Receipt | None = first
            while receipt is not None:
                chain.append(receipt)
                receipt = receipt.after
            gone = [leaves(one) for one in chain]
            if not any(gone):
                continue
            del self._first[key]
            for one, leaving in zip(chain, gone, strict=True):
                one.after = one.last = None
                if leaving:
                    taken.append(one)
                elif key in self._first:
                    self._append(self._first[key], one)
                else:
                    self._first[key] = one
            if self._arrivals is not None:
                self._update_index(key, self._arrivals)
        return taken

    def waiting(self, key: Key) -> int:
        """Return the number of receipts that expect a message; negative for unread messages."""
        first = self._first.get(key)
        if first is None:
            return 0
        count = 1 if first.last is None else first.count
        return count if first.content is MISSING else -count

    def _append(self, first: Receipt, receipt: Receipt) -> None:
        last = first.last
        if last is None:
            first.after = receipt
            first.count = 2
        else:
            last.after = receipt
            first.count += 1
        first.last = receipt

    def _remove(self, first: Receipt) -> None:
        after = first.after
        if after is None:
            del self._first[first.key]
            return
        self._first[first.key] = after
        if first.last is after:
            after.last = None
        else:
            after.last = first.last
            after.count = first.count - 1
        first.after = first.last = None
