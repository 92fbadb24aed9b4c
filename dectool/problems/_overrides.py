"""The local functions as the user defines them: through overridden methods, one rank at a time.

Everything that evaluates a problem on arrays (k, batch, dim) does so through this module: the
oracle, the metrics, the solvers and the problems that wrap another. An override of a public method
therefore takes effect everywhere. Code from outside dectool never sees a rank axis unless it
declares ``vectorized``, so a norm or a sum in it cannot mix ranks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import numpy as np

from dectool._device_arrays._placement import as_array
from dectool._kernels import empty
from dectool._user_code._vectorized import is_vectorized
from dectool._utils._origin import is_builtin
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, Rows

if TYPE_CHECKING:
    from dectool.problems._problem import Problem

_DEFINED: WeakKeyDictionary[type, frozenset[str]] = WeakKeyDictionary()
_MEMBERS: WeakKeyDictionary[type, int] = WeakKeyDictionary()
"""The number of members that each class had when its overrides were looked up."""
_STEP = float(np.finfo(np.float64).eps) ** (1 / 3)
"""Relative step of central differences, which balances truncation and rounding error."""


def overrides(problem: Problem, name: str) -> bool:
    """Return whether a method or property of the problem is defined outside dectool."""
    kind = type(problem)
    names = _DEFINED.get(kind)
    if names is None:
        _MEMBERS[kind] = _count_members(kind)
        owners = {one: base for base in reversed(kind.__mro__) for one in vars(base)}
        names = _DEFINED[kind] = frozenset(
            one
            for one, base in owners.items()
            if not is_builtin(base) and getattr(kind, one, None) is not None
        )
    return name in names or callable(vars(problem).get(name))


def has_new_members(problem: Problem) -> bool:
    """Return whether a problem's class has gained or lost a member; then forget its overrides."""
    kind = type(problem)
    if _MEMBERS.get(kind) == _count_members(kind):
        return False
    _DEFINED.pop(kind, None)
    return True


def _count_members(kind: type) -> int:
    return sum(map(len, map(vars, kind.__mro__)))


def forget_overrides(problem: Problem) -> None:
    """Look up the overrides of a problem's class again, since it may have gained a method."""
    if not is_builtin(type(problem)):
        _DEFINED.pop(type(problem), None)


def values_of(problem: Problem, X: FloatArray, rows: Rows) -> FloatArray:
    """Return the local values (k, batch) of the ranks in ``rows`` at X (k, batch, dim)."""
    if overrides(problem, "value"):
        return by_point(problem, "value", X, rows, ())
    return by_rank(problem, problem._values, X, rows)


def grads_of(problem: Problem, X: FloatArray, rows: Rows, *, exact: bool = False) -> FloatArray:
    """Return the local gradients (k, batch, dim).

    With ``exact``, they are the gradients of the values: an override of ``grad`` that leaves the
    objective as it is, such as one that adds noise, is ignored.
    """
    if overrides(problem, "grad") and (not exact or problem._redefined):
        return by_point(problem, "grad", X, rows, problem.shape).reshape(X.shape)
    return by_rank(problem, problem._grads, X, rows)


def hessians_of(problem: Problem, X: FloatArray, rows: Rows) -> FloatArray:
    """Return the local Hessians (k, batch, dim, dim)."""
    if overrides(problem, "hessian"):
        return by_point(problem, "hessian", X, rows, (problem.dim, problem.dim))
    if problem._redefined:
        return difference_hessians(problem, X, rows)
    return by_rank(problem, problem._hessians, X, rows)


def objective_of(problem: Problem, X: FloatArray) -> FloatArray:
    """Return f at the common points X (1, batch, dim), of shape (1, batch)."""
    if _is_plain_call(problem, X):
        return problem._objective(X)
    return _at_points(problem, problem.objective, X).reshape(1, -1)


def gradient_of(problem: Problem, X: FloatArray) -> FloatArray:
    """Return the gradient of f at the common points X (1, batch, dim), of the same shape."""
    if _is_plain_call(problem, X):
        return problem._gradient(X)
    return _at_points(problem, problem.gradient, X).reshape(X.shape)


def gap_of(problem: Problem, X: FloatArray) -> FloatArray:
    """Return f - f* at the common points X (1, batch, dim), of shape (1, batch)."""
    if _is_plain_call(problem, X) and (exact := problem._gap(X)) is not None:
        return exact
    return _at_points(problem, problem.gap, X).reshape(1, -1)


def _is_plain_call(problem: Problem, X: FloatArray) -> bool:
    """Return whether a public method would only pass on X, at twice the cost of a small problem."""
    is_usual = type(X) is np.ndarray and X.dtype == np.float64 and X.flags.c_contiguous
    return is_usual and X.shape[1] == 1 and not (problem._is_editable or problem._is_costly)


def _at_points(problem: Problem, method: Callable[[Any], Any], X: FloatArray) -> FloatArray:
    if X.shape[1] > 1 and problem._takes_batches:
        return as_array(method(X.reshape(-1, *problem.shape)), X.dtype)
    return np.array([method(x.reshape(problem.shape)) for x in X[0]], X.dtype, like=X)


def mean_over_ranks(
    local: Callable[[Problem, FloatArray, Rows], FloatArray], problem: Problem, X: FloatArray
) -> FloatArray:
    """Return the mean of a local function at the common points X (1, batch, dim), keeping axes."""
    per_rank = local(problem, _repeat(X, problem.size), slice(None))
    # The order of NumPy's sums depends on the layout, which must be the same for any batch.
    mean: FloatArray = per_rank.swapaxes(0, 1).copy().mean(axis=1)[None]
    return mean


