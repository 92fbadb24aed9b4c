"""The fixed point of a period near a state, by Newton's method with GMRES.

Each correction is a polynomial in M times the motion of the state. Conserved quantities do not
move, so they keep their values although I - M is singular. Only the rounding error of the motion
has a part along them. GMRES would offset that part by moving the state far along the fixed points,
so it stops above the rounding error, and a second solution from another state must agree.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import numpy as np
import scipy  # it loads its slow submodules at their first use

from dectool._display._progress import progress_bar, refresh_progress
from dectool._utils._types import Floats
from dectool.theory._operator import Operator
from dectool.topology.spectra._arnoldi import POWERS, VECTORS, count_vectors
from dectool.topology.spectra._rounding_error import EPS

_ROUNDS = 16

_MARGIN = 8.0
"""Multiple of the rounding error of the motion at which GMRES stops."""

_AT_REST = 1000.0
"""Multiple of that error below which it does not start."""

_AGREEMENT = 1e-7
"""Relative distance between two solutions up to which they are one."""


def find_fixed_point(
    step: Callable[[Floats], Floats],
    linearize: Callable[[Floats], Operator],
    s: Floats,
    rtol: float,
    reach: float = math.inf,
) -> tuple[Floats, bool]:
    """Return the best state, and whether it is the fixed point with the conserved values of s.

    Args:
        step: Applies a period to a state, (N,).
        linearize: Returns the Jacobian of ``step`` at a state.
        s: The first state.
        rtol: Relative accuracy of a correction; above that of the Jacobian.
        reach: For a nonlinear step, the largest change of an entry; a state beyond it is
            returned at once.
    """
    limit, is_found = _iterate(step, linearize, s, rtol, reach)
    way = float(np.abs(limit - s).max())
    if not (is_found and way):
        return limit, is_found
    motion = step(s) - s
    later = s + motion * min(1.0, way / np.abs(motion).max())  # an unstable step goes far
    other, is_found = _iterate(step, linearize, later, rtol, reach)
    allowed = _AGREEMENT * np.abs(limit).max() + 1e-13 * np.abs(s).max()
    if reach < math.inf:
        allowed += 0.01 * way  # the fixed points of a nonlinear step may form a curved set
    return limit, is_found and bool(np.abs(other - limit).max() <= allowed)


def find_affine_limit(M: Operator, c: Floats, s: Floats) -> tuple[Floats, bool]:
    """Return :func:`find_fixed_point` of s⁺ = M s + c."""
    return find_fixed_point(lambda s: M @ s + c, lambda s: M, s, 1e-12)


def _iterate(
    step: Callable[[Floats], Floats],
    linearize: Callable[[Floats], Operator],
    s: Floats,
    rtol: float,
    reach: float,
) -> tuple[Floats, bool]:
    """Take steps of Newton's method; return the best state, and whether it is at rest."""
    start = s
    motion = step(s) - s
    first = float(np.linalg.norm(motion))
    least = EPS * float(np.linalg.norm(s))  # the limit may be 0
    powers = itertools.chain(POWERS[2::2], itertools.repeat(POWERS[-1]))
    power = next(powers)
    for _ in range(_ROUNDS):
        size = float(np.linalg.norm(motion))
        rounding = max(_measure_rounding(step, s), least)
        if not size > _AT_REST * rounding:
            return s, size <= _AT_REST * rounding < math.inf
        atol = max(rtol * size, _MARGIN * rounding)
        correction, is_solved = _solve(linearize(s), motion, power, atol)
        closer = s + correction
        left = step(closer) - closer
        # A drift, or a rounding error along the fixed points, gets a huge correction.
        is_sound = np.linalg.norm(correction) < 1e8 * size
        if is_sound and np.abs(closer - start).max() > reach:
            return closer, False
        if not (is_sound and np.linalg.norm(left) < 0.9 * size):
            return s, size <= 1e-11 * first
        s, motion = closer, left
        if not is_solved:
            power = next(powers)
    return s, False


def _measure_rounding(step: Callable[[Floats], Floats], s: Floats) -> float:
    """Return the motion that rounding error causes near a state."""
    h = 1e-13 * s * np.random.default_rng(0).normal(size=len(s))
    second_difference = step(s + h) - 2.0 * step(s) + step(s - h)
    return float(max(np.linalg.norm(second_difference), 4.0 * EPS * np.linalg.norm(s)))


def _solve(M: Operator, motion: Floats, power: int, atol: float) -> tuple[Floats, bool]:
    """Solve (I - M) x = motion, as (I - M^q) y = motion with x = (I + M + ... + M^(q-1)) y."""

    def advance_by(y: Floats) -> Floats:
        for _ in range(power):
            y = M @ y
        return y

    restart = VECTORS
    noise = np.random.default_rng(0).normal(size=M.size)
    if not np.linalg.norm(advance_by(noise)) < 30.0 * np.linalg.norm(noise):
        # The powers of an unstable map lose its slow modes to rounding.
        power, restart = 1, 4 * VECTORS
    restart = count_vectors(M.size, restart)
    linalg = scipy.sparse.linalg
    A = linalg.LinearOperator((M.size, M.size), lambda y: y - advance_by(y), dtype=np.float64)
    counter = itertools.count(power, power)
    with progress_bar(None, "limit", restart * power, "periods") as advance:

        def report(_: float) -> None:
            advance(next(counter))
            refresh_progress()

        y, failed = linalg.gmres(
            A,
            motion,
            rtol=0.0,
            atol=atol,
            restart=restart,
            maxiter=1,
            callback=report,
            callback_type="pr_norm",
        )
    x = y
    for _ in range(power - 1):
        x = y + M @ x
    return x, not failed
