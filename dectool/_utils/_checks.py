"""Validation of scalar arguments.

Every message has the form ``name=value must be ...``. A name may start with its owner, as in
``"EXTRA: lr"``. The variants of :func:`check_int` and :func:`check_real` at the end of this module
differ only in the types that they accept.
"""

from __future__ import annotations

import math
import operator
import re
from contextlib import suppress
from functools import partial
from numbers import Integral, Real
from typing import Any, SupportsFloat, SupportsIndex

import numpy as np

from dectool.errors import ArgumentError, ArgumentTypeError

_NUMERAL = re.compile(r"[+-]?[\d.]+(e[+-]?\d+)?", re.IGNORECASE)


def is_int(value: object) -> bool:
    """Return whether a value is a Python or NumPy integer other than a bool."""
    return isinstance(value, (int, Integral)) and not isinstance(value, bool)


def check_int(
    name: str,
    value: Any,
    least: int | None = None,
    most: int | None = None,
    *,
    expected: str = "an integer",
    hint: str = "",
    types: tuple[type, ...] = (int, Integral),
    bools: bool = False,
    type_error: type[Exception] = ArgumentTypeError,
) -> int:
    """Return an argument as an int, after checking its type and range.

    Args:
        name: Name of the argument.
        value: Its value.
        least: Inclusive lower bound.
        most: Inclusive upper bound.
        expected: Description of the valid types, for the message.
        hint: Advice that is appended to the message.
        types: Accepted types.
        bools: Whether ``True`` and ``False`` are accepted as 1 and 0.
        type_error: Exception to raise for a value of another type.

    Raises:
        ArgumentTypeError: The value is not an integer.
        ArgumentError: It is out of range.

    Example:
        >>> check_int("n", np.int64(0), 1)
        Traceback (most recent call last):
        dectool.errors.ArgumentError: n=0 must be at least 1
    """
    number = None
    if isinstance(value, types) and (bools or not isinstance(value, bool)):
        try:  # noqa: SIM105 - a schedule checks every step, and suppress() is slow
            number = operator.index(value)  # type: ignore[arg-type]
        except TypeError:  # arrays have __index__ whatever their shape and dtype
            pass
    if number is None:
        raise type_error(_explain(name, value, expected, _describe_range(least, most), hint))
    if (least is not None and number < least) or (most is not None and number > most):
        expected = expected if type_error is ArgumentError else ""  # one error, so one message
        raise ArgumentError(_explain(name, number, expected, _describe_range(least, most), hint))
    return number


def check_real(
    name: str,
    value: Any,
    *,
    least: float | None = None,
    above: float | None = None,
    most: float | None = None,
    below: float | None = None,
    finite: bool = True,
    unit: str = "",
    expected: str = "a number",
    hint: str = "",
    types: tuple[type, ...] = (float, Real),
    bools: bool = False,
) -> float:
    """Return an argument as a float, after checking its type and range.

    ``least`` and ``most`` are inclusive bounds, ``above`` and ``below`` exclusive ones, all in
    ``unit``. NaN violates every bound. With ``finite=False`` and no bound, only the type is
    checked. The other arguments and the errors are those of :func:`check_int`.

    Example:
        >>> check_real("SlowMo: beta", 1.0, least=0, below=1)
        Traceback (most recent call last):
        dectool.errors.ArgumentError: SlowMo: beta=1.0 must be at least 0 and below 1
    """
    number = None
    if isinstance(value, types) and not isinstance(value, (str, bytes)):
        with suppress(TypeError):  # arrays have __float__ whatever their shape
            number = float(value) if bools or not isinstance(value, bool) else None  # type: ignore[arg-type]
    if (
        number is not None
        and (not finite or math.isfinite(number))
        and (least is None or number >= least)
        and (above is None or number > above)
        and (most is None or number <= most)
        and (below is None or number < below)
    ):
        return number
    rule = f"{_describe_range(least, most, above, below, finite=finite)} {unit}".strip()
    if number is None:
        raise ArgumentTypeError(_explain(name, value, expected, rule, hint))
    raise ArgumentError(_explain(name, value, "", rule, hint))


def check_flag(name: str, value: object) -> None:
    """Raise an ``ArgumentTypeError`` unless a value is ``True`` or ``False``."""
    if not isinstance(value, bool):
        raise ArgumentTypeError(f"{name}={value!r} must be True or False")


def _describe_range(*bounds: float | None, finite: bool = False) -> str:
    """Describe the bounds ``least``, ``most``, ``above`` and ``below``, the lower one first."""
    least, most, above, below = (*bounds, None, None)[:4]
    named = {"at least": least, "above": above, "at most": most, "below": below}
    rules = [f"{word} {bound:,.12g}" for word, bound in named.items() if bound is not None]
    return " and ".join(["finite", *rules] if finite and len(rules) < 2 else rules)


def _explain(name: str, value: object, expected: str, rule: str, hint: str) -> str:
    """Build the message for a value out of range or, with ``expected``, of the wrong type."""
    if isinstance(value, str) and _NUMERAL.fullmatch(value):
        hint = "write it without quotes"
    shown = repr(value) if expected else value
    text = f"{name}={shown} must be {', '.join(filter(None, (expected, rule)))}"
    return f"{text}; {hint}" if hint else text


check_count = partial(check_int, types=(int, SupportsIndex))
""":func:`check_int` that also accepts integer arrays and tensors without dimensions."""

check_index = partial(check_int, types=(int, SupportsIndex), bools=True)
""":func:`check_int` that accepts whatever ``range`` does."""

check_float = partial(check_real, types=(int, float, np.integer, np.floating))
""":func:`check_real` for Python's and NumPy's numbers only, so not for a ``Fraction``."""

check_seconds = partial(check_real, types=(SupportsFloat,), unit="seconds")
""":func:`check_real` for a time, given as any number that ``float`` converts."""


def check_scalar(name: str, value: Any, **limits: Any) -> float:
    """Like :func:`check_real`, but also accept real arrays and tensors without dimensions."""
    real = hasattr(value, "__float__") and not (np.ndim(value) or np.iscomplexobj(value))
    types = (object,) if real and not isinstance(value, np.bool_) else ()
    return check_real(name, value, types=types, **limits)


def check_positive(name: str, value: Any, below: float | None = None) -> float:
    """Like :func:`check_float`, for a finite number in the open interval (0, ``below``)."""
    return check_float(name, value, above=0, below=below)
