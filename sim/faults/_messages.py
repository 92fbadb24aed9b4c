"""Faults of links: lost messages, links that are down or slow."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, final

from dectool._utils._checks import check_scalar
from dectool.errors import ArgumentError
from dectool.sim.faults._fault import (
    Fault,
    Steps,
    check_durations,
    check_ends,
    check_factor,
    check_period,
    check_ranks,
)


@final
@dataclass(frozen=True)
class MessageLoss(Fault):
    """Each message is lost with a probability, independently of all others.

    A lost message keeps its position in the order of messages. The waiting rank learns of the loss
    ``detection`` seconds after the message would have arrived (see :func:`dectool.run`).

    Collectives are exempt from this fault and from :class:`LinkDown`, as over a transport that
    retransmits in no time, and so are the grants and releases of mutexes. Opening a window
    retransmits its messages, but needs all neighbors alive. Push-sum mass that is lost is
    subtracted from the total whose conservation is checked.

    Args:
        probability: Probability of a loss, from 0 to 1.
        source: Sending rank; default: all ranks.
        dest: Receiving rank; default: all ranks.
        both: Whether the k-th messages in both directions between two ranks are lost together, so
            that in a synchronous program both ranks detect the loss.

    Raises:
        ArgumentError: ``probability`` is not in [0, 1], or a rank is negative.
        ArgumentTypeError: An argument is not a number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> h = dectool.solve(algorithms.Gossip(), problems.Averaging([[0.0], [1.0], [2.0]]),
        ...                   topology=topology.ring(3), steps=50, backend="sim",
        ...                   faults=[dectool.sim.MessageLoss(0.2)], missing="self")
        >>> h.faults.messages_lost > 0, float(h.last["consensus_error"]) < 1e-6
        (True, True)
    """

    probability: float
    source: int | None = None
    dest: int | None = None
    both: bool = False

    def _check(self) -> None:
        check_scalar("MessageLoss: probability", self.probability, finite=False)
        if not 0.0 <= self.probability <= 1.0:
            raise ArgumentError(f"MessageLoss: probability={self.probability} must be from 0 to 1")
        check_ranks(self, "source", "dest", optional=True)
        check_ends(self, self.source, self.dest)


@final
@dataclass(frozen=True)
class LinkDown(Fault):
    """A link is down for a period; messages in flight when it fails are lost too.

    Args:
        source: Rank at one end of the link.
        dest: Rank at the other end.
        start: Time at which it fails, in seconds or :class:`Steps`.
        stop: Time at which it recovers, in seconds or :class:`Steps`.
        both: Whether messages from ``dest`` to ``source`` are lost too.

    Raises:
        ArgumentError: ``start`` is not below ``stop``, or a rank is negative.

    Example:
        >>> LinkDown(0, 1, start=2.0, stop=3.0)
        LinkDown(source=0, dest=1, start=2.0, stop=3.0, both=True)
    """

    source: int
    dest: int
    start: float | Steps = 0.0
    stop: float | Steps = math.inf
    both: bool = True

    def _check(self) -> None:
        check_ranks(self, "source", "dest")
        check_ends(self, self.source, self.dest)
        check_period(self, self.start, self.stop)


@final
@dataclass(frozen=True)
class Partition(Fault):
    """A network partition: some ranks are cut off from all others for a period.

    Unlike :class:`LinkDown`, it also affects collectives. The others go on without these ranks,
    which restart when it ends. Gossip continues on both sides.

    Args:
        ranks: The rank that is cut off, or several, which still reach each other.
        start: Beginning of the period, in seconds or :class:`Steps`.
        stop: End of the period, in seconds or :class:`Steps`.

    Raises:
        ArgumentError: ``start`` is not below ``stop``, or ``ranks`` is empty or has all ranks.

    Example:
        >>> Partition([2, 3], start=2.0, stop=3.0)
        Partition(ranks=(2, 3), start=2.0, stop=3.0)
    """

    ranks: Any
    start: float | Steps = 0.0
    stop: float | Steps = math.inf

    def _check(self) -> None:
        ranks = tuple(self.ranks) if isinstance(self.ranks, Iterable) else (self.ranks,)
        if not ranks:
            raise ArgumentError("Partition: ranks is empty; pass the ranks that are cut off")
        for rank in ranks:
            object.__setattr__(self, "ranks", rank)
            check_ranks(self, "ranks")
        object.__setattr__(self, "ranks", tuple(sorted({*map(int, ranks)})))
        check_period(self, self.start, self.stop)

    def check_size(self, size: int) -> None:
        """Raise unless the ranks are some, but not all, of ``size`` ranks."""
        if self.ranks[-1] >= size or len(self.ranks) == size:
            raise ArgumentError(
                f"Partition: ranks={list(self.ranks)} must be some of the ranks 0 to {size - 1}, "
                "and not all"
            )


@final
@dataclass(frozen=True)
class RandomLinkDown(Fault):
    """Links fail and recover at random, after exponentially distributed times.

    Links fail independently of each other; the two directions of one fail together. A loss can
    still be one-directional, because ranks send at different times.

    Args:
        mean_up: Mean time between a recovery and the next failure [s].
        mean_down: Mean duration of a failure [s].
        source: Rank at one end of the link; default: any.
        dest: Rank at the other end; default: any.

    Raises:
        ArgumentError: A mean is not positive and finite.

    Example:
        >>> RandomLinkDown(mean_up=10.0, mean_down=0.5, source=3)
        RandomLinkDown(mean_up=10.0, mean_down=0.5, source=3, dest=None)
    """

    mean_up: float
    mean_down: float
    source: int | None = None
    dest: int | None = None

    def _check(self) -> None:
        check_durations(self, "mean_up", "mean_down")
        check_ranks(self, "source", "dest", optional=True)
        check_ends(self, self.source, self.dest)


@final
@dataclass(frozen=True)
class SlowLink(Fault):
    """A link is slow for a period, which increases the latency and transfer time of messages.

    Args:
        factor: Slowdown of both times for messages sent during the period, at least 1.
        source: Sending rank; default: all ranks.
        dest: Receiving rank; default: all ranks.
        start: Beginning of the period, in seconds or :class:`Steps`.
        stop: End of the period, in seconds or :class:`Steps`.

    Raises:
        ArgumentError: ``factor`` is below 1, or ``start`` not below ``stop``.

    Example:
        >>> SlowLink(10.0, source=0, dest=1, start=1.0, stop=2.0).factor
        10.0
    """

    factor: float
    source: int | None = None
    dest: int | None = None
    start: float | Steps = 0.0
    stop: float | Steps = math.inf

    def _check(self) -> None:
        check_factor(self, self.factor)
        check_ranks(self, "source", "dest", optional=True)
        check_ends(self, self.source, self.dest)
        check_period(self, self.start, self.stop)
