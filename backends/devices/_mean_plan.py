r"""The kernels of a compressed mean, whose number does not depend on the ranks.

A vector z is cut into one block for each of n ranks. With ē and the errors only for error feedback:

1. *compress:* c = C(z) for all blocks, and z ← z - c. An all-to-all sends block k to rank k.
2. *reduce:* y = ē + Σ c / n, and C(y). An all-gather sends that to all ranks.
3. *decompress:* the result is C(y) of all blocks, and ē = y - C(y).

Each kernel takes the blocks of all ranks in one launch, by a table of their offsets and sizes
(``_kernels/cuda_batches.h``). Over NCCL, the same tables let adjacent buckets of ``AllReduce``
share their launches and transfers (``GroupedMean``). The bits are those of the communicator's loops
over blocks on the host, which serve any compressor.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, pairwise
from typing import NamedTuple, final

import numpy as np

from dectool._kernels._casts import is_half
from dectool._utils._types import Bytes, T
from dectool.backends.devices._device import (
    Decode,
    Encode,
    KernelCall,
    KernelSequence,
    MemoryRegion,
    RowSum,
)
from dectool.backends.devices._generators import STATE_BYTES, pack_states, reserve_floats
from dectool.backends.devices._launches import room_to_encode
from dectool.backends.devices._packed_launches import pack_sequence
from dectool.communicator.arrays._devices import MeanSpec
from dectool.communicator.arrays._layout import itemsize


class MeanOperands[T](NamedTuple):
    """The memory of a mean. Any other array can stand for one that its plan does not use.

    Attributes:
        z: The values; with error feedback, replaced by their compression error.
        out: Receives the result; without error feedback, it may be ``z``.
        sent: A slot for each rank: the input of the all-to-all, and then the all-gather's memory.
        received: Likewise, the output of the all-to-all.
        y: With error feedback, this rank's block, which ends as the next ē.
        mean_error: The previous ē.
        states: The result of :meth:`MeanPlan.pack_generators`.
        workspace: Temporary memory.
    """

    z: T
    out: T
    sent: T
    received: T
    y: T
    mean_error: T
    states: T
    workspace: T


_AT = MeanOperands(*(MemoryRegion(0, 0, k) for k in range(len(MeanOperands._fields))))


@final
class MeanPlan:
    """The three phases of a mean; each is launched on its :class:`MeanOperands` and its table.

    Several vectors of one dtype and compressor share all launches and transfers, and keep their own
    blocks. Their parts follow each other in each operand, and within each slot.

    Attributes:
        phases: Compress, reduce and decompress.
        tables: The table of each phase.
        width: Elements of this rank's blocks.
        payload_bytes: Size of each compressed block of the first vector.
        slot_bytes: Size of a rank's slot in ``sent`` and ``received``.
        workspace_bytes: Size of the workspace.
    """

    def __init__(self, *specs: MeanSpec) -> None:
        vectors = [_VectorPlan(spec) for spec in specs]
        self._counts = [count for vector in vectors for count in vector.counts]
        self.width = sum(vector.width for vector in vectors)
        self.payload_bytes = vectors[0].payload_bytes
        self.slot_bytes = sum(vector.nbytes.sent for vector in vectors)
        # The room for the kernels of all blocks comes first, since a launch may zero it as a whole.
        self.workspace_bytes = sum(vector.nbytes.workspace for vector in vectors)
        at = _AT
        for vector in vectors:
            vector.place(at, _AT.workspace.part(self.workspace_bytes, 0), self.slot_bytes)
            at = MeanOperands(*(x.part(size, 0) for x, size in zip(at, vector.nbytes, strict=True)))
            self.workspace_bytes += vector.values_bytes
        self.phases = [
            _join(map(phase, vectors))
            for phase in (_VectorPlan.compress, _VectorPlan.reduce, _VectorPlan.decompress)
        ]
        self.tables = [pack_sequence(phase).table for phase in self.phases]

    def pack_generators(self, generators: Sequence[np.random.Generator]) -> Bytes:
        """Return the states for each vector's n blocks and y, whose generators may be the same."""
        pairs = zip(generators, self._counts, strict=True)
        return pack_states([reserve_floats(*pair) for pair in pairs])


def _join(phases: Iterable[list[list[KernelCall]]]) -> KernelSequence:
    """Return one batch for each step of a phase, with the calls of all vectors that take part."""
    return KernelSequence([[*chain(*step)] for step in zip(*filter(None, phases), strict=True)])


