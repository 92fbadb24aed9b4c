"""Layout of arrays in flat buffers, by one rule for containers and buckets.

A container has no size limit and no alignment, so its message has exactly the bytes of its arrays.
A bucket has both, and its padding is sent too, since it is one piece of memory. Arrays are placed
first come, first served, and never split, as a view must be contiguous.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import numpy as np

from dectool.communicator.arrays._arrays import BFLOAT16, Leaf
from dectool.communicator.arrays._devices import ON_DEVICE
from dectool.communicator.arrays._tree import places, shape_of
from dectool.errors import ArgumentTypeError, ContractError


class BufferLayout(NamedTuple):
    """The arrays of one flat buffer.

    Attributes:
        dtype: Dtype of the arrays and the buffer.
        members: Positions of the arrays among all arrays, in memory order.
        starts: Index of the first element of each array.
        counts: Number of elements of each array.
        elements: Number of elements of the buffer, padding included.
    """

    dtype: str
    members: tuple[int, ...]
    starts: tuple[int, ...]
    counts: tuple[int, ...]
    elements: int

    @property
    def padded(self) -> bool:
        """Whether the buffer has padding."""
        return sum(self.counts) < self.elements


def lay_out(leaves: Sequence[Leaf], align: int = 1, limit: int | None = None) -> list[BufferLayout]:
    """Put arrays into flat buffers of one dtype each, in the order given.

    Args:
        leaves: Descriptions of the arrays; meta tensors have buffers of their own.
        align: The offset of each array is a multiple of this power of two [byte].
        limit: Largest size of a buffer [byte]. An array that does not fit opens the next buffer,
            so a larger one has a buffer of its own; ``None``: one buffer per dtype.

    Returns:
        The buffers; those of one dtype are in the order of their arrays.
    """
    # The index, start and count of each array in a buffer.
    current: dict[tuple[str, bool], list[tuple[int, int, int]]] = {}
    buffers = []
    for index, leaf in enumerate(leaves):
        count = math.prod(leaf.shape)
        key = (leaf.dtype, leaf.origin == "meta")
        buffer = current.get(key)
        start = 0 if buffer is None else sum(buffer[-1][1:])
        if start and align > 1:
            step = max(1, align // itemsize(leaf.dtype))
            start = -(-start // step) * step
        if start and limit is not None and (start + count) * itemsize(leaf.dtype) > limit:
            buffer, start = None, 0
        if buffer is None:
            buffer = current[key] = []
            buffers.append(buffer)
        buffer.append((index, start, count))
    return [
        BufferLayout(leaves[members[0]].dtype, members, starts, counts, starts[-1] + counts[-1])
        for members, starts, counts in (zip(*arrays, strict=True) for arrays in buffers)
    ]


@lru_cache(maxsize=128)
def itemsize(dtype: str) -> int:
    """Return the bytes of one element of a dtype, by its name."""
    if dtype == BFLOAT16:
        return 2
    try:
        return np.dtype(dtype).itemsize
    except TypeError:
        return 1  # the small floats of ml_dtypes


class Layout:
    """Structure, shapes and dtypes of a container, and the position of each array in its buffers.

    Ranks agree on an operation exactly if the ``signature`` of their layouts is equal: structure,
    shapes and dtypes. The array libraries may differ, except that meta tensors, which have no data,
    match only each other.

    Attributes:
        leaves: Description of each array.
        structure: The container, or ``None`` for a single array.
        groups: The arrays of each buffer.
        dtypes: The dtype of each buffer.
        averageable: Whether no array has an integer or bool dtype.
        numpy_shape: Shape, if this is a single NumPy array, which is rebuilt from it alone; else
            ``None``.
        code: Description and signature of the compressed arrays; ``None`` if not compressed.
        align: Alignment of a bucket [byte]; 0 for other containers.
        places: For a bucket whose arrays do not lie in their order, the start of each, and then
            its number of elements, which must include padding. Otherwise empty.
    """

    __slots__ = (
        "align",
        "averageable",
        "code",
        "dtypes",
        "groups",
        "leaves",
        "numpy_shape",
        "places",
        "signature",
        "structure",
    )

    def __init__(
        self, leaves: tuple[Leaf, ...], structure: Any, code: tuple[str, Any] | None = None
    ) -> None:
        self.leaves: Final = leaves
        self.structure: Final = structure
        self.code: Final = code
        self.align: Final[int] = bucket_align(structure)
        self.places: Final[tuple[int, ...]] = tuple(structure[3:]) if self.align else ()
        groups = lay_out(leaves, self.align) if code is None else alone(leaves)
        # A bucket without its padding only remembers the offsets, in order to restore them.
        if self.places and self.align > 1 and code is None:
            groups = [groups[0]._replace(starts=self.places[:-1], elements=self.places[-1])]
        self.groups: Final = tuple(groups)
        self.dtypes: Final = tuple(group.dtype for group in self.groups)
        self.averageable: Final = not any("int" in d or d == "bool" for d in self.dtypes)
        self.signature: Final[tuple[Any, ...]] = code or (
            ("bucket", self.align, *self.places) if self.align else shape_of(structure),
            tuple((leaf.dtype, leaf.shape, is_meta(leaf)) for leaf in leaves),
        )
        plain = structure is None and leaves[0].origin == "numpy" and leaves[0].dtype != BFLOAT16
        self.numpy_shape: Final = leaves[0].shape if plain else None

    @property
    def padded(self) -> bool:
        """Whether a buffer has padding."""
        return self.align > 1 and any(group.padded for group in self.groups)

    def require_averageable(self, operation: str) -> None:
        """Raise for integers and bools, whose averages would be rounded.

        Raises:
            ArgumentTypeError: A leaf has an integer or bool dtype.
        """
        if not self.averageable:
            index, dtype = next(
                (i, leaf.dtype)
                for i, leaf in enumerate(self.leaves)
                if "int" in leaf.dtype or leaf.dtype == "bool"
            )
            advice = "cast first, for example x.astype('float64') or x.double()"
            if self.structure is not None and not self.align:
                name = list(places(self.structure))[index]
                advice = f"cast x{name} to a float type first, or exclude it if it is a counter"
            raise ArgumentTypeError(
                f"{operation} computes an average, and the average of {dtype} values cannot be "
                f"represented as {dtype}; {advice}"
            )

    def __str__(self) -> str:
        if self.code is not None:
            return self.code[0]
        parts = [
            f"{'meta ' if is_meta(leaf) else ''}{leaf.dtype}{list(leaf.shape)}"
            for leaf in self.leaves[:6]
        ]
        if len(self.leaves) > 6:
            parts.append(f"... ({len(self.leaves)} arrays)")
        text = ", ".join(parts)
        if self.align:
            return f"bucket (align={self.align}) of {text}"
        return text if self.structure is None else f"{shape_of(self.structure)} of {text}"


BUCKET = "bucket"
"""Marker of a bucket, in place of the container type, in a structure."""


def bucket_align(structure: Any) -> int:
    """Return the alignment of a bucket's structure, or 0 for other structures."""
    return int(structure[1]) if structure is not None and structure[0] == BUCKET else 0


