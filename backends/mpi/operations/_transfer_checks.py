"""Checks that both ends of each NCCL transfer agree, with a host message only the first time.

NCCL matches transfers only by order, so a mismatch hangs or yields wrong values. Each rank keeps a
running checksum of its transfers with each peer. Both ends exchange their checksums in a *note* on
the first transfer of each operation and layout, or on every transfer with ``DECTOOL_DEBUG=1``. The
final checksums are compared when the run ends. A collective counts as a transfer to the next rank.

If several of the program's communicators send the same layout between two ranks, NCCL would mix
up their data after any change of order. Each such transfer has a note too.
"""

from __future__ import annotations

import struct
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool.backends.devices._device import HANDLE
from dectool.backends.devices._selection import is_set
from dectool.backends.mpi.messages._receipts import (
    MISSING,
    DerivedReceipt,
    MPIReceipt,
    OptionalReceipt,
)
from dectool.communicator import Channel, Message, describe_channel
from dectool.communicator.arrays._arrays import Leaf
from dectool.communicator.arrays._devices import ON_DEVICE
from dectool.communicator.arrays._packing import Layout, same_layout
from dectool.errors import ContractError

if TYPE_CHECKING:
    from dectool.backends.mpi.messages._engine import MPIEngine
    from dectool.backends.mpi.operations._operations import MPIOperations

_RECEIVES = ("world", "a send by NCCL")
"""Channel for the receivers' notes; senders' notes use the channel of the message."""

_NOTE = struct.Struct("<3Q")
_MARK = f"{ON_DEVICE}, sent from there"
_MAX_CACHED = 4096
_PRIME = (1 << 61) - 1


class _LedgerEntry(NamedTuple):
    """One end of a transfer: the fields of its note, and context for error messages."""

    number: int
    checksum: int
    operation: int
    ops: MPIOperations
    peer: int
    channel: Channel
    about: Message


@dataclass
class _Edge:
    """The transfers to one rank, or those from it.

    ``groups`` has the group that has used each layout and size, or ``None`` if several have.
    """

    count: int = 0
    checksum: int = 0
    known: dict[Any, tuple[int, int]] = field(default_factory=dict)
    groups: dict[Any, Channel | None] = field(default_factory=dict)
    unannounced: deque[_LedgerEntry] = field(default_factory=lambda: deque(maxlen=64))

    def counterpart(self, received: Any) -> _LedgerEntry | None:
        """Return the transfer that a note is about, if this rank made it without a note."""
        number = _NOTE.unpack_from(received.buffers[0])[0] if _is_note(received) else None
        return next((entry for entry in self.unannounced if entry.number == number), None)


class _Endpoint(NamedTuple):
    """One end of a transfer, without what changes if the transfer is repeated."""

    edge: _Edge
    key: tuple[Any, ...]
    group: Channel
    sending: bool
    ops: MPIOperations
    peer: int
    channel: Channel
    about: Message


