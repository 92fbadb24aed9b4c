r"""Compressed mean of one flat buffer over all ranks, with error feedback in both phases.

.. math:: c_i = C(z_i), \quad e_i = z_i - c_i, \qquad
   y = \bar e + \tfrac1n \sum_i c_i, \quad \bar e \leftarrow y - C(y)

where z is a rank's value plus its previous error e, and C(y) is the result. z is split into n equal
blocks, the last padded with zeros, and rank k computes block k of y (DoubleSqueeze: H. Tang et al.,
ICML 2019). With several ranks per node, the z of this equation are shards of the nodes' means.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool.communicator.arrays._devices import MeanSpec, device_arrays, is_on_device
from dectool.communicator.arrays._layout import share_layout
from dectool.communicator.arrays._packing import (
    Buffer,
    Layout,
    Phantom,
    add_scaled,
    room,
    scale,
    segment,
)
from dectool.communicator.compressed._coded import Coded
from dectool.communicator.compressed._encode import encode
from dectool.communicator.operations._block_exchange import RankExchange
from dectool.communicator.operations._coded_collectives import between_nodes, reduce_block, trade
from dectool.communicator.operations._types import Shard

if TYPE_CHECKING:
    from dectool.communicator.operations._group import GroupMember
    from dectool.compression import Compressor


class Feedback(NamedTuple):
    """The arguments of one mean besides its value.

    Attributes:
        compressor: C.
        draws: Number of the first of the n + 1 random generators that C draws from.
        mean_error: This rank's block of the previous error of y; ignored unless its size fits.
    """

    compressor: Compressor
    draws: int
    mean_error: Buffer | None


def mean(
    ops: GroupMember, z: Any, layout: Layout, feedback: Feedback, *, hierarchical: bool
) -> tuple[Any, Any]:
    """Replace z by its error; return the mean, and this rank's block of the mean's error."""
    number = ops.count("mean with feedback")
    if ops.placement is None or not hierarchical:
        result = z if isinstance(z, Phantom) else room(z, z.shape)
        return result, _mean_among(ops, range(ops.size), z, result, layout, feedback, number)
    mean_error = None

    def reduce(data: Sequence[Any], shards: Sequence[Shard]) -> None:
        nonlocal mean_error
        _assign(z, 0)
        for ranks, (cut,) in shards:
            if ops.rank in ranks:
                local, result = (
                    _part(buffer, int(cut[0]), int(cut[-1])) for buffer in (z, data[0])
                )
                _assign(local, result)
                mean_error = _mean_among(ops, ranks, local, result, layout, feedback, number)
                if not isinstance(local, Phantom):  # one rank carries the error of its node's mean
                    local[...] = scale(local, ops.size / len(ranks), layout.dtypes[0])

    (result,) = between_nodes(ops, (z,), layout, "mean", reduce)
    return result, mean_error


def _mean_among(
    ops: GroupMember,
    ranks: Sequence[int],
    z: Any,
    out: Any,
    layout: Layout,
    feedback: Feedback,
    number: int,
) -> Any:
    """Compute the compressed mean among some ranks; return the mean's error."""
    C, draws, mean_error = feedback
    n = len(ranks)
    group_rank = ranks.index(ops.rank)
    dtype = layout.dtypes[0]
    width = -(-z.size // n)
    if not width:
        return None
    block_bytes = width * z.itemsize

    def spend_on_squeeze(nbytes: int) -> None:
        ops.clock.spend_on(C, "compress", nbytes)
        ops.clock.spend_on(C, "decompress", nbytes)
        ops.clock.spend("sum", nbytes)

    def spend_on_local_block() -> None:
        ops.clock.spend_on(C, "decompress", z.nbytes - block_bytes)
        ops.clock.spend("sum", n * block_bytes)  # n - 1 blocks, and the mean's error
        spend_on_squeeze(block_bytes)

    if is_on_device(z):
        spec = MeanSpec(
            C, dtype, z.size, tuple(range(0, n * width + 1, width)), group_rank, n, True
        )
        fits = mean_error is not None and mean_error.shape == (width,)
        previous = z.here(mean_error) if fits else z.zeros((width,))
        generators = [ops.clock.rng("compression", draws + k) for k in range(n + 1) if C.uses_rng]
        exchange = RankExchange(ops, ranks, C.name, layout, number, spend_on_local_block)
        spend_on_squeeze(z.nbytes)
        error = device_arrays().compressed_mean((spec,), z, out, previous, generators, exchange)
        ops.clock.spend_on(C, "decompress", z.nbytes - block_bytes)
        return error
    block = share_layout(layout, [(0, width)])

    def squeeze(values: Any, k: int) -> tuple[Coded, Any]:
        """Return C(values), as a payload and decompressed; leave the error in ``values``."""
        rng = ops.clock.rng("compression", draws + k) if C._may_draw else None
        coded = encode([_pad(values, width)], block, C, rng, (), "allreduce")
        (decoded,) = coded.decompress_buffers()
        if not isinstance(values, Phantom) and values.size:
            add_scaled(values, _part(decoded, 0, values.size), -1.0, dtype)
        return coded, decoded

    parts = []
    for k in range(n):
        coded, decoded = squeeze(_part(z, k * width, (k + 1) * width), k)
        parts.append(coded)
        if k == group_rank:
            local = decoded
    spend_on_squeeze(z.nbytes)
    wires = trade(ops, ranks, parts, parts, "scatter", number)
    terms = [(local,) if k == group_rank else parts[k].received(wires[k], ()) for k in range(n)]
    (y,) = reduce_block(terms, block, "mean", n)
    del terms
    if mean_error is not None and mean_error.shape == y.shape and not isinstance(y, Phantom):
        add_scaled(y, mean_error, 1.0, dtype)
    coded, local = squeeze(y, n)
    _assign(_part(y, max(0, z.size - group_rank * width), width), 0)  # padding carries no error
    spend_on_local_block()
    wires = trade(ops, ranks, [coded] * n, parts, "gather", number)
    for k in range(n):
        into = _part(out, k * width, (k + 1) * width)
        _assign(
            into, _part(local if k == group_rank else coded.received(wires[k], ())[0], 0, into.size)
        )
    ops.clock.spend_on(C, "decompress", z.nbytes - block_bytes)
    return y


def _part(buffer: Any, start: int, stop: int) -> Any:
    return segment(buffer, min(start, buffer.size), min(stop, buffer.size))


def _pad(buffer: Any, size: int) -> Any:
    if buffer.size == size:
        return buffer
    if isinstance(buffer, Phantom):
        return Phantom((size,), buffer.itemsize)
    padded = np.zeros(size, buffer.dtype)
    _assign(_part(padded, 0, buffer.size), buffer)
    return padded


def _assign(into: Any, values: Any) -> None:
    if not isinstance(into, Phantom) and into.size:
        into[...] = values
