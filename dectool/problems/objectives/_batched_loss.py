"""A user's NumPy loss or gradient, evaluated for many ranks in one call."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import GRAPH_BREAKS, NotVectorized
from dectool._batched._pure import CONSTANTS, PureCopy
from dectool._batched._values import RANKS, RUNNING_RANK, Batched, combine, stacked
from dectool.problems._arrays import FloatArray, IndexArray
from dectool.problems._overrides import checked_result

FEWEST_RANKS = 4
"""Number of ranks from which a batched call is faster than the loop."""
_LARGEST_LEAF = 1 << 17
"""Size [byte] of one rank's array up to which copying it is faster than a call."""
LARGEST_STACK = 1 << 20
"""Size [byte] of the arrays of one call, which then stay in the processor's cache."""
MOST_ELEMENTS = 1 << 27
"""Number of elements of the largest temporary that a batched call should create."""


@final
class Column:
    """The same leaf of every rank's shard."""

    def __init__(self, leaves: Sequence[Any]) -> None:
        self._leaves = leaves
        kinds = {*map(type, leaves)}
        self._is_constant = len(kinds) == 1 and isinstance(leaves[0], CONSTANTS)
        self._has_equal_rows = False
        self._span = 0  # [byte] from a leaf's first element to its end; 0 if the layouts differ
        self._row_bytes = self._total_bytes = 0
        first = leaves[0]
        if kinds == {np.ndarray} and first.ndim and first.size and first.dtype.kind in "biufc":
            self._has_equal_rows = len({(leaf.dtype, leaf.shape[1:]) for leaf in leaves}) == 1
            self._row_bytes = first[0].nbytes
            self._total_bytes = sum(leaf.nbytes for leaf in leaves)
            layouts = {(leaf.dtype, leaf.shape, leaf.strides) for leaf in leaves}
            if len(layouts) == 1 and min(first.strides) >= 0:
                last = np.subtract(first.shape, 1) @ first.strides
                self._span = int(last) + first.itemsize

    def count_bytes(self, samples: int | None) -> int:
        """Return the size of one rank's part of :meth:`stack`, for a minibatch or for the leaf."""
        return self._span if samples is None else samples * self._row_bytes

    def stack(self, ranks: IndexArray, chosen: IndexArray | None) -> Any:
        """Return the leaves of k ranks, or their samples (k, b), as a read-only batched value.

        The copy is not kept, since the user may modify the data between two calls. The result is
        ``NotImplemented`` if the leaves are unequal or large.
        """
        if self._is_constant:
            return combine([self._leaves[rank] for rank in ranks.tolist()])
        first = self._leaves[ranks[0]]
        span = self._span
        if chosen is not None and self._has_equal_rows:
            first = first[chosen[0]]
            span = first.nbytes if first.flags.c_contiguous else 0
        if not 0 < span <= _LARGEST_LEAF:
            return NotImplemented
        has_repeats = len(ranks) > 2 * len(self._leaves) and self._total_bytes <= LARGEST_STACK
        if first.flags.c_contiguous and has_repeats:
            rows = self._gather(ranks, chosen)
        elif first.flags.c_contiguous:
            rows = np.array(self._list_leaves(ranks, chosen))
        else:  # the strides decide how NumPy sums and multiplies
            memory = np.empty(len(ranks) * span, np.uint8)
            shape, strides = (len(ranks), *first.shape), (span, *first.strides)
            rows = np.ndarray(shape, first.dtype, memory, strides=strides)
            rows[...] = self._list_leaves(ranks, chosen)
        rows.flags.writeable = False
        return Batched(rows)

    def _list_leaves(self, ranks: IndexArray, chosen: IndexArray | None) -> list[Any]:
        leaves = [self._leaves[rank] for rank in ranks.tolist()]
        if chosen is None:
            return leaves
        return [leaf[samples] for leaf, samples in zip(leaves, chosen, strict=True)]

    def _gather(self, ranks: IndexArray, chosen: IndexArray | None) -> Any:
        """Return the array of :meth:`_list_leaves`, from one copy of each leaf."""
        if chosen is None:
            return np.array(self._leaves).take(ranks, 0)
        starts = np.cumsum([0, *map(len, self._leaves)])
        return np.concatenate(self._leaves).take(starts[ranks, None] + chosen, 0)


