"""Finds the fractions that floating-point coefficients stand for.

A proof rests on identities such as b + (1 - b) = 1. Rounding each coefficient by itself would break
them, so a coefficient that is a sum or product of others is computed from those.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Iterable
from fractions import Fraction

import numpy as np

_ROUNDING = 4e-15
_CANCELLATION = 1e-12
"""Largest relative difference between a coefficient and its fraction, as for 1 - 0.999."""
_MOST_OPERANDS = 80


def find_fractions(values: Iterable[float], hints: Iterable[float] = ()) -> dict[float, Fraction]:
    """Return a fraction for each value; ``hints`` are numbers that they may be computed from."""
    pending = list(dict.fromkeys(abs(float(value)) for value in [0, 1, 2, *hints, *values]))
    known = {value: short for value in pending if (short := _find_short(value)) is not None}
    while pending := [value for value in pending if value not in known]:
        known |= _derive(pending, known) or {pending[0]: Fraction(repr(pending[0]))}
    return {sign * value: sign * exact for value, exact in known.items() for sign in (1, -1)}


def to_fraction(value: float) -> Fraction:
    """Return the fraction for a number that is related to no other."""
    return _find_short(value) or Fraction(repr(float(value)))


def _find_short(value: float) -> Fraction | None:
    """Return a fraction with so few digits that it is hardly near the value by chance."""
    if not value:
        return Fraction(0)
    scale = Fraction(10) ** math.floor(math.log10(abs(value)))
    leading = Fraction(value) / scale
    for short, error in (
        (leading.limit_denominator(10**3) * scale, _CANCELLATION),
        (leading.limit_denominator(10**5) * scale, _ROUNDING),
        (Fraction(f"{value:.11g}"), _ROUNDING),
    ):
        if abs(short - value) <= error * abs(value):
            return short
    return None


def _derive(pending: list[float], known: dict[float, Fraction]) -> dict[float, Fraction]:
    """Return values that are a + b, a * b or a / b of known ones, or else that plus a third."""
    positive = [exact for exact in dict.fromkeys(known.values()) if exact][-_MOST_OPERANDS:]
    operands = [Fraction(1), *positive, *(-exact for exact in positive)]
    floats = np.array(operands, float)
    for offsets in ([Fraction(0)], operands):
        shifts = np.array(offsets, float)
        for operation in (operator.add, operator.mul, operator.truediv):
            results = operation(floats[:, None], floats).ravel()
            order = np.argsort(results, kind="stable")
            results = results[order]
            for value in pending:
                error = _ROUNDING * value
                places = np.searchsorted(results[:-1], value - shifts - error)
                for k in np.flatnonzero(abs(results[places] + shifts - value) <= error):
                    i, j = divmod(int(order[places[k]]), len(operands))
                    exact = operation(operands[i], operands[j]) + offsets[k]
                    if abs(exact - value) <= _CANCELLATION * value:
                        return {value: exact}
    return {}


def spell(number: Fraction) -> str:
    """Return a number exactly, as a decimal if it is one."""
    for places in range(number.denominator.bit_length()):
        if 10**places % number.denominator == 0:
            whole, rest = divmod(int(abs(number) * 10**places), 10**places)
            sign = "-" if number < 0 else ""
            return f"{sign}{whole}.{rest:0{places}}" if places else f"{sign}{whole}"
    return str(number)
