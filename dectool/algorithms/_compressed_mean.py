"""Mean over ranks with error feedback, compressed before and after the averaging."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool._device_arrays._placement import zeros_on
from dectool.algorithms._compressed import CompressedVector, compress
from dectool.communicator import Communicator
from dectool.communicator.altered._access import as_received, unaltered
from dectool.compression import Compressor, Payload
from dectool.errors import ArgumentError

Errors = tuple[Any, Any]
"""Compression errors: of this rank's messages, and of the mean of the block that it averages."""


def first_errors(comm: Communicator, x: Any) -> Errors:
    """Return zero errors for arrays like ``x``."""
    block = -(-x.shape[-1] // comm.size)
    return 0.0 * x, zeros_on(x, (*x.shape[:-1], block))


def mean_with_feedback(
    comm: Communicator, v: Any, errors: Errors, compressor: Compressor, draws: int
) -> tuple[Any, Errors, int]:
    r"""Return the mean, the updated errors, and the updated count of randomized compressions.

    .. math:: c_i = C(v_i + e_i), \quad e_i \leftarrow v_i + e_i - c_i, \qquad
       \bar c = C(\tfrac1n \sum_i c_i + \bar e), \quad
       \bar e \leftarrow \tfrac1n \sum_i c_i + \bar e - \bar c

    with v split into n equal blocks, the last padded with zeros; rank r averages block r.

    Raises:
        ArgumentError: The compressor's payload size depends on the data.
    """
    if not compressor.fixed_size:
        raise ArgumentError(
            f"{compressor.name}: its payload size depends on the data, but all blocks must have "
            "the same size; use a compressor of fixed size, such as sign"
        )
    size, d = comm.size, v.shape[-1]
    block = -(-d // size)
    wanted = v + errors[0]
    filled = zeros_on(v, (*v.shape[:-1], size * block))
    filled[..., :d] = wanted
    sent: list[CompressedVector] = []
    for rank in range(size):
        one = filled[..., rank * block : (rank + 1) * block].copy()
        sent.append(compress(comm, one, compressor, draws))
        draws = sent[-1].draws
    error = wanted - np.concatenate([one.value for one in sent], axis=-1)[..., :d]
    like = sent[0].payload
    wire = np.stack([_bytes(one.payload) for one in sent], axis=-2)
    blocks = _read(comm, unaltered(comm).alltoall(wire), compressor, like)
    total = sum(blocks[1:], start=blocks[0])
    mean = total / size + errors[1]
    back = compress(comm, mean, compressor, draws)
    # Padding carries no error.
    inside = comm.per_rank(lambda rank: (rank * block + np.arange(block) < d).astype(v.dtype))
    mean_error = (mean - back.value) * inside
    means = _read(comm, unaltered(comm).allgather(_bytes(back.payload)), compressor, like)
    return np.concatenate(means, axis=-1)[..., :d], (error, mean_error), back.draws


def _bytes(payload: Payload) -> Any:
    """Return the bytes of a payload, one row per leading index."""
    return np.asarray(payload.data).reshape(*payload.lead, -1)


def _read(comm: Communicator, wire: Any, compressor: Compressor, like: Payload) -> list[Any]:
    """Return the values of payloads whose bytes are stacked along the second-to-last axis.

    The channel of a solve alters these values, and not their bytes.
    """
    wire = np.asarray(wire)
    rows = [np.ascontiguousarray(wire[..., source, :]) for source in range(wire.shape[-2])]
    values = [
        compressor.decompress(
            Payload(compressor, row.reshape(-1, row.shape[-1]), like.leaf, like.lead)
        )
        for row in rows
    ]
    return [as_received(comm, value, source) for source, value in enumerate(values)]
