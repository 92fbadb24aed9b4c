"""Compressed neighbor operations of the stacked backend."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Phantom,
    row_bytes,
    single_layout,
    unpack,
)
from dectool.communicator.compressed._coded import Coded
from dectool.communicator.compressed._encode import check_compressor, encode_rows
from dectool.communicator.operations import Started
from dectool.sim.stacked._requests import Done, take

if TYPE_CHECKING:
    from dectool.compression import Compressor, Payload
    from dectool.sim.stacked._operations import ByRows
    from dectool.sim.stacked._plan import StackedPlan


def start_gather(
    ops: ByRows, coded: Coded, plan: StackedPlan, own: Sequence[Buffer] | None
) -> Started:
    """Return an edge array: one row per edge, with the decompressed payload of its source.

    Args:
        ops: Operations of all ranks.
        coded: Compressed values of all ranks.
        plan: Edges of the exchange.
        own: The ranks' own buffers, which compressors that send a difference need.
    """
    edges = plan.edges
    times = ops.clock.clocks.exchange(edges, _count_bytes(coded.sizes, plan))
    if coded.compressor.needs_reference and own is not None:
        near = [take(buffer, edges.targets) for buffer in own]
        received = coded.rows(edges.sources).decompress_buffers(near)
    else:
        received = tuple(take(buffer, edges.sources) for buffer in coded.decompress_buffers())
    nbytes = row_bytes(coded.decompress_buffers() if own is None else own)
    return _decompressing(ops, plan, nbytes, received, times)


def start_average(ops: ByRows, coded: Coded, plan: StackedPlan) -> Started:
    """Multiply the decompressed payloads by W, without building an edge array."""
    dense = coded.decompress_buffers()
    times = ops.clock.clocks.exchange(plan.edges, _count_bytes(coded.sizes, plan))
    pending, finish = _decompressing(ops, plan, row_bytes(dense), dense, times)

    def mix(results: Sequence[Any]) -> Sequence[Buffer]:
        return [
            buffer if isinstance(buffer, Phantom) else plan.average(buffer, dtype)
            for buffer, dtype in zip(finish(results), coded.layout.dtypes, strict=True)
        ]

    return pending, mix


def average_payload(ops: ByRows, payload: Payload, plan: StackedPlan) -> Any:
    """Do a whole :func:`start_average` if the payload knows its values; else return ``None``."""
    values, leaf = payload._values, payload.leaf
    if values is None or payload.lead != ops.lead or plan.factors is not None or not plan.edges:
        return None
    clocks = ops.clock.clocks
    clocks.reach(clocks.exchange(plan.edges, _count_bytes(payload.sizes, plan)))
    _charge_decompression(ops, plan, row_bytes([values]))
    return unpack([plan.average(values, leaf.dtype)], single_layout(leaf))


def start_scatter(
    ops: ByRows,
    buffers: Sequence[Buffer],
    layout: Layout,
    compressor: Compressor,
    plan: StackedPlan,
) -> Started:
    """Compress edge rows one by one, and reorder them from senders to receivers."""
    operation, edges = "neighbor_alltoall", plan.edges
    ops.check_rows(buffers, len(edges), "edges")
    check_compressor(compressor, operation)
    degrees, rng = edges.out_degrees(ops.size), ops.clock.rng("compression")
    sizes = [np.zeros(0, np.int64)]
    received: list[tuple[Buffer, ...]] = []
    for rank, stop in enumerate(np.cumsum(degrees)):
        rows = range(stop - degrees[rank], stop)
        mine = [take(buffer, rows) for buffer in buffers]
        coded = encode_rows(mine, layout, compressor, rng.of(rank), operation)
        if coded is not None:
            sizes.append(coded.sizes)
            received.append(coded.decompress_buffers())
    ops.clock.spend("compress", degrees * row_bytes(buffers))
    order = edges.from_sources
    times = ops.clock.clocks.exchange(edges, np.concatenate(sizes)[order])
    dense = tuple(_one_below_the_other(each) for each in zip(*received, strict=True)) or buffers
    rows_of_edges = [take(buffer, order) for buffer in dense]
    return _decompressing(ops, plan, row_bytes(buffers), rows_of_edges, times)


def _count_bytes(sizes: Any, plan: StackedPlan) -> Any:
    """Return the size of each edge's message, or one number if they are equal."""
    distinct = set(sizes.tolist())
    return distinct.pop() if len(distinct) == 1 else sizes[plan.edges.sources]


def _charge_decompression(ops: ByRows, plan: StackedPlan, nbytes: int) -> None:
    if ops.clock.clocks.network.codec.decompress < np.inf:
        ops.clock.spend("decompress", np.bincount(plan.edges.targets, minlength=ops.size) * nbytes)


def _decompressing(
    ops: ByRows, plan: StackedPlan, nbytes: int, buffers: Sequence[Buffer], times: Any
) -> Started:
    """Return buffers available at ``times``; each rank then takes time to decompress them."""

    def finish(results: Sequence[Any]) -> Sequence[Buffer]:
        _charge_decompression(ops, plan, nbytes)
        buffers: Sequence[Buffer] = results[0]
        return buffers

    return [Done(buffers, times)], finish


def _one_below_the_other(buffers: Sequence[Buffer]) -> Buffer:
    first = buffers[0]
    if isinstance(first, Phantom):
        return Phantom((sum(b.shape[0] for b in buffers), *first.shape[1:]), first.itemsize)
    return np.concatenate(buffers)  # type: ignore[arg-type]
