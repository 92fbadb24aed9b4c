"""Arrays whose lengths differ between ranks, such as one row per neighbor, stored in one array.

Code that does not know :class:`Ragged` sees a sequence of views, and handles them rank by rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import accumulate
from typing import Any, final

import numpy as np

from dectool._utils._types import Array

LARGEST = 256
"""Mean number of elements per rank above which new large arrays cost more than a call per rank."""


@final
class Lengths:
    """The length of each rank's array, and the indices that follow from them."""

    def __init__(self, each: tuple[int, ...]) -> None:
        self.each = each
        self.is_regular = len({*each}) == 1
        self.counts = np.fromiter(each, np.intp, len(each))
        self.owners = np.arange(len(each)).repeat(self.counts)

    @cached_property
    def parts(self) -> list[slice]:
        """The positions of each rank's items."""
        ends = [0, *accumulate(self.each)]
        return [*map(slice, ends, ends[1:], strict=False)]

    @cached_property
    def groups(self) -> list[tuple[Array, Array]]:
        """For each length k, the m ranks that have it, and the positions (m, k) of their items."""
        each = self.counts
        starts = each.cumsum() - each
        ranks = {k: np.flatnonzero(each == k) for k in {*self.each}}
        return [(members, starts[members, None] + np.arange(k)) for k, members in ranks.items()]

    @cached_property
    def extended(self) -> tuple[Lengths, Array]:
        """The lengths with a further first item, and the order of ``[*first_items, *items]``."""
        owners = np.concatenate([np.arange(len(self.each)), self.owners])
        return find_lengths(tuple(k + 1 for k in self.each)), owners.argsort(kind="stable")


find_lengths = lru_cache(16)(Lengths)


@final
class Ragged:
    """Rank i has the next ``lengths.each[i]`` items of the C-contiguous ``flat``."""

    def __init__(self, flat: Array, lengths: Lengths) -> None:
        self.flat = flat
        self.lengths = lengths

    def __len__(self) -> int:
        return len(self.lengths.each)

    def __getitem__(self, rank: int) -> Array:
        lengths = self.lengths
        return self.flat[lengths.parts[rank] if rank else slice(lengths.each[0])]  # without parts

    def __iter__(self) -> Iterator[Array]:
        return map(self.flat.__getitem__, self.lengths.parts)

    def flatten(self, rows: Any) -> Array | None:
        """Return other values of the ranks as an operand for ``flat``, if they broadcast alike."""
        ndim = self.flat.ndim
        if type(rows) is Ragged:
            return rows.flat if rows.lengths is self.lengths and rows.flat.ndim == ndim else None
        if type(rows) is np.ndarray and rows.flags.c_contiguous:
            if rows.ndim <= ndim or (rows.ndim == ndim + 1 and rows.shape[1] == 1):
                shape = (*[1] * ndim, *rows.shape[1:])[-ndim:]
                return rows.take(self.lengths.owners, 0).reshape(len(self.flat), *shape[1:])
        elif type(rows) is list and {*map(type, rows)} == {np.ndarray} and rows[0].ndim == ndim:
            forms = [(a.shape, a.dtype, a.flags.c_contiguous) for a in rows]
            tail = rows[0].shape[1:]
            if forms == [((k, *tail), rows[0].dtype, True) for k in self.lengths.each]:
                return np.concatenate(rows)
        return None

    def take(self, ranks: Array) -> Array | Ragged:
        """Return copies of the arrays of ascending ranks; one array if they have one length."""
        is_taken = np.zeros(len(self), bool)
        is_taken[ranks] = True
        flat = self.flat[is_taken[self.lengths.owners]]
        counts = self.lengths.counts[ranks]
        if (counts == counts[0]).all():
            return flat.reshape(len(ranks), counts[0], *flat.shape[1:])
        return Ragged(flat, find_lengths((*counts.tolist(),)))

    def prepend(self, rows: Array) -> Ragged:
        """Return the arrays with one of the ``rows`` as the first item of each."""
        lengths, order = self.lengths.extended
        return Ragged(np.concatenate([rows, self.flat]).take(order, 0), lengths)


def reduce_by_length(rule: Callable[..., Any], operands: Sequence[Ragged]) -> Array | None:
    """Call a rule whose results have one shape, once for the ranks of each length."""
    result = None
    for ranks, indices in operands[0].lengths.groups:
        part = rule(*[operand.flat.take(indices, 0) for operand in operands])
        if part is None:
            return None
        if result is None:
            result = np.empty((len(operands[0]), *part.shape[1:]), part.dtype)
        result[ranks] = part
    return result
