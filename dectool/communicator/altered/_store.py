"""A rank's part of a window whose writes and reads are altered."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, final

import numpy as np

from dectool.communicator.altered._alteration import Alteration
from dectool.communicator.altered._receipts import AlteredReceipt
from dectool.communicator.arrays._packing import Buffer, Message, own, scale
from dectool.communicator.operations import ByMessages, Pending
from dectool.communicator.windows._cells import Opening, Remote, Snapshot, look

UNCHANGED = frozenset(
    {
        "absent", "acquire", "close", "connect", "invitation", "layout", "on_answer", "on_collect",
        "on_inject", "own", "reconnect", "record_ages", "release", "seen", "settle", "slots",
        "wait",
    }
)  # fmt: skip
"""The attributes of a :class:`Store` that move no values between ranks."""


@final
class AlteredStore:
    """Stands for a backend's :class:`Store`.

    The owner of a window takes no part in a write, so the writer alters the value. It sends the
    result uncompressed, and counts the bytes of the honest message.

    Args:
        ops: The backend's operations.
        opening: Settings of the window.
        alteration: What happens to each value.
    """

    def __init__(self, ops: ByMessages, opening: Opening, alteration: Alteration) -> None:
        self._ops, self._opening, self._alteration = ops, opening, alteration
        self._store = ops.open_window(opening._replace(decode=_buffers_of, is_altered=True))

    def __getattr__(self, name: str) -> Any:
        if name not in UNCHANGED:
            raise AttributeError(f"a window with channel= has no attribute {name!r}")
        return getattr(self._store, name)

    def send(
        self, message: Message, shares: Sequence[tuple[int, Remote]], extra: int
    ) -> list[Pending]:
        """Start remote operations, each with the value that its destination receives."""
        cell = self._store.own
        is_live = message.buffers is cell.buffers  # neighbors may add to it meanwhile
        value = look(cell).buffers if is_live else own(self._opening.decode(message))
        writes = [(dest, *self._alter_write(value, dest, remote)) for dest, remote in shares]
        pending = []
        for dest, altered, remote in writes:
            saved = altered.nbytes - message.nbytes
            pending += self._store.send(altered, [(dest, remote)], extra - saved)
        return pending

    def _alter_write(
        self, value: Sequence[Buffer], dest: int, remote: Remote
    ) -> tuple[Message, Remote]:
        layout, ends = self._opening.layout, (self._ops.me, self._ops.world(dest))
        pairs = zip(value, layout.dtypes, strict=True)
        share = [scale(buffer, remote.factor, dtype) for buffer, dtype in pairs]
        altered = self._alteration.of_buffers(share, layout, *ends)
        if altered is not share:
            value, remote = altered, remote._replace(factor=1.0)
        if self._opening.push_sum:
            weight = self._alteration.of_array(np.array([remote.weight]), *ends)
            remote = remote._replace(weight=float(weight[0]))
        return Message(value, layout), remote

    def read(self, sources: Sequence[int]) -> list[Pending]:
        """Request the value of each source, as this rank receives it."""
        pairs = zip(sources, self._store.read(sources), strict=True)
        return [self._alter_read(source, receipt, ()) for source, receipt in pairs]

    def read_mean(self, source: int, number: int, into: Sequence[Buffer]) -> Pending:
        """Request the mean of a rank's slots, as this rank receives it."""
        receipt = self._store.read_mean(source, number, into)
        return receipt if source == self._ops.rank else self._alter_read(source, receipt, into)

    def _alter_read(self, source: int, receipt: Pending, into: Sequence[Buffer]) -> Pending:
        alteration = self._alteration.frozen()
        ends = self._ops.world(source), self._ops.me

        def alter(content: Snapshot) -> Snapshot:
            buffers = alteration.of_buffers(content.buffers or into, self._opening.layout, *ends)
            return content._replace(buffers=buffers)

        return AlteredReceipt(receipt, alter)

    def read_at_once(self, source: int, into: Sequence[Buffer]) -> bool:
        """Return ``False``, so that the window calls :meth:`read`."""
        return False


def _buffers_of(message: Message) -> tuple[Buffer, ...]:
    return tuple(message.buffers)
