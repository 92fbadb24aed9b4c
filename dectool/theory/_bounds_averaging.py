"""Convergence bounds for averaging: plain, Chebyshev and shift-register gossip, and push-sum."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from dectool._utils._types import Floats
from dectool.history import History
from dectool.theory._bound import Assumption, Bound
from dectool.theory._constants import Facts, first_of, steps_of


def gossip_bounds(f: Facts) -> Iterator[Bound]:
    """Yield the contraction of plain gossip per step, or per period of a schedule."""

    def envelope(history: History) -> Floats:
        most: Floats = f.rho ** np.floor(steps_of(history) / f.period)
        return first_of(history, "consensus_error") * most

    # Within a period only nonnegative weights ensure that nothing expands.
    within = () if f.period == 1 else (f.nonnegative(),)
    per = "step" if f.period == 1 else f"period of {f.period} steps"
    yield f.bound(
        "contraction",
        f"the distance to the mean shrinks by {f.rho:.9g} per {per}, or faster",
        f.rho ** (1.0 / f.period),
        "L. Xiao & S. Boyd, Systems & Control Letters 53(1), 2004",
        (f.stochastic(), f.contracts(), *within),
        "consensus_error",
        envelope,
    )


def chebyshev_bounds(f: Facts) -> Iterator[Bound]:
    """Yield 1 / T_k(1/rho), for the interval of eigenvalues that the algorithm assumes."""
    interval = getattr(f.algorithm, "interval", "symmetric")
    if interval == "symmetric":
        low, high = -f.rho, f.rho
    elif interval == "tight":
        # With a single rank, W has no eigenvalue but 1.
        low, high = (f.lambda_min, f.lambda_2) if f.problem.size > 1 else (0.0, 0.0)
    else:
        low, high = float(interval[0]), float(interval[1])
    spread = (high - low) / (2.0 - low - high)
    q = _chebyshev_rate(spread)

    def envelope(history: History) -> Floats:
        k = steps_of(history)
        most: Floats = 2.0 * q**k / (1.0 + q ** (2.0 * k))
        return first_of(history, "consensus_error") * most

    inside = low - 1e-12 <= f.lambda_min and f.lambda_2 <= high + 1e-12
    spectrum = Assumption(
        f"eigenvalues of W but for the first in [{low:.6g}, {high:.6g}]",
        f"they are in [{f.lambda_min:.6g}, {f.lambda_2:.6g}]",
        inside,
    )
    yield f.bound(
        "contraction",
        f"the distance to the mean is at most 2 q^k / (1 + q^2k) of the first, q = {q:.9g}",
        q,
        "M. Arioli & J. Scott, Numerical Algorithms 66, 2014; K. Scaman et al., ICML 2017",
        (f.symmetric(), f.stochastic(), f.contracts(), spectrum),
        "consensus_error",
        envelope,
    )


def shift_register_bounds(f: Facts) -> Iterator[Bound]:
    r"""Yield q^k (1 + k sqrt(1 - rho^2)): q is a double root at λ = ±ρ, and no root is larger."""
    q, slope = _chebyshev_rate(f.rho), math.sqrt(max(0.0, 1.0 - f.rho**2))

    def envelope(history: History) -> Floats:
        k = steps_of(history)
        most: Floats = q**k * (1.0 + k * slope)
        return first_of(history, "consensus_error") * most

    yield f.bound(
        "contraction",
        f"the distance to the mean is at most q^k (1 + {slope:.6g} k) of the first, q = {q:.9g}",
        q,
        "S. Muthukrishnan, B. Ghosh & M. Schultz, Theory of Computing Systems 31, 1998",
        (f.symmetric(), f.stochastic(), f.contracts()),
        "consensus_error",
        envelope,
    )


def push_sum_bounds(f: Facts) -> Iterator[Bound]:
    """Yield the rate that holds for every strongly connected graph of n ranks."""
    n, graph = f.problem.size, f.topology
    share = float(n) ** -n

    def envelope(history: History) -> Floats:
        masses = np.abs(f.start(history)).sum(axis=0)
        # n^-n underflows to 0 for large n.
        factor = 8.0 / share if share else np.inf
        later = np.maximum(steps_of(history) - 1.0, 0.0)
        most: Floats = factor * float(np.linalg.norm(masses)) * (1.0 - share) ** later
        most[steps_of(history) == 0.0] = np.inf
        return most

    columns = graph.W.tocsc()
    even = all(
        np.allclose(columns.data[a:b], 1.0 / (b - a), rtol=0.0, atol=1e-12)
        for a, b in zip(columns.indptr[:-1], columns.indptr[1:], strict=True)
    )
    loops = bool((graph.W.diagonal() > 0.0).all())
    yield f.bound(
        "contraction",
        f"|x_i - mean| <= 8 n^n lambda^(k-1) sum_j |x_j^0| in each coordinate, lambda = "
        f"1 - n^-n = {1.0 - share:.9g}",
        1.0 - share,
        "A. Nedić & A. Olshevsky, IEEE TAC 60(3), 2015",
        (
            Assumption("every rank splits its mass evenly", "it does" if even else "not so", even),
            Assumption("every rank keeps a share", "it does" if loops else "not so", loops),
            Assumption(
                "strongly connected",
                "it is" if graph.is_connected else "it is not",
                graph.is_connected,
            ),
        ),
        "worst_distance",
        envelope,
    )


def _chebyshev_rate(rho: float) -> float:
    """Return the asymptotic rate q of Chebyshev acceleration on [-rho, rho]."""
    return rho / (1.0 + math.sqrt(max(0.0, 1.0 - rho**2)))
