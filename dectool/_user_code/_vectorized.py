"""Whether an object may see a rank axis."""

from dectool._utils._origin import is_builtin


def is_vectorized(instance: object) -> bool:
    """Return whether an object's code is known to handle arrays with one row per rank."""
    return is_builtin(type(instance)) or getattr(instance, "vectorized", False) is True