@final
class Ledger:
    """The NCCL transfers of a rank, on all communicators.

    Args:
        engine: The engine of the rank.
    """

    def __init__(self, engine: MPIEngine) -> None:
        """Keep checksums of a rank's NCCL transfers, to detect peers that use another order."""
        self._engine = engine
        # Otherwise, only the first transfer of each operation and layout is checked with the peer.
        self._checks_always = is_set("DECTOOL_DEBUG")
        # The state for each world rank and direction, which is true for sending.
        self._edges: dict[tuple[int, bool], _Edge] = defaultdict(_Edge)
        # Checks whose answer is pending: its receipt, the edge, and this rank's end of the
        # transfer.
        self._awaited: list[tuple[MPIReceipt, _Edge, _LedgerEntry]] = []
        # If not `None`, it collects the checks that an operation would otherwise wait for.
        self.deferred: list[MPIReceipt] | None = None
        self.count = 0  # number of transfers that this rank has entered
        # The engine calls this on every poll, so a mismatch raises during any wait.
        engine.meanwhile.insert(0, self._check_notes)

    @property
    def checksums(self) -> dict[tuple[int, bool], int]:
        """The checksum of the transfers to each rank (``True``), and from it (``False``)."""
        return {key: edge.checksum for key, edge in self._edges.items()}

    @property
    def counts(self) -> dict[tuple[int, bool], int]:
        """The numbers of those transfers; any thread may read them."""
        return {key: edge.count for key, edge in self._edges.copy().items()}

    def prepare_collective(
        self, ops: MPIOperations, channel: Channel, about: Message
    ) -> Callable[[], list[MPIReceipt]]:
        """Return a function that records a collective, and returns the checks that are due.

        A collective is recorded as a transfer to the next rank and one from the previous rank, so
        any disagreement shows between some pair on that ring. ``about`` is this rank's message.
        Each check is a receipt (a future) that raises on a mismatch.
        """
        right = (ops.rank + 1) % ops.size
        left = (ops.rank - 1) % ops.size
        send = self._describe(ops, right, channel, about, sending=True)
        receive = self._describe(ops, left, channel, about, sending=False)
        return lambda: self._record(send) + self._record(receive)

    def enter(
        self, ops: MPIOperations, peer: int, channel: Channel, about: Message, *, sending: bool
    ) -> list[MPIReceipt]:
        """Record a transfer; return a receipt that raises on a mismatch, if a check is due."""
        return self._record(self._describe(ops, peer, channel, about, sending=sending))

    def _describe(
        self, ops: MPIOperations, peer: int, channel: Channel, about: Message, *, sending: bool
    ) -> _Endpoint:
        """Return this rank's end of a transfer, with the key by which repetitions are known.

        The key has the communicator, the operation's name, the layout and the size. It leaves out
        the numbers of calls, which change each time.
        """
        communicator, group = _identify(ops.context)
        name = (ops.members, communicator, *(part for part in channel if isinstance(part, str)))
        key = name, about.layout and about.layout.signature, about.nbytes
        edge = self._edges[ops.world(peer), sending]
        # The ledger must not keep device memory alive.
        without_data = Message((), about.layout, about.sequence)
        return _Endpoint(edge, key, group, sending, ops, peer, channel, without_data)

    def _record(self, end: _Endpoint) -> list[MPIReceipt]:
        """Add an NCCL transfer to the checksum for its peer and direction; return due checks.

        NCCL matches transfers only by order. So for the first transfer of each operation and
        layout, or for all in debug mode, both ends exchange their checksums in a host message (a
        note). The result is then one receipt that raises on a mismatch, and otherwise empty.
        """
        # `edge` has the state for this peer and direction, `key` identifies the operation and
        # layout, and `about` describes the message.
        edge, key, group, sending, ops, peer, channel, about = end
        crcs = edge.known.get(key)
        is_new = crcs is None
        if crcs is None:
            if len(edge.known) >= _MAX_CACHED:
                edge.known.clear()
                edge.groups.clear()
            # One CRC of the operation's name alone, and one that includes layout and size.
            crcs = edge.known[key] = _crc(key[0]), _crc(key)
        operation, content = crcs
        is_ambiguous = edge.groups.setdefault(key[1:], group) != group
        if is_ambiguous:
            edge.groups[key[1:]] = None
        self.count += 1
        edge.count += 1
        # A polynomial hash, so that the checksum depends on the order of the transfers.
        edge.checksum = (edge.checksum * 1_000_003 + content + (about.sequence << 32)) % _PRIME
        entry = _LedgerEntry(edge.count, edge.checksum, operation, ops, peer, channel, about)
        if not (is_new or is_ambiguous or self._checks_always):
            # Kept for the error message, in case the peer does send a note for this transfer.
            edge.unannounced.append(entry)
            return []
        # A note is padded to the size of an IPC handle, like every announcement of device data.
        note = _NOTE.pack(entry.number, entry.checksum, entry.operation).ljust(HANDLE)
        world_peer = ops.world(peer)
        # The sender's note takes the operation's channel, and the receiver's takes `_RECEIVES`.
        send_channel, receive_channel = (channel, _RECEIVES) if sending else (_RECEIVES, channel)
        self._engine.post(announcement(about, note), world_peer, send_channel, counted=False)
        pending = self._engine.expect(world_peer, receive_channel)
        self._awaited.append((pending, edge, entry))
        # A sender's check also runs if the peer returns without a note: it never received the data.
        receipt_class = OptionalReceipt if sending else DerivedReceipt
        # If the peer's note is about a transfer that this rank made without a note (its
        # counterpart), it is compared with that transfer.
        return [
            receipt_class(
                [pending], lambda received: _check(edge.counterpart(received) or entry, received)
            )
        ]

    def _check_notes(self) -> Sequence[MPIReceipt]:
        """Raise as soon as a note shows a mismatch, even for a transfer that sent no note here.

        A note is a host message with the peer's checksum of its NCCL transfers. The engine calls
        this on every poll. The result is empty, since the end of a run need not wait for notes.
        """
        for (source, channel), messages in self._engine.unclaimed.items():
            # A note on the receivers' channel concerns a transfer that this rank has sent.
            edge = self._edges.get((source, channel == _RECEIVES))
            # `counterpart` finds the note's transfer among those for which this rank sent no note.
            if edge and (entry := edge.counterpart(messages[0])):
                _check(entry, messages[0])
        # Then check the answers to this rank's own notes.
        if self._awaited:
            answered = [awaited for awaited in self._awaited if awaited[0].complete]
            self._awaited = [awaited for awaited in self._awaited if not awaited[0].complete]
            for pending, edge, entry in answered:
                _check(edge.counterpart(pending.content) or entry, pending.content)
        return ()