def alone(leaves: Sequence[Leaf]) -> list[BufferLayout]:
    """Return one buffer per array, as for payloads, which are not fused."""
    counts = [math.prod(leaf.shape) for leaf in leaves]
    return [
        BufferLayout(leaf.dtype, (index,), (0,), (count,), count)
        for index, (leaf, count) in enumerate(zip(leaves, counts, strict=True))
    ]


def share_layout(
    layout: Layout, spans: Sequence[tuple[int, int]], per_tensor: bool = False
) -> Layout:
    """Return the layout of a part of each buffer, as vectors.

    Args:
        layout: Layout of the whole buffers.
        spans: (start, stop) elements of each part.
        per_tensor: Whether parts of different arrays are separate vectors.
    """
    leaves = []
    for group, (first, last) in zip(layout.groups, spans, strict=True):
        origin = "meta" if is_meta(layout.leaves[group.members[0]]) else "numpy"
        cuts = [first, last]
        if per_tensor:
            inner = [start for start in group.starts if first < start < last]
            cuts = [first, *sorted(set(inner)), last]
        leaves += [Leaf(origin, group.dtype, (b - a,)) for a, b in itertools.pairwise(cuts)]
    if len(leaves) == 1:
        return Layout(tuple(leaves), None)
    return Layout(tuple(leaves), (list, [None] * len(leaves), ()))


def is_meta(leaf: Leaf) -> bool:
    """Tell whether an array is a meta tensor, without data."""
    return leaf.origin == "meta"


def same_layout(mine: Layout, other: Layout | None, who: str) -> None:
    """Raise if two layouts differ.

    Raises:
        ContractError: Structures, shapes or dtypes differ.
    """
    if other is None or mine.signature != other.signature:
        text = (
            f"{who} passed different arrays: {mine} and {other}; all participating ranks must "
            "pass the same shapes and dtypes"
        )
        if str(mine).endswith(ON_DEVICE) != str(other).endswith(ON_DEVICE):
            text += (
                ". If every rank has a device, arrays are sent device to device, so either all "
                "ranks pass device arrays or all pass host arrays"
            )
        raise ContractError(text)
