"""Trace of a simulated or real run: activity of each rank and messages between ranks."""

from __future__ import annotations

import bisect
import json
import math
import operator
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, final

from dectool._display._html import display, panel, picture_of, table_of
from dectool._io._atomic import write_text
from dectool._io._paths import expand_home
from dectool._utils._text import format_size, format_table
from dectool.errors import ArgumentError
from dectool.sim._breakdown import intervals

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from dectool.fault_report import RankEvent
    from dectool.sim.fabric import LinkUsage

_DRAWN = 20_000
"""Maximum number of spans and messages for which a notebook shows a chart."""


class Span(NamedTuple):
    """An activity of one rank in a :class:`~dectool.sim.Trace`.

    Attributes:
        rank: The rank.
        kind: "compute", "compress", "decompress", "wait" (the program is blocked), or
            "background" (a non-blocking operation is in flight). In a simulation, "compute" is
            ``comm.computing()`` and ``comm.elapse``; on "mpi" it is all time between waits.
        start: When it began [s].
        end: When it ended [s].
        label: Its name in a chart, such as that of the operation.
    """

    rank: int
    kind: str
    start: float
    end: float
    label: str


class MessageRecord(NamedTuple):
    """A message in a :class:`~dectool.sim.Trace`.

    Attributes:
        source: The sending rank.
        dest: The receiving rank.
        nbytes: Its size [byte].
        start: When the sending began [s].
        arrival: When it arrived [s].
        operation: Name of the operation that sent it.
    """

    source: int
    dest: int
    nbytes: int
    start: float
    arrival: float
    operation: str


class WindowUse(NamedTuple):
    """A use of a neighbor's value in a window, in a :class:`~dectool.sim.Trace`.

    Attributes:
        rank: The rank that used the value.
        source: The neighbor that had sent it.
        time: When it was used [s].
        age: Time since it was sent [s].
        window: Name of the window.
    """

    rank: int
    source: int
    time: float
    age: float
    window: str


