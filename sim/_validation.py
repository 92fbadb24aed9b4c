"""Validation of the numbers, quantities and keys that describe a cluster."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from dectool._utils import _units as units
from dectool._utils._checks import check_int, check_real
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError

MAX_RANKS = 16_384


@contextmanager
def prefix_errors(where: str) -> Iterator[None]:
    """Prefix the message of an argument error with the file or key in which it occurred."""
    try:
        yield
    except (ArgumentError, ArgumentTypeError) as error:
        raise type(error)(f"{where}: {error}") from None


def check_keys(given: Iterable[Any], known: Collection[str]) -> None:
    """Raise for the first unknown key, suggesting the nearest known ones."""
    for key in given:
        if key not in known:
            raise ArgumentError(f"unknown key {key!r}; {nearest(str(key), known)}")


def is_list(value: Any) -> bool:
    """Return whether a value is a list, tuple, range or array."""
    return isinstance(value, (list, tuple, range)) or (
        isinstance(value, np.ndarray) and value.ndim > 0
    )


def count(key: str, value: Any) -> int:
    """Return an integer from 1 to ``MAX_RANKS``."""
    return check_int(key, value, 1, MAX_RANKS)


def factor(key: str, value: Any) -> float:
    """Return a finite positive number."""
    return check_real(key, value, above=0)


def error(key: str, value: Any) -> float:
    """Return a relative error: a finite number, at least 0."""
    return 0.0 if value == 0 else factor(key, value)


def rate(key: str, value: Any) -> float:
    """Return a positive bandwidth [byte/s] from a number or a string with a unit."""
    number = _quantity(key, value, units.rate, "25Gbps")
    if not number > 0.0:
        raise ArgumentError(f"{key}={value!r} must be positive, such as '25Gbps' or 3e9 (bytes/s)")
    return number


def seconds(key: str, value: Any) -> float:
    """Return a finite, non-negative time [s] from a number or a string with a unit."""
    number = _quantity(key, value, units.seconds, "50us")
    if not 0.0 <= number < math.inf:
        raise ArgumentError(f"{key}={value!r} must be finite and at least 0, such as '50us'")
    return number


def size(key: str, value: Any) -> float:
    """Return a finite, non-negative size [byte] from a number or a string with a unit."""
    number = _quantity(key, value, units.size, "4MiB")
    if not 0.0 <= number < math.inf:
        raise ArgumentError(f"{key}={value!r} must be finite and at least 0, such as '4MiB'")
    return number


def text(key: str, value: Any) -> str:
    """Return a string."""
    if not isinstance(value, str):
        raise ArgumentTypeError(f"{key}={value!r} must be a string; put it in quotes")
    return str(value)


def _quantity(key: str, value: Any, parse: Callable[[str], float], example: str) -> float:
    if isinstance(value, str):
        with prefix_errors(key):
            return parse(value)
    return check_real(
        key, value, finite=False, expected=f"a number or a string such as {example!r}"
    )


def spelled_rate(value: float) -> str | float:
    """Return a bandwidth with a unit if that parses back exactly, else the number."""
    unit, each = ("Gbps", 1.25e8) if value >= 1.25e8 else ("Mbps", 1.25e5)
    if value > 1e11:
        unit, each = "GB/s", 1e9
    if value <= 3200:  # a bare number this small would be taken for a forgotten unit
        return f"{value!r}B/s"
    spelled = f"{value / each:g}{unit}"
    return spelled if 1e3 <= value < math.inf and units.rate(spelled) == value else value


def spelled_seconds(value: float) -> str | float:
    """Return a time with a unit if that parses back exactly, else the number."""
    if value >= 1.0:
        return f"{value!r}s"
    unit, each = ("ms", 1e-3) if value >= 1e-3 else ("us", 1e-6)
    spelled = f"{value / each:g}{unit}"
    return spelled if 0.0 < value < 1.0 and units.seconds(spelled) == value else value
