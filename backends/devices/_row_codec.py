"""Compresses the vectors of all simulated ranks on one GPU, with the launches of a single one."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, final

import numpy as np

from dectool.backends.devices import _reference_kernels
from dectool.backends.devices._device import (
    Decode,
    Encode,
    KernelCall,
    KernelSequence,
    MemoryRegion,
)
from dectool.backends.devices._generators import STATE_BYTES, pack_states, reserve_floats
from dectool.backends.devices._launches import room_to_encode
from dectool.backends.devices._mean_plan import align
from dectool.backends.devices._packed_launches import pack_sequence
from dectool.backends.devices._torch_device import TorchGpu
from dectool.compression import Compressor

_PLANS = 256
"""Sequences that are kept; a step may compress each layer of a model."""
_MOST_CALLS = 65_535
"""Calls in a batch; they lie along the y axis of a launch's grid, which CUDA limits."""


@final
class RowCodec:
    """Runs the kernels of a compressor on each row of a device array."""

    def __init__(self) -> None:
        self._gpu = TorchGpu()

    def can_compress(self, compressor: Compressor, rows: Any) -> bool:
        """Return whether there are kernels for these rows, (n, d)."""
        if not (rows.size and rows.itemsize >= 4 and rows.dtype.name in compressor.device_dtypes):
            return False
        return not self._gpu.owns(rows.read()) or self._gpu.can_compress(compressor)

    def encode(
        self, compressor: Compressor, rows: Any, generators: Sequence[np.random.Generator]
    ) -> Any:
        """Return the payload of each row, (n, bytes); the generators advance as on the host."""
        n, size = rows.shape
        dtype = rows.dtype.name
        nbytes = compressor.wire_bytes(size, dtype)
        room = align(room_to_encode(compressor, size, dtype))
        codes = _allocate(rows, n, align(nbytes))
        operands = [codes, rows.read().contiguous(), _allocate(rows, n, room)]
        spans = [(nbytes, align(nbytes)), (size * rows.itemsize,) * 2, (room, room)]
        if compressor.uses_rng:
            states = pack_states([reserve_floats(rng, size) for rng in generators])
            operands.append(rows.owner.upload(states).read())
            spans.append((STATE_BYTES, STATE_BYTES))
        self._launch(_plan(Encode(compressor, size, dtype), n, *spans), operands, rows.owner)
        return rows.owner.wrap(codes[:, :nbytes])

    def decode(self, compressor: Compressor, codes: Any, size: int, dtype: str) -> Any:
        """Return the values (n, size) of the payloads (n, bytes)."""
        n, nbytes = codes.shape
        aligned = _allocate(codes, n, align(nbytes))
        aligned[:, :nbytes] = codes.read()
        values = np.empty((n, size), dtype, like=codes)
        spans = (size * values.itemsize,) * 2, (nbytes, align(nbytes))
        sequence = _plan(Decode(compressor, size, dtype), n, *spans)
        self._launch(sequence, [values.read(), aligned], codes.owner)  # type: ignore[attr-defined]
        return values

    def _launch(self, sequence: KernelSequence, operands: list[Any], device: Any) -> None:
        gpu = self._gpu
        if not gpu.owns(operands[0]):  # a mock, whose arrays are CPU tensors
            _reference_kernels.run(
                sequence, *(x.numpy().reshape(-1).view(np.uint8) for x in operands)
            )
            return
        table = device.cached(
            sequence, "table", lambda: device.upload(pack_sequence(sequence).table)
        )
        out, *inputs = map(gpu.memory, [*operands, table.read()])
        gpu.launch(sequence, out, inputs, gpu.program("torch"))


def _allocate(like: Any, n: int, nbytes: int) -> Any:
    """Return a tensor with n rows of bytes on the device of an array."""
    rows: Any = np.zeros_like(like, np.uint8, shape=(n, nbytes))
    return rows.read()


@lru_cache(_PLANS)
def _plan(kernel: Encode | Decode, n: int, *spans: tuple[int, int]) -> KernelSequence:
    """Return n calls in batches, given the size and the stride of each operand's rows [byte]."""
    calls = []
    for row in range(n):
        regions = [MemoryRegion(row * stride, size, k) for k, (size, stride) in enumerate(spans)]
        calls.append(KernelCall(kernel, tuple(regions)))
    return KernelSequence([*itertools.batched(calls, _MOST_CALLS, strict=False)])
