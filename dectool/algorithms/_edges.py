"""Helpers for algorithms: arrays with one row per edge, and push-style (column-stochastic) sums."""

from __future__ import annotations

from typing import Any, final

import numpy as np

from dectool._device_arrays._placement import zeros_on
from dectool.communicator import Communicator, Request
from dectool.topology import Topology


@final
class InEdges:
    """The in-edges of a rank, or with "stacked" of all ranks, sorted by rank and neighbor.

    Messages are received in this order, and on a symmetric topology they are also sent in this
    order.

    Args:
        comm: Communicator of the rank, with the topology.

    Attributes:
        degrees: The number of edges of each rank.
        owners: The row of x that each edge belongs to.
        signs: Per edge, 1 if its rank is greater than the neighbor's and -1 otherwise; shape
            (edges, 1).
    """

    def __init__(self, comm: Communicator) -> None:
        ranks = np.atleast_1d(np.asarray(comm.rank)).tolist()
        topology = comm.topology
        neighbors = [topology.in_neighbors(rank) for rank in ranks]
        self.degrees = [len(each) for each in neighbors]
        self.owners = np.repeat(np.arange(len(ranks)), self.degrees)
        self.signs = np.array(
            [1 if i > j else -1 for i, js in zip(ranks, neighbors, strict=True) for j in js]
        ).reshape(-1, 1)
        self._places = np.concatenate([np.arange(degree) for degree in self.degrees])
        self._most = max(1, *(len(topology.in_neighbors(rank)) for rank in range(topology.size)))
        self._lead = (len(ranks),) if np.ndim(comm.rank) else ()

    def by_rank(self, edges: Any) -> Any:
        """Return an edge array as one row per rank, padded to the largest degree."""
        rows = zeros_on(edges, (*(self._lead or (1,)), self._most, edges.shape[-1]))
        rows[self.owners, self._places] = edges
        return rows.reshape(*self._lead, self._most, edges.shape[-1])

    def of_ranks(self, rows: Any) -> Any:
        """Undo :meth:`by_rank`."""
        return rows.reshape(-1, *rows.shape[-2:])[self.owners, self._places]


def push(comm: Communicator, x: Any, C: Topology | None = None) -> Any:
    r"""Return :math:`\sum_j C_{ij} x_j`, sending no mass to lost ranks.

    .. math:: x_i^+ = \sum_{j \in A} \frac{C_{ij}}{\sum_{l \in A} C_{lj}}\, x_j

    where A is the set of ranks not known to be lost (``comm.gone``). The columns therefore sum to 1
    over A, and the sum of the values in A is preserved. Ranks are lost only in simulations with
    faults; if ``comm.missing`` is "error", no rank is excluded.

    Args:
        comm: Communicator of the rank.
        x: An array, or a container of them.
        C: Topology with column-stochastic weights; default: ``comm.topology``.
    """
    return comm.neighbor_allreduce(x, C, **_weights(comm, C))


def ipush(comm: Communicator, x: Any, C: Topology | None = None) -> Request[Any]:
    """Start a non-blocking :func:`push`; ``wait()`` returns its result."""
    return comm.ineighbor_allreduce(x, C, **_weights(comm, C))


def _weights(comm: Communicator, C: Topology | None) -> dict[str, Any]:
    """Return keyword arguments that override the weights of C; empty if no rank is lost."""
    gone = comm.gone
    if not gone or comm.missing == "error":
        return {}
    i, C = comm.rank, comm.topology if C is None else C
    destinations = [j for j in C.out_neighbors(i) if j not in gone]
    own = C.self_weight(i)
    share = own + sum(C.weight(j, i) for j in destinations)
    if share == 0.0:
        # A rank with zero self-weight and no receiver left keeps all of its mass.
        own = share = 1.0
    return {
        "self_weight": own / share,
        "src_weights": {j: C.weight(i, j) for j in C.in_neighbors(i) if j not in gone},
        "dst_weights": dict.fromkeys(destinations, 1.0 / share),
    }
