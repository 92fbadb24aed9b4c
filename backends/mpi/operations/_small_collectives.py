"""Fast path for collectives of one step: closures with precomputed views of the shared memory.

For small arrays, the time of a call is dominated by interpreter overhead, a few microseconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dectool._kernels import combine
from dectool._utils._types import Array
from dectool.backends.mpi.operations._collective_plans import Moves, Read, Reduction, Rows
from dectool.backends.mpi.operations._trees import value
from dectool.communicator.operations._collectives import left_to_right

_Views = tuple[Array, Array]
_Shared = Sequence[Sequence[Array]]
Shapes = Sequence[tuple[tuple[int, ...], Any]]
"""Shape and dtype of each result."""

Small = Callable[[bytes, Sequence[Array]], tuple[Array, ...]]
"""Computes the results from the index (0 or 1) of each rank's current buffer and the local data."""


def small(
    plan: Moves | Reduction,
    buffers: Sequence[Array],
    shared: _Shared,
    me: int,
    op: str | None,
    dtypes: Sequence[str],
    shapes: Shapes,
) -> Small | None:
    """Return the function that computes the results of a plan; ``None`` if it has several steps.

    This is the fast path of small collectives: views of the shared memory are built once, and the
    function is specialized for the plan. Reductions also get ``None`` unless each buffer is one
    piece with a single order of reduction.

    Args:
        plan: The plan of this rank.
        buffers: This rank's data; only shapes and dtypes matter.
        shared: The two buffers of each rank in the rendezvous.
        me: This rank.
        op: The reduction, or ``None``.
        dtypes: Logical dtypes of the buffers.
        shapes: Shape and dtype of each result.
    """
    # An all-reduce.
    if isinstance(plan, Reduction):
        parts = [[part for part in plan.parts if part.buffer == b] for b in range(len(buffers))]
        if len(plan.writes) != 1 or any(len(spans) != 1 for spans in parts):
            return None
        assert op is not None
        pieces = {piece.buffer: piece for piece in plan.writes[0]}
        tables = [
            [_views(pair, pieces[b].offset, buffer.shape, buffer.dtype) for pair in shared]
            for b, buffer in enumerate(buffers)
        ]
        trees = [spans[0].tree for spans in parts]
        return _reduction(tables, trees, op, dtypes, me)
    if len(plan.reads) > 1:
        return None
    # A reduce-scatter.
    if isinstance(plan, Rows) and op is not None:
        # Each buffer's row must be a single piece, so that one view covers it.
        if len(plan.pieces) != 1 or len(plan.pieces[0]) != len(buffers):
            return None
        tree = left_to_right(range(len(shared)), lambda left, right: (left, right))
        tables = [
            [_views(pair, plan.pieces[0][b].offset, shape, dtype) for pair in shared]
            for b, (shape, dtype) in enumerate(shapes)
        ]
        reduce = _reduction(tables, [tree] * len(buffers), op, dtypes, me)
        return lambda latest, buffers: reduce(latest, [buffer[me] for buffer in buffers])
    reads = plan.reads[0] if plan.reads else []
    # A receiver of a broadcast.
    if len(buffers) == 1 and len(reads) == 1 and not plan.copies:
        return _copy_from_one_rank(reads[0], buffers[0], shared)
    # The root of a broadcast.
    if len(buffers) == 1 and not reads and [copy.target for copy in plan.copies] == [0]:
        return lambda latest, buffers: (buffers[0].copy(),)
    if len(buffers) == 1:
        nbytes = buffers[0].nbytes
        reads_whole_rows = all(
            (r.start, r.stop) == (r.source * nbytes, (r.source + 1) * nbytes) for r in reads
        )
        # An all-to-all or an all-gather.
        if isinstance(plan, Rows) or (reads_whole_rows and len(reads) == len(shared) - 1):
            return _rows(reads, shapes[0], shared, me, own_row=isinstance(plan, Rows))
    # Any other collective that only copies data.
    return _move(plan, [_row(shared, read) for read in reads], shapes)


