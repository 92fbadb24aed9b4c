"""Hierarchical neighbor average: within nodes, then between them.

Only the shards sent between nodes are compressed, because bytes are cheap within a node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from dectool.communicator.arrays._half_precision import (
    narrow_buffers,
    sum_dtypes,
    wide_layout,
    wide_vectors,
    widen_buffers,
)
from dectool.communicator.arrays._layout import share_layout
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Message,
    average,
    join,
    own,
    row_bytes,
    same_layout,
    segment,
)
from dectool.communicator.compressed._encode import encode

if TYPE_CHECKING:
    from dectool.communicator.operations._group import GroupMember
    from dectool.communicator.operations._plans import NeighborPlan
    from dectool.topology import Topology

Coding = tuple[Any, int]
"""A compressor, and the number of the random generator that it draws from."""

HIERARCHICAL = "compressed hierarchical"
"""Name under which compressed calls are counted, and purpose of their random generator."""


def average_nodes(
    ops: GroupMember,
    buffers: Sequence[Buffer],
    layout: Layout,
    topology: Topology,
    coding: Coding | None,
    *,
    keep_mean: bool = False,
) -> Sequence[Buffer]:
    """Reduce one shard, exchange it with the peers on neighboring nodes, and share the result.

    See :func:`mix_across_nodes` for ``keep_mean``.
    """
    node, peers = ops.node, ops.peers
    group, me = node.size, node.rank
    cuts = [[b.size * rank // group for rank in range(group + 1)] for b in buffers]

    def shard(owner: int) -> tuple[Buffer, ...]:
        return tuple(segment(b, c[owner], c[owner + 1]) for b, c in zip(buffers, cuts, strict=True))

    others = [rank for rank in range(group) if rank != me]
    channel = (*node.context, "hierarchical", node.count("hierarchical"))
    mine = Message(shard(me), layout)
    shards = [(rank, Message(own(shard(rank)), layout)) for rank in others]
    likes = [(rank, mine) for rank in others]
    parts = node.wait(node.exchange(shards, likes, (*channel, "scatter"), mine))
    for source, part in zip(others, parts, strict=True):
        same_layout(layout, part.layout, f"local ranks {me} and {source}")
    parts.insert(me, mine)
    mean = reduce_parts(parts, (1.0 / group,) * group, layout)
    across = peers.plan(topology)
    if coding is None:
        message, pending = peers.swap(mean, wide_layout(layout), across, "hierarchical")
        mixed = peers.reduce(message, peers.wait(pending), across)
    else:
        spans = [(c[me], c[me + 1]) for c in cuts]
        block = wide_vectors(share_layout(layout, spans, coding[0].per_tensor))
        mixed = mix_across_nodes(ops, across, mean, block, coding, keep_mean)
    mixed = narrow_buffers(mixed, layout.dtypes)
    sends = [(rank, Message(own(mixed), layout)) for rank in others]
    parts = node.wait(node.exchange(sends, shards, (*channel, "gather"), mine))
    parts.insert(me, Message(mixed, layout))
    return [join([part.buffers[i] for part in parts]) for i in range(len(buffers))]


def mix_across_nodes(
    ops: GroupMember,
    across: NeighborPlan,
    mean: Sequence[Buffer],
    block: Layout,
    coding: Coding,
    keep_mean: bool,
) -> Sequence[Buffer]:
    """Exchange compressed shards between nodes; return their weighted sum.

    Args:
        ops: Operations of this rank.
        across: Plan of the exchange among its peers.
        mean: Its shard of the node's mean.
        block: Layout of the shard.
        coding: Compressor and number of its generator.
        keep_mean: Whether a node weights its own decompressed shard, as its neighbors do, and adds
            the compression error back. Compression then leaves the mean over nodes unchanged.
    """
    compressor, number = coding
    rng = ops.clock.rng(HIERARCHICAL, number)
    coded = encode(mean, block, compressor, rng, (), "hierarchical_neighbor_allreduce")
    ops.clock.spend_on(compressor, "compress", row_bytes(mean))
    peers = ops.peers
    edges = peers.complete(peers.start_coded_gather(coded, across, "hierarchical", mean))
    if not keep_mean:
        return peers.mix(edges, block, across, mean)
    sent = coded.decompress_buffers(mean if compressor.needs_reference else None)
    terms = zip(mean, sent, peers.mix(edges, block, across, sent), block.dtypes, strict=True)
    return [average((1.0, -1.0, 1.0), rows, dtype) for *rows, dtype in terms]


def reduce_parts(
    parts: Sequence[Message], weights: Sequence[float], layout: Layout
) -> tuple[Buffer, ...]:
    """Return the weighted sums of the values of a node's ranks, half precision as float32."""
    rows = [widen_buffers(part.buffers, layout.dtypes) for part in parts]
    return tuple(
        average(weights, [row[index] for row in rows], dtype)
        for index, dtype in enumerate(sum_dtypes(layout.dtypes))
    )
