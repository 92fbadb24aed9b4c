"""Base class of faults, and the validation of their arguments."""

from __future__ import annotations

import abc
from dataclasses import dataclass
from typing import final

from dectool._utils._checks import check_int, check_scalar
from dectool.errors import ArgumentError


@final
@dataclass(frozen=True)
class Steps:
    """A number of completed steps, which a fault accepts in place of a time.

    Steps are those of :func:`dectool.solve`, of distributed optimizers, or of a script's optimizer;
    in other programs, the iterations of :meth:`Communicator.steps`. :class:`Crash` and
    :class:`SlowPeriod` count the steps of their rank. Everything else, including a restart, happens
    when the first rank has completed that many. The steps of several distributed optimizers add up.
    Ranks that pause for ``min_workers`` take no steps, so a restart that they wait for must be in
    seconds.

    Args:
        count: The number of steps, at least 1.

    Example:
        >>> import dectool
        >>> def program(comm):
        ...     for _ in comm.steps(10):
        ...         comm.elapse(0.5)
        >>> crash = dectool.sim.Crash(rank=1, at=Steps(4), restart_after=Steps(2))
        >>> [(e.kind, e.time) for e in dectool.run(program, 2, faults=[crash]).faults.events]
        [('crash', 2.0), ('restart', 3.0)]
    """

    count: int

    def __post_init__(self) -> None:
        check_int("Steps: count", self.count, 1)

    def __repr__(self) -> str:
        return f"Steps({self.count})"


class Fault(abc.ABC):
    """Base class of faults to inject into a simulated run; see ``run(..., faults=[...])``.

    Faults apply to ranks and pairs of ranks, not to the physical links of a fabric. A random fault
    on one link or rank does not depend on what the others do.
    """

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
    """Raise unless an argument is a time of at least 0 seconds, or :class:`Steps`."""
    if isinstance(getattr(fault, name), Steps):
        return
    label = f"{type(fault).__name__}: {name}"
    check_scalar(label, getattr(fault, name), least=0, finite=finite, unit="seconds")


def check_durations(fault: Fault, *names: str) -> None:
    """Raise unless the arguments are positive and finite times."""
    for name in names:
        label = f"{type(fault).__name__}: {name}"
        check_scalar(label, getattr(fault, name), above=0, unit="seconds")


def check_period(fault: Fault, start: float | Steps, stop: float | Steps) -> None:
    """Raise unless ``start`` is below ``stop``, as far as they can be compared."""
    check_time(fault, "start")
    check_time(fault, "stop", finite=False)
    first, last = (end.count if isinstance(end, Steps) else end for end in (start, stop))
    if isinstance(start, Steps) == isinstance(stop, Steps) and not first < last:
        raise ArgumentError(f"{type(fault).__name__}: start={start} must be below stop={stop}")


def check_factor(fault: Fault, factor: float) -> None:
    """Raise unless ``factor`` is at least 1."""
    label = f"{type(fault).__name__}: factor"
    check_scalar(label, factor, least=1, hint="4 takes four times as long")


def check_ranks(fault: Fault, *names: str, optional: bool = False) -> None:
    """Raise unless the arguments are ranks, or ``None`` if that is allowed."""
    expected = "an integer rank" + (" or None for all ranks" if optional else "")
    for name in names:
        if getattr(fault, name) is not None or not optional:
            check_int(f"{type(fault).__name__}: {name}", getattr(fault, name), 0, expected=expected)


def check_ends(fault: Fault, source: int | None, dest: int | None) -> None:
    """Raise if a link connects a rank to itself."""
    if source is not None and source == dest:
        raise ArgumentError(
            f"{type(fault).__name__}: source and dest are both {dest}; a link connects two "
            "different ranks"
        )