def _reduction(
    tables: Sequence[Sequence[_Views]],
    trees: Sequence[Any],
    op: str,
    dtypes: Sequence[str],
    me: int,
) -> Small:
    """Return the function that reduces each buffer in the order of its tree.

    ``tables[b][rank]`` has the views of buffer ``b`` in both shared buffers of that rank.

    A tree is a nested pair of ranks. The function gets ``latest``, the index (0 or 1) of the shared
    buffer that each rank has written, and this rank's inputs.
    """
    # One buffer on two ranks needs a single `combine`, without the overhead of the general case.
    if len(tables) == 1 and trees[0] in ((0, 1), (1, 0)):
        views = tables[0][1 - me]
        dtype = dtypes[0]
        is_own_first = trees[0][0] == me

        def reduce_two(latest: bytes, buffers: Sequence[Array]) -> tuple[Array, ...]:
            """Combine this rank's buffer with the other's, in the order of the tree."""
            own_buffer = buffers[0]
            other = views[latest[1 - me]]
            left, right = (own_buffer, other) if is_own_first else (other, own_buffer)
            return (combine(op, left, right, dtype),)

        return reduce_two
    work = list(zip(tables, trees, dtypes, strict=True))

    def reduce(latest: bytes, buffers: Sequence[Array]) -> tuple[Array, ...]:
        """Reduce each buffer over the ranks' latest shared buffers and this rank's own data."""
        results = []
        for (table, tree, dtype), buffer in zip(work, buffers, strict=True):
            terms = [views[which] for views, which in zip(table, latest, strict=True)]
            terms[me] = buffer
            results.append(value(tree, terms, op, dtype))
        return tuple(results)

    return reduce


def _copy_from_one_rank(read: Read, buffer: Array, shared: _Shared) -> Small:
    """Return the function that copies the result from one rank, as in a broadcast."""
    source = read.source
    views = _views(shared[source], read.offset, buffer.shape, buffer.dtype)
    return lambda latest, buffers: (views[latest[source]].copy(),)


def _rows(
    reads: Sequence[Read],
    shape: tuple[tuple[int, ...], Any],
    shared: _Shared,
    me: int,
    *,
    own_row: bool,
) -> Small:
    """Return the function that assembles the rows that all ranks send to this one.

    Args:
        reads: The locations of the other ranks' rows.
        shape: Shape and dtype of the result.
        shared: The two buffers of each rank in the rendezvous.
        me: This rank.
        own_row: Whether this rank's row is a row of its buffer, not the whole buffer.
    """
    (_, *row), dtype = shape
    sources = [
        (read.source, _views(shared[read.source], read.offset, tuple(row), dtype)) for read in reads
    ]

    def collect(latest: bytes, buffers: Sequence[Array]) -> tuple[Array, ...]:
        """Copy this rank's row and each other rank's into a new array."""
        # `latest` has the index (0 or 1) of the shared buffer that each rank has written.
        rows = np.empty(*shape)
        rows[me] = buffers[0][me] if own_row else buffers[0]
        for source, views in sources:
            rows[source] = views[latest[source]]
        return (rows,)

    return collect


_Row = tuple[int, _Views, int, slice]


def _row(shared: _Shared, read: Read) -> _Row:
    """Return source, views of its bytes, result buffer and position in it, for one read."""
    size = read.stop - read.start
    views = _views(shared[read.source], read.offset, (size,), np.dtype(np.uint8))
    return read.source, views, read.buffer, slice(read.start, read.stop)


def _move(plan: Moves, rows: Sequence[_Row], shapes: Shapes) -> Small:
    """Return the function that assembles the results from local copies and reads of any shape.

    Each of ``rows`` is one read from another rank: the source, views of the bytes in its two shared
    buffers, the index of the result, and the position in it.
    """
    copies = [
        (buffer, slice(start, stop), slice(target, target + stop - start))
        for buffer, start, stop, target in plan.copies
    ]

    def move(latest: bytes, buffers: Sequence[Array]) -> tuple[Array, ...]:
        """Fill new results from this rank's buffers and the other ranks' shared ones."""
        out = [np.empty(shape, dtype) for shape, dtype in shapes]
        flat = [result.reshape(-1).view(np.uint8) for result in out]
        for buffer, place, target in copies:
            flat[buffer][target] = buffers[buffer].reshape(-1).view(np.uint8)[place]
        for source, views, buffer, place in rows:
            flat[buffer][place] = views[latest[source]]
        return tuple(out)

    return move


def _views(pair: Sequence[Array], offset: int, shape: Any, dtype: np.dtype[Any]) -> _Views:
    """Return views of the data at an offset in both buffers of a rank."""
    size = int(np.prod(shape)) * dtype.itemsize
    first, second = (whole[offset : offset + size].view(dtype).reshape(shape) for whole in pair)
    return first, second
