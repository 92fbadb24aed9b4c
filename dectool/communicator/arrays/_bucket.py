"""A bucket: one flat buffer with arrays that are views of it."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence
from typing import Any, ClassVar, cast, final

import numpy as np

from dectool.communicator.arrays._arrays import (
    BFLOAT16,
    Buffer,
    Leaf,
    Phantom,
    columns,
    open_resident,
    view_array,
)
from dectool.communicator.arrays._devices import (
    OnDevice,
    is_on_device,
    of_host,
    on_device,
)
from dectool.communicator.arrays._layout import BUCKET, Layout, itemsize
from dectool.errors import ContractError


@final
class Bucket:
    """One flat buffer of one dtype, with arrays that are views of it.

    Every operation that takes an array takes a bucket: it is sent as one message, without a copy
    into it, and the result is a bucket of the same arrays. Created by :class:`Buckets`.

    The padding that aligns arrays is zero and is sent with them; compressors do not see it.

    Example:
        >>> import numpy as np
        >>> from dectool import fusion
        >>> (bucket,) = fusion.Buckets([np.ones(3), np.zeros((2, 2))], align=64)
        >>> bucket.flat.shape, bucket.starts, bucket.nbytes
        ((12,), (0, 8), 96)
        >>> bucket.views[1][0, 1] = 5.0
        >>> float(bucket.flat[9])
        5.0
    """

    __slots__ = ("_buffer", "_layout", "_tensor", "indices")

    instead: ClassVar[str] = (
        "a bucket cannot be nested in a container; pass it directly, or pass bucket.views"
    )

    indices: tuple[int, ...]
    """Positions of the arrays among all arrays of the :class:`Buckets`."""

    def __init__(
        self, buffer: Buffer | OnDevice, layout: Layout, indices: tuple[int, ...] | None = None
    ) -> None:
        self._buffer: Any = buffer
        self._layout = layout
        self.indices = tuple(range(len(layout.leaves))) if indices is None else indices
        self._tensor: Any = None

    def __reduce__(self) -> tuple[Any, ...]:
        return Bucket, (self._buffer, self._layout, self.indices)

    @property
    def layout(self) -> Layout:
        """Layout of the arrays; must be equal on all ranks of an operation."""
        return self._layout

    @property
    def flat(self) -> Any:
        """The whole buffer as an array, flat behind the leading axes, without a copy.

        A PyTorch tensor if all arrays are tensors, else a NumPy array.
        """
        if isinstance(self._buffer, OnDevice):
            return self._as_tensor() if self._buffer.package == "torch" else self._buffer.flat
        origins = {leaf.origin for leaf in self._layout.leaves}
        origin = origins.pop() if len(origins) == 1 and origins <= {"torch", "meta"} else "numpy"
        if origin == "torch":
            return self._as_tensor()
        leaf = Leaf(origin, self.dtype, self._buffer.shape[-1:])
        return view_array(self._buffer, leaf, self.lead)

    @property
    def views(self) -> tuple[Any, ...]:
        """The arrays, in memory order; writing to them changes ``flat``."""
        (group,) = self._layout.groups
        leaves = self._layout.leaves
        # Training asks in every step, for flat tensors, which one call can cut.
        if all(leaf.origin.startswith("torch") and len(leaf.shape) == 1 for leaf in leaves):
            pairs = zip(group.starts, group.counts, strict=True)
            edges = [edge for start, count in pairs for edge in (start, start + count)]
            return tuple(self._as_tensor().tensor_split(edges, -1)[1::2])
        return tuple(
            self._as_tensor()[..., start : start + count].view((*self.lead, *leaf.shape))
            if leaf.origin.startswith("torch")
            else view_array(columns(self._buffer, start, start + count), leaf, self.lead)
            for leaf, start, count in zip(leaves, group.starts, group.counts, strict=True)
        )

    @property
    def lead(self) -> tuple[int, ...]:
        """Leading axes before each array's shape, such as the rank axis with ``"stacked"``."""
        return tuple(self._buffer.shape[:-1])

    @property
    def dtype(self) -> str:
        """The dtype of all arrays, such as "float32" or "bfloat16"."""
        return self._layout.dtypes[0]

    @property
    def starts(self) -> tuple[int, ...]:
        """Index in ``flat`` at which each array begins."""
        return self._layout.groups[0].starts

    @property
    def nbytes(self) -> int:
        """Size of the message [byte], padding included."""
        return self._layout.groups[0].elements * itemsize(self.dtype)

    def opened(self, lead: int) -> Any:
        """Return the buffer, of the host or on a device.

        Raises:
            ContractError: It does not have ``lead`` leading axes.
        """
        if len(self.lead) != lead:
            raise ContractError(
                f"got a bucket with leading axes {self.lead}, but {lead} are required; create it "
                "with comm.buckets(arrays), and rows=1 for arrays with one row per neighbor"
            )
        return self._buffer

    def _as_tensor(self) -> Any:
        """Return the buffer as a PyTorch tensor, whose version counter all views share."""
        if self._tensor is None:
            leaf = Leaf("torch", self.dtype, self._buffer.shape[-1:])
            # A tensor created in inference mode could never take part in autograd.
            with sys.modules["torch"].inference_mode(False):
                self._tensor = view_array(self._buffer, leaf, self.lead)
        return self._tensor

    def write(self, values: Buffer) -> None:
        """Copy values into the buffer; autograd notices it as an in-place operation."""
        if isinstance(self._buffer, Phantom):
            return
        if values is not self._buffer:  # else the result was made in place
            self._buffer[...] = values if is_on_device(self._buffer) else of_host(values)
        if self._tensor is not None:
            sys.modules["torch"].autograd.graph.increment_version(self._tensor)

    def copy(self) -> Bucket:
        """Return a bucket with memory of its own."""
        if isinstance(self._buffer, Phantom):
            return Bucket(self._buffer, self._layout, self.indices)
        if isinstance(self._buffer, OnDevice):
            return Bucket(self._buffer.copy(), self._layout, self.indices)
        values = zeros(self._buffer.shape, self.dtype, self._layout.align, self._buffer)
        values[...] = self._buffer  # type: ignore[index]
        return Bucket(values, self._layout, self.indices)

    def hollow(self) -> Bucket:
        """Return a bucket of the same layout without data."""
        buffer = self._buffer
        return Bucket(Phantom(buffer.shape, buffer.itemsize), self._layout, self.indices)

    def filled(self, flat: Any) -> Bucket:
        """Return a bucket of the same arrays whose values are those of ``flat``, without a copy.

        Raises:
            ContractError: ``flat`` has another length or dtype than :attr:`flat`.
        """
        buffer, leaf = open_resident(flat, max(0, len(flat.shape) - 1))
        if (buffer.shape[-1:], leaf.dtype) != (self._buffer.shape[-1:], self.dtype):
            raise ContractError(
                f"got {leaf.dtype}{list(buffer.shape)} for the "
                f"{self.dtype}{list(self._buffer.shape)} of a bucket; shape and dtype must not "
                "change"
            )
        if not isinstance(buffer, Phantom):
            group = self._layout.groups[0]
            arrays = sorted(zip(group.starts, group.counts, strict=True))
            for (first, count), (start, _) in itertools.pairwise([*arrays, (group.elements, 0)]):
                end = first + count
                if end < start:  # padding stays zero, whatever the function makes of it
                    buffer[..., end:start] = 0
        return Bucket(buffer, self._layout, self.indices)

    def holds(self, address: int) -> bool:
        """Tell whether the memory at an address belongs to the buffer."""
        if isinstance(self._buffer, Phantom):
            return False
        if isinstance(self._buffer, OnDevice):
            return bool(self._buffer.holds(address))
        first = self._buffer.ctypes.data
        return bool(first <= address < first + self._buffer.nbytes)

    def row(self, index: int) -> Bucket:
        """Return the bucket of one row of the first axis."""
        buffer = self._buffer
        part = (
            Phantom(buffer.shape[1:], buffer.itemsize)
            if isinstance(buffer, Phantom)
            else buffer[index]
        )
        return Bucket(part, self._layout, self.indices)

    def __repr__(self) -> str:
        count = len(self._layout.leaves)
        return f"<Bucket of {count} arrays, {self.nbytes} bytes of {self.dtype}>"


