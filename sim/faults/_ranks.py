"""Faults of ranks: slow periods, crashes and restarts, late starts."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import final

import numpy as np

from dectool.errors import ArgumentError
from dectool.sim.faults._fault import (
    Fault,
    Steps,
    check_durations,
    check_factor,
    check_period,
    check_ranks,
    check_time,
)


@final
@dataclass(frozen=True)
class SlowPeriod(Fault):
    """A temporary straggler: the part of any computation within the period runs slower.

    Args:
        rank: The rank.
        factor: Multiplier of its compute time, at least 1.
        start: Beginning of the period, in seconds or :class:`Steps`.
        stop: End of the period, in seconds or :class:`Steps`.

    Raises:
        ArgumentError: ``factor`` is below 1, or ``start`` not below ``stop``.

    Example:
        >>> import dectool
        >>> slow = dectool.sim.SlowPeriod(rank=0, factor=4.0, start=1.0, stop=3.0)
        >>> dectool.run(lambda comm: (comm.elapse(2.0), comm.now())[1], 2, faults=[slow]).values
        [3.5, 2.0]
    """

    rank: int
    factor: float
    start: float | Steps = 0.0
    stop: float | Steps = math.inf

    def _check(self) -> None:
        check_ranks(self, "rank")
        check_factor(self, self.factor)
        check_period(self, self.start, self.stop)


@final
@dataclass(frozen=True)
class RandomSlowPeriods(Fault):
    """Ranks compute slower in random periods of exponentially distributed length.

    Args:
        factor: Multiplier of the compute time, at least 1.
        mean_between: Mean time between two slow periods of a rank [s].
        mean_length: Mean length of a slow period [s].
        rank: The rank; default: every rank, independently.

    Raises:
        ArgumentError: ``factor`` is below 1, or a mean is not positive and finite.

    Example:
        >>> RandomSlowPeriods(factor=5.0, mean_between=10.0, mean_length=1.0).rank is None
        True
    """

    factor: float
    mean_between: float
    mean_length: float
    rank: int | None = None

    def _check(self) -> None:
        check_factor(self, self.factor)
        check_durations(self, "mean_between", "mean_length")
        check_ranks(self, "rank", optional=True)


@final
@dataclass(frozen=True)
class Crash(Fault):
    """A rank crashes, and optionally restarts later.

    Messages sent before the crash still arrive. A restarted rank loses all state: its program is
    called again, with ``comm.restarts`` incremented. A program that has already returned keeps its
    return value and is not called again.

    The other ranks learn of the crash ``detection`` seconds later (see :func:`dectool.run`).
    ``comm.gone`` then lists the rank, and a mutex that it held is released. In a run with faults, a
    rank that has not joined yet or whose program has returned is unavailable in the same way.

    Messages that arrive before the restart are lost; ``send`` and ``recv`` are matched from the
    first one after it. In neighbor averages and ``pair_gossip``, the rank joins at the first call
    that no rank has started. If a loop contains several operations, iterate over ``comm.steps``;
    until it enters that loop, a restarted rank is alone in collectives. It reconnects to a window
    by opening it again, which a push-sum window does not support.

    Args:
        rank: The rank.
        at: Time of the crash, in seconds or :class:`Steps`.
        restart_after: Seconds until it restarts, or :class:`Steps` if ``at`` is; default: never.

    Raises:
        ArgumentError: A time is negative, or ``restart_after`` is 0, or only it is in steps.

    Example:
        >>> import dectool
        >>> def program(comm):
        ...     comm.elapse(2.0)
        ...     return comm.restarts, comm.now()
        >>> crash = dectool.sim.Crash(rank=1, at=1.0, restart_after=0.5)
        >>> dectool.run(program, 2, backend="sim", faults=[crash]).values
        [(0, 2.0), (1, 3.5)]
    """

    rank: int
    at: float | Steps
    restart_after: float | Steps | None = None

    def _check(self) -> None:
        check_ranks(self, "rank")
        check_time(self, "at")
        if isinstance(self.restart_after, Steps):
            if not isinstance(self.at, Steps):
                raise ArgumentError(
                    f"Crash: restart_after is in steps, but at={self.at} is in seconds; give both "
                    "in steps, or restart_after in seconds"
                )
        elif self.restart_after is not None:
            check_durations(self, "restart_after")


@final
@dataclass(frozen=True)
class RandomCrashes(Fault):
    """Ranks crash after exponentially distributed times.

    Args:
        mean_uptime: Mean time from a start to the next crash [s].
        restart_after: Seconds until a rank restarts; default: never.
        most: Maximum number of crashes per rank. ``None`` means no limit, which needs
            ``solve(duration=...)``.
        rank: The rank; default: every rank, independently.

    Raises:
        ArgumentError: A time is not positive and finite, or ``most`` is below 1.

    Example:
        >>> RandomCrashes(mean_uptime=100.0, restart_after=5.0, most=3).most
        3
    """

    mean_uptime: float
    restart_after: float | None = None
    most: int | None = 1
    rank: int | None = None

    def _check(self) -> None:
        check_durations(self, "mean_uptime")
        if self.restart_after is not None:
            check_durations(self, "restart_after")
        check_ranks(self, "rank", optional=True)
        most: object = 1 if self.most is None else self.most
        if isinstance(most, bool) or not isinstance(most, (int, np.integer)) or most < 1:
            raise ArgumentError(
                f"RandomCrashes: most={most!r} must be an integer, at least 1, or None"
            )


@final
@dataclass(frozen=True)
class LateJoin(Fault):
    """A rank starts late; until then, other ranks treat it as crashed.

    Args:
        rank: The rank.
        at: Time of its start, in seconds or :class:`Steps`; must be positive.

    Raises:
        ArgumentError: ``at`` is not positive and finite.

    Example:
        >>> import dectool
        >>> late = dectool.sim.LateJoin(rank=1, at=2.5)
        >>> dectool.run(lambda comm: comm.now(), 2, backend="sim", faults=[late]).values
        [0.0, 2.5]
    """

    rank: int
    at: float | Steps

    def _check(self) -> None:
        check_ranks(self, "rank")
        if not isinstance(self.at, Steps):
            check_durations(self, "at")
