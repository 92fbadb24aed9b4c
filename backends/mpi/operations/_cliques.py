"""In-place averaging in an isolated clique within a node.

Examples are the pairs of a matching and the ranks of a complete graph. Each rank computes its shard
of the columns of X = W X for all members, directly in their arrays. Every element is thus read once
and written once, and nothing is copied for sending. The ranks of a clique wait for each other in
any case; on other graphs, this would synchronize ranks that are not neighbors.

At 40 MiB this takes 0.4 to 0.5 times as long as `_in_place.py` on two ranks, and 0.3 times on four
that share two cores; at 4 MiB both are about equal.

Each neighbor receives three control messages: the location of the array, whether all arrays could
be mapped, and that the shard is done. They use the channel and sequence number of the average, so a
rank that is in a different call gets an error.
"""

from __future__ import annotations

import contextlib
import struct
import time
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._kernels import product_in_place
from dectool._utils._types import Array
from dectool.backends.mpi.memory._shareable import Shareable
from dectool.backends.mpi.memory._shared_buffers import describe
from dectool.backends.mpi.memory._shared_memory import MemoryHandle
from dectool.communicator import Message
from dectool.communicator.arrays._packing import Layout, pack

if TYPE_CHECKING:
    from dectool.backends.mpi.operations._operations import MPIOperations
    from dectool.topology import Topology

LARGE = 8 << 20
"""Minimum array size at which this is faster than sending the array [byte]."""

_OFFER = struct.Struct("QQ QQQ16s")
"""Digest of an array's layout, and its :class:`MemoryHandle`; zeros if it is not shared."""


def is_in_clique(topology: Topology, rank: int) -> bool:
    """Return whether a rank and its neighbors form an isolated clique with self-loops.

    Example:
        >>> from dectool.topology import ring
        >>> is_in_clique(ring(3), 0), is_in_clique(ring(4), 0)
        (True, False)
    """
    members = topology.row(rank)[0]
    return (
        len(members) > 1
        and rank in members
        and all(
            topology.row(j)[0] == members and len(topology.out_neighbors(j)) == len(members) - 1
            for j in members
        )
    )


@final
class CliqueAverage:
    """One average of a rank whose clique is entirely on its node."""

    def __init__(self, ops: MPIOperations, topology: Topology) -> None:
        """Prepare one average among a clique: ranks that all average with each other only."""
        self._ops = ops
        self._plan = ops.plan(topology)
        self._members = topology.row(ops.rank)[0]  # a row is (ranks, weights)
        # The clique's block of the mixing matrix.
        self._W = [topology.row(j)[1] for j in self._members]
        # The average takes the next sequence number on the channel, as one by messages would.
        self._channel, self._number = ops.numbered("neighbor_allreduce")

    def replace(self, x: Array, layout: Layout) -> None:
        """Average a flat array in place; fall back to messages unless all arrays can be shared.

        Each member of the clique maps the arrays of all members (the rows of X), and computes its
        shard of the columns of W X for all of them. ``pages.lent`` keeps a concurrent fork from
        making this rank's array private meanwhile.
        """
        ops = self._ops
        n = len(self._members)
        # Other ranks can map only an array whose memory was allocated as `Shareable`.
        base: Any = x.base
        pages = base if isinstance(base, Shareable) else None
        with contextlib.nullcontext() if pages is None else pages.lent:
            X = self._map_arrays(x, pages, layout)
            # All members must take the same path, so each tells whether it has mapped all arrays.
            if all(answer == b"\1" for answer in self._allgather_bytes(bytes([len(X) == n]))):
                start = time.perf_counter()
                i = self._members.index(ops.rank)
                shard = slice(x.size * i // n, x.size * (i + 1) // n)
                product_in_place(self._W, [row[shard] for row in X], layout.dtypes[0])
                self._allgather_bytes(b"\1")  # a barrier: all shards of this array are written
                # Count the traffic of the messages that this replaces.
                ops.engine.count(n - 1, (n - 1) * x.nbytes)
                if (recorder := ops.engine.recorder) is not None:
                    sources = [ops.world(j) for j in self._plan.sources]
                    for source in sources:
                        recorder.record_transfer(source, ops.me, x.nbytes, start, self._channel)
                    recorder.record_wait(start, sources)
                return
        (x[:],) = ops.average_by_message((x,), layout, self._plan, self._channel, self._number)

    def _map_arrays(self, x: Array, pages: Shareable | None, layout: Layout) -> list[Array]:
        """Return the arrays of all members; ``[]`` if one differs in layout or cannot be mapped.

        The call is collective over the clique. ``pages`` is the shareable memory behind ``x``, if
        any.
        """
        # The two halves of the layout's digest. An offer is these and the location of the memory.
        digest = describe(layout, (x,))[:2]
        # A rank that cannot share its array offers zeros, which match no layout's digest.
        own_offer = bytes(_OFFER.size)
        if pages is not None:
            with contextlib.suppress(OSError):
                own_offer = _OFFER.pack(*digest, *pages.share())
        offers = [_OFFER.unpack(offer) for offer in self._allgather_bytes(own_offer)]
        if pages is None or any(offer[:2] != digest for offer in offers):
            return []
        try:
            # `counterpart` maps the memory that rank j has offered.
            return [
                x
                if j == self._ops.rank
                else np.frombuffer(pages.counterpart(j, MemoryHandle(*offer[2:])), x.dtype)
                for j, offer in zip(self._members, offers, strict=True)
            ]
        except OSError:
            return []

    def _allgather_bytes(self, data: bytes) -> list[bytes]:
        """All-gather a few bytes among the members.

        The messages are not counted as traffic. They use the channel and sequence number of the
        average, so ``check`` raises if a member is in a different call.
        """
        ops = self._ops
        others = self._plan.sources
        own_message = Message(*pack(np.frombuffer(data, np.uint8)), self._number)
        for j in others:
            ops.engine.post(own_message, ops.world(j), self._channel, counted=False)
        by_rank = {ops.rank: data}
        received = ops.wait([ops.expect(j, self._channel) for j in others])
        for j, message in zip(others, received, strict=True):
            ops.check(own_message, message, j)
            by_rank[j] = message.buffers[0].tobytes()
        return [by_rank[j] for j in self._members]
