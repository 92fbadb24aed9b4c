"""Device kernels written with PyTorch operators, bitwise identical to the CPU kernels.

Each operator must round separately, so nothing is fused. Divisors are tensors, because on CUDA a
division by a scalar becomes a multiplication by its reciprocal.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from dectool._kernels._minmax import HEADER, LEVELS, minmax8_parts, minmax8_size
from dectool.backends.devices._device import (
    Convert,
    Decode,
    Encode,
    Kernel,
    KernelSequence,
    RowSum,
    WeightedSum,
)
from dectool.compression import Cast, Compressor, MinMax8


def can_compress(compressor: Compressor) -> bool:
    """Return whether :func:`run` has kernels for a compressor."""
    return isinstance(compressor, (Cast, MinMax8))


@torch.no_grad()
def run(kernel: Kernel, out: Tensor, *inputs: Tensor) -> None:
    """Run a kernel and write its result to ``out``; all tensors are flat uint8."""
    match kernel:
        case KernelSequence():
            for call in kernel:
                run(call.kernel, *call.select((out, *inputs)))
        case RowSum(dtype, rows, zero, divisor, weight):
            total = out[: len(inputs[0]) // rows]
            _sum(WeightedSum([1.0] * rows, dtype, zero, divisor), total, inputs[0].chunk(rows))
            for other in inputs[1:]:
                _sum(WeightedSum([1.0, weight], dtype, -0.0), total, [total, other])
            out[len(total) :].zero_()
        case WeightedSum():
            _sum(kernel, out, inputs)
        case Convert(source, target):
            _as(out, target).copy_(_as(inputs[0], source))
        case Encode(Cast(half), _, dtype):
            _as(out, half).copy_(_as(inputs[0], dtype))
        case Decode(Cast(half), _, dtype):
            _store(_as(out, dtype), _as(inputs[0].clone(), half).float())  # aligned by the copy
        case Encode(MinMax8(block), _, dtype):
            # The output is zeroed first, so that padding bytes are deterministic.
            for x, encoded in _chunks(_as(inputs[0], dtype), out.zero_(), block):
                _encode_minmax(x, encoded)
        case Decode(MinMax8(block), _, dtype, weight):
            for x, encoded in _chunks(_as(out, dtype), inputs[0], block):
                values = _decode_minmax(encoded, x)
                # With a weight, the decoded values are scaled and added to `out`.
                _store(x, values) if weight is None else x.add_(values.mul_(weight))
        case _:
            raise AssertionError(f"{kernel} has no operators")


def _as(data: Tensor, dtype: str) -> Tensor:
    return data.view(getattr(torch, dtype))


def _widen(x: Tensor) -> Tensor:
    return x if x.itemsize >= 4 else x.float()


def _store(out: Tensor, values: Tensor) -> None:
    """Copy decoded values; finite values outside the range of ``out``'s dtype saturate."""
    if out.dtype != values.dtype:
        most = torch.finfo(out.dtype).max
        values = torch.where(values.isinf(), values, values.clamp(-most, most))
    out.copy_(values)


def _sum(kernel: WeightedSum, out: Tensor, terms: Sequence[Tensor]) -> None:
    """Write the weighted sum of the terms to ``out``, computed in at least float32."""
    real = {"complex64": "float32", "complex128": "float64"}.get(kernel.dtype, kernel.dtype)
    result = _as(out, real)
    # Adding -0.0 changes no bit, so one term of weight 1 needs only the division. The string tells
    # -0.0 from 0.0, which compare equal.
    if list(kernel.weights) == [1.0] and str(kernel.zero) == "-0.0":  # one pass for a mean's terms
        x = _as(terms[0], real)
        wide = _widen(x)
        torch.div(wide, wide.new_full((), kernel.divisor), out=result)
        return
    # Products and sums are separate operators, in the order of the terms, so that they round as on
    # the CPU. The divisor is a tensor, since CUDA would multiply by a scalar's reciprocal.
    # The sum accumulates in the result, unless that would round it or overwrite a later term.
    is_direct = result.itemsize >= 4 and all(x.data_ptr() != out.data_ptr() for x in terms[2:])
    total: Tensor | None = None
    for weight, term in zip(kernel.weights, terms, strict=True):
        product = _widen(_as(term, real))
        product = product if weight == 1 else product * float(weight)
        if total is None:
            total = product + kernel.zero
        else:
            total = torch.add(total, product, out=result if is_direct else total)
    assert total is not None
    if kernel.divisor != 1:
        total.div_(total.new_full((), kernel.divisor))
    if total is not result:
        result.copy_(total)


