"""Replaces many consecutive averages by one, with a polynomial of W.

Every average is a signal of the semidefinite program, so rounds of plain, lazy or accelerated
gossip would make it too large. The numbered equations are in ``_certificate.py``.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.polynomial import Chebyshev, Polynomial

from dectool._utils._types import Floats
from dectool.theory.proofs._mixing import Mixing
from dectool.theory.proofs._system import LinearStep, LinearSystem

_FEWEST = 12
"""Averages in a step from which they are merged; apart, they keep their relation to each other."""
_ROUNDING = 1e-13
_MARGIN = 1e-10
"""Widens an interval by more than the rounding error of its polynomial."""


def merge_rounds(system: LinearSystem) -> LinearSystem:
    """Return a system with the same states, whose period has fewer averages if it had many."""
    classes: list[Mixing] = []
    period = []
    for step in system.period:
        has_many = len(step.mixings) - len(step.gradient_calls) >= _FEWEST
        merged = step
        call = 0
        while has_many and call < len(merged.mixings):
            merged = _merge_from(merged, call, classes)
            call += 1
        period.append(merged)
    return replace(system, period=tuple(period))


def _merge_from(step: LinearStep, first: int, classes: list[Mixing]) -> LinearStep:
    """Merge the rounds that begin with a call, if only one combination of their results is used."""
    mixing = step.mixings[first]
    if not isinstance(mixing, Mixing) or not step.inputs[first].any():
        return step
    calls, recurrence = _find_rounds(step, first)
    signals = len(step.fields) + np.array(calls)
    others = [np.delete(rows, calls, axis=0) for rows in (step.inputs, step.outputs)]
    uses = np.vstack([*others, step.next, step.x])[:, signals]
    weights = uses[np.abs(uses).sum(axis=1).argmax()]
    if len(calls) == 1 or not weights.any() or not _are_multiples(uses, weights):
        return step
    results = _expand(recurrence, mixing)
    at_mean = np.array([result(1.0) for result in results])
    if abs(weights @ at_mean) < 1e-3 * np.abs(weights * at_mean).max():
        return step
    polynomial = np.dot(weights / (weights @ at_mean), results)
    # Every use is a multiple of the weights, so any results with the right combination will do.
    substitution = np.eye(len(step.x))
    substitution[signals, signals[0]] = at_mean
    substitution = np.delete(substitution, signals[1:], axis=1)
    mixings = [other for call, other in enumerate(step.mixings) if call not in calls[1:]]
    mixings[first] = _enclose(polynomial, mixing, classes)
    return replace(
        step,
        mixings=tuple(mixings),
        inputs=np.delete(step.inputs, calls[1:], axis=0) @ substitution,
        outputs=np.delete(step.outputs, calls[1:], axis=0) @ substitution,
        next=step.next @ substitution,
        x=step.x @ substitution,
        units=np.delete(step.units, signals[1:]),
    )


def _find_rounds(step: LinearStep, first: int) -> tuple[list[int], list[Floats]]:
    """Return the calls that send combinations of one vector and of its averages, and those."""
    vector = step.inputs[first]
    calls = [first]
    recurrence = [np.ones(1)]
    for call in range(first + 1, len(step.mixings)):
        signals = len(step.fields) + np.array(calls)
        rest = step.inputs[call].copy()
        earlier = rest[signals]
        rest[signals] = 0.0
        is_alike = step.mixings[call] is step.mixings[first]
        if is_alike and earlier.any() and _are_multiples(rest[None], vector):
            calls.append(call)
            recurrence.append(np.append(rest @ vector / (vector @ vector), earlier))
    return calls, recurrence


def _are_multiples(rows: Floats, vector: Floats) -> bool:
    """Return whether each row is a multiple of a vector, up to rounding."""
    residual = rows - np.outer(rows @ vector / (vector @ vector), vector)
    return bool((np.abs(residual).max(axis=1) <= _ROUNDING * np.abs(rows).max(axis=1)).all())


def _expand(recurrence: list[Floats], mixing: Mixing) -> Any:
    """Return the result of each round as a polynomial of W, in a basis that suits its bound."""
    kind = Chebyshev if mixing.symmetric else Polynomial
    coefficients = np.eye(len(recurrence) + 1)
    for count, sent in enumerate(recurrence, start=1):
        received = (kind(sent @ coefficients[:count, :count]) * kind([0.0, 1.0])).coef
        coefficients[count] = np.pad(received, (0, len(coefficients) - len(received)))
    return np.array([kind(row) for row in coefficients[1:]], object)


def _enclose(polynomial: Any, base: Mixing, classes: list[Mixing]) -> Mixing:
    """Return the class for (R5) of a polynomial of W; equal ones share one of ``classes``."""
    for known in classes:
        if known.base is base and np.abs((known.polynomial - polynomial).coef).sum() < _ROUNDING:
            return known
    if base.symmetric:
        turns = polynomial.deriv().trim(_ROUNDING).roots().real
        values = polynomial(np.clip([base.low, base.high, *turns], base.low, base.high))
    else:
        values = Polynomial(np.abs(polynomial.coef))(base.high) * np.array([-1.0, 1.0])
    margin = 0.0 if base.is_scalar else _MARGIN * np.abs(polynomial.coef).sum()
    low = float(values.min() - margin)
    high = float(values.max() + margin)
    classes.append(replace(base, low=low, high=high, base=base, polynomial=polynomial))
    return classes[-1]