@final
class Trace:
    """Timeline of a run, recorded by ``trace=True`` of ``run`` or ``solve``, on "sim" or "mpi".

    On "mpi", each process keeps its events in memory until the run ends, and the trace differs from
    a simulated one in these ways:

    - All time in which a rank is not blocked counts as compute, including the copying of arrays.
    - A message lasts until the receiving process takes delivery, which a rank that computes may
      delay. A put or get between hosts lasts until the reply has arrived.
    - An operation in shared memory appears as the messages that it replaces, from the time at
      which all inputs are ready until it ends.
    - A transfer by NCCL or CUDA IPC has its size but no duration.
    - Clocks are aligned with rank 0 at the start, to within half a round trip. Drift is not
      corrected.
    - Links are not measured: ``links`` is empty, and ``bottleneck`` is ``None``.

    Attributes:
        spans: Every span, in the order of recording.
        messages: Every message.
        uses: Every use of a neighbor's value in a window, with its age.
        links: On a :class:`Fabric`, the usage of each link that carried data, the bottleneck first.

    Example:
        >>> import dectool
        >>> r = dectool.run(lambda comm: comm.elapse(2.0), n=1, backend="sim", trace=True)
        >>> r.trace.spans[0].kind, r.trace.shares()[0]["compute"]
        ('compute', 1.0)
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.spans: list[Span] = []
        self.messages: list[MessageRecord] = []
        self.uses: list[WindowUse] = []
        self.links: list[LinkUsage] = []

    @property
    def bottleneck(self) -> LinkUsage | None:
        """The link that limited the rate of messages for the longest time; needs a fabric."""
        return self.links[0] if self.links else None

    @property
    def duration(self) -> float:
        """Time at which the last span or message ended [s]."""
        ends = [*(span.end for span in self.spans), *(each.arrival for each in self.messages)]
        return max(ends, default=0.0)

    def __repr__(self) -> str:
        return f"<{self._describe()}, {self._count_bytes()} bytes>"

    def _describe(self) -> str:
        return f"Trace of {self.size} ranks: {self.duration:.6g} s, {len(self.messages)} messages"

    def _count_bytes(self) -> float:
        return sum(message.nbytes for message in self.messages)

    @display
    def _repr_html_(self) -> str:
        """Return the notebook view: a time breakdown of the first and last ranks, and a chart."""
        seconds, percent = self.breakdown(), 100 / (self.duration or 1.0)
        table = table_of(
            ["rank", *(f"{kind} [%]" for kind in seconds[0])],
            self.size,
            lambda rank: [rank, *(round(percent * time, 1) for time in seconds[rank].values())],
        )
        title = f"{self._describe()}, {format_size(self._count_bytes())}"
        drawn = 0 < len(self.spans) + len(self.messages) <= _DRAWN
        picture = picture_of(self.plot, title) if drawn else ""
        return panel(title, table, notes=self._bottleneck_note(), picture=picture)

    def _bottleneck_note(self) -> list[str]:
        return [
            f"bottleneck: {link.name}, {link.utilization:.0%} utilization, limiting for "
            f"{link.limiting:.3g} s"
            for link in self.links[:1]
        ]

    def span(self, rank: int, kind: str, start: float, end: float, label: str) -> None:
        """Record an activity of a rank."""
        self.spans.append(Span(rank, kind, start, end, label))

    def message(
        self, source: int, dest: int, nbytes: float, start: float, arrival: float, channel: Any
    ) -> None:
        """Record a message."""
        from dectool.communicator import describe_channel

        operation = describe_channel(channel)
        whole = round(nbytes)  # that of a scaled message may be fractional
        self.messages.append(MessageRecord(source, dest, whole, start, arrival, operation))

    def use(self, rank: int, source: int, time: float, age: float, window: str) -> None:
        """Record the use of a neighbor's value in a window."""
        self.uses.append(WindowUse(rank, source, time, age, window))

    def _cut(self, end: float, events: Sequence[RankEvent]) -> None:
        """Remove what lies beyond the end of a run [s], or beyond the crash of a rank."""
        ends: list[list[float]] = [[end] for _ in range(self.size)]
        for rank, kind, time in events:
            if kind in ("crash", "left out"):
                bisect.insort(ends[rank], time)

        def cut(span: Span) -> Span:
            own = ends[span.rank]
            return span._replace(end=min(span.end, own[bisect.bisect_right(own, span.start)]))

        self.spans = [cut(span) for span in self.spans if span.start < min(span.end, end)]
        sent = [message for message in self.messages if message.start <= end]
        self.messages = [message._replace(arrival=min(message.arrival, end)) for message in sent]
        self.uses = [use for use in self.uses if use.time <= end]
        self.links = [link._cut(end) for link in self.links if link.times[0] < end]

    def _shift(self, begin: float, end: float) -> None:
        """Let a run that has lasted from ``begin`` to ``end`` [s] start at 0."""
        spans = [span for span in self.spans if span.end > begin]
        self.spans = [
            span._replace(start=span.start - begin, end=span.end - begin) for span in spans
        ]
        self.messages = [
            message._replace(start=message.start - begin, arrival=message.arrival - begin)
            for message in self.messages
        ]
        self.uses = [use._replace(time=use.time - begin) for use in self.uses]
        self.links = [
            link._replace(
                utilization=min(1.0, link.nbytes / link.bandwidth / (end - begin)),
                times=[max(0.0, time - begin) for time in link.times],
            )
            for link in self.links
        ]

    def intervals(self) -> list[dict[str, list[tuple[float, float]]]]:
        """Return for each rank the (start, end) intervals [s] that :meth:`breakdown` adds up."""
        return intervals(self)

    def breakdown(self) -> list[dict[str, float]]:
        """Return for each rank the seconds of "compute", "communication", "waiting" and "idle".

        "communication" is exposed communication: the rank is blocked while a message is in flight
        to it, or from it to another blocked rank. "waiting" is the rest of its blocked time, in
        which other ranks are not ready. "compute" includes compression, and "idle" is the remainder
        of :attr:`duration`, such as the time after the rank finished.

        Example:
            >>> import dectool
            >>> def program(comm):
            ...     comm.elapse(1.0 + 2.0 * comm.rank)
            ...     comm.allreduce(1.0)
            >>> network = dectool.sim.AlphaBeta(latency=0.5)
            >>> dectool.run(program, n=2, network=network, trace=True).trace.breakdown()[0]
            {'compute': 1.0, 'communication': 0.5, 'waiting': 2.0, 'idle': 0.0}
        """
        duration, found = self.duration, []
        for kinds in self.intervals():
            seconds = {kind: math.fsum(b - a for a, b in parts) for kind, parts in kinds.items()}
            found.append({**seconds, "idle": max(0.0, duration - sum(seconds.values()))})
        return found

    def summary(self) -> str:
        """Return a table of the :meth:`breakdown` over all ranks, and the bottleneck link."""
        ranks = self.breakdown()
        rows = [["seconds", "mean", "min", "max"]]
        for kind in ranks[0]:
            times = [seconds[kind] for seconds in ranks]
            columns = (sum(times) / self.size, min(times), max(times))
            rows.append([kind, *(f"{round(time, 9):.3g}" for time in columns)])
        return "\n".join(format_table(rows, "<>>>", (14, 8, 8, 8)) + self._bottleneck_note())

    def shares(self) -> list[dict[str, float]]:
        """Return the fraction of the run that each rank spent in "compute" and "wait".

        The remainder is "idle": the time after the rank finished.
        """
        total = max((span.end for span in self.spans), default=0.0)
        spent = [{"compute": 0.0, "wait": 0.0} for _ in range(self.size)]
        for span in self.spans:
            if span.kind in spent[span.rank]:
                spent[span.rank][span.kind] += span.end - span.start
        for shares in spent:
            for kind in shares:
                shares[kind] = shares[kind] / total if total else 0.0
            shares["idle"] = max(0.0, 1.0 - sum(shares.values())) if total else 0.0
        return spent

    def plot(self, ax: Axes | None = None) -> Axes:
        """Plot a timeline of each rank's activity and messages; return the axes.

        See :func:`dectool.plotting.draw_trace`.

        Raises:
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting._trace import draw_trace

        return draw_trace(self, ax)

    def plot_links(self, ax: Axes | None = None, *, top: int = 16) -> Axes:
        """Draw the utilization of the ``top`` most limiting links over time; return the axes.

        Raises:
            ArgumentError: The trace has no links, or ``top`` is not positive.
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting._trace import draw_links

        if operator.index(top) < 1:
            raise ArgumentError(f"plot_links: top must be a positive integer, got {top!r}")
        if not self.links:
            raise ArgumentError(
                "plot_links: no link carried data in this trace; links are recorded by "
                "backend='sim' with network=sim.Fabric(...)"
            )
        return draw_links(self.links[:top], self.duration, ax)

    def to_chrome(self, path: str | os.PathLike[str]) -> Path:
        """Write the trace for Perfetto or chrome://tracing (microseconds); return the path."""
        path = expand_home(path)
        events: list[dict[str, Any]] = [
            {
                "name": span.label,
                "cat": span.kind,
                "ph": "X",
                "ts": span.start * 1e6,
                "dur": (span.end - span.start) * 1e6,
                "pid": 0,
                "tid": span.rank,
            }
            for span in self.spans
        ]
        for number, record in enumerate(self.messages):
            flow = {"name": record.operation, "cat": "message", "id": number, "pid": 0}
            at_start = {"ph": "s", "ts": record.start * 1e6, "tid": record.source}
            at_end = {"ph": "f", "bp": "e", "ts": record.arrival * 1e6, "tid": record.dest}
            events += [{**flow, **at_start, "args": {"bytes": record.nbytes}}, {**flow, **at_end}]
        events += [
            {
                "name": f"age in window {use.window!r} from {use.source}",
                "ph": "C",
                "ts": use.time * 1e6,
                "pid": 0,
                "tid": use.rank,
                "args": {f"rank {use.rank}": use.age * 1e6},
            }
            for use in self.uses
        ]
        events += [
            {"name": link.name, "ph": "C", "ts": time * 1e6, "pid": 1, "args": {"byte/s": rate}}
            for link in self.links
            for time, rate in zip(link.times, link.rates, strict=True)
        ]
        write_text(path, json.dumps({"traceEvents": events}))
        return Path(path)
