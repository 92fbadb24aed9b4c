"""Collectives on flat buffers, shared by all backends: rounds, and reductions in a fixed order."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache, partial, reduce
from typing import Any, Protocol, cast

import numpy as np

from dectool._kernels import combine, empty
from dectool._kernels._casts import is_half
from dectool._utils._text import nearest
from dectool.communicator.arrays._devices import SUMMED, device_arrays, is_on_device
from dectool.communicator.arrays._half_precision import narrow_buffers, sum_dtypes, widen_buffers
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Phantom,
    Scratch,
    divide,
    own,
    stack,
)
from dectool.communicator.operations import _rounds
from dectool.communicator.operations._node_rounds import Grid, Placement, grid_of
from dectool.errors import ArgumentError, ArgumentTypeError

_OPERATORS = ("mean", "sum", "max", "min", "prod")

FAMILIES = ("auto", "hierarchical", "flat")
"""Values of ``algorithm`` that only say whether an all-reduce is node-aware."""


class Divided(tuple[Buffer, ...]):
    """The result of the rounds of a mean, if the backend has divided the sums as it formed them."""

    __slots__ = ()


class RunsRounds(Protocol):
    """The part of ``Operations`` from which it derives its collectives."""

    size: int
    lead: tuple[int, ...]
    placement: Placement | None

    def _selecting_bytes(self, buffers: Sequence[Buffer]) -> float:
        """Return the size by which the algorithm of a collective is selected [byte]."""

    def run_rounds(
        self,
        rounds: _rounds.Rounds,
        buffers: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        operation: str,
        layout: Layout | None = None,
        cuts: Sequence[Any] | None = None,
    ) -> Sequence[Buffer]:
        """Run a collective algorithm on copies of the buffers."""


def allreduce(
    ops: RunsRounds, buffers: Sequence[Buffer], layout: Layout, op: str, algorithm: str
) -> Sequence[Buffer]:
    """Reduce over all ranks; half precision is summed as float32 and rounded once at the end."""
    dtypes = _partial_dtypes(layout.dtypes, op)
    half = dtypes != layout.dtypes
    if half:
        buffers = widen_buffers(buffers, layout.dtypes)
        if is_on_device(buffers[0]) and all(
            map(is_half, layout.dtypes)
        ):  # these are copies already
            buffers = Scratch(buffers)
    name, operation = _select_algorithm(
        op, algorithm, ops._selecting_bytes(buffers), ops.size, ops.placement is not None
    )
    if ops.placement is None or name in _rounds.ALLREDUCE:
        rounds, cuts = _rounds.ALLREDUCE[name], None
    else:
        sharded = name == "hierarchical"
        grid = grid_of(ops.placement, sharded)
        rounds, cuts = grid.allreduce if sharded else grid.small_allreduce, cuts_of(grid, buffers)
    totals = ops.run_rounds(rounds, buffers, dtypes, op, operation, layout, cuts)
    if op == "mean" and type(totals) is not Divided:
        # Totals are new, and further new memory would take as long as the sum.
        totals = [
            t if isinstance(t, Phantom) else divide(t, ops.size, d, out=t)
            for t, d in zip(totals, dtypes, strict=True)
        ]
    return narrow_buffers(totals, layout.dtypes) if half else totals


@lru_cache(maxsize=1024)
def _partial_dtypes(dtypes: tuple[str, ...], op: str) -> tuple[str, ...]:
    return sum_dtypes(dtypes, op)


@lru_cache(maxsize=1024)
def _select_algorithm(
    op: str, algorithm: str, nbytes: float, size: int, nodes: bool
) -> tuple[str, str]:
    """Return the algorithm and the name of the operation.

    Both are part of the channel, so ranks that disagree about them end in a deadlock report, not
    in garbage.
    """
    name = algorithm
    if algorithm == "flat" or (algorithm in FAMILIES and not nodes):
        name = _rounds.choose_allreduce(nbytes, size)
    elif algorithm == "auto":
        name = "hierarchical" if nbytes > _rounds.SMALL else "hierarchical tree"
    return name, f"allreduce({op}, {name})"


def default_allreduce(ops: RunsRounds, op: str, buffers: Sequence[Buffer]) -> str:
    """Return the name of the operation that :func:`allreduce` runs for ``algorithm="auto"``."""
    nbytes = ops._selecting_bytes(buffers)
    return _select_algorithm(op, "auto", nbytes, ops.size, ops.placement is not None)[1]


def broadcast(
    ops: RunsRounds, buffers: Sequence[Buffer], layout: Layout, root: int
) -> Sequence[Buffer]:
    """Send the value of ``root`` to all ranks: along a binomial tree, or once to each node."""
    rounds, operation = _rounds_from(root)
    cuts = None
    if ops.placement is not None:
        sharded = ops._selecting_bytes(buffers) > _rounds.SMALL
        grid = grid_of(ops.placement, sharded, root)
        rounds, cuts = grid.broadcast if sharded else grid.small_broadcast, cuts_of(grid, buffers)
    return ops.run_rounds(rounds, buffers, layout.dtypes, None, operation, layout, cuts)


def cuts_of(grid: Grid, buffers: Sequence[Buffer]) -> list[Any]:
    """Return the boundaries of the blocks of each buffer in a node-aware collective."""
    return [grid.cuts(buffer.shape[-1], buffer.itemsize) for buffer in buffers]


@lru_cache(maxsize=1024)
def _rounds_from(root: int) -> tuple[_rounds.Rounds, str]:
    # Unlike a closure, this is cheap to pickle for the simulator.
    return partial(_rounds.binomial_broadcast, root=root), f"broadcast(root={root})"


def barrier(ops: RunsRounds) -> None:
    """Wait until every rank has called this."""
    empty = (np.zeros((*ops.lead, 0), np.uint8),)
    ops.run_rounds(_rounds.dissemination, empty, ("uint8",), None, "barrier")


def allgather(
    ops: RunsRounds, buffers: Sequence[Buffer], layout: Layout, rank: Any
) -> Sequence[Buffer]:
    """Return buffers of shape (*lead, n, elements); ``rank`` is this rank, or the array of all."""
    rounds: _rounds.Rounds = _rounds.pass_around
    row_cuts, rows = np.arange(ops.size + 1), None
    if ops.placement is not None:
        grid = grid_of(ops.placement)
        if ops._selecting_bytes(buffers) > _rounds.SMALL:
            rounds = grid.large_allgather
        else:
            rounds, row_cuts, rows = grid.allgather, grid.row_cuts, grid.rows
    spread = [_spread(b, rank if rows is None else rows[rank], ops.size) for b in buffers]
    cuts = [row_cuts * buffer.shape[-1] for buffer in buffers]
    whole = ops.run_rounds(rounds, spread, layout.dtypes, None, "allgather", layout, cuts)
    whole = [_as_rows(w, ops.size, b.shape[-1]) for w, b in zip(whole, buffers, strict=True)]
    return whole if rows is None else [_take_rows(buffer, rows) for buffer in whole]


def _spread(buffer: Buffer, row: Any, size: int) -> Any:
    """Return a flat buffer of ``size`` rows, in which only ``row`` is filled in."""
    *lead, elements = buffer.shape
    if isinstance(buffer, Phantom):
        return Phantom((*lead, size * elements), buffer.itemsize)
    shape = (*lead, size, elements)
    whole: Any = buffer.empty(shape) if is_on_device(buffer) else empty(shape, buffer.dtype)
    whole[(np.arange(size), row) if lead else int(row)] = buffer
    return whole.reshape(*lead, size * elements)


def _take_rows(buffer: Any, rows: Any) -> Any:
    if is_on_device(buffer):
        taken: Any = [buffer[row] for row in rows.tolist()]
        return stack(taken, taken[0])
    return buffer if isinstance(buffer, Phantom) else buffer.take(rows, axis=-2)


def steps(
    rounds: _rounds.Rounds,
    rank: Any,
    size: int,
    buffers: Sequence[Buffer],
    cuts: Sequence[Any] | None,
) -> Iterator[tuple[_rounds.Round, ...]]:
    """Yield for each round the :class:`Round` of each buffer; partners are the same for all."""
    if cuts is None:
        if type(rank) is int and rounds in _rounds.FEW and size <= _rounds.MOST_RANKS:
            lengths = tuple([buffer.shape[-1] for buffer in buffers])
            return iter(_rounds.cache_rounds(rounds, rank, size, lengths))
        cuts = [_rounds.aligned_blocks(buffer.shape[-1], size) for buffer in buffers]
        if type(rank) is int:  # lists are faster to index
            cuts = [one.tolist() for one in cuts]
    return zip(*(rounds(rank, size, one) for one in cuts), strict=True)


def place(
    data: Buffer, step: _rounds.Round, got: Buffer, dtype: str, op: str | None, first: bool
) -> None:
    """Store a received segment, or combine it with this rank's, the lower rank's on the left.

    The order matters for the maximum of -0.0 and 0.0, and where two NaNs meet.
    """
    if isinstance(data, Phantom) or isinstance(got, Phantom):
        return
    start, stop = int(step.receive[0]), int(step.receive[1])
    if step.reduces and is_on_device(data):
        data[start:stop].add(got)  # other reductions are made on the host
    elif step.reduces and op is not None:
        left, right = (got, data[start:stop]) if first else (data[start:stop], got)
        combine(op, left, right, dtype, data[start:stop])
    else:
        data[start:stop] = got


def left_to_right(values: Sequence[Any], combine: Callable[[Any, Any], Any]) -> Any:
    """Fold values left to right, as a reduce_scatter does."""
    return reduce(combine, values)


def reduce_rows(rows: Sequence[Buffer], op: str, dtype: str) -> Buffer:
    """Return the reduction of all ranks' buffers, in a new one.

    Args:
        rows: One buffer per rank.
        op: "mean", "sum", "max", "min" or "prod".
        dtype: Logical dtype of the buffers, and of the result.
    """
    first = rows[0]
    if is_on_device(first):
        ones, divisor = (1.0,) * len(rows), len(rows) if op == "mean" else 1
        return cast("Buffer", device_arrays().sum(first.empty(), ones, rows, -0.0, divisor))
    dtypes = (dtype,) * len(rows)
    kinds = sum_dtypes(dtypes, op)
    terms = rows if kinds == dtypes else widen_buffers(rows, dtypes)
    total = left_to_right(terms, partial(_combine, op, dtype=kinds[0]))
    if len(rows) == 1:
        (total,) = own((total,))
    if op == "mean":
        total = divide_by_size(total, len(rows), kinds[0])
    return total if kinds == dtypes else narrow_buffers((total,), (dtype,))[0]


def divide_by_size(total: Buffer, size: int, dtype: str) -> Buffer:
    """Return a buffer divided by the number of ranks."""
    return total if isinstance(total, Phantom) else divide(total, size, dtype)


def _as_rows(buffer: Buffer, rows: int, elements: int) -> Buffer:
    if isinstance(buffer, Phantom):
        return Phantom((*buffer.shape[:-1], rows, elements), buffer.itemsize)
    return buffer.reshape(*buffer.shape[:-1], rows, elements)


def _combine(op: str, left: Buffer, right: Buffer, dtype: str) -> Buffer:
    if isinstance(left, Phantom) or isinstance(right, Phantom):
        return left
    return combine(op, left, right, dtype)


def resident_in(op: str) -> Collection[str]:
    """Return the dtypes that a device can reduce by ``op``."""
    return SUMMED if op in ("mean", "sum") else ()


def check_algorithm(algorithm: str) -> None:
    """Raise unless ``algorithm`` names an all-reduce algorithm.

    Raises:
        ArgumentError: Suggests the nearest name.
    """
    if algorithm not in FAMILIES and algorithm not in _rounds.ALLREDUCE:
        raise ArgumentError(
            f"algorithm={algorithm!r} is not an all-reduce algorithm; "
            + nearest(algorithm, [*FAMILIES, *_rounds.ALLREDUCE])
        )


def check_operator(op: str, layout: Layout) -> None:
    """Raise unless ``op`` is a reduction that these dtypes support.

    Raises:
        ArgumentError: ``op`` is unknown.
        ArgumentTypeError: One of the dtypes does not support it.
    """
    if layout.averageable and op in ("mean", "sum"):
        return
    if op not in _OPERATORS:
        raise ArgumentError(f"op={op!r} is not a reduction; {nearest(str(op), _OPERATORS)}")
    if op == "mean":
        layout.require_averageable("op='mean'")
    for dtype in layout.dtypes:
        if dtype.startswith("complex") and op in ("max", "min"):
            raise ArgumentTypeError(f"op={op!r} of {dtype}: complex numbers cannot be ordered")
        if dtype == "bool" and op in ("sum", "prod"):
            raise ArgumentTypeError(
                f"op={op!r} of bool: cast to an integer to count, or use 'max' (any), 'min' (all)"
            )
