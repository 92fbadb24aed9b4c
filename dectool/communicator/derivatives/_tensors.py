"""Arithmetic on containers of tensors and on edge arrays, for one rank or for all."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from dectool.communicator.arrays import _tree

if TYPE_CHECKING:
    from dectool.communicator import Communicator
    from dectool.topology import Topology


def flatten(x: Any) -> tuple[list[Any], Any]:
    """Return the leaves of a container, and its structure."""
    leaves: list[Any] = []
    return leaves, _tree.flatten(x, leaves, 0, lambda leaf, _: leaf)


def map_leaves(function: Callable[..., Any], x: Any, *others: Any) -> Any:
    """Apply a function to the corresponding leaves of containers of one structure."""
    leaves, structure = flatten(x)
    return _tree.unflatten(
        structure, map(function, leaves, *(flatten(y)[0] for y in others), strict=False)
    )


def is_float(x: Any) -> bool:
    """Return whether ``x`` is a tensor that can have a gradient."""
    return isinstance(x, torch.Tensor) and (x.is_floating_point() or x.is_complex())


def list_floats(x: Any) -> list[torch.Tensor]:
    """Return the tensors of a container that can have a gradient."""
    return [*filter(is_float, flatten(x)[0])]


def scale(factors: Any, x: torch.Tensor) -> torch.Tensor:
    """Multiply by a number, or each row by its own."""
    column = torch.as_tensor(factors, dtype=x.dtype.to_real(), device=x.device)
    return column.reshape(column.shape + (1,) * (x.ndim - column.ndim)) * x


def get_ranks(comm: Communicator) -> Any:
    """Return the rank, or on "stacked" a writable array of all."""
    return np.arange(comm.size) if comm._operations.lead else comm.rank


def list_edges(comm: Communicator, graph: Topology) -> tuple[Any, Any]:
    """Return the receiver and the sender of each row of an edge array."""
    if comm._operations.lead:
        return graph._edge_ends
    senders = np.array(graph.in_neighbors(comm.rank), np.intp)
    return np.full(len(senders), comm.rank), senders


def sum_edges(comm: Communicator, graph: Topology, edges: torch.Tensor) -> torch.Tensor:
    """Return the sum of each rank's rows of an edge array."""
    if not comm._operations.lead:
        return edges.sum(0)
    receivers = torch.as_tensor(graph._edge_ends[0], device=edges.device)
    zeros = edges.new_zeros((comm.size, *edges.shape[1:]))
    return zeros.index_add(0, receivers, edges)


def find_pair_weights(comm: Communicator, peer: Any, *weights: Any) -> list[torch.Tensor]:
    """Return ``self_weight`` and ``peer_weight``; they are 1 and 0 for a rank without a peer."""
    has_peer = np.vectorize(lambda other, rank: other not in (None, -1, rank))
    is_paired = torch.from_numpy(has_peer(peer, get_ranks(comm)))
    return [
        torch.as_tensor(weight, dtype=torch.float64, device="cpu").where(is_paired, alone)
        for weight, alone in zip(weights, (1.0, 0.0), strict=True)
    ]
