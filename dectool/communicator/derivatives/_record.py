"""Connects the finished result of an operation to autograd's graph.

The operation itself is the usual one, so its messages and its bits do not depend on autograd.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from dectool.communicator._request import Request
from dectool.communicator.altered._access import unaltered
from dectool.communicator.compressed._coded import is_payload
from dectool.communicator.derivatives import _weights
from dectool.communicator.derivatives._adjoints import Adjoint, find_adjoint
from dectool.communicator.derivatives._scope import list_tracked
from dectool.communicator.derivatives._tensors import flatten, list_floats, map_leaves
from dectool.communicator.imperfect._operations import ImperfectOperations
from dectool.errors import ContractError, DeadlockError, UnsupportedOperation

if TYPE_CHECKING:
    from dectool.communicator import Communicator

HINT = (
    "A backward pass through an operation communicates. So all its ranks must call it inside "
    "comm.differentiable() with a tensor that requires grad, use the result in their loss (if only "
    "as 0 * y.sum()), and run that backward pass"
)

_OF_WEIGHTS = (
    "An average with tensors as weights gathers the neighbors' values. So if one rank's weights "
    "require grad, those of all must, and all ranks' matrices must have the same zeros"
)

_WEIGHTS = ("self_weight", "src_weights", "dst_weights", "peer_weight")
_WEIGHTED = ("neighbor_allreduce", "mix", "pair_gossip")
_UNWEIGHTED = ("neighbor_allgather", "neighbor_alltoall", "laplacian")
_MESSAGES = ("sendrecv", "exchange")


class Communication(torch.autograd.Function):
    """The node of an operation. Its last output is an empty tensor, which only it uses."""

    @staticmethod
    def forward(ctx: Any, adjoint: Adjoint, results: list[torch.Tensor], *inputs: Any) -> Any:
        """Return the results; as views, they could not be changed in place."""
        ctx.adjoint = adjoint
        anchor = torch.empty(0, device="cpu")
        ctx.save_for_backward(anchor)
        return *(result.detach() for result in results), anchor

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        """Run the adjoint operation."""
        output_gradients = [*gradients[:-1]]
        if torch.is_grad_enabled():
            # The adjoint must join the graph on all ranks, even where its input is a constant.
            output_gradients = [g + ctx.saved_tensors[0].sum() for g in output_gradients]
        input_gradients = ctx.adjoint(output_gradients)
        # A sendrecv without a destination does not use its input.
        return None, None, *(input_gradients or [None] * (len(ctx.needs_input_grad) - 2))


def record(operation: Callable[..., Any], given: dict[str, Any]) -> Any:
    """Call an unbound method of ``Communicator``; return its result as a part of the graph."""
    comm: Communicator = given["self"]
    name = operation.__name__
    x = given.get("x", given.get("edges", given.get("sends")))
    values = [x, given.get("own")]
    weights = list_tracked(map(given.get, _WEIGHTS))
    if name.endswith((*_WEIGHTED, "neighbor_allreduce")):
        weights += list_tracked([given.get("topology")])
    obstacle = _find_obstacle(comm, name, x, given, has_weights=bool(weights))
    # Any matrix may be learned, so it must also be accepted as a constant.
    has_matrix = comm._scope.is_open and isinstance(given.get("topology"), torch.Tensor)
    if (weights or has_matrix) and name in _WEIGHTED and obstacle is None:
        __deadlock_hint__ = _OF_WEIGHTS  # noqa: F841 (read by the deadlock report)
        return _weights.average(comm, name, x, given)
    if has_matrix and name.endswith(_UNWEIGHTED):
        given["topology"] = _weights.find_graph(given["topology"], comm.size)
    try:
        with torch.no_grad(), comm._scope.set(is_open=False):
            result = operation(**given)
    except ContractError as error:
        if "backward pass" not in str(error):  # as the label of another rank's gradient says
            raise
        raise ContractError(f"{error}\n{HINT}") from None
    tracked = [*list_tracked(values), *weights]
    if obstacle is not None:
        like = None if weights or name.endswith((*_MESSAGES, "mix")) or is_payload(x) else x
        return (
            _guard(result, partial(_refuse, name, obstacle), tracked, like) if tracked else result
        )
    adjoint = find_adjoint(comm, name, given, result)  # counts the call, even for a constant
    if not tracked:
        return result
    outputs = list_floats(result)
    if not outputs:
        comm._scope.require_data(x, f"{name} without a source")
    comm._operations.prepare_backward()
    return _attach(result, outputs, partial(_run_adjoint, comm, adjoint), list_floats(values))


def _find_obstacle(
    comm: Communicator, name: str, x: Any, given: dict[str, Any], *, has_weights: bool
) -> str | None:
    """Return why a call is not differentiable, or ``None``."""
    obstacles = {
        "as a non-blocking operation": name.startswith("i"),
        "with compression": given.get("compressor") is not None or is_payload(x),
        f"with op={given.get('op')!r}": given.get("op", "sum") not in ("sum", "mean"),
        "with respect to its weights": has_weights and name not in _WEIGHTED,
        "in a step on topology.imperfect": isinstance(comm._operations, ImperfectOperations),
        "in a run with faults or a channel": unaltered(comm) is not comm
        or comm._operations.survivors is not None,
    }
    for obstacle, applies in obstacles.items():
        if applies:
            return f"which is not differentiable {obstacle}, even inside comm.differentiable()"
    if comm._scope.is_open:
        return None
    return (
        "which was not called inside `with comm.differentiable():`; call it there for its "
        "gradient, and with activation checkpointing run the backward pass there too"
    )


def _refuse(name: str, obstacle: str, gradients: Any) -> NoReturn:
    raise UnsupportedOperation(
        f"a backward pass has reached {name}, {obstacle}. To treat its result as a constant, pass "
        "x.detach(), or call it under torch.no_grad()"
    )


def _guard(result: Any, refuse: Adjoint, tracked: list[torch.Tensor], like: Any) -> Any:
    """Return a result, or a request for one, that raises when a backward pass reaches it.

    If each of its arrays depends only on that of the container ``like``, constants stay constants.
    """
    if type(result) is Request:
        finish: Any = result._finish
        result._finish = lambda received: _guard(finish(received), refuse, tracked, like)
        return result
    outputs = list_floats(result)
    if like is not None:
        pairs = zip(flatten(result)[0], flatten(like)[0], strict=True)
        outputs = [y for y, x in pairs if getattr(x, "requires_grad", False)]
    with torch.enable_grad():  # as it was when a request started
        return _attach(result, outputs, refuse, tracked)


def _attach(result: Any, outputs: list[torch.Tensor], adjoint: Adjoint, inputs: Any) -> Any:
    """Return a container in which some tensors are the outputs of one node."""
    attached = Communication.apply(adjoint, outputs, *inputs)
    by_id = dict(zip(map(id, outputs), attached, strict=False))
    return map_leaves(lambda leaf: by_id.get(id(leaf), leaf), result)


def _run_adjoint(comm: Communicator, adjoint: Adjoint, gradients: list[torch.Tensor]) -> Any:
    __deadlock_hint__ = HINT  # noqa: F841 (read by the deadlock report)
    try:
        with comm._scope.set(is_open=torch.is_grad_enabled()):
            return list_floats(adjoint(gradients))
    except (ContractError, DeadlockError) as error:
        raise type(error)(f"{error}\n{HINT}") from None
