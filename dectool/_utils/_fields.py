"""Dataclass fields that count only when they are set.

Checkpoints, and the study keys of version 0.4, describe an object by its fields. A field with
:data:`OPTIONAL` as its metadata is left out while it has its default, so the description matches
that of a version of the class without it.
"""

from __future__ import annotations

import dataclasses
from types import MappingProxyType
from typing import Any

OPTIONAL = MappingProxyType({"optional": True})


def list_fields(value: Any) -> list[dataclasses.Field[Any]]:
    """Return the fields of a dataclass instance, without optional ones that have their default."""
    return [
        field
        for field in dataclasses.fields(value)
        if field.metadata != OPTIONAL or getattr(value, field.name) != _get_default(field)
    ]


def _get_default(field: dataclasses.Field[Any]) -> Any:
    return field.default_factory() if callable(field.default_factory) else field.default


def format_call(value: Any) -> str:
    """Return the ``repr`` of a dataclass instance with only the fields of :func:`list_fields`."""
    names = [field.name for field in list_fields(value) if field.repr]
    arguments = ", ".join(f"{name}={getattr(value, name)!r}" for name in names)
    return f"{type(value).__name__}({arguments})"
