"""CPU cores that this process may use."""

from __future__ import annotations

import os

from dectool.errors import ArgumentError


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


def simulation_cores() -> int:
    """Return the number of cores for simulations: ``DECTOOL_CORES``, or all usable ones.

    Raises:
        ArgumentError: The variable is no positive integer.
    """
    if not (text := os.environ.get("DECTOOL_CORES")):
        return usable_cores()
    if not text.isdecimal() or int(text) < 1:
        raise ArgumentError(f"DECTOOL_CORES={text} must be an integer, at least 1; or unset it")
    return int(text)
