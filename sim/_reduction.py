"""The values of a collective that gives all simulated ranks the same result, computed once.

The ranks send messages without data, which take the time of the real ones. No rank ends such a
collective before all have begun it, so the first one to end has all operands. It sums them in the
order of the rounds, as the stacked backend does, and the others copy its result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, final

import numpy as np

from dectool.communicator.arrays._devices import OnDevice, is_on_device, of_host
from dectool.communicator.arrays._packing import Buffer, room
from dectool.communicator.operations._rounds import Rounds
from dectool.sim.stacked._sum_trees import compute_rounds, find_trees

_TILE_BYTES = 1 << 27
"""Size of the operands that a GPU reduces at a time, which bounds the extra memory [byte]."""


@final
class Reduction:
    """The buffers of the ranks in one all-reduce or all-gather.

    Args:
        size: Number of ranks.
        like: The flat buffers of one rank, whose device computes the result.
    """

    def __init__(self, size: int, like: Sequence[Buffer]) -> None:
        self._form = _describe(like)
        self._rows: Sequence[Any] = [room(buffer, (size, *buffer.shape)) for buffer in like]
        self._missing = size
        self._totals: Sequence[Any] | None = None

    def add(self, rank: int, buffers: Sequence[Buffer]) -> None:
        """Copy a rank's buffers, unless they differ in size, which its messages then report."""
        if _describe(buffers) == self._form:
            for rows, buffer in zip(self._rows, buffers, strict=True):
                rows[rank] = buffer if is_on_device(rows) else of_host(buffer)
            self._missing -= 1

    def read(
        self,
        rounds: Rounds,
        like: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        cuts: Sequence[Any] | None,
    ) -> Sequence[Buffer]:
        """Return the result of the rounds in new buffers, on the device of a rank's own."""
        if self._totals is None:
            assert not self._missing
            parts = zip(self._rows, cuts or [None] * len(dtypes), dtypes, strict=True)
            self._totals = [_reduce(rounds, rows, cut, op, dtype) for rows, cut, dtype in parts]
            self._rows = ()
        return [*map(_copy_like, like, self._totals, strict=True)]


def _describe(buffers: Sequence[Buffer]) -> list[tuple[Any, ...]]:
    return [(buffer.shape, buffer.itemsize) for buffer in buffers]


def _copy_like(like: Buffer, total: Any) -> Buffer:
    made = room(like, like.shape)
    made[...] = total if is_on_device(like) else of_host(total)
    return made


def _reduce(rounds: Rounds, rows: Any, cuts: Any, op: str | None, dtype: str) -> Any:
    """Return the result (elements,) of the rounds on the ranks' buffers (n, elements)."""
    if not rows.size:
        return rows[0]
    if is_on_device(rows):
        return _sum_on_device(rounds, rows, cuts)
    return compute_rounds(rounds, len(rows), rows, cuts, op, dtype)[0]


def _sum_on_device(rounds: Rounds, rows: OnDevice, cuts: Any) -> OnDevice:
    """Do :func:`_reduce` for a sum on a GPU, with a few launches per round for all ranks."""
    from dectool._device_arrays._host_views import copy_to_device  # it imports PyTorch

    def upload(index: Any) -> Any:
        return copy_to_device(np.asarray(index, np.int64), rows.flat.device)

    def wrap(tensor: Any) -> OnDevice:
        return OnDevice(tensor.view(-1), rows.dtype, rows.package)

    size, length = rows.shape
    total = rows.empty((length,))
    for tree in find_trees(rounds, size, length, cuts):
        firsts = upload(tree.ranks.astype(np.int64) * length + tree.columns)
        levels = [(left if type(left) is slice else upload(left), r) for left, r in tree.levels]
        tile = max(1, _TILE_BYTES // (len(tree.ranks) * rows.itemsize))
        for first in range(0, tree.width, tile):
            width = min(tile, tree.width - first)
            slots = rows.flat.view(-1)[first:].unfold(0, width, 1).index_select(0, firsts)
            for left, right in levels:
                sums = slots[left]
                wrap(sums).add(wrap(slots[right]))
                if type(left) is not slice:
                    slots[left] = sums
            for start, slot in zip(tree.starts.tolist(), tree.results[0].tolist(), strict=True):
                total[start + first : start + first + width] = wrap(slots[slot])
    return total
