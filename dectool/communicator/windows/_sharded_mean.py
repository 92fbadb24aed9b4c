"""A mean over all ranks that no rank waits for: a reduce-scatter and an all-gather on a window.

Rank j's part of the window has a slot for shard j of every rank's value, including its own. A rank
puts its shards there, and asks each part for its mean. The backend answers once all shards have
arrived, whatever the owner is doing. Unlike a non-blocking collective, such a mean may stay
incomplete, and need not be ordered with other operations.

Means are numbered from 1, and the weight of a cell is the number of its content. A rank starts a
mean only after it has received the previous one, so nothing unread is overwritten. A shard can be
sent twice, which repairs a lost message or a restarted rank.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, final

from dectool import topology
from dectool.communicator import _stop
from dectool.communicator.arrays._arrays import Leaf
from dectool.communicator.arrays._devices import SUMMED
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Message,
    Phantom,
    own,
    pack,
    room,
    segment,
    unpack,
)
from dectool.communicator.operations import Missing, Pending
from dectool.communicator.windows import _cells
from dectool.communicator.windows._cells import Cell, Snapshot
from dectool.communicator.windows._window import pack_value

if TYPE_CHECKING:
    from dectool.communicator import Communicator, Window
    from dectool.compression import Compressor


@final
class ShardedMean:
    """One rank's side of a series of means; the window ``name`` keeps it as ``_mean``.

    Args:
        comm: The ranks, all of which create it.
        x: An array or container like the values.
        name: Name of the window.
        compressor: Compresses the values; their mean is sent as it is.

    Attributes:
        layout: Layout of the values.
        newest: The highest number in an answer. It exceeds that of this rank's mean only if this
            rank has restarted.
    """

    def __init__(
        self, comm: Communicator, x: Any, name: str, compressor: Compressor | None
    ) -> None:
        self._ops = comm._operations
        buffers, self.layout = pack_value(self._ops, x, SUMMED)
        self.layout.require_averageable(f"window {name!r}")
        self._lengths = [-(-buffer.size // comm.size) for buffer in buffers]  # of a shard
        shard = Message(self.cut(buffers, comm.rank), _shard_layout(self.layout, self._lengths))
        everybody = topology.complete(comm.size)
        window = comm._open_window(
            shard, name, everybody, zero_init=True, codec=compressor, mean_of=self.layout
        )
        window._mean = self
        self._window: Window = weakref.proxy(window)  # a cycle would delay freeing the memory
        self._store = window._store
        # Successors first, so that ranks start with different ones.
        self._owners = [(comm.rank + k) % comm.size for k in range(comm.size)]
        self._result: list[Buffer] = []
        # By owner, while its answer is awaited; no entry means that the request is due.
        self._reads: dict[int, Pending] = {}
        self._writes: dict[int, Sequence[Pending]] = {}
        self._times: dict[int, float] = {}  # when the oldest shard in each answer was sent [s]
        self.newest = 0

    @property
    def number(self) -> int:
        """The number of the mean that this rank has last started."""
        return int(self._store.slots[self._ops.rank].weight)

    def start(self, x: Any, number: int) -> Any:
        """Start a mean; return ``x`` as it counts there, which differs if it is compressed."""
        _stop.check()
        buffers = self._pack(x)
        self._store.settle()
        self._reset()
        counted = None if self._window._codec is None else self._allocate()
        for owner in self._owners:
            shard = self.cut(buffers, owner)
            message = Message(shard, self._store.layout)
            if owner == self._ops.rank:
                self.fill(self._store.slots[owner], shard, number)
            elif counted is not None:
                message, shard = self._window._compress(own(shard), number * self._ops.size + owner)
            if counted is not None:
                _cells.copy(self.cut(counted, owner), shard)
            self._read(owner)
            self._write(owner, message)
        return x if counted is None else self._unpack(counted)

    def poll(self, counted: Any) -> Any:
        """Return the mean, or ``None`` if it is incomplete; ``counted`` is from :meth:`start`."""
        _stop.check()
        self._store.settle()
        self._receive()
        if len(self._times) < self._ops.size or self.newest > self.number:
            self._repeat_lost(counted)
            return None
        now = self._ops.clock.now()
        self._store.record_ages({j: now - self._times[j] for j in sorted(self._owners[1:])})
        result = self._result
        self._result = []
        return self._unpack(result)

    # -- requests ----------------------------------------------------------------------------------

    def _read(self, owner: int) -> None:
        into = self.cut(self._result, owner)
        self._reads[owner] = self._store.read_mean(owner, self.number, into)

    def _write(self, owner: int, message: Message) -> None:
        self._writes[owner] = ()
        if owner != self._ops.rank:
            request = self._window._ship("put", message, {owner: 1.0}, self.number)
            self._writes[owner] = request._pending or ()

    def _receive(self) -> None:
        """Take the answers that have arrived."""
        for owner in [j for j, read in self._reads.items() if self._ops.arrived(read)]:
            (answer,) = self._ops.wait([self._reads.pop(owner)])
            self._writes.pop(owner, None)  # an owner that does not answer may have lost its slots
            if isinstance(answer, Snapshot):
                if answer.buffers:
                    _cells.copy(self.cut(self._result, owner), answer.buffers)
                self._times[owner] = answer.time
                self.newest = max(self.newest, int(answer.weight))

    def _repeat_lost(self, counted: Any) -> None:
        """Repeat the requests that have failed, except to ranks that are known to be down."""
        due = [j for j in self._owners if j not in self._times and self._is_lost(j)]
        absent = self._store.absent() if due else {}
        due = [owner for owner in due if owner not in absent]
        buffers = self._pack(counted) if due else ()
        for owner in due:
            if owner not in self._reads:
                self._read(owner)
            self._write(owner, Message(self.cut(buffers, owner), self._store.layout))

    def _is_lost(self, owner: int) -> bool:
        """Return whether an owner may lack this rank's shard, and none is in flight."""
        writes = self._writes.get(owner)
        if writes and all(map(self._ops.arrived, writes)):
            if any(isinstance(content, Missing) for content in self._ops.wait(writes)):
                del self._writes[owner]
            else:
                self._writes[owner] = ()
        return owner not in self._writes

    # -- checkpoints -------------------------------------------------------------------------------

    def unload(self) -> None:
        """Prepare for new cells, so that no mean is taken of old and new slots together."""
        self._reset()
        for slot in self._store.slots.values():
            slot.weight = 0.0

    def _reset(self) -> None:
        """Forget all requests and answers."""
        self._result = self._allocate()
        self._reads.clear()
        self._writes.clear()
        self._times.clear()
        self.newest = 0

    def count_complete(self) -> int:
        """Return the number of the latest mean for which this rank's part has had all shards."""
        self._store.settle()
        oldest = min(slot.weight for slot in self._store.slots.values())
        return int(max(oldest, self._store.own.weight))

    def catch_up(self, complete: int) -> None:
        """Wait for this rank's mean if it is among the first ``complete``, which all parts have."""
        for owner in self._owners:
            if owner not in self._times and owner not in self._reads:
                self._read(owner)
        self._writes.clear()  # a checkpoint does not tell which were lost
        if self.number <= complete:
            self._store.settle()
            self._ops.wait(list(self._reads.values()))

    def fill(self, cell: Cell, shard: Sequence[Buffer], number: int) -> None:
        """Write a shard of mean ``number`` to a cell of this rank's part."""
        with cell.exclusive():
            _cells.write(cell, shard, 1.0, self.layout.dtypes)
            cell.weight = float(number)
            cell.time = self._ops.clock.now()

    # -- shards ------------------------------------------------------------------------------------

    def cut(self, buffers: Sequence[Buffer], owner: int) -> tuple[Buffer, ...]:
        """Return a rank's shard of each buffer: a view, or a copy if it needs padding."""
        pairs = zip(buffers, self._lengths, strict=True)
        return tuple(_padded_segment(buffer, owner * length, length) for buffer, length in pairs)

    def _allocate(self) -> list[Buffer]:
        """Return uninitialized buffers for the shards of all ranks."""
        n = self._ops.size
        return [
            Phantom((n * b.size,), b.itemsize) if isinstance(b, Phantom) else room(b, (n * b.size,))
            for b in self._store.own.buffers
        ]

    def _pack(self, x: Any) -> tuple[Buffer, ...]:
        return self._window._buffers(x, self.layout)

    def _unpack(self, padded: Sequence[Buffer]) -> Any:
        pairs = zip(padded, self.layout.groups, strict=True)
        return unpack([segment(buffer, 0, group.elements) for buffer, group in pairs], self.layout)


def _padded_segment(buffer: Buffer, start: int, length: int) -> Buffer:
    """Return ``length`` elements from ``start`` on, with zeros beyond the end of the buffer."""
    if isinstance(buffer, Phantom):
        return Phantom((length,), buffer.itemsize)
    part = buffer[start : start + length]
    if part.size == length:
        return part
    padded = room(buffer, (length,))
    padded[...] = 0
    if part.size:
        padded[: part.size] = part
    return padded


def _shard_layout(layout: Layout, lengths: Sequence[int]) -> Layout:
    """Return the layout of a list with one flat array for each buffer of ``layout``."""
    leaves = tuple(
        Leaf(layout.leaves[group.members[0]].origin, group.dtype, (length,))
        for group, length in zip(layout.groups, lengths, strict=True)
    )
    _, of_list = pack([0.0] * len(leaves))
    return Layout(leaves, of_list.structure)
