"""How a rank's arrays reach other ranks through the shared file; the simulator sees their sizes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeGuard, final

import numpy as np

from dectool._kernels import combine, empty
from dectool._utils._types import Array
from dectool.communicator import Message
from dectool.communicator.arrays._packing import Buffer
from dectool.sim.processes._dataflow import COMBINE, Dataflow, Piece
from dectool.sim.processes._peer import Reference
from dectool.sim.processes._shared_file import Block, SharedFile
from dectool.sim.stacked._on_device import list_sizes

_DONE = np.ones(1, np.uint8)


def are_on_host(buffers: Sequence[Buffer]) -> TypeGuard[Sequence[Array]]:
    """Return whether buffers have data that can go through the file."""
    return all(type(buffer) is np.ndarray for buffer in buffers)


@final
class Lease:
    """Keeps a rank from reusing some blocks until the simulator and all readers have dropped it."""

    def __init__(self, blocks: Sequence[Block]) -> None:
        self.blocks = Reference(blocks)


@final
class Parcel(Message):
    """A message as the simulator has it: its buffers are phantoms.

    Attributes:
        offsets: Where the data of each buffer are in the file [byte].
        dtypes: Their dtypes.
        lease: That of their blocks.
    """

    __slots__ = ("dtypes", "lease", "offsets")

    offsets: list[int]
    dtypes: list[np.dtype[Any]]
    lease: Lease


def write_arrays(file: SharedFile, arrays: Sequence[Array]) -> list[Block]:
    """Copy each array into a new block."""
    blocks = [file.allocate(array.nbytes) for array in arrays]
    for block, array in zip(blocks, arrays, strict=True):
        file.write(block.offset, array)
    return blocks


def write_message(file: SharedFile, message: Message) -> Message:
    """Return the parcel of a message; one of meta tensors or of a mock GPU stays as it is."""
    if not are_on_host(message.buffers):
        return message
    blocks = write_arrays(file, message.buffers)
    parcel = Parcel(list_sizes(message.buffers), message.layout, message.sequence)
    parcel.offsets = [block.offset for block in blocks]
    parcel.dtypes = [array.dtype for array in message.buffers]
    parcel.lease = Lease(blocks)
    return parcel


def read_message(file: SharedFile, content: Any) -> Any:
    """Return the message of a parcel, and anything else as it is."""
    if type(content) is not Parcel:
        return content
    arrays = []
    for buffer, offset, dtype in zip(content.buffers, content.offsets, content.dtypes, strict=True):
        arrays.append(empty(buffer.shape, dtype))
        file.read(offset, arrays[-1])
    return Message(tuple(arrays), content.layout, content.sequence)


class Offsets(NamedTuple):
    """Where a rank has one buffer's input, and its sums after one flag for each [byte]."""

    input: int
    sums: int


@final
class SharedBuffer:
    """A rank's buffer in a collective.

    Args:
        file: The shared file.
        data: The input, which becomes the result; shape (elements,).
        flow: This rank's part.
        rank: Its rank in the group.

    Attributes:
        offsets: What other ranks need to know.
        lasting: The blocks that they may read after this rank has its result.
    """

    def __init__(self, file: SharedFile, data: Array, flow: Dataflow, rank: int) -> None:
        self._file = file
        self._data = data
        self._flow = flow
        self._input = file.allocate(data.nbytes if flow.published else 0)
        for start, stop in flow.published:
            file.write(self._input.offset + start * data.itemsize, data[start:stop])
        sums = file.allocate(flow.sums[rank] + flow.hosted * data.itemsize)
        file.write(sums.offset, np.zeros(flow.sums[rank], np.uint8))
        self.offsets = Offsets(self._input.offset, sums.offset)
        self.lasting = [sums, self._input] if flow.is_read_later else [sums]

    def complete(self, offsets: Mapping[int, Offsets], op: str | None, dtype: str) -> None:
        """Replace the input by the result, given the offsets of the ranks that it depends on."""
        # Sums that another rank is computing come last, so ranks that have a core share the work.
        busy = [
            piece
            for piece in self._flow.pieces
            if not self._fetch(piece, offsets, op, dtype, blocking=False)
        ]
        for piece in busy:
            self._fetch(piece, offsets, op, dtype, blocking=True)

    def _fetch(
        self,
        piece: Piece,
        offsets: Mapping[int, Offsets],
        op: str | None,
        dtype: str,
        *,
        blocking: bool,
    ) -> bool:
        """Copy a piece, or compute it as the first rank; return whether that was possible."""
        file = self._file
        out = self._data[piece.start : piece.stop]
        position = piece.start * out.itemsize
        if piece.place is None:
            file.read(offsets[piece.formula[0]].input + position, out)
            return True
        host, number, start = piece.place
        flag = offsets[host].sums + number
        total = offsets[host].sums + self._flow.sums[host] + start * out.itemsize
        with file.lock(flag, blocking=blocking) as is_locked:
            if not is_locked:
                return False
            is_done = np.empty(1, np.uint8)
            file.read(flag, is_done)
            if not is_done[0]:
                assert op is not None
                terms = [
                    rank if rank == COMBINE else offsets[rank].input + position
                    for rank in piece.formula
                ]
                self._evaluate(terms, op, dtype, out)
                file.write(total, out)
                file.write(flag, _DONE)
                return True
        file.read(total, out)
        return True

    def _evaluate(self, terms: Sequence[int], op: str, dtype: str, out: Array) -> None:
        """Compute a formula whose ranks are replaced by positions in the file."""
        stack: list[Array] = []
        unused = [out]  # the first term, and so the result
        for term in terms:
            if term == COMBINE:
                right = stack.pop()
                combine(op, stack[-1], right, dtype, stack[-1])
                unused.append(right)
            else:
                stack.append(unused.pop() if unused else empty(out.shape, out.dtype))
                self._file.read(term, stack[-1])
