"""Whether a module or class is part of dectool, and whether an object may see a rank axis."""

from __future__ import annotations


def is_dectool(module: str | None) -> bool:
    """Return whether a module belongs to dectool."""
    return module is not None and module.partition(".")[0] == "dectool"


def is_builtin(kind: type) -> bool:
    """Return whether a class is defined in dectool."""
    return is_dectool(kind.__module__)


def is_vectorized(instance: object) -> bool:
    """Return whether an object's code is known to handle arrays with one row per rank."""
    return is_builtin(type(instance)) or getattr(instance, "vectorized", False) is True