def _repeat(X: FloatArray, count: int) -> FloatArray:
    """Return copies of X (1, ...) along its first axis; on the host, large ones reuse memory."""
    if type(X) is not np.ndarray:
        return np.repeat(X, count, axis=0)
    copies = empty((count, *X.shape[1:]), X.dtype)
    copies[...] = X
    return copies


def difference_hessians(problem: Problem, X: FloatArray, rows: Rows) -> FloatArray:
    """Return the local Hessians from central differences of the gradients, to about 1e-10."""
    k, batch, dim = X.shape
    h = _STEP * np.maximum(1.0, np.abs(X), dtype=np.float64)
    steps = h[..., None] * np.eye(dim)
    ahead, behind = (
        grads_of(problem, (X[:, :, None] + step).reshape(k, -1, dim), rows, exact=True)
        for step in (steps, -steps)
    )
    H = (ahead - behind).reshape(k, batch, dim, dim) / (2.0 * h[..., None])
    return np.asarray((H + H.swapaxes(-1, -2)) / 2.0, X.dtype)


def difference_product(gradient: Callable[[Any], Any], x: Any, v: Any) -> Any:
    """Return the Hessian at x times v, from a central difference of the gradient."""
    h = _STEP * max(1.0, float(np.linalg.norm(x))) / (float(np.linalg.norm(v)) or 1.0)
    return (gradient(x + h * v) - gradient(x - h * v)) / (2.0 * h)


def changes_value(problem: Problem) -> bool:
    """Return whether an override of ``value`` differs from the inherited function.

    An override that only logs or counts keeps the inherited optimum and curvature.
    """
    if not overrides(problem, "value"):
        return False
    if not overrides(problem, "_values") and not _inherits_functions(problem):
        return True
    return differ(*evaluate_override(problem, "value"))


def evaluate_override(problem: Problem, name: str) -> tuple[FloatArray, FloatArray]:
    """Return the results of an override of "value" or "grad", and the inherited ones.

    Both have shape (n, 2, 1) or (n, 2, dim), for a small and a large point on each rank.
    """
    inherited, own = (problem._values, values_of) if name == "value" else (problem._grads, grads_of)
    X = np.random.default_rng(0).normal(size=(problem.size, 2, problem.dim)) * [[0.5], [30.0]]
    with np.errstate(all="ignore"):
        before = by_rank(problem, inherited, X, slice(None))
        return np.atleast_3d(own(problem, X, slice(None))), np.atleast_3d(before)


def is_random(problem: Problem, name: str) -> bool:
    """Return whether "value" or "grad" gives two results at the same point."""
    own = values_of if name == "value" else grads_of
    X = np.full((problem.size, 2, problem.dim), 0.3)
    with np.errstate(all="ignore"):
        found = np.atleast_3d(own(problem, X, slice(None)))
    return differ(found[:, 0], found[:, 1])


def differ(first: FloatArray, second: FloatArray, tolerance: float = 1e-10) -> bool:
    """Return whether two results differ, relative to the largest entry along the last axis."""
    sizes = np.nan_to_num(np.abs(second).max(axis=-1, keepdims=True), posinf=0.0)
    return not np.isclose(first, second, 0.0, tolerance * sizes, equal_nan=True).all()


def _inherits_functions(problem: Problem) -> bool:
    return sum("_values" in vars(base) for base in type(problem).__mro__) > 1


def by_rank(
    problem: Problem, local: Callable[..., FloatArray], X: FloatArray, rows: Rows, *more: Any
) -> FloatArray:
    """Return ``local(X, rows, *more)``, with one call per rank unless the problem is vectorized."""
    if len(X) <= 1 or is_vectorized(problem):
        return local(X, rows, *more)
    return np.concatenate(
        [
            local(X[j : j + 1], slice(rank, rank + 1), *(one[j : j + 1] for one in more))
            for j, rank in enumerate(problem.ranks[rows].tolist())
        ]
    )


def by_point(
    problem: Problem,
    name: str,
    X: FloatArray,
    rows: Rows,
    shape: tuple[int, ...],
    call: Callable[[Any, int, int], Any] | None = None,
) -> FloatArray:
    r"""Return the results (k, batch, \*shape) of a public method, called with one point and rank.

    Args:
        problem: The problem.
        name: Name of the method.
        X: Points (k, batch, dim).
        rows: The k ranks.
        shape: Shape of one result.
        call: Function of a point, its rank and its row that calls the method, if that takes more
            than a point and a rank.

    Raises:
        ArgumentError: A result has another shape.
    """
    method = getattr(problem, name)
    found = np.empty((*X.shape[:2], *shape), X.dtype)
    for j, rank in enumerate(problem.ranks[rows].tolist()):
        for place, flat in enumerate(X[j]):
            x = flat.reshape(problem.shape).copy()  # the method may change it in place
            result = method(x, rank) if call is None else call(x, rank, j)
            found[j, place] = checked_result(f"{type(problem).__name__}.{name}", result, shape)
    return found


def checked_result(who: str, result: Any, shape: tuple[int, ...]) -> Any:
    """Return the result of a user's function as an array of a shape.

    Raises:
        ArgumentError: It does not consist of real numbers in that shape.
    """
    array = as_array(result)
    if array.dtype.kind not in "fiub":
        raise ArgumentError(f"{who} returned {result!r}; it must return real numbers")
    if array.shape == shape:
        return array
    # Axes of length one are harmless; any other reshaping could transpose a matrix.
    if [n for n in array.shape if n != 1] != [n for n in shape if n != 1]:
        expected = f"shape {shape}" if shape else "a scalar"
        raise ArgumentError(f"{who} returned shape {array.shape}; it must return {expected}")
    return array.reshape(shape)
