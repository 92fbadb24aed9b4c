"""Warns if a field has the name of one of ``Algorithm``'s attributes, and so moves to the front.

A dataclass keeps the position that a name has in a base class, even as a ``ClassVar``.
"""

from __future__ import annotations

import dataclasses
import re
from functools import lru_cache
from typing import Any

from dectool._user_code._annotations import read_annotations
from dectool._utils._origin import is_builtin
from dectool._utils._warnings import Advice, warn


@lru_cache(256)  # so it warns once
def check_field_order(kind: Any) -> None:
    """Warn if a dataclass takes its positional arguments in another order than it lists them."""
    if is_builtin(kind):
        return
    actual = [field.name for field in dataclasses.fields(kind) if field.init and not field.kw_only]
    written = [name for name in _list_written(kind) if name in actual]
    if actual != written and kind.__dataclass_params__.init and actual[0] in _list_reserved(kind):
        _warn(kind, actual[0], f"the positional arguments are ({', '.join(actual)})")


def explain_required_fields(kind: type) -> None:
    """Warn before ``dataclass`` refuses a class, since its error does not name the cause."""
    reserved = _list_reserved(kind)
    required = ""
    for name in [] if is_builtin(kind) else _list_written(kind):
        default = getattr(kind, name, dataclasses.MISSING)
        if required and name in reserved and not isinstance(default, dataclasses.Field):
            if name in read_annotations(kind):
                _warn(kind, name, f"it comes before {required!r}, which has no default")
        elif default is dataclasses.MISSING:
            required = name


def _list_written(kind: type) -> list[str]:
    """Return the annotated names of a class and its bases that may be positional fields."""
    names: dict[str, None] = {}
    for base in reversed(kind.__mro__):
        for name, annotation in read_annotations(base).items():
            if "KW_ONLY" in str(annotation):
                break
            if not re.search(r"\bClassVar\b", str(annotation)):
                names[name] = None
    return [*names]


def _list_reserved(kind: type) -> list[str]:
    return [*read_annotations([*filter(is_builtin, kind.__mro__)][-1])]


def _warn(kind: type, name: str, effect: str) -> None:
    text = (
        f"the field {name!r} of {kind.__name__} is also an attribute of Algorithm, so {effect}. "
        "Rename it if it is a hyperparameter, or omit its annotation to set that attribute"
    )
    warn(Advice(text))
