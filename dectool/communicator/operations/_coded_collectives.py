"""All-reduce and broadcast of compressed values, by messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeGuard, cast

import numpy as np

from dectool._device_arrays._placement import current_device, is_device_array
from dectool.communicator.arrays._arrays import Phantom
from dectool.communicator.arrays._devices import (
    MeanSpec,
    device_arrays,
    is_on_device,
    resident_with,
)
from dectool.communicator.arrays._half_precision import narrow_buffers, sum_dtypes, widen_buffers
from dectool.communicator.arrays._joined import find_joined
from dectool.communicator.arrays._layout import share_layout
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Message,
    Scratch,
    average,
    divide,
    join,
    own,
    row_bytes,
    same_layout,
    scale,
)
from dectool.communicator.compressed import _casts
from dectool.communicator.compressed._coded import Coded
from dectool.communicator.compressed._encode import check_compressor, encode, template
from dectool.communicator.operations import _rounds
from dectool.communicator.operations._block_exchange import RankExchange
from dectool.communicator.operations._collectives import cuts_of
from dectool.communicator.operations._node_rounds import ALIGNMENT, grid_of
from dectool.communicator.operations._types import Shard

if TYPE_CHECKING:
    from dectool.communicator.operations._group import GroupMember
    from dectool.communicator.operations._operations import Operations
    from dectool.compression import Cast, Compressor


ALLREDUCE, BROADCAST = "compressed allreduce", "compressed broadcast"
"""Names under which calls are counted, and purposes of the compressors' random generators."""


def unsharded(buffers: Sequence[Buffer], size: int) -> Shard:
    """Return the shard of all elements and all ranks."""
    return Shard(range(size), [_rounds.blocks(buffer.shape[-1], size) for buffer in buffers])


def compressed_allreduce(
    ops: Operations,
    buffers: Sequence[Buffer],
    layout: Layout,
    op: str,
    algorithm: str,
    compressor: Compressor,
    calls: tuple[int, int],
) -> Sequence[Buffer]:
    """All-reduce on any backend; if it is node-aware, only data between nodes are compressed."""
    is_flat = ops.placement is None or algorithm == "flat"
    if find_joined(buffers) is not None and not (
        is_flat and _casts.applies(buffers, layout, compressor)
    ):
        buffers = Scratch(own(buffers))
    if algorithm == "auto" and _is_cast(compressor, layout) and _may_use_nccl(ops, buffers):
        return _allreduce_in_half(ops, buffers, layout, op, compressor.dtype)
    if is_flat:
        return ops.coded_allreduce(buffers, layout, op, compressor, calls)
    check_compressor(compressor, "allreduce")
    return between_nodes(
        ops,
        buffers,
        layout,
        op,
        lambda data, shards: ops.coded_allreduce_shards(
            data, layout, shards, op, compressor, calls
        ),
    )


def _may_use_nccl(ops: Operations, buffers: Sequence[Buffer]) -> bool:
    """Return whether to use NCCL's collectives, which changes the error of the compression.

    The step of an algorithm must give the CPU's result, up to rounding.
    """
    return current_device.get() is None and ops.has_native_collectives(buffers)


def _is_cast(compressor: Compressor, layout: Layout) -> TypeGuard[Cast]:
    from dectool.compression import Cast

    return type(compressor) is Cast and set(layout.dtypes) <= {"float32", compressor.dtype}


def _allreduce_in_half(
    ops: Operations, buffers: Sequence[Any], layout: Layout, op: str, half: str
) -> Sequence[Buffer]:
    """Let NCCL sum in half precision, in one call, as the hooks of PyTorch's DDP do."""
    out: Sequence[Any] = buffers if type(buffers) is Scratch else [x.empty() for x in buffers]
    terms = [x.copy() if x.dtype == half else x.astype(half) for x in buffers]
    for into, total in zip(out, ops.allreduce(Scratch(terms), layout, op, "auto"), strict=True):
        if into.dtype == half:
            into[...] = total
        else:
            device_arrays().convert(into, cast("Any", total))
    return out


