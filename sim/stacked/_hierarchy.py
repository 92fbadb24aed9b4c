"""Hierarchical neighbor average of the stacked backend: within nodes, then between them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import scipy.sparse as sp

from dectool.communicator.arrays._arrays import Buffer, Phantom, columns
from dectool.communicator.arrays._half_precision import (
    narrow_buffers,
    sum_dtypes,
    wide_vectors,
    widen_buffers,
)
from dectool.communicator.arrays._layout import Layout, share_layout
from dectool.communicator.arrays._packing import join, row_bytes
from dectool.communicator.compressed._encode import encode
from dectool.communicator.operations._coded_collectives import block_bytes
from dectool.communicator.operations._hierarchical import HIERARCHICAL, Coding
from dectool.communicator.operations._rounds import blocks
from dectool.sim._random import StackedGenerator
from dectool.sim.stacked._clocks import MessageEdges, connect_all_pairs
from dectool.sim.stacked._on_device import multiply
from dectool.sim.stacked._plan import StackedPlan
from dectool.sim.stacked._requests import take
from dectool.topology import Topology

if TYPE_CHECKING:
    from dectool.sim.stacked._operations import ByRows


def average_nodes(
    ops: ByRows,
    buffers: Sequence[Buffer],
    layout: Layout,
    topology: Topology,
    coding: Coding | None,
) -> Sequence[Buffer]:
    """Average the rows of each node, mix the means, and return each rank its node's result."""
    group, clocks = ops.local_size, ops.clock.clocks
    nodes = ops.size // group
    cuts = [blocks(buffer.shape[-1], group) for buffer in buffers]
    shards = block_bytes(buffers, cuts)
    within = connect_all_pairs(group, nodes)
    clocks.reach(clocks.exchange(within, shards[within.targets % group]))
    plan = StackedPlan(topology.W)
    dtypes = sum_dtypes(layout.dtypes)
    means = tuple(
        _means(buffer, dtype, group)
        for buffer, dtype in zip(widen_buffers(buffers, layout.dtypes), dtypes, strict=True)
    )
    if coding is None:
        across, sums = _between_nodes(plan.edges, group), block_bytes(means, cuts)
        clocks.reach(clocks.exchange(across, sums[across.sources % group]))
        mixed = [
            mean if isinstance(mean, Phantom) else plan.average(mean, dtype)
            for mean, dtype in zip(means, dtypes, strict=True)
        ]
    else:
        mixed = _mix_compressed(ops, means, layout, plan, cuts, coding)
    clocks.reach(clocks.exchange(within, shards[within.sources % group]))
    return [
        Phantom((ops.size, mean.shape[-1]), mean.itemsize)
        if isinstance(mean, Phantom)
        else np.repeat(mean, group, axis=0)
        for mean in narrow_buffers(mixed, layout.dtypes)
    ]


def _means(buffer: Buffer, dtype: str, group: int) -> Buffer:
    """Return the mean of each node's rows, shape (nodes, elements)."""
    size = buffer.shape[0]
    nodes = size // group
    if isinstance(buffer, Phantom):
        return Phantom((nodes, buffer.shape[-1]), buffer.itemsize)
    weights, starts = np.full(size, 1.0 / group), np.arange(nodes + 1) * group
    matrix = sp.csr_array((weights, np.arange(size), starts), (nodes, size))
    return multiply(matrix, buffer, dtype)


def _mix_compressed(
    ops: ByRows,
    means: tuple[Buffer, ...],
    layout: Layout,
    plan: StackedPlan,
    cuts: list[Any],
    coding: Coding,
) -> list[Buffer]:
    """Compress each shard of each node's mean, exchange the payloads between nodes, and mix."""
    compressor, number = coding
    group, edges = ops.local_size, plan.edges
    nodes = ops.size // group
    rng = StackedGenerator(ops.clock.seed, ops.size, HIERARCHICAL, number)
    received: list[tuple[Buffer, ...]] = []
    sizes, shares = np.zeros(ops.size, np.int64), np.zeros(ops.size, np.int64)
    for local in range(group):
        ranks = np.arange(nodes) * group + local
        spans = [(int(cut[local]), int(cut[local + 1])) for cut in cuts]
        mine = [columns(mean, *span) for mean, span in zip(means, spans, strict=True)]
        block = wide_vectors(share_layout(layout, spans, compressor.per_tensor))
        who = "hierarchical_neighbor_allreduce"
        coded = encode(mine, block, compressor, rng.only(ranks), (nodes,), who)
        sizes[ranks], shares[ranks] = coded.sizes, row_bytes(mine)
        if compressor.needs_reference and len(edges):
            near = [take(buffer, edges.targets) for buffer in mine]
            received.append(coded.rows(edges.sources).decompress_buffers(near))
        else:
            own = mine if compressor.needs_reference else coded.decompress_buffers()
            received.append(tuple(take(buffer, edges.sources) for buffer in own))
    ops.clock.spend("compress", shares)
    across, clocks = _between_nodes(edges, group), ops.clock.clocks
    clocks.reach(clocks.exchange(across, sizes[across.sources]))
    ops.clock.spend("decompress", np.bincount(across.targets, minlength=ops.size) * shares)
    mixed: list[Buffer] = []
    for mean, pieces, dtype in zip(
        means, zip(*received, strict=True), sum_dtypes(layout.dtypes), strict=True
    ):
        whole = join(pieces)
        if isinstance(mean, Phantom) or isinstance(whole, Phantom):
            mixed.append(mean)
        else:
            mixed.append(plan.mix(whole, mean, dtype))
    return mixed


def _between_nodes(edges: MessageEdges, group: int) -> MessageEdges:
    """Return the rank-to-rank messages for given node-to-node messages, one per local rank."""
    local = np.arange(group)
    return MessageEdges(
        (edges.sources[:, None] * group + local).ravel(),
        (edges.targets[:, None] * group + local).ravel(),
    )
