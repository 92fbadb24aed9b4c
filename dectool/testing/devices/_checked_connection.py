"""Streams of the checking device, and transfers on them that enforce the rules of NCCL."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._kernels._casts import narrow, widen
from dectool._utils._scopes import set_attribute
from dectool._utils._types import Bytes
from dectool.backends.devices._device import (
    TRANSFER,
    DeviceCollective,
    DeviceConnection,
    MemoryRegion,
    Ranks,
)
from dectool.communicator.arrays._devices import stored_as
from dectool.errors import BackendError

if TYPE_CHECKING:
    from dectool.testing.devices._checking import CheckingDevice

_Ends = list[tuple[int, Callable[[], Bytes]]]


class RuleError(BackendError):
    """A rule of the device was broken, which on a GPU gives wrong values or hangs."""


@final
class PendingWork:
    """Work that is still to be done.

    Attributes:
        given: How many pieces of work it has been given.
        done: How many of them are done.
        running: Whether a piece is being done.
        seen: How much of the program's work it has waited for.
    """

    def __init__(self) -> None:
        self._work: deque[tuple[Callable[[], Any], Sequence[Any], Mark | None]] = deque()
        self.running = False
        self.given = self.done = self.seen = 0

    def add(
        self, work: Callable[[], Any], needs: Sequence[Any] = (), after: Mark | None = None
    ) -> None:
        """Append work, which blocks until its receipts are complete and a mark is reached."""
        self._work.append((work, needs, after))
        self.given += 1

    def run(self, until: int, *, block: bool = True) -> Sequence[Any]:
        """Do the first ``until`` pieces of work; return the receipts at which that has stopped."""
        while self.done < until and not self.running:
            work, needs, after = self._work[0]
            if after is not None and after[0].done < after[1]:
                missing = after[0].run(after[1], block=block)
                if after[0].done < after[1]:
                    return missing
                continue  # this stream may have advanced meanwhile
            if not block and not all(receipt.complete for receipt in needs):
                return needs
            with set_attribute(self, "running", True):
                work()
            self._work.popleft()
            self.done += 1
        return ()


Mark = tuple[PendingWork, int]
"""A stream, and a number of its pieces of work."""


@final
class CheckedConnection(DeviceConnection):
    """Transfers between checking devices, by the processes; data move while a rank waits.

    All connections between two ranks share one queue, so a different order is an error. As with
    ``NCCL_LAUNCH_ORDER_IMPLICIT=1``, a transfer starts after all earlier ones have started.

    Args:
        device: The device of this rank.
        ranks: The processes.
        members: The ranks that are connected.
    """

    def __init__(self, device: CheckingDevice, ranks: Ranks, members: Sequence[int]) -> None:
        self._device, self._ranks, self._members = device, ranks, members
        self._group: list[tuple[str, MemoryRegion, int, PendingWork]] | None = None
        self._leaving: dict[PendingWork, int] = {}
        self._error: RuleError | None = None
        self._aborted = self._is_stuck = False
        ranks.meanwhile(self._go_on)

    @contextmanager
    def group(self) -> Iterator[None]:
        """Collect sends and receives, and give them to their stream.

        Raises:
            RuleError: They are on several streams.
        """
        group: list[tuple[str, MemoryRegion, int, PendingWork]] = []
        with set_attribute(self, "_group", group):
            yield
        if not group:
            return
        stream = group[0][3]
        ends: dict[str, _Ends] = {"send": [], "receive": []}
        for kind, memory, rank, other in group:
            if other is not stream:
                raise RuleError("a group of sends and receives must be on one stream")
            ends[kind].append((rank, self._access(memory, stream)))
        sends, receives = ends.values()

        def store(received: Sequence[Bytes]) -> None:
            for (_, into), data in zip(receives, received, strict=True):
                into()[:] = data

        sizes = [(rank, memory.nbytes) for kind, memory, rank, _ in group if kind == "receive"]
        self._call("group", "send", stream, sends, sizes, store)

    def send(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Send as part of a group."""
        self._join("send", memory, rank, stream)

    def receive(self, memory: MemoryRegion, rank: int, stream: Any) -> None:
        """Receive as part of a group."""
        self._join("receive", memory, rank, stream)

    def collective(
        self, call: DeviceCollective, out: MemoryRegion, x: MemoryRegion, stream: Any
    ) -> None:
        """Send the input to all ranks, and compute the output from theirs."""
        mine, into, me = self._access(x, stream), self._access(out, stream), self._ranks.rank
        others = [rank for rank in self._members if rank != me]

        def store(received: Sequence[Bytes]) -> None:
            rows = np.stack([*received[:me], mine(), *received[me:]])
            if call.name in ("reduce_scatter", "all_to_all"):
                rows = rows.reshape(len(rows), len(rows), -1)[:, me]
            if call.name == "broadcast":
                into()[:] = rows[call.root]
            else:
                into()[:] = _reduce(rows, call) if "reduce" in call.name else rows.ravel()

        sizes = [(rank, x.nbytes) for rank in others]
        self._call(call.name, call, stream, [(rank, mine) for rank in others], sizes, store)

    def failure(self) -> str | None:
        """Return an injected fault, or a rule that was broken while the rank waited elsewhere."""
        if self._device.fault == "lose" and self._is_stuck:
            return "remote process exited"
        return None if self._error is None else str(self._error)

    def close(self) -> None:
        """Send and receive nothing more."""
        self._aborted = True

    def _access(self, memory: MemoryRegion, stream: PendingWork) -> Callable[[], Bytes]:
        self._device.misaligned += memory.nbytes if memory.address % 16 else 0
        return self._device.access(memory, stream)

    def _join(self, kind: str, memory: MemoryRegion, rank: int, stream: Any) -> None:
        if self._group is None:
            raise RuleError(
                f"{kind} without a group: it blocks until the other rank makes the matching call, "
                "which can deadlock; use `with connection.group():`"
            )
        self._group.append((kind, memory, rank, stream))

    def _call(self, name: str, kind: Any, stream: PendingWork, *transfer: Any) -> None:
        self._device.nccl_calls[name] += 1
        self._give(kind, stream, *transfer)
        if self._device.graph is not None:
            self._device.graph.append(lambda: stream.run(self._give(kind, stream, *transfer)))

    def _give(
        self,
        kind: Any,
        stream: PendingWork,
        sends: _Ends,
        sizes: Sequence[tuple[int, int]],
        store: Callable[[Sequence[Bytes]], None],
    ) -> int:
        """Give a transfer to a stream; return how much work that has been given."""
        ranks, device = self._ranks, self._device
        receipts = [ranks.listen(rank, TRANSFER) for rank, _ in sizes]
        label = kind, ranks.members

        def send() -> None:
            for rank, data in () if device.fault or self._aborted else sends:
                ranks.tell((label, data()), rank, TRANSFER)

        def has_ended() -> bool:
            if self._aborted or (not device.fault and ranks.settled(receipts)):
                return True
            if device.check is not None:
                device.check()
            return False

        def receive() -> None:
            self._is_stuck = device.fault is not None
            ranks.idle(has_ended)
            if self._aborted:
                return
            received = ranks.hear(receipts)
            for (rank, nbytes), (theirs, data) in zip(sizes, received, strict=True):
                if (label, nbytes) != (theirs, data.size):
                    raise RuleError(
                        f"rank {ranks.rank} receives {nbytes} bytes in {label} from rank {rank}, "
                        f"which sends {data.size} in {theirs}; both must use the same sizes in the "
                        "same order, on all communicators together"
                    )
            store([data for _, data in received])

        stream.add(send, after=device.launched)
        device.launched = stream, stream.given
        self._leaving[stream] = stream.given
        stream.add(receive, receipts)
        return stream.given

    def _go_on(self) -> Sequence[Any]:
        """Do the work that others wait for, as far as that does not block."""
        missing: list[Any] = []
        try:
            for stream, until in () if self._device.fault else self._leaving.items():
                missing += stream.run(until, block=False)
        except RuleError as error:
            self._error = error
            self._leaving.clear()
        return missing


@np.errstate(all="ignore")
def _reduce(rows: Bytes, call: DeviceCollective) -> Bytes:
    """Reduce as NCCL does: in the dtype, and in an order of its own."""
    total: Any = 0.0
    for row in rows[::-1]:
        term = widen(row.view(stored_as(call.dtype)), call.dtype)
        total = widen(narrow(total + term, call.dtype), call.dtype)
    return narrow(total, call.dtype).view(np.uint8)
