"""All faults of a run as functions of time: rank downtime, message loss and link slowdown.

Invariant: an answer depends only on the seed, the ranks, the number of a message and the time. A
run changes the plan only from its present on: when a rank is left out, or a fault in steps gets its
time.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple, final

import numpy as np

from dectool.sim.faults._fault import Fault, Steps
from dectool.sim.faults._keyed_random import Periods, exponential, uniform
from dectool.sim.faults._messages import (
    LinkDown,
    MessageLoss,
    Partition,
    RandomLinkDown,
    SlowLink,
)
from dectool.sim.faults._ranks import (
    Crash,
    LateJoin,
    RandomCrashes,
    RandomSlowPeriods,
    SlowPeriod,
)
from dectool.sim.faults._triggers import Trigger, Triggers

LOST_AT_RANDOM = "lost at random"


class Gap(NamedTuple):
    """Period in which a rank is down, from ``start`` up to but excluding ``stop`` [s]."""

    start: float
    stop: float
    crashed: bool
    left_out: bool = False

    @property
    def reason(self) -> str:
        """Text that follows "rank 3" in error messages."""
        if self.left_out:
            return f"which was left out at t = {self.start:.4g} s"
        if self.crashed:
            return f"which crashed at t = {self.start:.4g} s"
        if self.stop == math.inf:
            return "which has not joined yet (LateJoin)"
        return f"which does not join until t = {self.stop:.4g} s (LateJoin)"


class Loss(NamedTuple):
    """Cause of a message loss: category, error text, and whether the receiver is notified."""

    kind: str
    reason: str
    is_reported: bool


@final
class FaultPlan:
    """All faults of a run.

    Args:
        faults: The faults, as given to ``run``.
        size: Number of ranks.
        seed: Seed of the run.

    Attributes:
        triggers: The times that are given in steps; :meth:`fire` changes the answers from then on.
        returns: Number of planned restarts and late joins.

    Raises:
        ArgumentError: A fault names a rank that does not exist.
    """

    def __init__(self, faults: Sequence[Fault], size: int, seed: int) -> None:
        for fault in faults:
            fault.check_size(size)
        self._seed = seed
        self._faults = list(enumerate(faults))
        self.triggers = Triggers(faults)
        self.gaps = [self.list_timed_gaps(rank) for rank in range(size)]
        self.partitions = [fault for fault in faults if isinstance(fault, Partition)]
        planned = [(rank, gap) for rank, gaps in enumerate(self.gaps) for gap in gaps]
        planned += _outline_gaps_in_steps(faults)
        self.returns = sum(gap.stop < math.inf for _, gap in planned)
        self.hazards = self._hazards(faults, planned)
        self._index_gaps()
        for fault in faults:
            if isinstance(fault, LateJoin) and isinstance(fault.at, Steps):
                self.add_gap(fault.rank, Gap(0.0, math.inf, crashed=False))
        self._links: dict[tuple[int, int], _Link] = {}
        self._slow = [self._slow_of(rank) for rank in range(size)]

    def fire(self, trigger: Trigger, time: float) -> None:
        """Give a trigger its time [s], at which the period of its fault begins or ends."""
        self.triggers.fire(trigger, time)
        self._links.clear()
        if trigger.rank is not None:
            self._slow[trigger.rank] = self._slow_of(trigger.rank)

    def _get_period(self, fault: Fault) -> _Once:
        start, stop = (self.triggers.get_time(fault, name) for name in ("start", "stop"))
        return _Once(start, stop) if start < stop else _Once(math.inf, math.inf)

    def _hazards(self, faults: Sequence[Fault], planned: list[tuple[int, Gap]]) -> frozenset[str]:
        """Return what the faults can cause; see :attr:`Membership.hazards`."""
        for one in self.partitions:
            stop = math.inf if one.stop == math.inf else 0.0
            planned = [*planned, *((rank, Gap(0.0, stop, crashed=True)) for rank in one.ranks)]
        gaps = [gap for _, gap in planned]
        lossy = (MessageLoss, LinkDown, RandomLinkDown, Partition)
        found = {
            "loss": any(isinstance(fault, lossy) for fault in faults),
            "crash": any(gap.crashed for gap in gaps),
            "restart": any(gap.crashed and gap.stop < math.inf for gap in gaps),
            "join": any(not gap.crashed for gap in gaps),
            "loss of rank 0": any(rank == 0 for rank, _ in planned),
        }
        return frozenset(name for name, there in found.items() if there)

    # -- ranks ---------------------------------------------------------------------------------

    def _index_gaps(self) -> None:
        every = [(rank, gap.start, gap.stop) for rank, gaps in enumerate(self.gaps) for gap in gaps]
        self._all_gaps = np.array(every).reshape(-1, 3)

    def leave_out(self, rank: int, start: float, stop: float) -> Gap:
        """Add a period in which the other ranks go on without one; see :meth:`add_gap`."""
        return self.add_gap(rank, Gap(start, stop, crashed=True, left_out=True))

    def end_gap(self, rank: int, gap: Gap, stop: float) -> Gap:
        """Give an endless gap an end [s]; the timed gaps that begin after it apply again."""
        earlier = [one for one in self.gaps[rank] if one.start < gap.start]
        later = [one for one in self.list_timed_gaps(rank) if one.start >= gap.start]
        self.gaps[rank] = earlier + later
        return self.add_gap(rank, gap._replace(stop=stop))

    def add_gap(self, rank: int, added: Gap) -> Gap:
        """Add a period in which a rank is down; it absorbs the planned ones that begin in it."""
        start, stop, kept = added.start, added.stop, []
        for gap in self.gaps[rank]:
            if start <= gap.start <= stop:
                stop = max(stop, gap.stop)
            else:
                kept.append(gap)
        added = added._replace(stop=stop)
        self.gaps[rank] = sorted([*kept, added])
        self._index_gaps()
        return added

    def reconnects(self, rank: int, time: float) -> float:
        """Return the first time from ``time`` on at which no partition cuts a rank off [s]."""
        for one in sorted(self._get_period(cut) for cut in self.partitions if rank in cut.ranks):
            if one.start <= time < one.stop:
                time = one.stop
        return time

    def gap(self, rank: int, time: float) -> Gap | None:
        """Return the period around ``time`` in which a rank is down, or ``None``."""
        for gap in self.gaps[rank]:
            if gap.start <= time < gap.stop:
                return gap
        return None

    def absent(self, time: float, noticed: float) -> frozenset[int]:
        """Return the ranks that are down at ``time`` and have been for ``noticed`` seconds."""
        start, stop = self._all_gaps[:, 1], self._all_gaps[:, 2]
        which = (start + noticed <= time) & (time < stop)
        return frozenset(self._all_gaps[which, 0].astype(int).tolist())

    def next_death(self, rank: int, time: float) -> float:
        """Return the time of a rank's next crash at or after ``time`` [s]; ``inf`` for never."""
        return next((gap.start for gap in self.gaps[rank] if gap.start >= time), math.inf)

    def delay(self, rank: int, start: float, seconds: float) -> float:
        """Return by how many seconds slow periods prolong a computation begun at ``start``."""
        slow = self._slow[rank]
        time, left, delay = start, seconds, 0.0
        while slow and left > 0.0:
            factor, change = _product(slow, time)
            done = min(left, (change - time) / factor)
            delay += done * (factor - 1.0)
            left -= done
            time = change
        return delay

    def list_timed_gaps(self, rank: int) -> list[Gap]:
        """Return the gaps of a rank that are given in seconds."""
        found = []
        for index, fault in self._faults:
            if isinstance(fault, LateJoin) and fault.rank == rank:
                found += [] if isinstance(fault.at, Steps) else [Gap(0.0, fault.at, crashed=False)]
            elif isinstance(fault, Crash) and fault.rank == rank:
                found += [] if isinstance(fault.at, Steps) else [make_gap(fault, fault.at)]
            elif isinstance(fault, RandomCrashes) and fault.rank in (None, rank):
                time = 0.0
                for number in range(fault.most):
                    key = (self._seed, "crash", index, rank, number)
                    time += exponential(fault.mean_uptime, *key)
                    found.append(make_gap(fault, time))
                    time = found[-1].stop
                    if time == math.inf:
                        break
        gaps: list[Gap] = []
        for gap in sorted(found):
            if not gaps or gap.start >= gaps[-1].stop:  # a rank that is down cannot crash
                gaps.append(gap)
        return gaps

    def _slow_of(self, rank: int) -> list[tuple[float, Periods | _Once]]:
        slow: list[tuple[float, Periods | _Once]] = []
        for index, fault in self._faults:
            if isinstance(fault, SlowPeriod) and fault.rank == rank:
                slow.append((fault.factor, self._get_period(fault)))
            elif isinstance(fault, RandomSlowPeriods) and fault.rank in (None, rank):
                key = (self._seed, "slow", index, rank)
                periods = Periods(fault.mean_between, fault.mean_length, *key)
                slow.append((fault.factor, periods))
        return slow

    # -- messages ------------------------------------------------------------------------------

    def slowness(self, source: int, dest: int, start: float) -> float:
        """Return the slowdown factor of a message sent at ``start``."""
        link = self._link(source, dest)
        return _product(link.slow, start)[0] if link.slow else 1.0

    def loss(
        self,
        source: int,
        dest: int,
        number: int | None,
        start: float,
        released: float,
        arrival: float,
    ) -> Loss | None:
        """Return why a message does not arrive, or ``None`` if it does.

        Args:
            source: Sending rank.
            dest: Receiving rank.
            number: Index of the message among those from ``source`` to ``dest``, from 0;
                ``None`` for one that is retransmitted, which only a crash or a partition stops.
            start: Time at which the sender's port starts to send it [s].
            released: Time at which it has left the port [s].
            arrival: Time of arrival [s].
        """
        death = self.next_death(source, start)
        if self.gap(source, start) is not None or released > death:
            return Loss("sender crashed", "which crashed", is_reported=False)
        gap = self.gap(dest, arrival)
        if gap is not None:
            kind = "receiver crashed" if gap.crashed else "receiver not there yet"
            return Loss(kind, gap.reason, is_reported=False)
        link = self._link(source, dest)
        if any(period.meets(start, arrival) for period in link.cuts):
            return Loss("partition", f"because of a partition (sent at t = {start:.4g} s)", True)
        if number is None:
            return None
        if any(period.meets(start, arrival) for period in link.down):
            return Loss(
                "link down",
                f"because the link was down (sent at t = {start:.4g} s)",
                is_reported=True,
            )
        if self.loses((source, dest), number):
            reason = f"whose message was lost (sent at t = {start:.4g} s)"
            return Loss(LOST_AT_RANDOM, reason, is_reported=True)
        return None

    def loses(self, ends: tuple[int, int], number: int) -> bool:
        """Return whether a ``MessageLoss`` takes a message, by its link and its index there."""
        for key, probability in self._link(*ends).losses:
            if uniform(*key, number) < probability:
                return True
        return False

    def _link(self, source: int, dest: int) -> _Link:
        link = self._links.get((source, dest))
        if link is None:
            link = self._links[source, dest] = self._new_link(source, dest)
        return link

    def _new_link(self, source: int, dest: int) -> _Link:
        link = _Link([], [], [], [])
        ends = (source, dest)
        for index, fault in self._faults:
            if isinstance(fault, MessageLoss):
                back = fault.both and _matches(fault, dest, source)
                if back or _matches(fault, source, dest):
                    who = (min(ends), max(ends)) if fault.both else ends
                    link.losses.append(((self._seed, "loss", index, *who), fault.probability))
            elif isinstance(fault, LinkDown):
                named = (fault.source, fault.dest)
                if ends == named or (fault.both and ends == named[::-1]):
                    link.down.append(self._get_period(fault))
            elif isinstance(fault, Partition):
                if (source in fault.ranks) != (dest in fault.ranks):
                    link.cuts.append(self._get_period(fault))
            elif isinstance(fault, RandomLinkDown):
                if _matches(fault, source, dest) or _matches(fault, dest, source):
                    key = (self._seed, "link", index, min(ends), max(ends))
                    link.down.append(Periods(fault.mean_up, fault.mean_down, *key))
            elif isinstance(fault, SlowLink) and _matches(fault, source, dest):
                link.slow.append((fault.factor, self._get_period(fault)))
        return link