def _chunks(x: Tensor, data: Tensor, block: int | None) -> Iterator[tuple[Tensor, Tensor]]:
    """Pair the values ``x`` with their min-max encoding ``data``, as views with one row per chunk.

    A chunk is ``block`` values that share a minimum and maximum; ``None`` means all. The first pair
    has all full chunks, and a second one follows if the last chunk is shorter.
    """
    byte_offset = 0
    for start, stop, length in minmax8_parts(len(x), min(block or len(x), len(x))):
        values = x[start:stop].view(-1, length)
        size = minmax8_size(stop - start, length)
        yield values, data[byte_offset : byte_offset + size].view(len(values), -1)
        byte_offset += size


class _ChunkScale(NamedTuple):
    """As in :mod:`dectool._kernels._minmax`; ``valid`` chunks have codes other than zero."""

    scale: Tensor
    lower: Tensor
    shift: Tensor
    constant: Tensor
    valid: Tensor


def _scale(low: Tensor, high: Tensor) -> _ChunkScale:
    """Return how chunks with these minima and maxima map to codes.

    Huge and tiny ranges are first multiplied by a power of two, ``shift``, so that neither their
    width nor its reciprocal overflows.

    A value's code is ``round(value * shift * scale) - lower``, clamped to [0, ``LEVELS``]. The
    constants and the order of operations are those of :mod:`dectool._kernels._minmax`, whose
    results these must equal bitwise.
    """
    exponent = 126 if low.dtype == torch.float32 else 1022
    finite = low.isfinite() & high.isfinite()
    low = low.where(finite, 0.0)
    high = high.where(finite, 0.0)
    constant = low == high
    huge = torch.maximum(low.abs(), high.abs()) >= 2.0**exponent
    tiny = ~constant & (high - low < 2.0 ** (26 - exponent))
    shift = torch.ones_like(low).masked_fill(huge, 2.0**-8)
    shift = shift.masked_fill(tiny, 2.0 ** (exponent - 26))
    width = high * shift - low * shift
    # The width is padded by at most 1e-7, which keeps it positive for a constant chunk.
    width = width + width.clamp(max=1e-7).masked_fill(constant, 1e-7)
    scale = (torch.full_like(width, LEVELS, dtype=torch.float64) / width).to(low.dtype)
    upper = (high * shift * scale).round()
    return _ChunkScale(scale, upper - LEVELS, shift, constant, finite & upper.isfinite())


def _encode_minmax(x: Tensor, sent: Tensor) -> None:
    """Write each row of ``x`` to a row of ``sent``: its minimum and maximum, then its codes."""
    wide = _widen(x)
    # Adding 0.0 turns -0.0 into 0.0; amin and amax may return either zero.
    low = wide.amin(1, keepdim=True) + 0.0
    high = wide.amax(1, keepdim=True) + 0.0
    scaling = _scale(low, high)
    codes = (
        (wide * scaling.shift).mul_(scaling.scale).round_().sub_(scaling.lower).clamp_(0, LEVELS)
    )
    sent[:, HEADER : HEADER + x.shape[1]] = codes.masked_fill_(~scaling.valid, 0)
    # A chunk with an infinity or a NaN is sent as a range of NaN with zero codes.
    ends = torch.cat([low, high], 1).to(x.dtype)
    ends = ends.masked_fill(~(low.isfinite() & high.isfinite()), torch.nan)
    sent[:, : 2 * x.element_size()] = ends.view(torch.uint8)


def _decode_minmax(sent: Tensor, like: Tensor) -> Tensor:
    """Return the values of encoded rows; ``like`` has their shape and original dtype."""
    # Each row starts with its minimum and maximum. The copy aligns them for the view.
    ends = sent[:, : 2 * like.element_size()].flatten().clone().view(like.dtype)
    low, high = _widen(ends).view(-1, 2, 1).unbind(1)
    scaling = _scale(low, high)
    # Values are clamped to this, so that undoing the shift cannot overflow.
    largest = torch.finfo(low.dtype).max * scaling.shift.clamp(max=1)
    values = (
        sent[:, HEADER : HEADER + like.shape[1]]
        .to(low.dtype)
        .add_(scaling.lower)
        .div_(scaling.scale)
    )
    return torch.where(scaling.constant, low, values.clamp_(-largest, largest).div_(scaling.shift))
