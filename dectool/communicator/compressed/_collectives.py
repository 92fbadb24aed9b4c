"""All-reduce and broadcast of compressed values, by messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.communicator.arrays._arrays import Phantom
from dectool.communicator.arrays._layout import share_layout
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Message,
    average,
    join,
    row_bytes,
    same_layout,
)
from dectool.communicator.arrays._wide import narrowed, sum_dtypes, widened
from dectool.communicator.compressed._coded import Coded
from dectool.communicator.compressed._encode import checked_compressor, encode, template
from dectool.communicator.operations import _rounds
from dectool.communicator.operations._collectives import divided

if TYPE_CHECKING:
    from dectool.communicator.operations import ByMessages

ALLREDUCE, BROADCAST = "compressed allreduce", "compressed broadcast"
"""Names under which calls are counted, and purposes of the compressors' random generators."""


def allreduce(
    ops: ByMessages,
    buffers: Sequence[Buffer],
    layout: Layout,
    op: str,
    compressor: Any,
    calls: tuple[int, int],
) -> Sequence[Buffer]:
    """Reduce one block on each rank, and send the compressed results to all."""
    number, draws = calls
    rng = ops.clock.rng(ALLREDUCE, draws)
    parts = compressed_blocks(buffers, layout, compressor, rng, ops.size, ())
    ops.clock.spend("compress", row_bytes(buffers))
    received = _trade(ops, parts, "scatter", number)
    mine = parts[ops.rank]
    near = mine.decompressed() if compressor.needs_reference else ()
    terms = [mine.received(wire, near) for wire in received]
    block_bytes = row_bytes(terms[0])
    ops.clock.spend("decompress", (ops.size - 1) * block_bytes)
    reduced = reduced_block(terms, mine.layout, op, ops.size)
    block = encode(reduced, mine.layout, compressor, rng, (), "allreduce")
    ops.clock.spend("compress", block_bytes)
    gathered = _trade(ops, [block] * ops.size, "gather", number, parts)
    blocks = [part.received(wire, ()) for part, wire in zip(parts, gathered, strict=True)]
    ops.clock.spend("decompress", row_bytes(buffers) - block_bytes)
    return [join(pieces) for pieces in zip(*blocks, strict=True)]


def _trade(
    ops: ByMessages,
    outgoing: Sequence[Coded],
    phase: str,
    number: int,
    incoming: Sequence[Coded] | None = None,
) -> list[tuple[Buffer, ...]]:
    """Send each rank its part; return the bytes that each rank sent to this one.

    Args:
        ops: Operations of this rank.
        outgoing: Part for each rank.
        phase: Name of the exchange.
        number: Number of the call.
        incoming: Parts that describe what each rank sends, if unlike this rank's own part.
    """
    channel = (*ops.context, f"allreduce(compressed, {phase})", number)
    others = [rank for rank in range(ops.size) if rank != ops.rank]
    sends = [(j, Message(outgoing[j].wire, outgoing[j].wire_layout)) for j in others]
    parts = [outgoing[ops.rank] if incoming is None else incoming[j] for j in others]
    likes = [(j, Message(p.wire, p.wire_layout)) for j, p in zip(others, parts, strict=True)]
    received = [outgoing[ops.rank].wire] * ops.size
    messages = ops.wait(ops.exchange(sends, likes, channel, Message(received[0], None)))
    for source, like, message in zip(others, parts, messages, strict=True):
        same_layout(like.wire_layout, message.layout, f"rank {ops.rank} and rank {source}")
        received[source] = message.buffers
    return received


def broadcast(
    ops: ByMessages,
    buffers: Sequence[Buffer],
    layout: Layout,
    root: int,
    compressor: Any,
    number: int,
) -> Sequence[Buffer]:
    """Send the payload of ``root`` to all; return it decompressed, on ``root`` too."""
    coded = template(buffers, layout, compressor, "broadcast")
    if ops.rank == root:
        rng = ops.clock.rng(BROADCAST, number)
        coded = encode(buffers, layout, compressor, rng, (), "broadcast")
        ops.clock.spend("compress", row_bytes(buffers))
    data = ops.broadcast(coded.wire, coded.wire_layout, root)
    if ops.rank != root:
        ops.clock.spend("decompress", row_bytes(buffers))
    return coded.received(data, ())


def compressed_blocks(
    buffers: Sequence[Buffer],
    layout: Layout,
    compressor: Any,
    rng: Any,
    size: int,
    lead: tuple[int, ...],
) -> list[Coded]:
    """Return the block of the buffers for each rank, compressed by itself."""
    checked_compressor(compressor, "allreduce")
    cuts = [_rounds.blocks(buffer.shape[-1], size) for buffer in buffers]
    parts = []
    for rank in range(size):
        spans = [(int(cut[rank]), int(cut[rank + 1])) for cut in cuts]
        shares = [_columns(buffer, *span) for buffer, span in zip(buffers, spans, strict=True)]
        block = share_layout(layout, spans, compressor.per_tensor)
        parts.append(encode(shares, block, compressor, rng, lead, "allreduce"))
    return parts


def reduced_block(
    terms: Sequence[tuple[Buffer, ...]], layout: Layout, op: str, size: int
) -> list[Buffer]:
    """Return the sum or mean of all ranks' values of a block, in ascending order of ranks."""
    wide = [widened(term, layout.dtypes) for term in terms]
    reduced: list[Buffer] = []
    for index, dtype in enumerate(sum_dtypes(layout.dtypes)):
        total = average([1.0] * size, [term[index] for term in wide], dtype)
        reduced.append(divided(total, size, dtype) if op == "mean" else total)
    return list(narrowed(reduced, layout.dtypes))


def _columns(buffer: Buffer, start: int, stop: int) -> Buffer:
    if isinstance(buffer, Phantom):
        return Phantom((*buffer.shape[:-1], stop - start), buffer.itemsize)
    part = buffer[..., start:stop]
    return np.ascontiguousarray(part) if len(part.shape) > 1 else part
