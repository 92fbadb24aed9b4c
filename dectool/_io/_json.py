"""Nested Python values as JSON, for data from other machines, which is never unpickled."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np


def to_json(value: Any, other: Callable[[Any], Any]) -> Any:
    """Return a value for ``json.dumps`` that keeps tuples, bytes and keys of any type.

    Args:
        value: Numbers, strings and bytes in lists, tuples and dicts.
        other: Returns the JSON value of any other object.

    Example:
        >>> from_json(to_json({(1, 2): [b"a", 2j]}, str), complex)
        {(1, 2): [b'a', 2j]}
    """
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        items = [to_json(one, other) for one in value]
        return items if isinstance(value, list) else {"tuple": items}
    if isinstance(value, dict):
        return {"dict": [[to_json(key, other), to_json(one, other)] for key, one in value.items()]}
    return {"bytes": value.hex()} if isinstance(value, bytes) else {"other": other(value)}


def from_json(value: Any, other: Callable[[Any], Any]) -> Any:
    """Invert :func:`to_json`, given the inverse of its ``other``."""
    match value:
        case list():
            return [from_json(one, other) for one in value]
        case {"tuple": items}:
            return tuple(from_json(one, other) for one in items)
        case {"dict": pairs}:
            return {from_json(key, other): from_json(one, other) for key, one in pairs}
        case {"bytes": digits}:
            return bytes.fromhex(digits)
        case dict():
            return other(value["other"])
    return value
