"""Averages whose weights require grad: an exchange of the values, and a sum in PyTorch."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import scipy.sparse as sp
import torch

from dectool.communicator.derivatives._tensors import (
    find_pair_weights,
    flatten,
    get_ranks,
    is_float,
    list_edges,
    map_leaves,
    scale,
    sum_edges,
)
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation
from dectool.topology import Topology

if TYPE_CHECKING:
    from dectool.communicator import Communicator


def average(comm: Communicator, name: str, x: Any, given: dict[str, Any]) -> Any:
    """Return ``neighbor_allreduce``, ``mix`` or ``pair_gossip`` of ``x``, with their arguments."""
    if not all(map(is_float, flatten(x)[0])):
        raise ArgumentTypeError(
            f"{name} has tensors as weights, so its values must be floating-point tensors; "
            "convert the others with torch.as_tensor, or average them in a call of their own"
        )
    if name == "pair_gossip":
        peer = given["peer"]
        mine, theirs = find_pair_weights(comm, peer, given["self_weight"], given["peer_weight"])
        swapped = comm.pair_gossip(x, peer, 0.0, 1.0)
        return map_leaves(lambda own, other: scale(mine, own) + scale(theirs, other), x, swapped)
    weights = [given.get(key) for key in ("self_weight", "src_weights", "dst_weights")]
    W = given["topology"]
    if any(weight is not None for weight in weights):
        return _average_by_dicts(comm, x, W, *weights)
    W = W.to_dense()
    graph = find_graph(W, comm.size)
    if name == "mix":
        with torch.no_grad():  # checks the shapes
            comm.mix(x, graph, given["own"])
        return _mix(comm, graph, W, x, given["own"])
    return _mix(comm, graph, W, comm.neighbor_allgather(x, graph), x)


def find_graph(W: torch.Tensor, size: int) -> Topology:
    """Return a topology with the edges of a matrix, whose sums need not be 1."""
    if W.shape != (size, size):
        raise ArgumentError(
            f"topology has shape {tuple(W.shape)}; pass the mixing matrix of all {size} ranks"
        )
    return _build_graph(size, np.flatnonzero((W.to_dense() != 0).numpy(force=True)).tobytes())


def _mix(comm: Communicator, graph: Topology, W: torch.Tensor, edges: Any, own: Any) -> Any:
    weights = W[list_edges(comm, graph)]
    sums = map_leaves(lambda rows: sum_edges(comm, graph, scale(weights, rows)), edges)
    if own is None:
        return sums
    self_weight = W.diagonal()[get_ranks(comm)]
    return map_leaves(lambda mine, others: scale(self_weight, mine) + others, own, sums)


def _average_by_dicts(
    comm: Communicator, x: Any, topology: Any, own: Any, sources: Any, dests: Any
) -> Any:
    """Return the average with a rank's ``self_weight``, ``src_weights`` and ``dst_weights``."""
    if (
        comm._operations.lead
        or isinstance(topology, torch.Tensor)
        or own is None
        or sources is None
    ):
        raise UnsupportedOperation(
            "neighbor_allreduce takes tensors as weights in one of two forms: a matrix as "
            "topology, or, except on 'stacked', self_weight and src_weights, with or without "
            "dst_weights"
        )
    rank, size = comm.rank, comm.size
    with torch.no_grad():
        plan = comm._operations.given_plan(comm._graph(topology), own, sources, dests)
    entries = [rank * size + j for j in plan.sources] + [j * size + rank for j in plan.destinations]
    # Only this rank's edges matter to it, so the graph says nothing about the run's connectivity.
    graph = _build_graph(size, np.array(entries, np.intp).tobytes())
    comm._exchanges.settle()
    weights = _stack([sources[j] for j in plan.sources])
    factors = _stack([dests[j] if isinstance(dests, Mapping) else 1.0 for j in plan.destinations])
    edges = comm.neighbor_alltoall(map_leaves(lambda mine: scale(factors, mine[None]), x), graph)
    return map_leaves(lambda mine, rows: scale(own, mine) + scale(weights, rows).sum(0), x, edges)


def _stack(weights: list[Any]) -> torch.Tensor:
    """Return numbers and tensors of one element as a vector."""
    parts = [torch.as_tensor(w, dtype=torch.float64, device="cpu").reshape(1) for w in weights]
    return torch.cat([torch.empty(0, device="cpu"), *parts])


@lru_cache(maxsize=1024)
def _build_graph(size: int, entries: bytes) -> Topology:
    """Return a topology with the edges at some flat positions in W; its weights are not used."""
    positions = np.union1d(np.frombuffer(entries, np.intp), np.arange(size) * (size + 1))
    receivers, senders = np.divmod(positions, size)
    weights = 1 / np.bincount(receivers)[receivers]
    return Topology(sp.csr_array((weights, (receivers, senders))), require_connected=False)
