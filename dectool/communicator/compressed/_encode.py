"""Compression of arrays and containers into payloads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from dectool.communicator.arrays._devices import is_on_device, resident_with
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Phantom,
    dense,
    row_bytes,
    single_layout,
)
from dectool.communicator.compressed._coded import Coded, is_payload, vectors
from dectool.errors import ArgumentError, ArgumentTypeError, ContractError

if TYPE_CHECKING:
    from dectool.communicator.operations._operations import Operations
    from dectool.compression import Compressor, Payload


def compress(
    ops: Operations,
    x: Any,
    compressor: Compressor | None,
    operation: str,
    purpose: str = "compression",
    number: int | None = None,
) -> tuple[Coded, Sequence[Buffer] | None]:
    """Return ``x`` compressed.

    Args:
        ops: Operations of the rank, whose random generators are used.
        x: An array or a container; or a payload, which is returned as it is.
        compressor: The compressor; ``None`` for a payload.
        operation: Name of the operation, for error messages.
        purpose: Name of the random generator that the compressor draws from.
        number: Number of a fresh generator, or ``None``.

    Returns:
        The payloads, and the original buffers, or ``None`` for a payload.

    Raises:
        ArgumentError: ``x`` is a payload and a compressor is given too.
    """
    if is_payload(x):
        if compressor is not None:
            raise ArgumentError(
                f"{operation}: x is already a payload, but compressor={compressor!r} was also "
                "specified; pass only one of them"
            )
        return (x if isinstance(x, Coded) else wrap_payload(x, ops.lead, operation)), None
    buffers, layout = dense(*ops.pack_resident(x, resident_with(compressor)))
    layout.require_averageable(operation)
    rng = ops.clock.rng(purpose, number)
    compressor = cast("Compressor", compressor)  # encode() rejects None
    coded = encode(buffers, layout, compressor, rng, ops.lead, operation, decodes=bool(ops.lead))
    ops.clock.spend_on(compressor, "compress", row_bytes(buffers))
    return coded, buffers


def compress_value(
    ops: Operations, x: Any, compressor: Compressor, purpose: str, number: int | None
) -> Coded | Payload:
    """Return the result of :meth:`dectool.Communicator.compress`."""
    is_rows = ops.lead and type(x) is np.ndarray and x.shape[:-1] == ops.lead
    if not (is_rows and x.dtype.kind == "f" and hasattr(type(compressor), "_compress_with_values")):
        coded, _ = compress(ops, x, compressor, "compress", purpose, number)
        return coded if coded.layout.structure is not None else coded.payloads[0]
    buffers, layout = ops.pack(x)
    rows: Any = buffers[0]
    clock = ops.clock
    payload = compressor._compress_with_values(rows, layout.leaves[0], clock.rng(purpose, number))
    clock.spend_on(compressor, "compress", row_bytes(buffers))
    return payload


def template(
    buffers: Sequence[Buffer], layout: Layout, compressor: Compressor, operation: str
) -> Coded:
    """Return payloads of the right size without content, for a rank that only receives.

    Raises:
        ArgumentError: The payload size depends on the data.
    """
    from dectool.compression import Payload

    check_compressor(compressor, operation)
    if not compressor.fixed_size or compressor.needs_reference:
        raise ArgumentError(
            f"{operation}: {compressor.name} needs the array to determine its payload size or to "
            "decompress, but only the root has it; use a fixed-size compressor, such as topk"
        )
    payloads = []
    for buffer, leaf in vectors(buffers, layout, compressor):
        size = compressor.payload_bytes(leaf)
        meta = isinstance(buffer, Phantom)
        data: Any = Phantom((1, size), 1) if meta else np.zeros((1, size), np.uint8)
        if is_on_device(buffer):
            data = buffer.empty((1, size), "uint8")
        payloads.append(Payload(compressor, data, leaf))
    return Coded(compressor, layout, payloads, ())


def check_compressor(compressor: object, operation: str) -> Compressor:
    """Return ``compressor`` if operations can use it.

    Raises:
        ArgumentTypeError: It is not a compressor, or one with a memory.
    """
    from dectool.compression import Compressor, StatefulCompressor

    if isinstance(compressor, StatefulCompressor):
        raise ArgumentTypeError(
            f"{operation}: {compressor.name} is stateful, and the caller must keep its state: "
            "call payload, memory = compressor.compress(x, comm.rng('compression'), memory) and "
            "pass the payload instead of x"
        )
    if not isinstance(compressor, Compressor):
        raise ArgumentTypeError(
            f"{operation}: compressor is {compressor!r}; pass a compressor from "
            "dectool.compression, such as compression.get('topk:0.01')"
        )
    return compressor


def encode(
    buffers: Sequence[Buffer],
    layout: Layout,
    compressor: Compressor,
    rng: Any,
    lead: tuple[int, ...],
    operation: str,
    *,
    decodes: bool = False,
) -> Coded:
    """Compress buffers.

    Args:
        buffers: Each of shape (*lead, elements).
        layout: Layout of the buffers.
        compressor: A :class:`dectool.compression.Compressor`.
        rng: Random generator.
        lead: The rank axis, if there is one.
        operation: Name of the operation, for error messages.
        decodes: Whether the payloads of all ranks keep their decompressed values.

    Raises:
        ArgumentTypeError: ``compressor`` is not one, or an array has an unsupported dtype.
    """
    check_compressor(compressor, operation)
    payloads = []
    rows = lead[0] if lead else 1
    for buffer, leaf in vectors(buffers, layout, compressor):
        flat = (
            Phantom((rows, buffer.shape[-1]), buffer.itemsize)
            if isinstance(buffer, Phantom)
            else buffer.reshape(rows, buffer.shape[-1])
        )
        if decodes and isinstance(flat, np.ndarray):
            payloads.append(compressor._compress_with_values(flat, leaf, rng))
        else:
            payloads.append(compressor.compress_buffer(flat, leaf, lead, rng))
    return Coded(compressor, layout, payloads, lead)


def encode_rows(
    buffers: Sequence[Buffer], layout: Layout, compressor: Compressor, rng: Any, operation: str
) -> Coded | None:
    """Compress each row of buffers of shape (rows, elements); return ``None`` without rows.

    Raises:
        ArgumentError: The compressor needs a similar vector, and there is none.
        ArgumentTypeError: ``compressor`` is not one, or an array has an unsupported dtype.
    """
    if check_compressor(compressor, operation).needs_reference:
        raise ArgumentError(
            f"{operation}: {compressor.name} encodes each row relative to a reference vector, "
            "which the receiver does not have; use another compressor, such as qsgd:4"
        )
    count = buffers[0].shape[0] if buffers else 0
    return encode(buffers, layout, compressor, rng, (count,), operation) if count else None


def encode_nothing(likes: Sequence[Buffer], layout: Layout, compressor: Compressor) -> Coded:
    """Return an object that decompresses payloads of such arrays, without bytes of its own."""
    from dectool.compression import Payload

    payloads = [
        Payload(
            compressor,
            Phantom((1, 0), 1) if isinstance(buffer, Phantom) else np.empty((1, 0), np.uint8),
            leaf,
        )
        for buffer, leaf in vectors(likes, layout, compressor)
    ]
    return Coded(compressor, layout, payloads, ())


def wrap_payload(payload: Payload, lead: tuple[int, ...], operation: str) -> Coded:
    """Return a payload that a program has made, ready to be sent.

    Raises:
        ContractError: Its leading axes are not those of the backend.
        ArgumentError: Its compressor needs a reference, which a payload alone lacks.
    """
    if payload.lead != lead:
        wanted = "only the rank axis" if lead else "none (a single vector)"
        raise ContractError(
            f"{operation}: the payload has leading axes {payload.lead}, but this backend needs "
            f"{wanted}; use comm.compress(x, compressor)"
        )
    if payload.compressor.needs_reference:
        raise ArgumentError(
            f"{operation}: a payload of {payload.compressor.name} can only be decoded with a "
            "reference vector; pass x, compressor= instead"
        )
    return Coded(payload.compressor, single_layout(payload.leaf), [payload], lead)