@final
class _VectorPlan:
    """The kernel calls for one vector, which needs ``nbytes`` of each operand, or of each slot."""

    def __init__(self, spec: MeanSpec) -> None:
        self._spec = spec
        self._itemsize = itemsize(spec.dtype)
        self._widths = widths = [stop - start for start, stop in pairwise(spec.cuts)]
        n = len(widths)
        self.width = widths[spec.rank]
        self.counts = [*widths, self.width]  # of the random numbers from each generator
        self.payload_bytes = [spec.compressor.wire_bytes(width, spec.dtype) for width in widths]
        self._room = align(room_to_encode(spec.compressor, max(widths), spec.dtype))
        z, y = spec.size * self._itemsize, self.width * self._itemsize
        slot = align(max(self.payload_bytes))
        self.nbytes = MeanOperands(z, z, slot, slot, y, y, (n + 1) * STATE_BYTES, n * self._room)
        self.values_bytes = align(n * y)

    def place(self, at: MeanOperands[MemoryRegion], values: MemoryRegion, stride: int) -> None:
        """Set the start of its operands and of n blocks of values, and the distance of slots."""
        self._at = at
        self._values = values
        self._stride = stride

    def compress(self) -> list[list[KernelCall]]:
        spec = self._spec
        if not spec.error_feedback:
            return [self._encode_blocks(self._at.z)]
        z = self._slice(self._at.z, 0, spec.size)
        padded = self._slice(self._values, 0, spec.cuts[-1])
        return [
            self._copy(padded, z),
            self._encode_blocks(padded),
            self._decode(self._split(padded), self._at.sent),
            self._subtract(z, padded.part(0, z.nbytes)),
        ]

    def reduce(self) -> list[list[KernelCall]]:
        spec = self._spec
        n = len(self._widths)
        if not self.width:
            return []
        y = (
            self._slice(self._at.y, 0, self.width)
            if spec.error_feedback
            else self._split(self._at.out)[spec.rank]
        )
        terms = self._values.part(0, n * y.nbytes)
        error = [self._at.mean_error.part(0, y.nbytes)] if spec.error_feedback else []
        return [
            self._decode((terms.part(k * y.nbytes, y.nbytes) for k in range(n)), self._at.received),
            [KernelCall(RowSum(spec.dtype, n, 0.0, spec.divisor), (y, terms, *error))],
            [self._encode(y, spec.rank, generator=n)],
        ]

    def decompress(self) -> list[list[KernelCall]]:
        spec = self._spec
        if not spec.error_feedback:
            return [self._decode(self._split(self._at.out), self._at.sent)]
        # Padding carries no error.
        start, stop = (min(cut, spec.size) for cut in spec.cuts[spec.rank : spec.rank + 2])
        return [
            self._decode(self._split(self._values), self._at.sent),
            self._subtract(
                self._slice(self._at.y, 0, self.width), self._slice(self._values, start, stop)
            ),
            self._copy(
                self._slice(self._at.out, 0, spec.size), self._slice(self._values, 0, spec.size)
            ),
        ]

    def _slice(self, x: MemoryRegion, start: int, stop: int) -> MemoryRegion:
        return x.part(start * self._itemsize, (stop - start) * self._itemsize)

    def _split(self, x: MemoryRegion) -> list[MemoryRegion]:
        return [self._slice(x, *span) for span in pairwise(self._spec.cuts)]

    def _copy(self, out: MemoryRegion, x: MemoryRegion) -> list[KernelCall]:
        """Return the call that copies ``x``, and zeroes the rest of ``out``."""
        return [KernelCall(RowSum(self._spec.dtype), (out, x))]

    def _subtract(self, x: MemoryRegion, other: MemoryRegion) -> list[KernelCall]:
        """Return the call that subtracts in place, and zeroes the rest of ``x``."""
        kernel = RowSum(self._spec.dtype, weight=-1.0)
        return [KernelCall(kernel, (x, x.part(0, other.nbytes), other))]

    def _encode_blocks(self, x: MemoryRegion) -> list[KernelCall]:
        return [self._encode(block, k, k) for k, block in enumerate(self._split(x)) if block.nbytes]

    def _encode(self, x: MemoryRegion, k: int, generator: int) -> KernelCall:
        """Return the call that compresses a block into slot k of ``sent``."""
        C = self._spec.compressor
        payload = self._at.sent.part(k * self._stride, self.payload_bytes[k])
        room = self._at.workspace.part(k * self._room, self._room)
        state = [self._at.states.part(generator * STATE_BYTES, STATE_BYTES)] if C.uses_rng else []
        return KernelCall(Encode(C, self._widths[k], self._spec.dtype), (payload, x, room, *state))

    def _decode(self, blocks: Iterable[MemoryRegion], slots: MemoryRegion) -> list[KernelCall]:
        """Return the calls that decompress each slot into its block."""
        C = self._spec.compressor
        dtype = self._spec.dtype
        calls = []
        for k, block in enumerate(blocks):
            if width := block.nbytes // self._itemsize:
                payload = slots.part(k * self._stride, C.wire_bytes(width, dtype))
                wide = (
                    [self._at.workspace.part(k * self._room, 4 * width)] if is_half(dtype) else []
                )
                calls.append(KernelCall(Decode(C, width, dtype), (block, payload, *wide)))
        return calls


def align(nbytes: int) -> int:
    """Round up to the alignment that vectorized kernels and NCCL's fast copies need."""
    return -(-nbytes // 16) * 16
