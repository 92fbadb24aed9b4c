"""How a rank's arrays reach other ranks through shared memory; the simulator sees their sizes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, final

import numpy as np

from dectool._kernels import combine
from dectool._training.processes._dataflow import COMBINE, Dataflow, Piece
from dectool._training.processes._remote_calls import Reference
from dectool._training.processes._shared_file import Allocation, SharedFile
from dectool.communicator import Message
from dectool.communicator.arrays._devices import is_on_device
from dectool.sim.stacked._on_device import list_sizes

_DONE = np.ones(1, np.uint8)


Memory = Any
"""The :class:`SharedFile` for arrays of the host, or the :class:`DeviceMemory` for a GPU's."""


@final
class Lease:
    """Keeps a rank from reusing some blocks until the simulator and all readers have dropped it."""

    def __init__(self, blocks: Sequence[Allocation]) -> None:
        self.blocks = Reference(blocks)


@final
class Parcel(Message):
    """A message as the simulator has it: its buffers are phantoms.

    Attributes:
        offsets: Where the data of each buffer are in shared memory.
        dtypes: Their dtypes.
        lease: Keeps their blocks from being reused.
    """

    __slots__ = ("dtypes", "lease", "offsets")

    offsets: list[Any]
    dtypes: list[Any]
    lease: Lease


def write_arrays(memory: Memory, arrays: Sequence[Any]) -> list[Allocation]:
    """Copy each array into a new block."""
    blocks = [memory.allocate(array.nbytes) for array in arrays]
    for block, array in zip(blocks, arrays, strict=True):
        memory.write(block.offset, array)
    memory.flush()
    return blocks


def write_message(memory: Memory, message: Message) -> Parcel:
    """Return the parcel of a message."""
    arrays: Sequence[Any] = message.buffers
    blocks = write_arrays(memory, arrays)
    parcel = Parcel(list_sizes(message.buffers), message.layout, message.sequence)
    parcel.offsets = [block.offset for block in blocks]
    parcel.dtypes = [array.dtype for array in arrays]
    parcel.lease = Lease(blocks)
    return parcel


def read_message(memory: Memory, parcel: Parcel) -> Message:
    """Return the message of a parcel."""
    arrays = []
    for buffer, offset, dtype in zip(parcel.buffers, parcel.offsets, parcel.dtypes, strict=True):
        arrays.append(memory.empty(buffer.shape, dtype))
        memory.read(offset, arrays[-1])
    memory.flush()
    return Message(tuple(arrays), parcel.layout, parcel.sequence)


class Offsets(NamedTuple):
    """Where a rank has one buffer's input and sums, and in the file a flag for each sum."""

    input: Any
    sums: Any
    flags: int


@final
class SharedBuffer:
    """A rank's buffer in a collective.

    Args:
        file: The shared file.
        memory: The shared memory for the values.
        data: The input, which becomes the result; shape (elements,).
        flow: This rank's part.
        rank: Its rank in the group.

    Attributes:
        offsets: What other ranks need to know.
        leased_blocks: The blocks that they may read after this rank has its result.
    """

    def __init__(
        self, file: SharedFile, memory: Memory, data: Any, flow: Dataflow, rank: int
    ) -> None:
        self._file = file
        self._memory = memory
        self._data = data
        self._flow = flow
        self._input = memory.allocate(data.nbytes if flow.published else 0)
        for start, stop in flow.published:
            memory.write(self._input.offset + start * data.itemsize, data[start:stop])
        memory.flush()
        sums = memory.allocate(flow.hosted * data.itemsize)
        flags = file.allocate(flow.sums[rank])
        file.write(flags.offset, np.zeros(flow.sums[rank], np.uint8))
        self.offsets = Offsets(self._input.offset, sums.offset, flags.offset)
        self.leased_blocks = [sums, flags, self._input] if flow.is_read_later else [sums, flags]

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
        self._memory.flush()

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
        memory = self._memory
        out = self._data[piece.start : piece.stop]
        position = piece.start * out.itemsize
        if piece.place is None:
            memory.read(offsets[piece.formula[0]].input + position, out)
            return True
        host, number, start = piece.place
        flag = offsets[host].flags + number
        total = offsets[host].sums + start * out.itemsize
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
                memory.write(total, out)
                memory.flush()
                file.write(flag, _DONE)
                return True
        memory.read(total, out)
        return True

    def _evaluate(self, terms: Sequence[Any], op: str, dtype: str, out: Any) -> None:
        """Compute a formula whose ranks are replaced by positions in shared memory."""
        stack: list[Any] = []
        unused = [out]  # the first term, and so the result
        for term in terms:
            if term == COMBINE:
                right = stack.pop()
                if is_on_device(out):  # other reductions are made on the host
                    stack[-1].add(right)
                else:
                    combine(op, stack[-1], right, dtype, stack[-1])
                unused.append(right)
            else:
                stack.append(unused.pop() if unused else self._memory.empty(out.shape, out.dtype))
                self._memory.read(term, stack[-1])
