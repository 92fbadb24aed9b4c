"""Planted errors in compressed operations."""

from __future__ import annotations

from typing import Any

import numpy as np

from dectool.communicator import ByMessages, Communicator, _communicator
from dectool.communicator.arrays import _packing as _message
from dectool.communicator.compressed import _coded, _encode
from dectool.communicator.operations import (
    _coded_collectives as _collectives,
    _coded_neighbors as _neighbors,
    _hierarchical,
)
from dectool.compression import PerTensor
from dectool.sim._operations import SimClock
from tests.conformance.arithmetic_mutations import backwards
from tests.conformance.planting import Mutation, instead, last_first, replace


def halved(original: Any) -> Any:
    return lambda self, wire, near: tuple(0.5 * buffer for buffer in original(self, wire, near))


def backwards_pieces(original: Any) -> Any:
    return lambda pieces: original(pieces[::-1])


def as_it_is(original: Any) -> Any:
    """Give the root its own array, not what it has sent."""

    def mutant(self: Any, buffers: Any, layout: Any, root: int, *rest: Any) -> Any:
        data = original(self, buffers, layout, root, *rest)
        return buffers if self.rank == root else data

    return mutant


def one_number_less(original: Any) -> Any:
    """Compress with half the share of the numbers that are to be kept."""

    def mutant(buffers: Any, layout: Any, compressor: Any) -> Any:
        for buffer in buffers:
            buffer[np.argmax(np.abs(buffer))] *= 0.5
        return original(buffers, layout, compressor)

    return mutant


def first_payload(original: Any) -> Any:
    return lambda self, index: original(self, 0)


def uncompressed_between_nodes(original: Any) -> Any:
    return lambda self, buffers, layout, topology, coding=None: original(
        self, buffers, layout, topology, None
    )


def own_compressed_too(original: Any) -> Any:
    """Put what one's own payload stands for in the place of one's own mean."""

    def mutant(ops: Any, across: Any, mean: Any, block: Any, coding: Any) -> Any:
        coded = _encode.encode(mean, block, coding[0], ops.clock.rng("other"), (), "mutant")
        return original(ops, across, coded.decompress_buffers(), block, coding)

    return mutant


def by_calls_alone(original: Any) -> Any:
    return lambda self, number: original(self, None)


COMPRESSED_MUTATIONS: dict[str, list[Mutation]] = {
    "neighbors_receive_what_payloads_stand_for": [
        replace(_coded.Coded, "received", halved),
        instead(_communicator, "own", lambda buffers: tuple(np.zeros_like(b) for b in buffers)),
        replace(_message, "weighted_sum", backwards),
    ],
    "payloads_are_averaged_and_gathered": [
        replace(_neighbors, "stack", last_first),
        replace(_coded.Coded, "received", halved),
    ],
    "partners_trade_payloads": [replace(_coded.Coded, "received", halved)],
    "compressed_allreduce_averages_blocks_twice_compressed": [
        replace(_collectives, "divide", lambda original: lambda total, n, dtype, out: total),
        replace(_message, "weighted_sum", backwards),
        replace(_collectives, "join", backwards_pieces),
    ],
    "compressed_broadcast_gives_what_the_root_sent": [
        replace(ByMessages, "coded_broadcast", as_it_is)
    ],
    "bytes_sent_counts_payloads": [instead(SimClock, "bytes_sent", property(lambda self: 8))],
    "containers_are_compressed_by_dtype": [replace(_encode, "vectors", one_number_less)],
    "neighbors_receive_what_their_row_stands_for": [
        replace(_coded.Coded, "row", first_payload),
        replace(_coded.Coded, "received", halved),
        replace(_neighbors, "stack", last_first),
    ],
    "nodes_receive_what_shards_stand_for": [
        replace(ByMessages, "hierarchical", uncompressed_between_nodes),
        replace(_hierarchical, "mix_across_nodes", own_compressed_too),
        replace(_coded.Coded, "received", halved),
    ],
    "arrays_of_a_container_are_compressed_by_themselves": [
        instead(PerTensor, "per_tensor", False),
        replace(_coded, "join", backwards_pieces),
    ],
    "an_allreduce_draws_by_its_number": [replace(Communicator, "_calls", by_calls_alone)],
}
"""By the check that finds them."""