def layout_of(leaves: Sequence[Leaf], align: int, places: Sequence[int] = ()) -> Layout:
    """Return the layout of a bucket of arrays of one dtype; :class:`Layout` explains ``places``."""
    return Layout(tuple(leaves), (BUCKET, align, 0, *places))


def dense_layout(layout: Layout) -> Layout:
    """Return a bucket's layout without padding; :func:`bucket_of` restores the padding."""
    return Layout(layout.leaves, (BUCKET, 1, layout.align, *layout.places))


def bucket_of(buffer: Buffer, layout: Layout) -> Bucket:
    """Return the bucket of a buffer, given with or without padding."""
    align = layout.structure[2]
    if not align:
        return Bucket(place_buffer(buffer, layout), layout)
    wide = layout_of(layout.leaves, align, layout.places)
    from_, to = layout.groups[0], wide.groups[0]
    spread = zeros((*buffer.shape[:-1], to.elements), to.dtype, align, buffer)
    if not isinstance(buffer, Phantom) and not isinstance(spread, Phantom):
        for count, here, there in zip(to.counts, from_.starts, to.starts, strict=True):
            spread[..., there : there + count] = buffer[..., here : here + count]
    return Bucket(place_buffer(spread, wide), wide)


def place_buffer(buffer: Buffer, layout: Layout) -> Any:
    """Return a buffer on a device if all arrays live there and are of one library, else itself."""
    if not isinstance(buffer, np.ndarray):
        return buffer
    origins = {leaf.origin for leaf in layout.leaves}
    return on_device(buffer, layout.dtypes[0], origins.pop()) if len(origins) == 1 else buffer


def zeros(shape: tuple[int, ...], dtype: str, align: int, like: Buffer | None) -> Buffer:
    """Return a buffer of zeros whose memory begins at a multiple of ``align`` bytes.

    The multiple is at least 64: linear algebra libraries choose their method, and so the result's
    bits, by the alignment.
    """
    if isinstance(like, Phantom):
        return Phantom(shape, like.itemsize)
    if is_on_device(like):
        return cast("Buffer", like.zeros(shape))
    kind = np.dtype(np.uint16 if dtype == BFLOAT16 else dtype) if like is None else like.dtype
    nbytes = int(np.prod(shape, dtype=np.int64)) * kind.itemsize
    align = max(align, 64)
    memory = np.zeros(nbytes + align, np.uint8)
    first = -memory.ctypes.data % align
    return memory[first : first + nbytes].view(kind).reshape(shape)
