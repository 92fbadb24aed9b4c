"""The arithmetic of a collective without its messages, with the bits that the messages give.

The rounds cut a buffer into blocks. They are followed once with numbers in place of data: block b
of rank r starts in *slot* ``r * blocks + b``. A partial result is an operand of only one larger
one, so it can take the slot of its left operand.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import as_strided

from dectool._kernels import combine
from dectool._utils._types import Ints
from dectool.communicator.arrays._packing import Phantom
from dectool.communicator.operations._rounds import Rounds
from dectool.sim.stacked._rounds import all_traffic

_KEPT_BYTES = 1 << 26
"""Size of all cached trees [byte]; a ring of n ranks takes about 12 n²."""
_TILE_BYTES = 1 << 22
"""Size of the operands that are reduced at a time, so that they stay in the CPU's cache [byte]."""
_SHORTEST_TILE = 128
"""Elements of a slot below which indexing costs more than the cache saves."""


class _Tree(NamedTuple):
    """The reductions of all blocks of one width; most operands are consecutive slots.

    Attributes:
        width: Elements of a block.
        starts: First element of each block, shape (blocks,).
        ranks: Rank from which each slot is filled, shape (slots,).
        columns: First element from which each slot is filled, shape (slots,).
        levels: The slots of the left and of the right operands, for each round that reduces.
        results: Slots of the result, shape (n, blocks), or (1, blocks) if all ranks have the same.
    """

    width: int
    starts: Ints
    ranks: Any
    columns: Any
    levels: list[tuple[Any, slice]]
    results: Any


_cache: dict[tuple[Any, ...], tuple[list[_Tree], int]] = {}


def compute_rounds(
    rounds: Rounds, size: int, data: Any, cuts: Ints | None, op: Any, dtype: str
) -> Any:
    """Return a new array with what the rounds leave each rank; one row if that is equal for all.

    Args:
        rounds: The collective.
        size: Number of ranks.
        data: Not empty, shape (runs * size, elements); each run has its own result.
        cuts: Boundaries of the blocks, or ``None`` for the default.
        op: The reduction, if a round has one.
        dtype: Logical dtype of ``data``.
    """
    trees = find_trees(rounds, size, data.shape[1], cuts)
    runs, rows = len(data) // size, len(trees[0].results)
    result = data[: runs * rows].copy()  # a device has no np.empty_like
    for whole, starts, ranks, columns, levels, results in trees:
        tile = max(_SHORTEST_TILE, _TILE_BYTES // (runs * len(ranks) * data.itemsize))
        for first in range(0, whole, tile):
            width = min(tile, whole - first)
            array, index = _locate(data, runs, ranks, columns, first, width)
            slots = array[index]
            for left, right in levels:
                total = slots[left]
                slots[left] = combine(op, total, slots[right], dtype, total)
            array, index = _locate(result, runs, np.arange(rows)[:, None], starts, first, width)
            array[index] = slots[results]
    return result


def _locate(data: Any, runs: int, ranks: Any, columns: Any, first: int, width: int) -> Any:
    """Return an array and an index that select ranges, shape (*ranks.shape, runs, width)."""
    size, length = len(data) // runs, data.shape[1]
    if type(data) is not np.ndarray:
        rows = ranks[..., None, None] + size * np.arange(runs)[:, None]
        return data, (rows, columns[..., None, None] + np.arange(first, first + width))
    if width == length:
        return data.reshape(runs, size, length).swapaxes(0, 1), ranks
    down, right = data.strides
    shape = size, length - first - width + 1, runs, width
    return as_strided(data[:, first:], shape, (down, right, size * down, right)), (ranks, columns)


def find_trees(rounds: Rounds, size: int, length: int, cuts: Ints | None) -> list[_Tree]:
    """Return :func:`_trace`, cached."""
    key = rounds, size, length, None if cuts is None else cuts.tobytes()
    if known := _cache.get(key):
        return known[0]
    trees = _trace(rounds, size, length, cuts)
    # An array or a level has a few hundred bytes besides its entries.
    nbytes = sum(12 * len(t.ranks) + t.results.nbytes + 400 * (len(t.levels) + 4) for t in trees)
    if nbytes <= _KEPT_BYTES:
        if nbytes + sum(kept for _, kept in [*_cache.values()]) > _KEPT_BYTES:
            _cache.clear()
        _cache[key] = trees, nbytes
    return trees


def _trace(rounds: Rounds, size: int, length: int, cuts: Ints | None) -> list[_Tree]:
    """Follow the slots through the rounds; return a tree for each width of a block."""
    arguments = rounds, size, [Phantom((size, length), 1)], None if cuts is None else [cuts]
    is_edge = np.zeros(length + 1, bool)
    is_edge[[0, length]] = True
    for _, _, _, (part,) in all_traffic(*arguments):
        is_edge[part.low] = is_edge[part.high] = True
    edges = np.flatnonzero(is_edge)
    slots = np.arange(size * (len(edges) - 1)).reshape(size, -1)
    levels = []
    for senders, receivers, _, (part,) in all_traffic(*arguments):
        low, high = edges.searchsorted(part.low), edges.searchsorted(part.high)
        message = np.arange(len(low)).repeat(high - low)
        block = np.arange(len(message)) + (high - (high - low).cumsum())[message]
        source, target = senders[message], receivers[message]
        sent = slots[source, block]
        if part.reduces:
            # The lower rank's operand is on the left, as in the backends with messages.
            mine = slots[target, block]
            sent, right = np.where(source < target, (sent, mine), (mine, sent))
            left, once = np.unique(sent, return_index=True)  # two partners form the same sum
            levels.append((left, right[once]))
        slots[target, block] = sent
    results = slots[:1] if (slots == slots[0]).all() else slots
    return [_arrange(levels, results, edges, size, width) for width in {*np.diff(edges).tolist()}]


def _arrange(
    levels: list[tuple[Ints, Ints]], results: Ints, edges: Ints, size: int, width: int
) -> _Tree:
    """Renumber the slots of one width: results, then the right operands from the last round on."""
    blocks = np.diff(edges) == width
    is_chosen = np.tile(blocks, size)
    remains = is_chosen.copy()
    for _, right in levels:
        remains[right] = False
    order, places = [np.flatnonzero(remains)], remains.cumsum() - 1
    arranged, stop = [], len(order[0])
    for left, right in reversed(levels):
        chosen = np.flatnonzero(is_chosen[left])
        chosen = chosen[places[left[chosen]].argsort()]
        start, stop, targets = stop, stop + len(chosen), places[left[chosen]].astype(np.int32)
        order.append(right[chosen])
        places[order[-1]] = np.arange(start, stop)
        is_range = targets.max(initial=-1) < len(targets)
        arranged.append((slice(len(targets)) if is_range else targets, slice(start, stop)))
    ranks, block = np.divmod(np.concatenate(order), len(blocks))
    ranks, columns = ranks.astype(np.int32), edges.astype(np.min_scalar_type(edges[-1]))[block]
    ends = places[results[:, blocks]]
    return _Tree(width, edges[:-1][blocks], ranks, columns, arranged[::-1], ends)
