"""Counters behind the fault report of a run.

Invariant: nothing that is counted here changes the course or the times of a run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import final

from dectool.fault_report import FaultReport, LostMessages, RankEvent, SlowRank


@final
class Account:
    """Counts crashes, lost messages and slow computations for the fault report.

    Attributes:
        received: Number of messages that were received.
        unanswered: For each rank, the peers of the messages lost since its last wait has ended.
        notes: Those of the report.
    """

    def __init__(self) -> None:
        self.received = 0
        self.unanswered: defaultdict[int, set[int]] = defaultdict(set)
        self.notes: list[str] = []
        self._events: list[RankEvent] = []
        self._messages: Counter[tuple[int, int, str]] = Counter()
        self._bytes: Counter[tuple[int, int, str]] = Counter()
        self._slowed: Counter[int] = Counter()
        self._seconds: dict[int, float] = {}

    @property
    def has_faults(self) -> bool:
        """Whether a message was lost, or a rank crashed or joined."""
        return bool(self._events or self._messages)

    def event(self, rank: int, kind: str, time: float) -> None:
        """Record a crash, a restart or a join."""
        self._events.append(RankEvent(rank, kind, time))

    def lose(self, source: int, dest: int, reason: str, nbytes: int, count: int = 1) -> None:
        """Count lost messages that have ``nbytes`` together."""
        self._messages[source, dest, reason] += count
        self._bytes[source, dest, reason] += int(nbytes)  # a scaled message has a fraction
        self.unanswered[source].add(dest)
        self.unanswered[dest].add(source)

    def slow(self, rank: int, seconds: float) -> None:
        """Count a computation that took ``seconds`` longer."""
        self._slowed[rank] += 1
        self._seconds[rank] = self._seconds.get(rank, 0.0) + seconds

    def report(self, messages: int, nbytes: int) -> FaultReport:
        """Return the report of a run that sent this many messages and bytes."""
        return FaultReport(
            events=tuple(sorted(self._events, key=lambda event: (event.time, event.rank))),
            lost=tuple(
                LostMessages(*key, count, self._bytes[key])
                for key, count in sorted(self._messages.items())
            ),
            slow=tuple(
                SlowRank(rank, self._seconds[rank], count)
                for rank, count in sorted(self._slowed.items())
            ),
            messages=messages,
            bytes=nbytes,
            notes=tuple(self.notes),
        )