def mismatches(checksums: Sequence[dict[tuple[int, bool], int]]) -> list[tuple[int, int, Channel]]:
    """Return source, destination and a channel for each pair of ranks whose checksums differ.

    ``checksums[rank][peer, sending]`` covers the NCCL transfers of a rank to or from a peer. The
    entries have the form of unreceived messages, with a description in place of the channel.
    """
    edges = {
        (rank, peer) if sending else (peer, rank)
        for rank, transfers in enumerate(checksums)
        for peer, sending in transfers
    }
    return [
        (source, dest, ("an NCCL transfer that differs in order, shape or dtype",))
        for source, dest in sorted(edges)
        if checksums[source].get((dest, True)) != checksums[dest].get((source, False))
    ]


def _identify(context: Channel) -> tuple[Channel, Channel]:
    """Return the communicator of a context, and the group of the program that it belongs to.

    The first lacks the numbers of background operations. The second also lacks dectool's own
    duplicates and subgroups, whose order the program does not decide.
    """
    communicator: list[Any] = []
    end_of_group = 0
    parts = iter(context)
    for part in parts:
        if part == "background":
            next(parts)
        elif part in ("split", "subgroup"):  # the next two parts tell such groups apart
            communicator += part, *islice(parts, 2)
            end_of_group = len(communicator)
        else:
            communicator.append(part)
    return tuple(communicator), tuple(communicator[:end_of_group])


def _crc(value: Any) -> int:
    return zlib.crc32(repr(value).encode())


def _is_note(received: Any) -> bool:
    layout = None if received is MISSING else received.layout
    return layout is not None and str(layout).endswith(_MARK)


def _check(entry: _LedgerEntry, received: Any) -> None:
    """Raise a ``ContractError`` unless the peer's note matches this rank's end of a transfer.

    The note, ``received``, is a host message with the peer's running checksum of its NCCL
    transfers. It is ``MISSING`` if the peer has returned without sending one.
    """
    me = entry.ops.rank
    peer = entry.peer
    what = describe_channel(entry.channel)
    if received is MISSING:
        raise ContractError(
            f"the message that rank {me} sent to rank {peer} in {what} was never received; each "
            "destination must list its source"
        )
    if not _is_note(received):  # the peer has passed host arrays
        _check_layout(entry, received)
    _, checksum, operation = _NOTE.unpack_from(received.buffers[0])
    if checksum == entry.checksum:
        return
    # For the same operation, a different layout or call number gives a more specific error.
    if operation == entry.operation:
        _check_layout(entry, received)
        entry.ops.check(Message((), None, entry.about.sequence), received, peer)
    raise ContractError(
        f"rank {me} has started {what} on GPU arrays while rank {peer} has started a different "
        "operation, now or earlier, and NCCL matches transfers only by order; start the same "
        "operations in the same order on all ranks, on all communicators together. In an "
        "Algorithm that trains a model, you can set on_host = True instead"
    )


def _check_layout(entry: _LedgerEntry, received: Message) -> None:
    """Raise a ``ContractError`` if the peer's message has another layout."""
    assert entry.about.layout is not None
    assert received.layout is not None
    who = f"rank {entry.ops.rank} and rank {entry.peer}"
    # The peer's note has a marked layout, which says that the data are on a device.
    same_layout(mark_layout(entry.about.layout), received.layout, who)


def announcement(about: Message, note: bytes) -> Message:
    """Return the host message that announces a device message."""
    return Message((np.frombuffer(note, np.uint8),), mark_layout(about.layout), about.sequence)


@lru_cache(maxsize=1024)
def mark_layout(layout: Layout) -> Layout:
    """Return the layout of the announcement for a message with the given layout."""
    code = (f"{layout}{_MARK}", (ON_DEVICE, layout.signature))
    return Layout((Leaf("numpy", "uint8", (HANDLE,)),), None, code)
