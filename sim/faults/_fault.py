"""Base class of faults, and the validation of their arguments."""

from __future__ import annotations

import abc
import math
from typing import Any

import numpy as np

from dectool._utils._checks import check_scalar
from dectool.errors import ArgumentError, ArgumentTypeError


class Fault(abc.ABC):
    """Base class of faults to inject into a simulated run; see ``run(..., faults=[...])``."""

    def __post_init__(self) -> None:
        """Check the arguments."""
        self._check()

    @abc.abstractmethod
    def _check(self) -> None:
        """Raise if an argument is invalid."""

    def check_size(self, size: int) -> None:
        """Raise if the fault refers to a rank that is out of range for ``size`` ranks.

        Raises:
            ArgumentError: A rank is out of range.
        """
        for name in ("rank", "source", "dest"):
            rank = getattr(self, name, None)
            if rank is not None and rank >= size:
                raise ArgumentError(
                    f"{type(self).__name__}: {name}={rank}, but the ranks are 0 to {size - 1}"
                )


def checked_seconds(fault: Fault, name: str, *, endless: bool = False) -> None:
    """Raise unless an argument is a time of at least 0 seconds."""
    value = getattr(fault, name)
    _check_number(fault, name, value)
    if value < 0.0 or (value == math.inf and not endless):
        bound = "at least 0 seconds" + (" (inf allowed)" if endless else " and finite")
        raise ArgumentError(f"{type(fault).__name__}: {name}={value} must be {bound}")


def checked_mean(fault: Fault, *names: str) -> None:
    """Raise unless the arguments are durations, positive and finite."""
    for name in names:
        value = getattr(fault, name)
        _check_number(fault, name, value)
        if not 0.0 < value < math.inf:
            raise ArgumentError(
                f"{type(fault).__name__}: {name}={value} must be finite and above 0 seconds"
            )


def checked_period(fault: Any) -> None:
    """Raise unless ``start`` is below ``stop``."""
    checked_seconds(fault, "start")
    checked_seconds(fault, "stop", endless=True)
    if not fault.start < fault.stop:
        raise ArgumentError(
            f"{type(fault).__name__}: start={fault.start} must be below stop={fault.stop}"
        )


def checked_factor(fault: Any) -> None:
    """Raise unless ``factor`` is at least 1."""
    _check_number(fault, "factor", fault.factor)
    if not 1.0 <= fault.factor < math.inf:
        raise ArgumentError(
            f"{type(fault).__name__}: factor={fault.factor} must be finite and at least 1 (4 takes "
            "four times as long)"
        )


def checked_rank(fault: Fault, *names: str, optional: bool = False) -> None:
    """Raise unless the arguments are ranks."""
    for name in names:
        rank = getattr(fault, name)
        if rank is None and optional:
            continue
        if isinstance(rank, bool) or not isinstance(rank, (int, np.integer)):
            every = ", or None for all ranks" if optional else ""
            raise ArgumentTypeError(
                f"{type(fault).__name__}: {name}={rank!r} must be an integer rank{every}"
            )
        if rank < 0:
            raise ArgumentError(f"{type(fault).__name__}: {name}={rank} must be at least 0")


def checked_ends(fault: Any) -> None:
    """Raise if a link connects a rank to itself."""
    if fault.source is not None and fault.source == fault.dest:
        raise ArgumentError(
            f"{type(fault).__name__}: source and dest are both {fault.dest}; a link connects two "
            "different ranks"
        )


def _check_number(fault: Fault, name: str, value: Any) -> None:
    check_scalar(f"{type(fault).__name__}: {name}", value, finite=False)
    if math.isnan(value):
        raise ArgumentError(f"{type(fault).__name__}: {name} is NaN; it must be a number")
