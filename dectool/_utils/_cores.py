"""CPU cores that this process may use."""

from __future__ import annotations

import os


def core_numbers() -> frozenset[int]:
    """Return the CPU affinity of this process, or all cores if the platform has none."""
    # macOS lacks this function.
    allowed = getattr(os, "sched_getaffinity", None)
    return frozenset(allowed(0) if allowed is not None else range(os.cpu_count() or 1))


def usable_cores() -> int:
    """Return the number of cores that this process may run on.

    Example:
        >>> 1 <= usable_cores() <= os.cpu_count()
        True
    """
    return len(core_numbers())