def between_nodes(
    ops: Operations,
    buffers: Sequence[Buffer],
    layout: Layout,
    op: str,
    reduce: Callable[[Sequence[Buffer], Sequence[Shard]], None],
) -> Sequence[Buffer]:
    """Reduce within each node, let ``reduce`` replace the shards in place, and gather them."""
    assert ops.placement is not None
    if _may_use_nccl(ops, buffers) and len(set(map(len, ops.placement.members))) == 1:
        return _between_nodes_with_nccl(ops, buffers, layout, op, reduce)
    grid = grid_of(ops.placement)
    cuts, dtypes = cuts_of(grid, buffers), sum_dtypes(layout.dtypes)
    name = f"allreduce({op}, compressed, within nodes)"
    wide = buffers if dtypes == layout.dtypes else widen_buffers(buffers, layout.dtypes)
    sums = ops.run_rounds(grid.reduce_in_nodes, wide, dtypes, "sum", name, layout, cuts)
    if op == "mean":
        sums = [_node_mean(s, ops.size, grid.nodes, d) for s, d in zip(sums, dtypes, strict=True)]
    data = Scratch(narrow_buffers(sums, layout.dtypes))
    reduce(data, [Shard(ranks, [cut[blocks] for cut in cuts]) for ranks, blocks in grid.shards])
    return ops.run_rounds(grid.gather_in_nodes, data, layout.dtypes, None, name, layout, cuts)


