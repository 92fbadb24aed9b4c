"""High-accuracy minimization of smooth convex functions: a SciPy solver, then Newton steps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, final

import numpy as np
from numpy.typing import NDArray

from dectool.errors import ArgumentError

Vector = NDArray[np.float64]

TOLERANCE = 1e-12
_SMALL, _DENSE = 128, 1024
"""Variables up to which Newton's steps always use a dense Hessian, and up to which they may."""
_STEPS = 100
_HALVINGS = 20
_CALLS, _CALLS_PER_VARIABLE, _MOST_CALLS = 1_000, 100, 50_000
"""Budget of evaluations for each of the two solvers."""
_RUNAWAY_CALLS = 500
_RUNAWAY_STEPS = 8
"""Least numbers of evaluations and of steps after which a descent that runs away is abandoned."""


class Smooth(NamedTuple):
    """A smooth convex function: value, gradient, Hessian-vector product or None, Hessian."""

    value: Callable[[Vector], float]
    grad: Callable[[Vector], NDArray[Any]]
    product: Callable[[Vector, Vector], NDArray[Any]] | None
    hessian: Callable[[Vector], NDArray[Any]]


class _BudgetError(Exception):
    """A solver has used all its evaluations."""


def minimize(f: Smooth, dim: int, find_L: Callable[[], float], what: str) -> Vector:
    r"""Return the minimizer of a smooth convex function.

    SciPy's Newton-CG finds it approximately, then Newton steps refine it until
    :math:`\|\nabla f(x)\|` stops decreasing; it must end below
    :math:`10^{-12} \max(\|\nabla f(0)\|, L\|x\|)`. Each of the two stops after a number of
    evaluations, and not after a time, so that the result does not depend on the machine's load.

    Args:
        f: The function and its derivatives.
        dim: Number of variables.
        find_L: Returns the smoothness constant of f, which may take longer than the solver.
        what: Name of the problem for the message.

    Raises:
        ArgumentError: The solver did not reach that accuracy.
    """
    start = np.zeros(dim)
    scale = float(np.linalg.norm(f.grad(start)))
    if scale == 0.0:
        return start
    budget = min(_CALLS + _CALLS_PER_VARIABLE * dim, _MOST_CALLS)
    rough = _descend(f, start, budget, scale)
    # Descent runs away from a saddle point, which Newton's steps find from the start.
    is_closer = float(np.linalg.norm(f.grad(rough))) < scale
    x = polish(_Budget(budget).limit(f), rough if is_closer else start, 1e-3 * TOLERANCE * scale)
    reached = float(np.linalg.norm(f.grad(x)))
    if reached <= TOLERANCE * scale:
        return x
    allowed = TOLERANCE * max(scale, find_L() * float(np.linalg.norm(x)))
    # Negated so that NaN fails too.
    if not reached <= allowed:
        raise ArgumentError(
            f"the optimum of {what} was not found: the gradient norm is {reached:.3g}, above "
            f"{allowed:.3g}, with a budget of {2 * budget:,} evaluations. f may have no minimizer, "
            "or be too ill-conditioned: use l2 > 0, and standardized data. If you know the "
            "solution, such as a saddle point, pass it to problems.from_functions as optimum="
        )
    return x


@final
@dataclass(eq=False)
class _Budget:
    """The number of evaluations that a solver has left."""

    left: int

    def limit(self, f: Smooth) -> Smooth:
        """Return the function, which raises ``_BudgetError`` when no evaluation is left."""
        product = None if f.product is None else self._count(f.product)
        return Smooth(self._count(f.value), self._count(f.grad), product, self._count(f.hessian))

    def _count(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            self.left -= 1
            if self.left < 0:
                raise _BudgetError
            return function(*args)

        return call


def _descend(f: Smooth, start: Vector, calls: int, slope: float) -> Vector:
    """Return the last iterate of SciPy's Newton-CG, which stops early if it runs away.

    A convex function never falls faster than ``slope``, its gradient norm at the start. A descent
    runs away if it does so ever more steeply for a long time, and moves outward at a steady pace.
    """
    from scipy.optimize import minimize

    budget = _Budget(calls)
    last = start
    first_value = f.value(start)
    last_value = first_value
    last_slope = 0.0
    drops: list[float] = []
    left_before_drops = calls

    def keep(intermediate_result: Any) -> None:  # SciPy looks for this name
        nonlocal last, last_value, last_slope, left_before_drops
        x = np.array(intermediate_result.x, np.float64)
        radius = np.linalg.norm(x - start)
        mean_slope = (first_value - intermediate_result.fun) / radius if radius else 0.0
        if mean_slope > max(slope, last_slope) and radius > np.linalg.norm(last - start):
            drops.append(last_value - intermediate_result.fun)
        else:
            drops.clear()
            left_before_drops = budget.left
        last = x
        last_slope = mean_slope
        last_value = intermediate_result.fun
        if len(drops) >= _RUNAWAY_STEPS and left_before_drops - budget.left >= _RUNAWAY_CALLS:
            _, early, middle, late = map(np.median, np.array_split(np.array(drops), 4))
            if late >= 0.99 * max(early, middle):
                raise _BudgetError

    f = budget.limit(f)
    second = {"hess": f.hessian} if f.product is None else {"hessp": f.product}
    more: dict[str, Any] = {"options": {"xtol": 1e-8}, "callback": keep, **second}
    # Without a minimizer the iterates may overflow, which the caller reports.
    with suppress(_BudgetError), np.errstate(over="ignore", invalid="ignore"):
        found = minimize(f.value, start, jac=f.grad, method="Newton-CG", **more)
        last = np.array(found.x, np.float64)
    return last


def polish(f: Smooth, x: Vector, enough: float) -> Vector:
    """Take backtracking Newton steps until the gradient norm reaches ``enough`` or stalls."""
    g = f.grad(x)
    norm = float(np.linalg.norm(g))
    with suppress(_BudgetError):
        for _ in range(_STEPS):
            if norm <= enough:
                break
            step = _newton_step(f, x, g)
            for _ in range(_HALVINGS):
                moved = x - step
                g_moved = f.grad(moved)
                norm_moved = float(np.linalg.norm(g_moved))
                if norm_moved < norm:
                    break
                step = 0.5 * step
            else:
                return x
            x, g, norm = moved, g_moved, norm_moved
    return x


def _newton_step(f: Smooth, x: Vector, g: NDArray[Any]) -> NDArray[Any]:
    from scipy.linalg import LinAlgError, cho_factor, cho_solve, lstsq
    from scipy.sparse.linalg import LinearOperator, cg

    product = f.product
    if product is not None and x.size > _SMALL:
        H = LinearOperator((x.size, x.size), matvec=lambda v: product(x, v), dtype=np.float64)
        # Where a dense Hessian is possible, products are tried for about as long as it would take.
        is_large = x.size > _DENSE
        step, failed = cg(H, g, rtol=1e-6, maxiter=10 * x.size if is_large else x.size // 6)
        if is_large or not failed:
            return np.asarray(step)
    dense = f.hessian(x)
    try:
        return np.asarray(cho_solve(cho_factor(dense), g))
    except LinAlgError:
        return np.asarray(lstsq(dense, g)[0])
