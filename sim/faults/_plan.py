"""All faults of a run as functions of time: rank downtime, message loss and link slowdown.

Invariant: an answer depends only on the seed, the ranks, the number of a message and the time. A
run changes the plan only from its present on: when a rank is left out, or a fault in steps gets its
time.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, final

import numpy as np

from dectool._seeds._splitmix import splitmix, to_uniform
from dectool.errors import ArgumentError
from dectool.sim.faults._fault import Fault, Steps
from dectool.sim.faults._keyed_random import Periods, exponential, hash_key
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

_Index = defaultdict[int | None, list[tuple[int, Fault]]]
"""Faults with their positions, by a rank that they name, or ``None``; a trace has thousands."""
_get_start, _get_stop = attrgetter("start"), attrgetter("stop")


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
        end: Its duration [s], if it has one.

    Attributes:
        triggers: The times that are given in steps; :meth:`fire` changes the answers from then on.
        returns: Number of planned restarts and late joins.
        suppressed: For each ``RandomCrashes``, the time of the first crash beyond its ``most`` [s].

    Raises:
        ArgumentError: A fault names a rank that does not exist, or would never end.
    """

    def __init__(
        self, faults: Sequence[Fault], size: int, seed: int, end: float = math.inf
    ) -> None:
        for fault in faults:
            fault.check_size(size)
        self._seed = seed
        self._end = end
        self._of_ranks: _Index = defaultdict(list)
        self._of_links: _Index = defaultdict(list)
        for index, fault in enumerate(faults):
            if hasattr(fault, "rank"):
                self._of_ranks[fault.rank].append((index, fault))
            elif hasattr(fault, "source"):
                self._of_links[fault.source].append((index, fault))
        self.suppressed: dict[RandomCrashes, float] = {}
        self.triggers = Triggers(faults)
        self.gaps = [self.list_timed_gaps(rank) for rank in range(size)]
        self.partitions = [fault for fault in faults if isinstance(fault, Partition)]
        self._index_partitions()
        planned = [(rank, gap) for rank, gaps in enumerate(self.gaps) for gap in gaps]
        planned += _outline_gaps_in_steps(faults)
        self.returns = sum(gap.stop < math.inf for _, gap in planned)
        self.hazards = self._hazards(faults, planned)
        self._all_gaps: np.typing.NDArray[np.float64] | None = None
        for fault in faults:
            if isinstance(fault, LateJoin) and isinstance(fault.at, Steps):
                self.add_gap(fault.rank, Gap(0.0, math.inf, crashed=False))
        self._links: dict[tuple[int, int], _Link] = {}
        self._slow = [self._slow_of(rank) for rank in range(size)]

    def fire(self, trigger: Trigger, time: float) -> None:
        """Give a trigger its time [s], at which the period of its fault begins or ends."""
        self.triggers.fire(trigger, time)
        self._links.clear()
        self._index_partitions()
        if trigger.rank is not None:
            self._slow[trigger.rank] = self._slow_of(trigger.rank)

    def _index_partitions(self) -> None:
        """List for each rank the groups in which it is cut off, with their periods."""
        periods = defaultdict(list)
        for one in self.partitions:
            periods[one.ranks].append(self._get_period(one))
        self._cuts: defaultdict[int, list[_Union]] = defaultdict(list)
        for ranks, own in periods.items():
            union = _Union(own)
            for rank in ranks:
                self._cuts[rank].append(union)

    def _get_period(self, fault: Fault) -> _Once:
        start, stop = (self.triggers.get_time(fault, name) for name in ("start", "stop"))
        return _Once(start, stop) if start < stop else _Once(math.inf, math.inf)

    def _hazards(self, faults: Sequence[Fault], planned: list[tuple[int, Gap]]) -> frozenset[str]:
        """Return what the faults can cause; see :attr:`Membership.hazards`."""
        planned = planned.copy()
        for one in self.partitions:
            stop = math.inf if one.stop == math.inf else 0.0
            planned += [(rank, Gap(0.0, stop, crashed=True)) for rank in one.ranks]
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
        self._all_gaps = None
        return added

    def reconnects(self, rank: int, time: float) -> float:
        """Return the first time from ``time`` on at which no partition cuts a rank off [s]."""
        for one in sorted(period for cut in self._cuts[rank] for period in cut.periods):
            if one.start <= time < one.stop:
                time = one.stop
        return time

    def gap(self, rank: int, time: float) -> Gap | None:
        """Return the period around ``time`` in which a rank is down, or ``None``."""
        gaps = self.gaps[rank]
        k = bisect_right(gaps, time, key=_get_stop)
        return gaps[k] if k < len(gaps) and gaps[k].start <= time else None

    def last_start(self, rank: int, time: float) -> float:
        """Return the time of the latest restart or join of a rank that has had one by then [s]."""
        gaps = self.gaps[rank]
        return gaps[bisect_right(gaps, time, key=_get_stop) - 1].stop

    def absent(self, time: float, noticed: float) -> frozenset[int]:
        """Return the ranks that are down at ``time`` and have been for ``noticed`` seconds."""
        if self._all_gaps is None:
            every = [(rank, *gap[:2]) for rank, gaps in enumerate(self.gaps) for gap in gaps]
            self._all_gaps = np.array(every).reshape(-1, 3)
        start, stop = self._all_gaps[:, 1], self._all_gaps[:, 2]
        which = (start + noticed <= time) & (time < stop)
        return frozenset(self._all_gaps[which, 0].astype(int).tolist())

    def next_death(self, rank: int, time: float) -> float:
        """Return the time of a rank's next crash at or after ``time`` [s]; ``inf`` for never."""
        gaps = self.gaps[rank]
        k = bisect_left(gaps, time, key=_get_start)
        return gaps[k].start if k < len(gaps) else math.inf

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
        for index, fault in _select(self._of_ranks, rank):
            if isinstance(fault, LateJoin) and fault.rank == rank:
                found += [] if isinstance(fault.at, Steps) else [Gap(0.0, fault.at, crashed=False)]
            elif isinstance(fault, Crash) and fault.rank == rank:
                found += [] if isinstance(fault.at, Steps) else [make_gap(fault, fault.at)]
            elif isinstance(fault, RandomCrashes) and fault.rank in (None, rank):
                found += self._draw_gaps(fault, index, rank)
        gaps: list[Gap] = []
        for gap in sorted(found):
            if not gaps or gap.start >= gaps[-1].stop:  # a rank that is down cannot crash
                gaps.append(gap)
        return gaps

    def _draw_gaps(self, fault: RandomCrashes, index: int, rank: int) -> Iterator[Gap]:
        if fault.most is None and self._end == math.inf:
            raise ArgumentError(
                f"{fault!r} has no limit, so it needs solve(duration=...); in other runs, pass a "
                "number, such as most=100"
            )
        time = 0.0
        for number in itertools.count():
            time += exponential(fault.mean_uptime, self._seed, "crash", index, rank, number)
            if number == fault.most:
                self.suppressed[fault] = min(time, self.suppressed.get(fault, math.inf))
                return
            gap = make_gap(fault, time)
            yield gap
            time = gap.stop
            if time == math.inf or (fault.most is None and time > self._end):
                return

    def _slow_of(self, rank: int) -> list[tuple[float, Periods | _Once]]:
        slow: list[tuple[float, Periods | _Once]] = []
        for index, fault in _select(self._of_ranks, rank):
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
        if any(draw_loss(stream, probability, number) for stream, probability in link.losses):
            reason = f"whose message was lost (sent at t = {start:.4g} s)"
            return Loss(LOST_AT_RANDOM, reason, is_reported=True)
        return None

    def get_losses(self, source: int, dest: int) -> list[tuple[int, float]]:
        """Return the random stream and the probability of each ``MessageLoss`` on a link."""
        return self._link(source, dest).losses

    def _link(self, source: int, dest: int) -> _Link:
        link = self._links.get((source, dest))
        if link is None:
            link = self._links[source, dest] = self._new_link(source, dest)
        return link

    def _new_link(self, source: int, dest: int) -> _Link:
        link = _Link([], [], {*self._cuts[source]} ^ {*self._cuts[dest]}, [])
        ends = (source, dest)
        for index, fault in _select(self._of_links, *ends):
            if isinstance(fault, MessageLoss):
                back = fault.both and _matches(fault, dest, source)
                if back or _matches(fault, source, dest):
                    who = (min(ends), max(ends)) if fault.both else ends
                    link.losses.append(
                        (hash_key(self._seed, "loss", index, *who), fault.probability)
                    )
            elif isinstance(fault, LinkDown):
                named = (fault.source, fault.dest)
                if ends == named or (fault.both and ends == named[::-1]):
                    link.down.append(self._get_period(fault))
            elif isinstance(fault, RandomLinkDown):
                if _matches(fault, source, dest) or _matches(fault, dest, source):
                    key = (self._seed, "link", index, min(ends), max(ends))
                    link.down.append(Periods(fault.mean_up, fault.mean_down, *key))
            elif isinstance(fault, SlowLink) and _matches(fault, source, dest):
                link.slow.append((fault.factor, self._get_period(fault)))
        return link


class _Link(NamedTuple):
    """Faults that apply to messages from one rank to another."""

    losses: list[tuple[int, float]]
    down: list[Periods | _Once]
    cuts: set[_Union]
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


@final
class _Union:
    """Some periods, which may overlap."""

    def __init__(self, periods: Iterable[_Once]) -> None:
        self.periods = sorted(periods)
        self._latest_stops = [*itertools.accumulate(map(_get_stop, self.periods), max)]

    def meets(self, start: float, stop: float) -> bool:
        """Return whether one of them overlaps the interval from ``start`` to ``stop``."""
        begun = bisect_right(self.periods, stop, key=_get_start)
        return begun > 0 and start < self._latest_stops[begun - 1]


def _select(faults: _Index, *ranks: int) -> list[tuple[int, Fault]]:
    return sorted(one for rank in {None, *ranks} for one in faults[rank])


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


def draw_loss(stream: Any, probability: Any, number: Any) -> Any:
    """Return whether a link loses its message ``number``; for ints, or for arrays of uint64."""
    return to_uniform(splitmix(stream, number)) < probability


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
