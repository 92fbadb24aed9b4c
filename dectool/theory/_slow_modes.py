"""Modes of a graph that decay too slowly to be told from conserved quantities.

A stochastic matrix has the eigenvalue 1 once for each closed class of ranks, such as a leader. Any
further eigenvalue that rounds to 1 is a mode. A prediction would treat it as conserved, and so
return the rate of the next mode, and a limit at which the ranks disagree.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from scipy import sparse

from dectool.errors import TopologyError
from dectool.topology import Topology
from dectool.topology.spectra._conserved import nonconserved_basis
from dectool.topology.spectra._rounding_error import label_blocks
from dectool.topology.spectra._spectrum import DENSE_RESCUE

_SLOW = 1e-9
"""Distance from 1 of an eigenvalue of W that a step with small gains may round to 1."""


def check_graphs(graphs: Sequence[Topology], shares: Any = 1.0, *, is_trial: bool = False) -> None:
    """Raise TopologyError if the mean of some graphs, in these shares, has such a mode.

    A trial of a search needs no rate that close to 1, so only the followers of a leader count.
    """
    if not graphs:  # of an iteration that was built from its matrix
        return
    mean = graphs[0]
    if is_trial and (len(graphs) > 1 or mean.is_column_stochastic or mean.is_connected):
        return
    if len(graphs) > 1:
        shares = np.broadcast_to(shares, len(graphs))
        W = sum(share * graph.W for share, graph in zip(shares, graphs, strict=True)) / shares.sum()
        if _orient(W) is None:
            return
        mean = Topology(W, require_connected=False)
    # The lazy graph tells an eigenvalue near 1 from an oscillation.
    if abs(1.0 - mean._slem.rate) < _SLOW and abs(1.0 - mean.lazy()._slem.rate) < _SLOW:
        # Above that size, only the eigenvalue that slem has found is known.
        is_dense = mean.size <= DENSE_RESCUE
        ones = mean.size - nonconserved_basis(mean.to_dense(), _SLOW).shape[1] if is_dense else 2
        check_matrix(mean.W, ones)


def check_matrix(A: Any, ones: int) -> None:
    """Raise TopologyError if A is stochastic, and cannot have as many eigenvalues 1 as found."""
    if (oriented := _orient(A)) is None:
        return
    labels = label_blocks(sparse.csr_array(oriented))
    receivers, senders = (labels[ranks] for ranks in oriented.nonzero())
    if ones > len(np.setdiff1d(labels, receivers[receivers != senders])):
        raise TopologyError(
            f"the rate is about 1, within {_SLOW:g}: some ranks hardly approach the others, as "
            "followers do that give more weight to the neighbor farther from their leader. "
            "Rounding errors hide that mode, so neither the rate nor the limit can be predicted. "
            "Give more weight to the weakest links, or to the neighbors nearer to the leader"
        )


def _orient(A: Any) -> Any:
    """Return A or its transpose, whichever is row stochastic and nonnegative, or else None."""
    if A.min() < 0.0:
        return None
    return next((B for B in (A, A.T) if np.abs(B.sum(axis=1) - 1.0).max() < 1e-13), None)
