"""Compressed all-reduce and broadcast of the stacked backend."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.communicator import generator
from dectool.communicator.arrays._arrays import Buffer, Phantom
from dectool.communicator.arrays._packing import Layout, join, row, row_bytes
from dectool.communicator.compressed._encode import encode, template
from dectool.communicator.operations._coded_collectives import (
    ALLREDUCE,
    BROADCAST,
    block_bytes,
    compress_blocks,
    reduce_block,
    unsharded,
)
from dectool.communicator.operations._types import Shard
from dectool.sim._random import StackedGenerator
from dectool.sim.stacked._clocks import MessageEdges, connect_all_pairs
from dectool.sim.stacked._requests import repeat_for_ranks, take

if TYPE_CHECKING:
    from dectool.compression import Compressor
    from dectool.sim.stacked._operations import ByRows


def allreduce(
    ops: ByRows,
    buffers: Sequence[Buffer],
    layout: Layout,
    op: str,
    compressor: Compressor,
    number: int,
) -> Sequence[Buffer]:
    """Run both phases for all ranks; see :meth:`dectool.Communicator.allreduce`."""
    rng = StackedGenerator(ops.clock.seed, ops.size, ALLREDUCE, number)
    shard = unsharded(buffers, ops.size)
    return for_all(_allreduce(ops, buffers, layout, shard, op, compressor, rng), ops.size)


def allreduce_shards(
    ops: ByRows,
    data: Sequence[Buffer],
    layout: Layout,
    shards: Sequence[Shard],
    op: str,
    compressor: Compressor,
    number: int,
) -> None:
    """Replace each shard, in the rows of its ranks, by its compressed all-reduce."""
    rng = StackedGenerator(ops.clock.seed, ops.size, ALLREDUCE, number)
    for shard in shards:
        rows = [take(buffer, shard.ranks) for buffer in data]
        results = _allreduce(ops, rows, layout, shard, op, compressor, rng.only(shard.ranks))
        for buffer, cut, result in zip(data, shard.cuts, results, strict=True):
            if not isinstance(buffer, Phantom):
                buffer[shard.ranks, cut[0] : cut[-1]] = result


def _allreduce(
    ops: ByRows,
    buffers: Sequence[Buffer],
    layout: Layout,
    shard: Shard,
    op: str,
    compressor: Compressor,
    rng: StackedGenerator,
) -> list[Buffer]:
    """Return the reduced shard, given the rows and generators of its ranks."""
    ranks, clocks = np.asarray(shard.ranks), ops.clock.clocks
    size = len(ranks)

    def spend(what: str, nbytes: Any) -> None:
        by_rank = np.zeros(ops.size, np.int64)
        by_rank[ranks] = nbytes
        ops.clock.spend(what, by_rank)

    parts = compress_blocks(buffers, layout, compressor, rng, shard.cuts, (size,))
    own_bytes = block_bytes(buffers, shard.cuts)
    spend("compress", own_bytes.sum())
    pairs = connect_all_pairs(size)
    edges = MessageEdges(ranks[pairs.sources], ranks[pairs.targets])
    bytes_of = np.stack([part.sizes for part in parts], axis=1)
    clocks.reach(clocks.exchange(edges, bytes_of[pairs.sources, pairs.targets]))
    spend("decompress", (size - 1) * own_bytes)
    spend("compress", own_bytes)
    blocks, sent = [], np.empty(size, np.int64)
    for k, part in enumerate(parts):
        rows = part.decompress_buffers()
        terms = [tuple(row(buffer, source) for buffer in rows) for source in range(size)]
        reduced = reduce_block(terms, part.layout, op, size)
        block = encode(reduced, part.layout, compressor, rng.of(k), (), "allreduce")
        sent[k] = block.nbytes
        blocks.append(block.decompress_buffers())
    clocks.reach(clocks.exchange(edges, sent[pairs.sources]))
    spend("decompress", own_bytes.sum() - own_bytes)
    return [join(pieces) for pieces in zip(*blocks, strict=True)]


def broadcast(
    ops: ByRows,
    buffers: Sequence[Buffer],
    layout: Layout,
    root: int,
    compressor: Compressor,
    number: int,
) -> Sequence[Buffer]:
    """Return the decompressed payload of ``root`` for every rank."""
    rows = [row(buffer, root) for buffer in buffers]
    template(rows, layout, compressor, "broadcast")
    rng = generator(ops.clock.seed, root, BROADCAST, number)
    coded = encode(rows, layout, compressor, rng, (), "broadcast")
    at_root = np.arange(ops.size) == root
    ops.clock.spend("compress", at_root * row_bytes(buffers))
    ops.broadcast(for_all(coded.wire, ops.size), coded.wire_layout, root)
    ops.clock.spend("decompress", ~at_root * row_bytes(buffers))
    return for_all(coded.decompress_buffers(), ops.size)


def for_all(buffers: Sequence[Buffer], size: int) -> tuple[Buffer, ...]:
    """Repeat one rank's buffers for every rank."""
    return tuple(repeat_for_ranks(buffer, size) for buffer in buffers)
