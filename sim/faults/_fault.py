"""Base class of faults, and the validation of their arguments."""

from __future__ import annotations

import abc
from typing import Any

from dectool._utils._checks import check_int, check_scalar
from dectool.errors import ArgumentError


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


def check_time(fault: Fault, name: str, *, finite: bool = True) -> None:
    """Raise unless an argument is a time of at least 0 seconds."""
    label = f"{type(fault).__name__}: {name}"
    check_scalar(label, getattr(fault, name), least=0, finite=finite, unit="seconds")


def check_durations(fault: Fault, *names: str) -> None:
    """Raise unless the arguments are positive and finite times."""
    for name in names:
        label = f"{type(fault).__name__}: {name}"
        check_scalar(label, getattr(fault, name), above=0, unit="seconds")


def check_period(fault: Any) -> None:
    """Raise unless ``start`` is below ``stop``."""
    check_time(fault, "start")
    check_time(fault, "stop", finite=False)
    if not fault.start < fault.stop:
        raise ArgumentError(
            f"{type(fault).__name__}: start={fault.start} must be below stop={fault.stop}"
        )


def check_factor(fault: Any) -> None:
    """Raise unless ``factor`` is at least 1."""
    label = f"{type(fault).__name__}: factor"
    check_scalar(label, fault.factor, least=1, hint="4 takes four times as long")


def check_ranks(fault: Fault, *names: str, optional: bool = False) -> None:
    """Raise unless the arguments are ranks, or ``None`` if that is allowed."""
    expected = "an integer rank" + (" or None for all ranks" if optional else "")
    for name in names:
        if getattr(fault, name) is not None or not optional:
            check_int(f"{type(fault).__name__}: {name}", getattr(fault, name), 0, expected=expected)


def check_ends(fault: Any) -> None:
    """Raise if a link connects a rank to itself."""
    if fault.source is not None and fault.source == fault.dest:
        raise ArgumentError(
            f"{type(fault).__name__}: source and dest are both {fault.dest}; a link connects two "
            "different ranks"
        )
