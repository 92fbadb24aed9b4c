"""Buckets: many arrays laid out in a few flat buffers."""

from __future__ import annotations

import operator
import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any, ClassVar, Self, final, overload

import numpy as np

from dectool.communicator._request import Request, combine_requests
from dectool.communicator.arrays import _tree
from dectool.communicator.arrays._arrays import Buffer, Leaf, Phantom, columns
from dectool.communicator.arrays._bucket import Bucket, layout_of, place_buffer, zeros
from dectool.communicator.arrays._bucket_size import (
    BUCKET_BYTES,
    best_limit,
    check_limit,
    pipeline,
)
from dectool.communicator.arrays._devices import of_host
from dectool.communicator.arrays._layout import BufferLayout, itemsize, lay_out
from dectool.communicator.arrays._spec import open_spec
from dectool.errors import ArgumentError, ContractError


@final
class Buckets(_tree.ArrayGroup, Sequence[Bucket]):
    r"""Arrays laid out in flat buffers of one dtype each: few messages, without copies.

    The arrays are taken in their order (a dict's by its keys, sorted by their ``repr``). Each goes
    into the last bucket of its dtype if it fits, and otherwise opens the next; none is split, and
    one larger than ``bucket_bytes`` has a bucket of its own. Buckets are ordered by their last
    array, which completes them. The layout depends only on shapes and dtypes, so ranks agree.

    ``views`` are the arrays within; write to them, or make them the parameters of a model. Every
    operation of a communicator takes all buckets (one message each; neighbor operations send all
    before they wait for the first, collectives go bucket by bucket) or a single one. The results
    are bitwise identical to sending the arrays one by one, unless all-reduce selects another
    algorithm for the larger message.

    Buckets of one layout add, subtract, multiply and divide element by element, and so do buckets
    and numbers: ``x - 0.1 * g``.

    Args:
        arrays: An array, or nested lists, tuples and dicts of arrays or :class:`Spec`; their
            values are copied in.
        bucket_bytes: Largest size of a bucket [byte]; ``None``: one bucket per dtype; "auto": the
            fastest for ``network``, see :func:`best_bucket_bytes`.
        network: A network model of :mod:`dectool.sim`, for "auto".
        messages: Number of messages that each rank sends per bucket, for "auto".
        ranks: Number of ranks, for "auto".
        rate: Speed at which the arrays are computed [byte/s], for "auto"; default: as fast as sent.
        order: "given", or "reversed": the last array first, as a backward pass yields gradients.
        align: The offset of each array is a multiple of this power of two [byte]; 1: no padding.
        lead: Number of leading axes over ranks or rows; ``comm.buckets`` sets it.

    Raises:
        ArgumentError: A number or a name is invalid, or "auto" lacks a network.
        ArgumentTypeError: The container holds something that is not an array.
        ContractError: Leading axes differ.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import fusion, topology
        >>> def program(comm):
        ...     grads = {"w": np.full((2, 3), float(comm.rank)), "b": np.ones(3)}
        ...     buckets = fusion.Buckets(grads, bucket_bytes=48)
        ...     return len(buckets), comm.neighbor_allreduce(buckets).views["w"][0]
        >>> dectool.run(program, topology=topology.complete(2), backend="sim").values[0]
        (2, array([0.5, 0.5, 0.5]))
    """

    _tensors: tuple[Any, ...] = ()
    """Weak references to the tensors that were copied into the buckets."""

    instead: ClassVar[str] = (
        "each bucket is a separate message; use them one by one (for bucket in buckets), or "
        "buckets.views"
    )

    def __init__(
        self,
        arrays: Any,
        bucket_bytes: int | str | None = BUCKET_BYTES,
        *,
        network: Any = None,
        messages: int = 1,
        ranks: int = 2,
        rate: float | None = None,
        order: str = "given",
        align: int = 64,
        lead: int = 0,
    ) -> None:
        if order not in ("given", "reversed"):
            raise ArgumentError(f"Buckets: order={order!r} must be 'given' or 'reversed'")
        if not is_power_of_two(align):
            raise ArgumentError(f"Buckets: align={align!r} must be a power of two, such as 64")
        found: list[tuple[Buffer | None, Leaf, tuple[int, ...]]] = []
        tensors: list[Any] = []

        def opened(x: Any, lead: int) -> Any:
            entry = open_spec(x, lead)
            if entry[0] is not None and entry[1].origin.startswith("torch"):
                tensors.append(weakref.ref(x))
            return entry

        self._structure = _tree.flatten(arrays, found, lead, opened)
        self._tensors = tuple(tensors)
        if not found:
            raise ArgumentError("Buckets: arrays is empty; pass at least one array")
        leaves = [leaf for _, leaf, _ in found]
        leads = {shape for *_, shape in found}
        if len(leads) > 1:
            one, other = sorted(leads)[:2]
            raise ContractError(
                f"Buckets: arrays have leading axes {one} and {other}; the first {lead} axes of "
                "all arrays must match"
            )
        total = sum(int(np.prod(leaf.shape)) * itemsize(leaf.dtype) for leaf in leaves)
        limit = check_limit(bucket_bytes)
        turn = list(range(len(leaves)))[:: -1 if order == "reversed" else 1]
        ordered = [leaves[index] for index in turn]
        if limit == "auto":
            costs = pipeline(network, messages, ranks, rate)
            limit = best_limit(
                total,
                costs,
                lambda most: [
                    group.elements * itemsize(group.dtype) for group in _cut(ordered, align, most)
                ],
            )
        self.bucket_bytes: int | None = limit
        """Largest size of a bucket [byte], or ``None`` for no limit."""
        groups = _cut(ordered, align, limit)
        self._buckets = [
            _make_bucket(group, [turn[index] for index in group.members], found, align)
            for group in groups
        ]

    @property
    def views(self) -> Any:
        """The arrays as views of the buckets, in a container like the original."""
        pieces: dict[int, Any] = {}
        for bucket in self._buckets:
            pieces.update(zip(bucket.indices, bucket.views, strict=True))
        return _tree.unflatten(self._structure, iter(pieces[i] for i in range(len(pieces))))

    @property
    def flats(self) -> list[Any]:
        """The flat array of each bucket, without a copy."""
        return [bucket.flat for bucket in self._buckets]

    @property
    def hollow(self) -> Self:
        """Buckets of the same layout without data."""
        return self._like([bucket.hollow() for bucket in self._buckets])

    def of(self, flats: Sequence[Any]) -> Self:
        """Return buckets like these of other values, given like :attr:`flats`, without a copy.

        Args:
            flats: One array for each bucket; leading axes may differ.

        Raises:
            ContractError: An array has another length or dtype.
        """
        return self._like(
            [bucket.filled(flat) for bucket, flat in zip(self._buckets, flats, strict=True)]
        )

    def _in(self, room: Callable[[Buffer], Buffer]) -> Self:
        """Return buckets like these, in the buffers that a function returns for theirs."""
        return self._like([Bucket(room(b.opened(len(b.lead))), b.layout, b.indices) for b in self])

    def part(self, index: int, count: int) -> Buckets:
        """Return one of ``count`` equal parts of each flat array, as buckets of the same memory.

        Example:
            >>> import numpy as np
            >>> from dectool import fusion
            >>> x = fusion.Buckets([np.arange(4.0), np.arange(2.0)], align=1)
            >>> x.part(2, 3).flats
            [array([0., 1.])]
        """
        pieces = []
        for place, bucket in enumerate(self._buckets):
            start, stop = (bucket.flat.shape[-1] * i // count for i in (index, index + 1))
            leaf = bucket.layout.leaves[0]._replace(shape=(stop - start,))
            piece = columns(bucket.opened(len(bucket.lead)), start, stop)
            pieces.append(Bucket(piece, layout_of([leaf], 1), (place,)))
        return self._from_list(pieces, self.bucket_bytes)

    @classmethod
    def _from_list(cls, buckets: list[Bucket], bucket_bytes: int | None = None) -> Self:
        """Return buckets that hold one array each, whose views are a list."""
        made = object.__new__(cls)
        made._structure = (list, [None] * len(buckets), ())
        made.bucket_bytes, made._buckets = bucket_bytes, buckets
        return made

    @property
    def nbytes(self) -> int:
        """Size of all buckets, padding included [byte]."""
        return sum(bucket.nbytes for bucket in self._buckets)

    def copy_from(self, arrays: Any) -> None:
        """Copy values into the buckets.

        PyTorch treats it as an in-place operation: a backward pass that needs the old values
        raises. That holds for the views, and for the original tensors once their ``data`` are
        views.

        Args:
            arrays: Buckets of the same layout, or a container of arrays like ``views``.

        Raises:
            ContractError: Shapes, dtypes or structure differ.
        """
        if not isinstance(arrays, Buckets):
            arrays = self._filled_with(arrays)
        if self._signature() != arrays._signature():
            raise ContractError(
                f"copy_from: got {arrays}, whose arrays do not match those of {self}; shapes, "
                "dtypes and leading axes must be equal"
            )
        for mine, other in zip(self._buckets, arrays, strict=True):
            mine.write(other.opened(len(mine.lead)))
        self.changed()

    def changed(self) -> None:
        """Increment the version counters of tensors whose data are views of the buckets.

        After ``parameter.data = view`` a parameter keeps its own counter, by which autograd detects
        that a value needed in a backward pass has been overwritten.
        """
        for reference in self._tensors:
            tensor = reference()
            if tensor is None or tensor.is_inference():
                continue
            if any(bucket.holds(tensor.data_ptr()) for bucket in self._buckets):
                sys.modules["torch"].autograd.graph.increment_version(tensor)

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_tensors": ()}

    def each(self, operation: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        """Call ``operation(bucket, ...)`` for one bucket after the other.

        Args:
            operation: A method of a communicator, or any function of a bucket.
            args: Further arguments.
            named: Further arguments by name.

        Returns:
            Buckets like these if the operation returns buckets, else a list.
        """
        return self._of_results([operation(bucket, *args, **named) for bucket in self._buckets])

    def start(
        self, operation: Callable[..., Request[Any]], /, *args: Any, **named: Any
    ) -> Request[Any]:
        """Start a non-blocking operation for every bucket; return one request for all.

        Args:
            operation: A method of a communicator that returns a request.
            args: Further arguments.
            named: Further arguments by name.

        Returns:
            A request for what :meth:`each` returns.

        Example:
            >>> import numpy as np, dectool
            >>> from dectool import fusion
            >>> def program(comm):
            ...     request = fusion.Buckets([np.ones(3)]).start(comm.iallreduce, "sum")
            ...     return request.wait().views
            >>> dectool.run(program, n=4, backend="sim").values[0]
            [array([4., 4., 4.])]
        """
        requests = [operation(bucket, *args, **named) for bucket in self._buckets]
        return combine_requests(requests[0]._comm, requests, self._of_results)

    # -- arithmetic, element by element ----------------------------------------------------------

    __array_ufunc__ = None  # NumPy's scalars leave ``number * buckets`` to the methods below

    def copy(self) -> Self:
        """Return buckets with memory of their own."""
        return self._like([bucket.copy() for bucket in self._buckets])

    def map(self, function: Callable[..., Any], /, *others: Buckets) -> Self:
        """Return buckets of the results of a function of the flat arrays.

        Args:
            function: Takes one array of these buckets, and one of each of the others; works element
                by element and keeps the dtype, as :func:`torch.sqrt` does.
            others: Buckets of the same layout.

        Raises:
            ContractError: Layouts differ, or a result has another shape or dtype.

        Example:
            >>> import numpy as np
            >>> from dectool import fusion
            >>> x, y = fusion.Buckets([np.array([4.0, 9.0])]), fusion.Buckets([np.ones(2)])
            >>> (x.map(np.sqrt) - 2 * y).views
            [array([0., 1.])]
        """
        for other in others:
            if other._signature() != self._signature():
                raise ContractError(
                    f"got {self} and {other}, whose arrays differ; shapes, dtypes and leading axes "
                    "must be equal"
                )
        # What a function makes of the zeros in the padding is dropped.
        padded = any(bucket.layout.padded for bucket in self._buckets)
        with np.errstate(invalid="ignore") if padded else nullcontext():
            return self._like(
                [
                    first.filled(function(first.flat, *(one.flat for one in rest)))
                    for first, *rest in zip(self._buckets, *others, strict=True)
                ]
            )

    def _with(self, other: Any, operation: Callable[[Any, Any], Any]) -> Any:
        if isinstance(other, (Buckets, int, float)) and all(map(_has_no_values, self._buckets)):
            operation = _empty_like  # PyTorch's meta arithmetic is written in Python, and slow
        if isinstance(other, Buckets):
            return self.map(operation, other)
        if hasattr(other, "item") and np.size(other) == 1:
            other = other.item()  # one number of NumPy or PyTorch would promote the dtype
        if not isinstance(other, (int, float, complex)):
            return NotImplemented
        return self.map(lambda flat: operation(flat, other))

    def __add__(self, other: Any) -> Self:
        return self._with(other, operator.add)  # type: ignore[no-any-return]

    def __sub__(self, other: Any) -> Self:
        return self._with(other, operator.sub)  # type: ignore[no-any-return]

    def __mul__(self, other: Any) -> Self:
        return self._with(other, operator.mul)  # type: ignore[no-any-return]

    def __truediv__(self, other: Any) -> Self:
        return self._with(other, operator.truediv)  # type: ignore[no-any-return]

    def __radd__(self, other: Any) -> Self:
        return self._with(other, lambda flat, number: number + flat)  # type: ignore[no-any-return]

    def __rsub__(self, other: Any) -> Self:
        return self._with(other, lambda flat, number: number - flat)  # type: ignore[no-any-return]

    def __rmul__(self, other: Any) -> Self:
        return self._with(other, lambda flat, number: number * flat)  # type: ignore[no-any-return]

    def __neg__(self) -> Self:
        return self.map(operator.neg)

    def row(self, index: int) -> Buckets:
        """Return the buckets of one row of the first axis."""
        return self._like([bucket.row(index) for bucket in self._buckets])

    def _of_results(self, results: list[Any]) -> Any:
        return self._like(results) if isinstance(results[0], Bucket) else results

    def _like(self, buckets: list[Bucket]) -> Self:
        made = object.__new__(type(self))
        made._structure = self._structure
        made.bucket_bytes = self.bucket_bytes
        made._buckets = [
            Bucket(new.opened(len(new.lead)), new.layout, old.indices)
            for new, old in zip(buckets, self._buckets, strict=True)
        ]
        return made

    def _filled_with(self, arrays: Any) -> Self:
        """Return arrays in new buckets of this layout."""
        leaves: list[tuple[Buffer | None, Leaf, tuple[int, ...]]] = []
        _tree.flatten(arrays, leaves, len(self._buckets[0].lead) if self._buckets else 0, open_spec)
        wanted = sum(len(bucket.indices) for bucket in self)
        if len(leaves) != wanted:
            raise ContractError(f"copy_from: got {len(leaves)} arrays for {wanted}")
        for bucket in self:
            for index, mine in zip(bucket.indices, bucket.layout.leaves, strict=True):
                _, leaf, _ = leaves[index]
                if (leaf.dtype, leaf.shape) != (mine.dtype, mine.shape):
                    raise ContractError(
                        f"copy_from: got {leaf.dtype}{list(leaf.shape)} for "
                        f"{mine.dtype}{list(mine.shape)}"
                    )
        return self._like(
            [
                _make_bucket(b.layout.groups[0], b.indices, leaves, b.layout.align, b.layout.places)
                for b in self
            ]
        )

    def _signature(self) -> Any:
        return [(bucket.layout.signature, bucket.lead, bucket.indices) for bucket in self._buckets]

    @overload
    def __getitem__(self, index: int) -> Bucket: ...
    @overload
    def __getitem__(self, index: slice) -> list[Bucket]: ...
    def __getitem__(self, index: int | slice) -> Bucket | list[Bucket]:
        return self._buckets[index]

    def __len__(self) -> int:
        return len(self._buckets)

    def __iter__(self) -> Iterator[Bucket]:
        return iter(self._buckets)

    def __repr__(self) -> str:
        arrays = sum(len(bucket.indices) for bucket in self._buckets)
        return f"<{len(self)} Buckets of {arrays} arrays, {self.nbytes} bytes>"


def _cut(leaves: Sequence[Leaf], align: int, limit: int | None) -> list[BufferLayout]:
    """Return the buckets, ordered by their last array."""
    return sorted(lay_out(leaves, align, limit), key=lambda group: group.members[-1])


def is_power_of_two(value: Any) -> bool:
    """Tell whether a value is 1, 2, 4, ..."""
    whole = isinstance(value, int) and not isinstance(value, bool)
    return whole and value > 0 and not value & (value - 1)


def _make_bucket(
    group: BufferLayout,
    indices: Sequence[int],
    leaves: Sequence[tuple[Buffer | None, Leaf, tuple[int, ...]]],
    align: int,
    places: Sequence[int] = (),
) -> Bucket:
    members = [leaves[index] for index in indices]
    if len({leaf.origin for _, leaf, _ in members}) > 1:
        members = [(of_host(values), leaf, lead) for values, leaf, lead in members]
    like, _, lead = members[0]
    meta = members[0][1].origin == "meta"
    sample = Phantom((), itemsize(group.dtype)) if meta and like is None else like
    layout = layout_of([leaf for _, leaf, _ in members], align, places)
    buffer = place_buffer(zeros((*lead, group.elements), group.dtype, align, sample), layout)
    for (values, _, _), start, count in zip(members, group.starts, group.counts, strict=True):
        if values is not None and not isinstance(values, Phantom):
            columns(buffer, start, start + count)[...] = values  # type: ignore[index]
    return Bucket(buffer, layout, tuple(indices))


def _has_no_values(bucket: Bucket) -> bool:
    return bucket.layout.leaves[0].origin == "meta" and "float" in bucket.dtype


def _empty_like(flat: Any, other: Any) -> Any:
    return flat.new_empty(flat.shape)
