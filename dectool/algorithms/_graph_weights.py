"""Alternative weights on a topology's graph, for algorithms that cannot use the given ones."""

from __future__ import annotations

import weakref
from typing import Any

import numpy as np

from dectool.algorithms._algorithm import Curved
from dectool.communicator import Communicator
from dectool.topology import Schedule, Topology, from_graph
from dectool.topology.io._argument import convert_topology

_FOUND: weakref.WeakKeyDictionary[Topology, dict[str, Topology]] = weakref.WeakKeyDictionary()


def reweight(topology: Topology, weights: str) -> Topology:
    """Return a topology on the same graph with the weights of a named rule; cached."""
    found = _FOUND.setdefault(topology, {})
    if weights not in found:
        found[weights] = from_graph(
            topology.graph,
            weights=weights,
            name=f"{topology.name}, {weights}",
            require_connected=False,
        )
    return found[weights]


def row_stochastic(topology: Topology) -> Topology:
    """Return the topology if its rows sum to 1, else its graph with uniform weights per row."""
    return topology if topology.is_row_stochastic else reweight(topology, "uniform")


def column_stochastic(topology: Topology) -> Topology:
    """Return the topology if it is column stochastic, else its graph with uniform push weights."""
    return topology if topology.is_column_stochastic else reweight(topology, "uniform_push")


def tracking_step(problem: Curved, topology: Topology | Schedule, most: float) -> float:
    r"""Return a step size for which gradient tracking is stable, including on a digraph.

    .. math:: \alpha = \frac{1}{L_{\max}} \min\big(a,\ 4 (1 - |\lambda_2(C)|)^2\big)

    The second term applies only to digraphs, whose complex eigenvalues require it: on a directed
    ring the largest stable steps are about 8 to 20 times the squared spectral gap, measured on
    quadratics.

    Args:
        problem: Provides L_max.
        topology: Topology of C, or one with the same graph.
        most: The bound a; halved for a time-varying topology.
    """
    topology = convert_topology(topology)
    if isinstance(topology, Schedule):
        return most / (2 * problem.L_max)
    # An uncertain estimate serves, since a pilot run checks the step size.
    gap = 1.0 - column_stochastic(topology)._slem.rate if topology.is_directed else 1.0
    return (min(most, 4 * gap**2) if gap > 0.0 else most) / problem.L_max


def laplacian(comm: Communicator, x: Any) -> Any:
    r"""Return :math:`\sum_j (x_i - x_j)` over the neighbors j, ignoring the edge weights.

    It is computed through :math:`W = I - \mathcal L / (1 + d_{\max})`, so that the sum over ranks
    is 0 up to rounding error.
    """
    W = reweight(comm.topology, "max_degree")
    return (1 + comm.topology.max_degree) * (x - comm.neighbor_allreduce(x, W))


def degrees(comm: Communicator, x: Any) -> Any:
    """Return the number of neighbors of each rank, in a shape that broadcasts against ``x``."""
    found = comm.per_rank(lambda rank: np.full(1, float(comm.topology.in_degree(rank))))
    return found.reshape(found.shape[:1] + (1,) * (x.ndim - 1)).astype(x.dtype)
