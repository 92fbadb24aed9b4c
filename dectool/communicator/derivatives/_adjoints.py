"""The adjoint of each linear operation.

A gradient travels in a dict whose key names the call that it belongs to. Ranks compare the
structures of their values, so one that skips an adjoint gets an error, not another call's gradient.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from dectool.communicator.derivatives._tensors import (
    find_pair_weights,
    get_ranks,
    list_edges,
    list_floats,
    map_leaves,
    scale,
    sum_edges,
)
from dectool.errors import ContractError

if TYPE_CHECKING:
    from dectool.communicator import Communicator

Adjoint = Callable[[list[torch.Tensor]], Any]
"""Maps the gradients of the result to a container with those of the input."""

_TAG: Any = "backward"
"""Keeps the adjoint of point-to-point messages apart from the program's messages."""


def find_adjoint(comm: Communicator, name: str, given: dict[str, Any], result: Any) -> Adjoint:
    """Return the adjoint of a finished call. It keeps the present graph, and no tensor.

    Args:
        comm: The communicator.
        name: Name of the operation.
        given: Its arguments.
        result: Its result.
    """
    if name == "mix":
        return _transpose_mix(comm, given)
    if name == "exchange":
        return _reverse_messages(comm, given["sends"], result, given["tag"])
    if name == "sendrecv" and not comm._operations.lead:
        sends = {} if given["dest"] in (None, -1) else {int(given["dest"]): given["x"]}
        received = {} if result is None else {int(given["source"]): result}
        return _reverse_messages(comm, sends, received, given["tag"])
    transposed = _transpose(comm, name, given)
    if comm._operations.lead:
        return transposed
    label = _label_call(comm, name if "peer" not in given else f"{name} with {given['peer']}", name)
    return lambda gradients: transposed({label: gradients})


def _label_call(comm: Communicator, counter: str, name: str) -> str:
    return f"backward pass of {name} number {comm._operations.count(f'adjoint of {counter}')}"


def _transpose(comm: Communicator, name: str, given: dict[str, Any]) -> Callable[[Any], Any]:
    """Return the operation whose matrix is the transpose of a call's."""
    match name:
        case "allreduce":
            return partial(comm.allreduce, op=given["op"], algorithm=given["algorithm"])
        case "allgather":
            return partial(comm.reduce_scatter, op="sum")
        case "reduce_scatter":
            share = 1 / comm.size if given["op"] == "mean" else 1.0
            return lambda g: comm.allgather(map_leaves(partial(scale, share), g))
        case "alltoall":
            return comm.alltoall
        case "broadcast":
            is_root = get_ranks(comm) == given["root"]
            return lambda g: map_leaves(partial(scale, is_root), comm.allreduce(g, "sum"))
        case "sendrecv":
            return partial(comm.sendrecv, dest=copy(given["source"]), source=copy(given["dest"]))
        case "pair_gossip":
            peer = copy(given["peer"])  # the caller may reuse an array of peers
            return _transpose_pair(comm, peer, given["self_weight"], given["peer_weight"])
        case "neighbor_allreduce":
            return _transpose_average(comm, given)
        case "hierarchical_neighbor_allreduce":
            nodes = comm._node_graph(given["topology"])._reversed
            return partial(comm.hierarchical_neighbor_allreduce, topology=nodes)
    back = comm._graph(given["topology"])._reversed
    if name == "neighbor_alltoall":
        return partial(comm.neighbor_alltoall, topology=back)
    if name == "neighbor_allgather":
        return lambda g: map_leaves(partial(sum_edges, comm, back), comm.neighbor_alltoall(g, back))
    assert name == "laplacian"
    excess = (back.out_degrees - back.in_degrees)[get_ranks(comm)]
    return lambda g: map_leaves(lambda Lg, own: Lg + scale(excess, own), comm.laplacian(g, back), g)


def _transpose_average(comm: Communicator, given: dict[str, Any]) -> Callable[[Any], Any]:
    ops = comm._operations
    weights = given["self_weight"], given["src_weights"], given["dst_weights"]
    has_none = all(weight is None for weight in weights)
    graph = comm._graph(given["topology"])
    if ops.lead and has_none:
        return partial(comm.neighbor_allreduce, topology=graph._reversed)
    # A single rank must apply its own row of W, since the others may have passed other weights.
    plan = ops.plan(graph) if has_none else ops.given_plan(graph, *weights)
    own, sources, dests = plan.swap_weights()
    return partial(comm.neighbor_allreduce, self_weight=own, src_weights=sources, dst_weights=dests)


def _transpose_pair(comm: Communicator, peer: Any, *weights: float) -> Callable[[Any], Any]:
    mine, theirs = find_pair_weights(comm, peer, *weights)

    def transposed(g: Any) -> Any:
        # The peer may have other weights, so each rank applies its own.
        swapped = comm.pair_gossip(map_leaves(partial(scale, theirs), g), peer, 0.0, 1.0)
        return map_leaves(lambda own, other: scale(mine, own) + other, g, swapped)

    return transposed


def _transpose_mix(comm: Communicator, given: dict[str, Any]) -> Adjoint:
    graph = comm._graph(given["topology"])
    receivers, senders = list_edges(comm, graph)
    weights = [*map(graph.weight, receivers, senders, strict=True)]
    own = [] if given["own"] is None else [graph.W.diagonal()[get_ranks(comm)]]
    rows = receivers if comm._operations.lead else None
    return lambda gradients: (
        [scale(weights, g[rows]) for g in gradients],
        [scale(weight, g) for weight in own for g in gradients],
    )


def _reverse_messages(
    comm: Communicator, sends: dict[int, Any], received: dict[int, Any], tag: int
) -> Adjoint:
    """Return the adjoint of point-to-point messages; each pair of ranks counts its own."""
    sent = {j: _label_call(comm, f"{tag} to {j}", "message") for j in sorted(sends, key=repr)}
    got = {j: _label_call(comm, f"{tag} from {j}", "message") for j in sorted(received, key=repr)}
    counts = {j: len(list_floats(value)) for j, value in received.items()}

    def adjoint(gradients: list[torch.Tensor]) -> Any:
        parts = iter(gradients)
        replies = {j: {label: [next(parts) for _ in range(counts[j])]} for j, label in got.items()}
        answers = comm.exchange(replies, [*sent], _TAG)
        for j, label in sent.items():
            if label not in answers[j]:
                raise ContractError(f"rank {comm.rank} expected the {label} from rank {j}")
        return [answers[j] for j in sent]

    return adjoint