def _between_nodes_with_nccl(
    ops: Any,
    buffers: Sequence[Any],
    layout: Layout,
    op: str,
    reduce: Callable[[Sequence[Buffer], Sequence[Shard]], None],
) -> Sequence[Buffer]:
    """All-reduce GPU buffers in three phases, on nodes with equal numbers of ranks.

    NCCL's reduce-scatter gives each rank of a node one shard of the node's sum or mean. ``reduce``
    then all-reduces each shard in place, among the ranks with the same local rank on all nodes.
    Finally, NCCL's all-gather gives each rank the shards of its node.
    """
    nodes = ops.placement.members
    local_node = next(ranks for ranks in nodes if ops.rank in ranks)
    local_size = len(local_node)
    local_rank = local_node.index(ops.rank)
    shards = []
    results = []
    cuts = []
    for x in buffers:
        unit = ALIGNMENT // x.itemsize
        width = -(-x.size // (local_size * unit)) * unit  # NCCL needs shards of one size
        is_reusable = type(buffers) is Scratch and local_size * width == x.size
        padded = x if is_reusable else x.empty((local_size * width,))
        padded[x.size :] = 0
        results.append(x.scaled(1.0, local_size if op == "mean" else 1, out=padded[: x.size]))
        shards.append(padded.reshape(local_size, width))
        # The boundaries of the block of this rank's shard that each node reduces.
        blocks = _rounds.blocks(width // unit, len(nodes)) * unit
        cuts.append(np.minimum(local_rank * width + blocks, x.size))
    node = ops.subgroup(local_node, (*ops.context, "within nodes"))
    node.native_in_place(shards, layout, reduces=True)
    reduce(Scratch(results), [Shard([ranks[local_rank] for ranks in nodes], cuts)])
    node.native_in_place(shards, layout, reduces=False)
    return results


def _node_mean(total: Buffer, size: int, nodes: int, dtype: str) -> Any:
    """Divide a node's sum by the average node size, so that all ranks have equal weight."""
    if isinstance(total, Phantom):
        return total
    if size % nodes:
        return scale(total, nodes / size, dtype)
    return divide(total, size // nodes, dtype, out=total)


def allreduce_shards(
    ops: GroupMember,
    data: Sequence[Buffer],
    layout: Layout,
    shards: Sequence[Shard],
    op: str,
    compressor: Compressor,
    calls: tuple[int, int],
) -> None:
    """Replace this rank's shard, if it has one, by its compressed all-reduce."""
    for shard in shards:
        if ops.rank in shard.ranks:
            allreduce(ops, Scratch(data), layout, op, compressor, calls, shard)


def allreduce(
    ops: GroupMember,
    buffers: Sequence[Buffer],
    layout: Layout,
    op: str,
    compressor: Compressor,
    calls: tuple[int, int],
    shard: Shard | None = None,
) -> Sequence[Buffer]:
    """Reduce one block on each rank, and send the compressed results to all.

    Returns:
        The buffers themselves if they are :class:`Scratch`, as they must be with a ``shard``.
    """
    ranks, cuts = shard or unsharded(buffers, ops.size)
    size, nbytes = len(ranks), int(block_bytes(buffers, cuts).sum())
    number, draws = calls
    rng = ops.clock.rng(ALLREDUCE, draws) if getattr(compressor, "_may_draw", False) else None
    local_bytes = int(block_bytes(buffers, cuts)[ranks.index(ops.rank)])

    def spend_on_local_block() -> None:
        ops.clock.spend_on(compressor, "decompress", (size - 1) * local_bytes)
        ops.clock.spend("sum", (size - 1) * local_bytes)
        ops.clock.spend_on(compressor, "compress", local_bytes)

    if len(buffers) == 1 and nbytes and has_kernels(buffers[0], compressor):
        z: Any = buffers[0]
        out = z if type(buffers) is Scratch else z.empty()
        span = slice(int(cuts[0][0]), int(cuts[0][-1]))
        edges = tuple((cuts[0] - span.start).tolist())
        divisor = size if op == "mean" else 1
        spec = MeanSpec(
            compressor, z.dtype, edges[-1], edges, ranks.index(ops.rank), divisor, False
        )
        generators = [] if rng is None else [rng] * (size + 1)
        exchange = RankExchange(ops, ranks, compressor.name, layout, number, spend_on_local_block)
        ops.clock.spend_on(compressor, "compress", nbytes)
        device_arrays().compressed_mean((spec,), z[span], out[span], None, generators, exchange)
        ops.clock.spend_on(compressor, "decompress", nbytes - local_bytes)
        return Scratch((out,))
    if (x := find_joined(buffers)) is not None:
        parts = _casts.encode_blocks(x, layout, compressor, cuts[0])
        buffers = Scratch((x.find_room(),))
    else:
        parts = compress_blocks(buffers, layout, compressor, rng, cuts, ())
    ops.clock.spend_on(compressor, "compress", nbytes)
    mine = parts[ranks.index(ops.rank)]
    received = trade(ops, ranks, parts, [mine] * size, "scatter", number)
    if casts := type(buffers) is Scratch and _casts.applies(buffers, layout, compressor):
        block = _casts.reduce_into(mine, received, size if op == "mean" else 1)
    else:
        near = mine.decompress_buffers() if compressor.needs_reference else ()
        terms = [mine.received(wire, near) for wire in received]
        reduced = reduce_block(terms, mine.layout, op, size)
        block = encode(reduced, mine.layout, compressor, rng, (), "allreduce")
    spend_on_local_block()
    gathered = trade(ops, ranks, [block] * size, parts, "gather", number)
    ops.clock.spend_on(compressor, "decompress", nbytes - local_bytes)
    if casts:
        for k, wire in enumerate(gathered):
            into = _columns(buffers[0], int(cuts[0][k]), int(cuts[0][k + 1]))
            _casts.decode_into(into, wire, compressor)
        return buffers
    blocks = (part.received(wire, ()) for part, wire in zip(parts, gathered, strict=True))
    if type(buffers) is not Scratch:
        return [join(pieces) for pieces in zip(*blocks, strict=True)]
    for k, pieces in enumerate(blocks):
        for buffer, cut, piece in zip(buffers, cuts, pieces, strict=True):
            if not isinstance(buffer, Phantom):
                buffer[int(cut[k]) : int(cut[k + 1])] = piece
    return buffers


def has_kernels(buffer: Buffer, compressor: Compressor) -> bool:
    """Return whether a buffer is on a device that compresses all its blocks at once."""
    return is_on_device(buffer) and buffer.dtype in resident_with(compressor)


def block_bytes(buffers: Sequence[Buffer], cuts: Sequence[Any]) -> Any:
    """Return the uncompressed size of each block [byte]."""
    return sum(np.diff(cut) * b.itemsize for b, cut in zip(buffers, cuts, strict=True))


def trade(
    ops: GroupMember,
    ranks: Sequence[int],
    outgoing: Sequence[Coded],
    incoming: Sequence[Coded],
    phase: str,
    number: int,
) -> list[tuple[Buffer, ...]]:
    """Send each rank its part; return the bytes that each rank sent to this one.

    Args:
        ops: Operations of this rank.
        ranks: The ranks that take part.
        outgoing: Part for each of them.
        incoming: A part like the one that each of them sends.
        phase: Name of the exchange.
        number: Number of the call.
    """
    channel = (*ops.context, f"allreduce(compressed, {phase})", number)
    others = [k for k, rank in enumerate(ranks) if rank != ops.rank]
    sends = [(ranks[k], Message(outgoing[k].wire, outgoing[k].wire_layout)) for k in others]
    likes = [(ranks[k], Message(incoming[k].wire, incoming[k].wire_layout)) for k in others]
    received = [outgoing[ranks.index(ops.rank)].wire] * len(ranks)
    messages = ops.wait(ops.exchange(sends, likes, channel, Message(received[0], None)))
    for k, message in zip(others, messages, strict=True):
        same_layout(incoming[k].wire_layout, message.layout, f"rank {ops.rank} and rank {ranks[k]}")
        received[k] = message.buffers
    return received


def broadcast(
    ops: GroupMember,
    buffers: Sequence[Buffer],
    layout: Layout,
    root: int,
    compressor: Compressor,
    number: int,
) -> Sequence[Buffer]:
    """Send the payload of ``root`` to all; return it decompressed, on ``root`` too."""
    coded = template(buffers, layout, compressor, "broadcast")
    if ops.rank == root:
        rng = ops.clock.rng(BROADCAST, number)
        coded = encode(buffers, layout, compressor, rng, (), "broadcast")
        ops.clock.spend_on(compressor, "compress", row_bytes(buffers))
    data = ops.broadcast(coded.wire, coded.wire_layout, root)
    if ops.rank != root:
        ops.clock.spend_on(compressor, "decompress", row_bytes(buffers))
    return coded.received(data, ())


def compress_blocks(
    buffers: Sequence[Buffer],
    layout: Layout,
    compressor: Compressor,
    rng: Any,
    cuts: Sequence[Any],
    lead: tuple[int, ...],
) -> list[Coded]:
    """Return the block of the buffers for each rank, compressed by itself."""
    check_compressor(compressor, "allreduce")
    parts = []
    for rank in range(len(cuts[0]) - 1):
        spans = [(int(cut[rank]), int(cut[rank + 1])) for cut in cuts]
        shares = [_columns(buffer, *span) for buffer, span in zip(buffers, spans, strict=True)]
        block = share_layout(layout, spans, compressor.per_tensor)
        parts.append(encode(shares, block, compressor, rng, lead, "allreduce"))
    return parts


def reduce_block(
    terms: Sequence[tuple[Buffer, ...]], layout: Layout, op: str, size: int
) -> list[Buffer]:
    """Return the sum or mean of all ranks' values of a block, in ascending order of ranks."""
    wide = [widen_buffers(term, layout.dtypes) for term in terms]
    reduced: list[Buffer] = []
    for index, dtype in enumerate(sum_dtypes(layout.dtypes)):
        rows: list[Any] = [term[index] for term in wide]
        if is_device_array(rows[0]):
            total = np.stack(rows).sum(axis=0)
        else:
            total = average([1.0] * size, rows, dtype)
        if op == "mean" and not isinstance(total, Phantom):
            total = divide(total, size, dtype, out=total)
        reduced.append(total)
    return list(narrow_buffers(reduced, layout.dtypes))


def _columns(buffer: Buffer, start: int, stop: int) -> Buffer:
    if isinstance(buffer, Phantom):
        return Phantom((*buffer.shape[:-1], stop - start), buffer.itemsize)
    part = buffer[..., start:stop]
    return part if len(part.shape) == 1 or is_device_array(part) else np.ascontiguousarray(part)
