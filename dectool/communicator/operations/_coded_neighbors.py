"""Compressed neighbor operations, by messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from dectool.communicator.arrays._devices import OnDevice, device_arrays
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Message,
    empty_row,
    row,
    row_bytes,
    stack,
)
from dectool.communicator.compressed._encode import encode_nothing, encode_rows
from dectool.communicator.operations._lost_messages import Missing, present_rows

if TYPE_CHECKING:
    from dectool.communicator.compressed._coded import Coded
    from dectool.communicator.operations._group import GroupMember
    from dectool.communicator.operations._plans import NeighborPlan
    from dectool.communicator.operations._types import Pending, Started
    from dectool.compression import Compressor


def start_gather(
    ops: GroupMember,
    coded: Coded,
    plan: NeighborPlan,
    operation: str,
    own: Sequence[Buffer] | None,
) -> Started:
    """Send a compressed value to all destinations; return those received, decompressed, as rows.

    Args:
        ops: Operations of this rank.
        coded: Compressed value of this rank.
        plan: Destinations and sources.
        operation: Name of the operation.
        own: This rank's buffers, as reference for compressors that send a difference.
    """
    message, pending = _swap(ops, coded, plan, operation)
    likes = coded.decompress_buffers() if own is None else own

    def finish(received: Sequence[Message]) -> Sequence[Buffer]:
        if ops.loses and operation == "hierarchical" and ops.missing != "error":
            received = present_rows(message, received, "self")  # nodes keep no replicas
        for source, other in zip(plan.sources, received, strict=True):
            ops.check(message, other, source)
        values = [coded.received(other.buffers, likes) for other in received]
        ops.clock.spend_on(coded.compressor, "decompress", len(values) * row_bytes(likes))
        return [stack([value[k] for value in values], like) for k, like in enumerate(likes)]

    return pending, finish


def start_fused_average(
    ops: GroupMember, coded: Coded, plan: NeighborPlan, own: Sequence[OnDevice]
) -> Started:
    """Average on a device, where each payload is added while it is decompressed."""
    message, pending = _swap(ops, coded, plan, "neighbor_allreduce")

    def finish(received: Sequence[Any]) -> Sequence[Any]:
        for source, other in zip(plan.sources, received, strict=True):
            ops.check(message, other, source)
        totals, others = [buffer.zeros() for buffer in own], iter(received)
        for place, weight in enumerate(plan.weights):
            if place == plan.place:
                for total, buffer in zip(totals, own, strict=True):
                    total.add(buffer, weight)
            else:
                for total, codes in zip(totals, next(others).buffers, strict=True):
                    device_arrays().decode(coded.compressor, codes, total, weight)
        return totals

    return pending, finish


def _swap(
    ops: GroupMember, coded: Coded, plan: NeighborPlan, operation: str
) -> tuple[Message, list[Pending]]:
    channel, number = ops.next(operation, plan)
    message = Message(coded.wire, coded.wire_layout, number)
    return message, ops.to_neighbors(message, plan, channel)


def start_scatter(
    ops: GroupMember,
    buffers: Sequence[Buffer],
    layout: Layout,
    compressor: Compressor,
    plan: NeighborPlan,
) -> Started:
    """Send each destination its own row, compressed by itself."""
    operation = "neighbor_alltoall"
    ops.check_rows(buffers, len(plan.destinations), "out-neighbors")
    coded = encode_rows(buffers, layout, compressor, ops.clock.rng("compression"), operation)
    ops.clock.spend_on(compressor, "compress", len(plan.destinations) * row_bytes(buffers))
    channel, number = ops.numbered(operation)
    for index, dest in enumerate(plan.destinations):
        assert coded is not None
        one = coded.row(index)
        ops.post(Message(one.wire, one.wire_layout, number), dest, channel)
    likes = tuple(empty_row(buffer) for buffer in buffers)
    mine = encode_nothing(likes, layout, compressor)
    message = Message(mine.wire, mine.wire_layout, number)

    def finish(received: Sequence[Any]) -> Sequence[Buffer]:
        values: list[Sequence[Buffer]] = []
        decoded = 0
        for index, (source, other) in enumerate(zip(plan.sources, received, strict=True)):
            if type(other) is Missing and plan.missing is not None:
                values.append([row(buffer, index) for buffer in plan.missing])
                continue
            ops.check(message, other, source)
            values.append(mine.received(other.buffers, ()))
            decoded += 1
        ops.clock.spend_on(compressor, "decompress", decoded * row_bytes(likes))
        return [stack([value[k] for value in values], like) for k, like in enumerate(likes)]

    return [ops.expect(source, channel) for source in plan.sources], finish
