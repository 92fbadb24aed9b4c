"""Reference implementations of the device kernels, built on the CPU kernels."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool import _kernels as kernels
from dectool._kernels._casts import narrow, widen
from dectool._utils._types import Bytes
from dectool.backends.devices._device import (
    Convert,
    Decode,
    Encode,
    Kernel,
    KernelSequence,
    RowSum,
    WeightedSum,
)
from dectool.backends.devices._generators import unpack_state
from dectool.communicator.arrays._arrays import Leaf
from dectool.communicator.arrays._devices import stored_as
from dectool.compression import Payload


@np.errstate(all="ignore")
def run(kernel: Kernel, out: Bytes, *inputs: Bytes) -> None:
    """Run a kernel on the bytes of its inputs and write the result to ``out``.

    This is the NumPy reference for the GPU kernels, which the mock device runs, and the DDP hook
    on CPUs. All arrays are flat uint8.
    """
    result: Any
    match kernel:
        case KernelSequence():
            for call in kernel:
                run(call.kernel, *call.select((out, *inputs)))
            return
        case RowSum():
            _sum_rows(kernel, out, *inputs)
            return
        case WeightedSum():
            result = _sum(kernel, inputs)
        case Convert(source, target):
            result = narrow(widen(inputs[0].view(stored_as(source)), source), target)
        case Encode(compressor, size, dtype, random):
            # Compressors take a batch of rows, here of one; a `Leaf` describes the array.
            row = inputs[0].view(stored_as(dtype))[None]
            rng = None
            if compressor.uses_rng:
                rng = np.random.default_rng(0)
                rng.bit_generator.state = random or unpack_state(inputs[2])
            result = compressor.compress_buffer(row, Leaf("numpy", dtype, (size,)), (), rng).data
        case Decode(compressor, size, dtype, weight):
            payload = Payload(compressor, inputs[0][None], Leaf("numpy", dtype, (size,)))
            result = compressor.decompress_buffer(payload)
            # With a weight, the decoded values are scaled and added to `out`.
            if weight is not None:
                kernels.add_scaled(out.view(dtype), result[0], weight, dtype)
                return
    out[:] = result.reshape(-1).view(np.uint8)


def _sum(kernel: WeightedSum, terms: Sequence[Bytes]) -> Any:
    """Return (zero + Σ weight · term) / divisor for terms given as bytes.

    Half precision is summed in float32, and rounded once at the end.
    """
    total: Any = kernel.zero
    for weight, term in zip(kernel.weights, terms, strict=True):
        total = total + float(weight) * widen(term.view(stored_as(kernel.dtype)), kernel.dtype)
    return narrow(total / kernel.divisor, kernel.dtype)


def _sum_rows(kernel: RowSum, out: Bytes, x: Bytes, other: Bytes | None = None) -> None:
    dtype, rows, zero, divisor, weight = kernel
    first, *others = np.split(widen(x.view(stored_as(dtype)), dtype), rows)
    total = first + zero
    for row in others:
        total += row
    if divisor != 1:
        total /= divisor
    result = narrow(total, dtype)
    if other is not None:
        kernels.add_scaled(result, other.view(result.dtype), weight, dtype)
    out[: result.nbytes] = result.view(np.uint8)
    out[result.nbytes :] = 0
