"""Searches the largest step size that has a bound."""

from __future__ import annotations

import math
from contextlib import suppress

from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.theory._arguments import replace_fields
from dectool.theory._search import find_edge, scale_by
from dectool.theory.proofs._problem_class import ProblemClass
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs.sublinear._search import Infeasible, find_theorem, search

_ACCURACY = 0.01


def find_largest(
    algorithm: Algorithm, name: str, given: ProblemClass
) -> tuple[float, tuple[float, float]]:
    """Return the largest proved value of a field, and the range around it, as in ``Tuning``.

    Raises:
        ArgumentError: No value has a proof.
    """
    start = getattr(algorithm, name)

    def vary(value: float) -> Algorithm:
        # Values with few digits keep the fractions of the exact check short.
        return replace_fields(algorithm, **{name: _round(value)})

    for value in scale_by(0.25, start, 1e-6 * min(start, 1.0 / given.L)):
        try:
            noisy = find_theorem(vary(value), given, quick=True).covers_noise
            break
        except Infeasible:
            continue
        except Refusal as refusal:
            raise ArgumentError(
                f"{algorithm.name} has no proof; {refusal.obstacle}: {refusal.detail}"
            ) from None
    else:
        raise ArgumentError(
            f"no {name} from {value:.3g} to {start:.3g} has a proof for {algorithm.name}; check "
            "the other fields and Algorithm.needs"
        )

    def is_proved(value: float) -> bool:
        with suppress(Refusal, ValueError):  # a constructor may refuse the value
            search(vary(value), given, noisy=noisy, quick=True)
            return True
        return False

    larger = [*scale_by(2.0, 2 * value, 1e6 * max(value, 1.0 / given.L))]
    high = find_edge(is_proved, value, larger, _ACCURACY)
    best = _round(high or larger[-1])
    low = find_edge(is_proved, best, scale_by(0.1, best / 10, 1e-3 * best), 10 * _ACCURACY)
    return best, (_round(low or 0.0), math.inf if high is None else best)


def _round(value: float) -> float:
    return float(f"{value:.3g}")
