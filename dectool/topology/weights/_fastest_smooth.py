"""Fastest weights of large graphs, by accelerated gradients of a smoothed norm, certified.

The largest singular vectors are tracked by Chebyshev-filtered subspace iteration, since a
Lanczos run would restart at every step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np

from dectool._display._progress import refresh_progress
from dectool.topology._edges import Floats, Matrix
from dectool.topology.weights._fastest_problem import WeightProblem

_BLOCK = 64
_DEGREE = 6
_WARM = 8
_STAGES = ((0.01, 30), (0.005, 40), (0.0025, 60))
"""Smoothing, relative to the first norm, and steps of each stage."""
_STIFF = 1e4
_LARGEST = 1e10
"""Largest growth of a vector in the filter; it is at most 1e7 if singular values do not grow."""
_GAP = 1e-4
_EXACT = 1e-12
"""A norm up to this is rounding: W = J, as on complete graphs, and nothing is better."""


def smooth(problem: WeightProblem, *starts: Floats) -> tuple[Floats, float]:
    r"""Return the fastest weights and the dual bound.

    The norm is smoothed to :math:`\mu \log \sum_k e^{\sigma_k / \mu}` over the largest singular
    values :math:`\sigma_k` of M = W - J, whose vectors are tracked by filtered subspace iteration
    with :math:`M^T M`. Nesterov's accelerated gradients minimize it while μ decreases; its
    gradient, and the mean of the gradients of a stage, are those of dual points.

    Args:
        problem: The problem to solve.
        starts: Further feasible weights to start from.

    References:
        Y. Nesterov, Smoothing technique and its applications in semidefinite optimization, Math.
        Program. 110, 2007; Y. Zhou, Y. Saad, M. L. Tiago, J. R. Chelikowsky, Self-consistent-field
        calculations using Chebyshev-filtered subspace iteration, J. Comput. Phys. 219, 2006.
    """
    w = min((*starts, *problem.starts()), key=problem.norm)
    first, bound = problem.norm(w), 0.0
    if first <= _EXACT:
        return w, 0.0
    # Where 1 - ρ is 1e-5, as on long paths, smoothing hides the gap, and a simple rule may be
    # better.
    best_w = min((w, *problem.others()), key=problem.norm)
    best = problem.norm(best_w)
    search = _SmoothDescent(problem)
    search.warm(w)
    for share, steps in _STAGES:
        w, duals = search.descend(w, share * first, steps)
        norm = problem.norm(w)
        if norm < best:
            best_w, best = w, norm
        for dual in duals:
            bound = max(bound, problem.bound(dual.trace, dual.stretch, best))
        if best - bound <= _GAP * best:
            break
    return best_w, min(best, bound)


@dataclass(frozen=True)
class _Dual:
    """A smoothed norm, and the dual point that its gradient gives."""

    value: float
    trace: float
    stretch: Floats


@dataclass
class _SmoothDescent:
    """Accelerated gradients; V tracks the largest singular vectors of M."""

    problem: WeightProblem
    stiffness: float = 5e-4
    V: Floats = field(init=False)
    cut: float = field(default=0.5, init=False)
    dual: Floats | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        n = self.problem.n
        block = min(_BLOCK, n - 1)
        V = np.random.default_rng(1911).standard_normal((n, block))
        self.V = np.linalg.qr(V - V.mean(axis=0))[0]

    def warm(self, w: Floats) -> None:
        """Let V converge for one matrix."""
        for _ in range(_WARM):
            refresh_progress()
            self._evaluate_norm(w, 1.0)

    def descend(self, w: Floats, mu: float, steps: int) -> tuple[Floats, list[_Dual]]:
        """Return new weights and two dual points: the last, and the mean over the steps."""
        x = y = w
        momentum, trace, stretch = 1.0, 0.0, np.zeros_like(w)
        at = self._evaluate_norm(y, mu)
        for k in range(steps):
            refresh_progress()
            share = 2.0 / (k + 2)
            trace += share * (at.trace - trace)
            stretch = stretch + share * (at.stretch - stretch)
            new = self._step(y, at, mu)
            grown = (1 + np.sqrt(1 + 4 * momentum**2)) / 2
            uphill = float(at.stretch @ (new - x)) < 0
            y = new if uphill else new + (momentum - 1) / grown * (new - x)
            at = self._evaluate_norm(y, mu)
            if math.isinf(at.value):
                # The step was too long for V to follow; restart from x with a shorter one.
                self.stiffness *= 4
                y, momentum, at = x, 1.0, self._evaluate_norm(x, mu)
                continue
            x, momentum = new, 1.0 if uphill else grown
        return x, [self._evaluate_norm(x, mu), _Dual(at.value, trace, stretch)]

    def _step(self, y: Floats, at: _Dual, mu: float) -> Floats:
        """Take one gradient step, with a backtracking line search on the smoothed norm."""
        while True:
            length = mu / self.stiffness
            new = y + length * at.stretch
            if self.problem.mixing:
                new, self.dual = self.problem.project(new, self.dual)
            else:
                new = self.problem.balance(new)
            move = new - y
            model = at.value - at.stretch @ move + move @ move / (2 * length)
            # While V lags behind, the value is slightly too small.
            if self._evaluate_norm(new, mu).value <= model + 0.01 * mu or self.stiffness > _STIFF:
                self.stiffness *= 0.9
                return new
            self.stiffness *= 2

    def _evaluate_norm(self, w: Floats, mu: float) -> _Dual:
        filtered = self._filter(self.problem.matrix(w))
        if filtered is None:
            return _Dual(math.inf, 0.0, np.zeros_like(w))
        U, sizes = filtered
        top = float(sizes.max())
        soft = np.exp((sizes - top) / mu)
        total = float(soft.sum())
        shares = soft / total
        return _Dual(
            top + mu * float(np.log(total)),
            float(np.einsum("ik,ik,k", U, self.V, shares)),
            self.problem.stretch(U, self.V, shares),
        )

    def _filter(self, W: Matrix) -> tuple[Floats, Floats] | None:
        """Rotate V toward the singular vectors of large values; return U and these Ritz values.

        Return None and keep V if some value is several times as large as all before. For any V, the
        columns of U and V have unit length and sum to 0, which is all that a dual point needs, so
        the bound does not rest on convergence.
        """
        T: Matrix = W.T.tocsr()
        scale = 2 / self.cut**2
        before, now = self.V, scale * (T @ (W @ self.V)) - self.V
        for _ in range(_DEGREE - 1):
            before, now = now, 2 * (scale * (T @ (W @ now)) - now) - before
        growth = np.linalg.norm(now, axis=0)
        if not growth.max() <= _LARGEST:
            return None
        now = now / growth
        for _ in range(2):
            now = now - now.mean(axis=0)
            # Several times faster than a QR factorization, and as good when done twice.
            _, turn = np.linalg.eigh(gram := now.T @ now)
            squares = np.einsum("ij,ij->j", turn, gram @ turn)
            squares = np.maximum(squares, 1e-300)
            lengths = np.sqrt(squares)
            now = now @ (turn / lengths)
        image = W @ now
        _, turn = np.linalg.eigh(image.T @ image)
        self.V = _center_columns(now @ turn)
        U = image @ turn
        values = np.linalg.norm(U, axis=0)
        # Below half of the largest value, the filter would reduce a column to rounding error.
        self.cut = max(float(values.min()), 0.5 * float(values.max()), 1e-6)
        return _center_columns(U), values


def _center_columns(X: Floats) -> Floats:
    """Return X with columns that sum to 0, of unit length or less."""
    X = X - X.mean(axis=0)
    return np.asarray(X / np.maximum(np.linalg.norm(X, axis=0), 1e-300))