class _Link(NamedTuple):
    """Faults that apply to messages from one rank to another."""

    losses: list[tuple[tuple[object, ...], float]]
    down: list[Periods | _Once]
    cuts: list[_Once]
    slow: list[tuple[float, Periods | _Once]]


class _Once(NamedTuple):
    """A single period, with the methods of :class:`Periods`."""

    start: float
    stop: float

    def next_change(self, time: float) -> tuple[bool, float]:
        """Return whether ``time`` lies in the period, and when that changes next."""
        if time < self.start:
            return False, self.start
        return (True, self.stop) if time < self.stop else (False, math.inf)

    def meets(self, start: float, stop: float) -> bool:
        """Return whether the period overlaps the interval from ``start`` to ``stop``."""
        return start < self.stop and stop >= self.start


def _product(slow: Sequence[tuple[float, Periods | _Once]], time: float) -> tuple[float, float]:
    """Return the product of the factors at ``time``, and the time until which it holds."""
    product, until = 1.0, math.inf
    for factor, periods in slow:
        inside, change = periods.next_change(time)
        product *= factor if inside else 1.0
        until = min(until, change)
    return product, until


def _matches(fault: MessageLoss | RandomLinkDown | SlowLink, source: int, dest: int) -> bool:
    return fault.source in (None, source) and fault.dest in (None, dest)


def make_gap(fault: Crash | RandomCrashes, start: float) -> Gap:
    """Return the gap of a crash at a time [s]; it is endless while a restart waits for steps."""
    away = fault.restart_after
    stop = math.inf if away is None or isinstance(away, Steps) else start + away
    return Gap(start, stop, crashed=True)


def _outline_gaps_in_steps(faults: Sequence[Fault]) -> Iterator[tuple[int, Gap]]:
    """Yield the rank of each gap that is given in steps, and a gap of its kind, ending or not."""
    for fault in faults:
        if isinstance(fault, Crash | LateJoin) and isinstance(fault.at, Steps):
            is_endless = isinstance(fault, Crash) and fault.restart_after is None
            yield fault.rank, Gap(0.0, math.inf if is_endless else 0.0, isinstance(fault, Crash))
