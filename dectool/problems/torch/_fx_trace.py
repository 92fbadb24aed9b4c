"""Tracing of a function into an FX graph that writes its results to preallocated tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.fx import Graph, GraphModule, Node
from torch.fx.experimental.proxy_tensor import make_fx

from dectool._utils._torch_compat import UNSAFE_VIEW, mutates

_ATEN = torch.ops.aten
_LARGE = 1 << 15
"""Number of elements from which a matrix product is bitwise independent of memory alignment."""
_VIEWS = {
    _ATEN.view.default,
    UNSAFE_VIEW,
    _ATEN.transpose.int,
    _ATEN.expand.default,
}


def trace_verified(
    function: Callable[..., Sequence[torch.Tensor]],
    copy_arguments: Callable[[], Sequence[torch.Tensor]],
    expected: Sequence[torch.Tensor],
) -> Callable[..., Any] | None:
    """Return the :func:`trace` of a function, or None unless its replay has the expected bits.

    A resumed run traces at another step than an uninterrupted one, which must not show.
    """
    found = [torch.empty_like(part) for part in expected]
    try:
        repeated = trace(function, copy_arguments())
        with torch.no_grad():
            repeated(*found, *copy_arguments())
    except Exception:  # fall back to eager execution if tracing fails
        return None
    return repeated if all(map(torch.equal, found, expected, strict=False)) else None


def trace(
    function: Callable[..., Sequence[torch.Tensor]], given: Sequence[torch.Tensor]
) -> Callable[..., Any]:
    """Trace ``function`` and return a callable that replays its operations on new values.

    The callable takes one output tensor per result, followed by the original arguments. A large
    batched matrix product that is a result writes directly to its output, which saves a copy. This
    is done only with a single thread, because several threads would synchronize after each matrix.

    Args:
        function: Returns a tuple of tensors.
        given: Example arguments, with the shapes and dtypes of later calls.
    """
    made = make_fx(function)(*given)
    graph: Graph = made.graph
    _simplify(graph)
    (output,) = (node for node in graph.nodes if node.op == "output")
    first = next(iter(graph.nodes))
    written = []
    for number, result in enumerate(output.args[0]):
        with graph.inserting_before(first):
            into = graph.placeholder(f"into_{number}")
        product = _product(result) if torch.get_num_threads() == 1 else None
        with graph.inserting_before(output if product is None else product):
            if product is None:
                written.append(graph.call_function(_ATEN.copy_.default, (into, result)))
            else:
                words: dict[str, Any] = {"out": into}
                written.append(graph.call_function(_ATEN.bmm.out, product.args, words))
    output.args = (tuple(written),)
    graph.eliminate_dead_code()
    return GraphModule(made, graph)


def _simplify(graph: Graph) -> None:
    """Eliminate no-op views and common subexpressions.

    These make up half of the operations, and each costs as much as adding two small tensors.
    """
    operations = [node for node in graph.nodes if node.op == "call_function"]
    if any(mutates(node.target) for node in operations):
        return  # after an in-place operation, equal expressions may have different values
    first: dict[str, Node] = {}
    for node in operations:
        same, above = node, node
        while above.target in _VIEWS:
            above = above.args[0]
            same = above if _is_same_view(above, node) else same
        same = first.setdefault(repr((same.target, same.args, same.kwargs)), same)
        if same is not node:
            node.replace_all_uses_with(same)
    graph.eliminate_dead_code()


def _is_same_view(one: Node, other: Node) -> bool:
    """Return whether two views of one tensor have the same shape, strides and offset."""
    a, b = one.meta.get("val"), other.meta.get("val")
    if not isinstance(a, torch.Tensor) or not isinstance(b, torch.Tensor):
        return False
    return (a.shape, a.stride(), a.storage_offset()) == (b.shape, b.stride(), b.storage_offset())


def _product(result: Node) -> Node | None:
    """Return ``result`` if it is a large ``bmm`` with no other users, else None."""
    if result.target is not _ATEN.bmm.default or len(result.users) > 1:
        return None
    return result if result.meta["val"][0].numel() >= _LARGE else None
