"""Searches over hyperparameters: for stable values, the edge of stability, and the best values."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator

import numpy as np
import scipy  # it loads its slow submodules at their first use

from dectool._utils._types import Floats

_RESTARTS = 6


def scale_by(factor: float, start: float, stop: float) -> Iterator[float]:
    """Yield start times the powers 0, 1, ... of a factor, as long as they do not pass ``stop``."""
    values = (start * factor**k for k in itertools.count())
    return itertools.takewhile(lambda value: (value / stop - 1) * (factor - 1) <= 1e-9, values)


def find_edge(
    is_stable: Callable[[float], bool], inside: float, outward: Iterable[float], width: float
) -> float | None:
    """Return the last stable value before the first unstable one.

    Args:
        is_stable: The test.
        inside: A stable value.
        outward: Values that lead away from it, in order.
        width: Relative accuracy; 0 for integers.

    Returns:
        A value that passed the test, or ``None`` if all of ``outward`` did.
    """
    for outside in outward:
        if is_stable(outside):
            inside = outside
            continue
        least = width * max(abs(inside), abs(outside)) if width else 1
        while abs(outside - inside) > least:
            middle = (inside + outside) / 2 if width else (inside + outside) // 2
            if is_stable(middle):
                inside = middle
            else:
                outside = middle
        return inside
    return None


def minimize(cost: Callable[[Floats], float], start: Floats, tolerance: float) -> Floats:
    """Return a local minimizer of a cost whose arguments vary on a scale of 1.

    A rate is the largest of several eigenvalues, so its minimum is at a kink. The method of Nelder
    and Mead needs no derivatives, and is restarted because it can stall on such ridges.
    """
    best = start
    least = cost(start)
    for restart in range(_RESTARTS):
        # Another orientation finds directions that the last simplex has lost.
        steps = (-1) ** (restart + 1) * 0.5 * np.eye(len(start))
        options = {
            "initial_simplex": np.vstack([best, best + steps]),
            "xatol": tolerance,
            "fatol": tolerance,
            "maxfev": 100 * len(start),
        }
        result = scipy.optimize.minimize(cost, best, method="Nelder-Mead", options=options)  # type: ignore[call-overload]
        gain = least - result.fun
        if gain > 0.0:
            best = result.x
            least = result.fun
        if gain <= 3 * tolerance and (restart or len(start) == 1):
            break
    return best
