"""Half precision in sums: float32 until the result is rounded, once, at the end.

A float16 sum would overflow at 65,504 and lose small terms. Partial sums are also sent as float32.
Algorithms that distribute complete sums could send half the bytes in those rounds, but then counts
and bits would depend on each algorithm's phases. Maxima, minima and the terms of a reduce-scatter
are sent as they are.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dectool._kernels._casts import is_half, narrow, widen
from dectool.communicator.arrays._arrays import Buffer, Leaf, Phantom
from dectool.communicator.arrays._devices import is_on_device
from dectool.communicator.arrays._layout import Layout, is_meta

_SINGLE = "float32"
_CHOOSING = ("max", "min")
"""Reductions whose result is one of the operands, so that nothing is rounded."""

_LAYOUTS: dict[tuple[Any, ...], Layout] = {}


def sum_dtypes(dtypes: Sequence[str], op: str | None = "sum") -> tuple[str, ...]:
    """Return the dtype of the partial results of each buffer."""
    if op in _CHOOSING:
        return tuple(dtypes)
    return tuple(_SINGLE if is_half(dtype) else dtype for dtype in dtypes)


def widen_buffers(buffers: Sequence[Buffer], dtypes: Sequence[str]) -> tuple[Buffer, ...]:
    """Convert half-precision buffers to float32, which is exact; return the others as they are.

    Args:
        buffers: Buffers of any shapes.
        dtypes: Logical dtype of each.
    """
    return tuple(
        _wide(buffer, dtype) if is_half(dtype) else buffer
        for buffer, dtype in zip(buffers, dtypes, strict=True)
    )


def narrow_buffers(buffers: Sequence[Buffer], dtypes: Sequence[str]) -> tuple[Buffer, ...]:
    """Round float32 buffers back to half precision, the inverse of :func:`widen_buffers`."""
    return tuple(
        _narrow(buffer, dtype) if is_half(dtype) else buffer
        for buffer, dtype in zip(buffers, dtypes, strict=True)
    )


def wide_layout(layout: Layout) -> Layout:
    """Return the layout of partial sums; equal between ranks exactly if ``layout`` is."""
    if not any(map(is_half, layout.dtypes)):
        return layout
    found = _LAYOUTS.get(layout.signature)
    if found is None:
        if len(_LAYOUTS) > 4096:
            _LAYOUTS.clear()
        leaves = tuple(
            Leaf(
                "meta" if is_meta(layout.leaves[group.members[0]]) else "numpy",
                dtype,
                (group.elements,),
            )
            for group, dtype in zip(layout.groups, sum_dtypes(layout.dtypes), strict=True)
        )
        code = (f"partial sums of {layout}", ("partial sums", layout.signature))
        found = _LAYOUTS[layout.signature] = Layout(leaves, None, code)
    return found


def wide_vectors(layout: Layout) -> Layout:
    """Return the layout of compressed partial sums, with the same vectors as ``layout``."""
    leaves = [
        leaf._replace(dtype=_SINGLE) if is_half(leaf.dtype) else leaf for leaf in layout.leaves
    ]
    return Layout(tuple(leaves), layout.structure)


def _wide(buffer: Buffer, dtype: str) -> Any:
    if isinstance(buffer, Phantom):
        return Phantom(buffer.shape, 4)
    return buffer.astype(_SINGLE) if is_on_device(buffer) else widen(buffer, dtype)


def _narrow(buffer: Buffer, dtype: str) -> Any:
    if isinstance(buffer, Phantom):
        return Phantom(buffer.shape, 1 if dtype.startswith("float8") else 2)
    return buffer.astype(dtype) if is_on_device(buffer) else narrow(buffer, dtype)