@final
class BatchedFunction:
    """A function of a point and a shard, which is batched until that fails once.

    Args:
        function: The user's function.
        shape: Shape of a point.
        result: Shape of a result. In place of a scalar, the function may return one per sample.
    """

    def __init__(self, function: Any, shape: tuple[int, ...], result: tuple[int, ...]) -> None:
        self._function = function
        self._shape = shape
        self._result = result
        self._copy = PureCopy(function)
        self._checked: set[Any] = set()
        self._has_failed = False

    @property
    def is_usable(self) -> bool:
        """Whether it is free of side effects, and no batched call has failed."""
        if not (self._has_failed or self._copy.is_current):
            self._copy = PureCopy(self._function)
        return not self._has_failed and self._copy.function is not None

    @property
    def is_constant(self) -> bool:
        """Whether it is usable, and its result depends only on its arguments."""
        return self.is_usable and self._copy.is_constant

    def evaluate(
        self,
        X: FloatArray,
        stack: Callable[[IndexArray], Sequence[Any] | None],
        height: int,
        samples: int | None,
        loop: Callable[[FloatArray], FloatArray],
    ) -> FloatArray:
        """Return ``loop(X)``, which is called once for each dtype and number of samples.

        Args:
            X: The points of k ranks, (k, batch, dim).
            stack: Returns the arguments after x for some of the k, or ``None`` if it cannot.
            height: The most rows of a call.
            samples: Size of the minibatches, if any.
            loop: Calls the function for each point.
        """
        results = self._call_in_parts(X, stack, height)
        if results is not None and (X.dtype, samples) not in self._checked:
            self._has_failed = loop(X[:, -1:]).tobytes() != results[:, -1:].tobytes()
            if X[:, -1].any():  # the usual start, zero, hides differences in rounding
                self._checked.add((X.dtype, samples))
        return loop(X) if results is None or self._has_failed else results

    def _call_in_parts(
        self, X: FloatArray, stack: Callable[[IndexArray], Sequence[Any] | None], height: int
    ) -> FloatArray | None:
        """Do :meth:`call` with about ``height`` rows; several points of a rank become rows too."""
        k, points, dim = X.shape
        calls = -(-points // max(height // k, 1))
        copies = -(-points // calls)
        if copies > 1:
            X = X[:, np.arange(copies * calls) % points].reshape(k * copies, calls, dim)
        owners = np.arange(k).repeat(copies)
        parts = []
        for low in range(0, len(X), height):
            arguments = stack(owners[low : low + height])
            if arguments is None or (part := self.call(X[low : low + height], arguments)) is None:
                return None
            parts.append(part)
        results = np.concatenate(parts) if len(parts) > 1 else parts[0]
        return np.ascontiguousarray(results.reshape(k, -1, *results.shape[2:])[:, :points])

    def call(self, X: FloatArray, arguments: Sequence[Any]) -> FloatArray | None:
        """Return the flattened results at X (k, batch, dim); ``None`` if the ranks need a loop."""
        results = np.empty(X.shape if self._result else X.shape[:2], X.dtype)
        # A batched step may be running, which a failure here must not stop.
        graph_breaks: list[NotVectorized] = []
        try:
            with RANKS.set(len(X)), GRAPH_BREAKS.set(graph_breaks), RUNNING_RANK.set(None):
                for point in range(X.shape[1]):
                    x = Batched(X[:, point].copy().reshape(len(X), *self._shape))
                    rows = self._check_result(self._copy.function(x, *arguments))
                    results[:, point] = rows.reshape(len(X), *results.shape[2:])
            if graph_breaks:  # NumPy has caught it
                raise graph_breaks[0]
        except NotVectorized, Exception:  # the loop raises a true error again
            self._has_failed = True
            return None
        return results

    def _check_result(self, result: Any) -> Any:
        rows = np.asarray(result._rows) if type(result) is Batched else stacked(result)
        if not self._result and rows.ndim == 2:
            rows = stacked(np.mean(result))
        checked_result("function", rows[0], self._result)
        return rows
