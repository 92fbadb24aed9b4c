"""Minibatches of shards that belong to clients instead of ranks.

The positions of such a minibatch refer to the concatenation of all clients' shards. So they also
identify the client, and a minibatch of a client is handled like any other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._device_arrays._placement import to_host
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import IndexArray

if TYPE_CHECKING:
    from dectool.problems._problem import Problem


@final
class Clients:
    """Converts between clients and positions in the concatenation of their shards.

    Args:
        sizes: Number of samples of each client; it may be 0.
    """

    def __init__(self, sizes: IndexArray) -> None:
        self._sizes = sizes
        self._first = np.cumsum(sizes) - sizes

    def check(self, client: Any, ranks: list[int], *, stacked: bool) -> IndexArray:
        """Return the client of each of k ranks, (k,), given one, or if ``stacked`` one for each.

        Raises:
            ArgumentError: A client does not exist, or has no samples.
            ArgumentTypeError: It is no integer.
        """
        last = len(self._sizes) - 1
        given = np.asarray(to_host(client))
        if given.dtype.kind not in "iu" or given.ndim > stacked:
            value = given[0] if stacked and given.ndim else client
            raise ArgumentTypeError(
                f"grad.sample: client is {value!r:.60}; pass one integer from 0 to {last}"
            )
        clients = np.broadcast_to(given, len(ranks))
        for j in np.flatnonzero((clients < 0) | (clients > last)):
            raise ArgumentError(
                f"grad.sample: client={clients[j]} on rank {ranks[j]} does not exist; pass one "
                f"from 0 to {last}"
            )
        for j in np.flatnonzero(self._sizes[clients] == 0):
            raise ArgumentError(
                f"grad.sample: client={clients[j]} on rank {ranks[j]} has no samples; choose "
                "among the clients whose entry of problem.shards is not empty"
            )
        return clients

    def select(self, clients: IndexArray, integers: IndexArray) -> IndexArray:
        """Return positions (k, b) of samples of k clients, given large random integers (k, b)."""
        positions: IndexArray = self._first[clients, None] + integers % self._sizes[clients, None]
        return positions

    def locate(self, positions: IndexArray) -> tuple[IndexArray, IndexArray]:
        """Return the client (k,) of each row of positions, and the indices (k, b) in its shard."""
        # An empty client starts where the next one does, so the last match has the samples.
        clients = self._first.searchsorted(positions[:, 0], "right") - 1
        return clients, positions - self._first[clients, None]


def refuse_clients(problem: Problem) -> None:
    """Raise if the shards of a problem belong to clients, since a rank then has no samples."""
    source = problem._source
    if source._client_shards is not None:
        raise ArgumentError(
            f"the shards of {source!r} belong to clients, so a rank has no samples of its own; "
            "use grad(x, grad.sample(client=k)) in an Algorithm or local.epoch(client) in a "
            "TorchAlgorithm, or omit clients"
        )
