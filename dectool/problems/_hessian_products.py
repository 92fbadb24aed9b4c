"""Hessian-vector products: by the problem's own formula, by autograd, or by checked differences."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._overrides import grads_of, hessians_of, overrides
from dectool.problems._sampling import batch_grads_of

if TYPE_CHECKING:
    from dectool.problems._problem import Problem


def products_of(
    problem: Problem, X: FloatArray, V: FloatArray, rows: Rows, chosen: IndexArray | None
) -> Any:
    """Return the local Hessians at X times V, through the user's overrides.

    Args:
        problem: The problem.
        X: Points (k, batch, dim).
        V: Vectors of the same shape and dtype.
        rows: The k ranks.
        chosen: Positions in each rank's shard, (k, b); ``None`` for all.
    """
    if chosen is None and overrides(problem, "hessian"):
        return np.vecdot(hessians_of(problem, X, rows), V[:, :, None])
    is_changed = problem._redefined or overrides(problem, "_grads")
    if not is_changed and (exact := problem._products(X, V, rows, chosen)) is not None:
        return exact
    if problem._is_costly:
        raise ArgumentError(f"grad.hvp cannot differentiate {problem!r}; use the Network itself")
    if chosen is None:
        return differentiate_along(lambda Y: grads_of(problem, Y, rows, exact=True), X, V)
    return differentiate_along(lambda Y: batch_grads_of(problem, Y, rows, chosen), X, V)


@np.errstate(all="ignore")
def differentiate_along(gradient: Callable[[Any], Any], X: FloatArray, V: FloatArray) -> Any:
    """Return the derivative of a gradient at X along V, from central differences in float64.

    The spacing shrinks until two results agree, which avoids a nearby kink or pole. Each point
    stops by itself, so its result does not depend on the others.

    Raises:
        ArgumentError: They never agree.
    """
    lengths = _find_largest(V)
    direction = V / np.where(lengths > 0.0, lengths, 1.0)
    result = previous = np.full_like(direction, np.nan)
    size = np.maximum(1.0, _find_largest(X * direction))  # of the entries that move
    for digits in range(5, 12):
        h = 5.0 * 10.0**-digits * size
        ahead, behind = gradient(X + h * direction), gradient(X - h * direction)
        slope = (ahead - behind) / (2.0 * h)
        # The last two terms allow for rounding, and for a product that is zero.
        allowed = (
            1e-5 * _find_largest(slope)
            + 1e-15 * _find_largest(ahead * (ahead != behind)) / h
            + 1e-7
        )
        # A gradient in float32 is constant at small spacings, where its differences would agree.
        is_precise = (digits == 6) | (_find_largest(ahead - ahead.astype(np.float32)) > 0.0)
        is_settled = is_precise & (_find_largest(slope - previous) <= allowed)
        result = np.where(is_settled & np.isnan(result), slope, result)
        # What is still not finite at the last spacing stays NaN, as in a run that diverges.
        if not (np.isnan(result) & ((digits < 11) | np.isfinite(_find_largest(slope)))).any():
            return (lengths * result).astype(X.dtype)
        previous = slope
    raise ArgumentError(
        "grad.hvp takes finite differences of the gradient, but they do not converge at x: the "
        "gradient is random, has a jump there, or is not computed in float64. Write the function "
        "in PyTorch without grad=, or give the problem a hessian"
    )


def _find_largest(Y: Any) -> Any:
    return np.abs(Y).max(axis=-1, keepdims=True).astype(np.float64)


def backward_twice(
    compute_loss: Callable[[], Any], parameters: Sequence[Any], direction: Iterable[Any]
) -> None:
    """Write a loss's Hessian times a direction to ``.grad`` of tensors that have no gradient yet.

    Raises:
        ArgumentError: The loss uses reentrant activation checkpointing.
    """
    import torch.nn.attention

    # Fused attention has no second derivative.
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        loss = compute_loss().mean()
    # With this seed and a pass over the whole graph, a once_differentiable function raises, where
    # it would otherwise count as linear.
    seed = torch.ones_like(loss, requires_grad=True)
    first: Any = torch.autograd.grad(loss, parameters, seed, create_graph=True, allow_unused=True)
    pairs = zip(first, direction, strict=True)
    sum(((g.to_dense() * v).sum() for g, v in pairs if g is not None), 0.0 * loss).backward()
    if any(g is None and p.grad is not None for g, p in zip(first, parameters, strict=True)):
        raise ArgumentError(
            "grad.hvp cannot differentiate reentrant activation checkpointing twice; pass "
            "use_reentrant=False to checkpoint"
        )
