"""Padding and precision of the flat buffers that hold a model and its strategy state.

Padding aligns each parameter. It is always zero, and neither compressors nor checkpoints see it:
positions in this module count the elements of the parameters only, in the optimizer's order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from dectool._training._torch_compat import copy_all
from dectool.communicator.arrays._arrays import open_resident
from dectool.communicator.arrays._bucket import Bucket, layout_of
from dectool.communicator.arrays._buckets import Buckets

ALIGN = 16
"""Alignment of parameters and gradients that vectorized GPU kernels need [byte]."""

_HALF = ("float16", "bfloat16")


def is_half(x: Buckets) -> bool:
    """Return whether any bucket is float16 or bfloat16."""
    return any(bucket.dtype in _HALF for bucket in x)


def widen(x: Buckets) -> Buckets:
    """Return ``x`` in at least float32; only half-precision buckets are copied."""
    if not is_half(x):
        return x
    return x._like([_retype(b, b.flat.float()) if b.dtype in _HALF else b for b in x])


def round_like(x: Buckets, like: Buckets) -> Buckets:
    """Return ``x`` in the dtypes of ``like``; the inverse of :func:`widen`."""
    if not is_half(like):
        return x
    return like.of([a.to(b.dtype) for a, b in zip(x.flats, like.flats, strict=True)])


def _retype(bucket: Bucket, flat: torch.Tensor) -> Bucket:
    """Return a bucket over ``flat``, of any dtype, with the element offsets of ``bucket``."""
    buffer, leaf = open_resident(flat, 0)  # its memory, and a description with its dtype
    align = bucket.layout.align
    # The alignment is in bytes, so it must scale with the element size to keep the offsets.
    if align > 1:
        align = align * flat.dtype.itemsize // bucket.flat.dtype.itemsize
    leaves = [old._replace(dtype=leaf.dtype, origin=leaf.origin) for old in bucket.layout.leaves]
    return Bucket(buffer, layout_of(leaves, align, bucket.layout.places), bucket.indices)


def same_shapes(a: Buckets, b: Buckets) -> bool:
    """Return whether two arrays have the same elements at the same offsets, in any dtypes."""
    first, second = (
        [(bucket.indices, bucket.starts, bucket.flat.shape) for bucket in x] for x in (a, b)
    )
    return first == second


def numel(bucket: Bucket) -> int:
    """Return the number of elements without padding."""
    return sum(bucket.layout.groups[0].counts)


def runs(bucket: Bucket, start: int, stop: int | None) -> list[slice]:
    """Return the contiguous slices of ``bucket.flat`` with the elements ``start`` to ``stop``.

    ``start`` and ``stop`` count elements without the padding between parameters, which the slices
    skip; ``stop=None`` means the end. An empty range gives one empty slice.
    """
    group = bucket.layout.groups[0]
    stop = group.elements if stop is None else min(stop, group.elements)
    if not bucket.layout.padded:
        return [slice(min(start, stop), stop)]
    slices: list[slice] = []
    elements_before = 0
    for offset, count in zip(group.starts, group.counts, strict=True):
        first = offset + max(start - elements_before, 0)
        last = offset + min(stop - elements_before, count)
        elements_before += count
        if first < last:
            adjacent = bool(slices) and slices[-1].stop == first
            slices.append(slice(slices.pop().start if adjacent else first, last))
    return slices or [slice(0, 0)]


def join(flat: torch.Tensor, slices: Sequence[slice]) -> torch.Tensor:
    """Return slices of a tensor as one: a view of a single slice, else a copy."""
    return flat[slices[0]] if len(slices) == 1 else torch.cat([flat[run] for run in slices])


def distribute(values: torch.Tensor, flat: torch.Tensor, slices: Sequence[slice]) -> None:
    """Copy values to slices of a tensor; the inverse of :func:`join`."""
    parts = values.split_with_sizes([target.stop - target.start for target in slices])
    targets = [flat[run] for run in slices]
    if len(targets) > 1:
        copy_all(targets, parts)
    # ``join`` returns a view of a single slice, whose values are then already in place.
    elif targets[0].data_ptr() != values.data_ptr():
        targets[0].copy_(values)


def read(bucket: Bucket, start: int = 0, stop: int | None = None) -> torch.Tensor:
    """Return a range of elements: a view, or a copy if there is padding inside the range."""
    return join(bucket.flat, runs(bucket, start, stop))


def write(bucket: Bucket, values: torch.Tensor, start: int = 0) -> None:
    """Copy ``values`` to the elements from ``start`` on."""
    distribute(values, bucket.flat, runs(bucket, start, start + len(values)))


def pad(flats: Sequence[torch.Tensor], like: Buckets, device: Any = None) -> Buckets:
    """Return flat arrays without padding as buckets with the padded layout of ``like``.

    They keep their dtypes, and move to ``device``, by default that of ``like``. An array is copied
    only if it needs padding or moves.
    """
    buckets = []
    for values, bucket in zip(flats, like, strict=True):
        if bucket.layout.padded:
            padded = torch.zeros_like(bucket.flat, dtype=values.dtype, device=device)
            buckets.append(_retype(bucket, padded))
            write(buckets[-1], values)
        else:
            buckets.append(_retype(bucket, values.to(device or bucket.flat.device)))
    return like._like(buckets)


def offsets(bucket: Bucket, positions: torch.Tensor) -> torch.Tensor:
    """Return the indices into ``bucket.flat`` of the elements at ``positions``.

    ``positions`` is a boolean mask, or indices that count the elements without padding and may be
    negative.
    """
    if not bucket.layout.padded:
        return positions
    if positions.dtype == torch.bool:
        positions = positions.nonzero()[:, 0]
    group = bucket.layout.groups[0]
    positions = positions % numel(bucket)
    counts = torch.tensor(group.counts, device="cpu")
    ends = counts.cumsum(0)
    # For each parameter, the total padding before it; searchsorted finds a position's parameter.
    padding = counts.new_tensor(group.starts) - (ends - counts)
    return positions + padding[torch.searchsorted(ends, positions, right=True)]


def zeros(like: Buckets, device: Any = None) -> Buckets:
    """Return zeros laid out like ``like``, in at least float32; by default on its device."""
    buckets = []
    for bucket in like:
        dtype = torch.promote_types(bucket.flat.dtype, torch.float32)
        buckets.append(_retype(bucket, torch.zeros_like(bucket.flat, dtype=dtype, device=device)))
    return like._like(buckets)


def copy(x: Buckets, device: Any = None) -> Buckets:
    """Return a copy in at least float32; by default on the same device."""
    result = zeros(x, device)
    for into, values in zip(result.flats, x.flats, strict=True):
        into.copy_(values)
    return result


def dense(x: Buckets) -> Buckets:
    """Return ``x`` without padding: itself, or a copy."""
    return as_buckets([*map(read, x)]) if any(bucket.layout.padded for bucket in x) else x


def as_buckets(flats: Sequence[torch.Tensor]) -> Buckets:
    """Return one bucket for each flat array, without a copy."""
    # Each gives its memory, on its own device, and the description of its shape and dtype.
    opened = [open_resident(flat, 0) for flat in flats]
    return Buckets._from_list(
        [Bucket(buffer, layout_of([leaf], 1), (i,)) for i, (buffer, leaf) in enumerate(opened)]
    )
