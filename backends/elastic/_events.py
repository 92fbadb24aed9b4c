"""The log of joins and losses, and the report that follows from them.

Invariant: a worker has one entry of each kind, and at most one loss: the first that is reported.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import NamedTuple, final

from dectool._io._run_directory import ResumeError
from dectool.fault_report import FaultReport, Outage, RankEvent

logger = logging.getLogger("dectool.elastic")

VERDICTS = ("crash", "left out")
"""The losses that others record."""

LOSSES = (*VERDICTS, "raised", "departed")

_AS_SIMULATED = {"raised": "crash", "departed": "crash"}

_QUESTION = f"has raised {ResumeError.__name__}("


class LogEntry(NamedTuple):
    """What happened to a worker.

    Attributes:
        rank: Its slot.
        start: The number of earlier workers in that slot.
        kind: "join" for a founder, "absent" for a slot without one, "restart", "rejoin",
            "finish", or one of :data:`LOSSES`.
        time: Wall-clock time [s]; in the store, by the clock of the machine that wrote it.
        step: Steps that the run had completed.
        cause: Follows "rank 3" in a sentence.
    """

    rank: int
    start: int
    kind: str
    time: float
    step: int
    cause: str


@final
class EventLog:
    """Logs each event once, however many workers report it.

    Args:
        size: Number of slots.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._events: dict[tuple[int, int, str], LogEntry] = {}
        self._stalls: list[tuple[float, float]] = []

    def add(self, event: LogEntry, *, logs: bool = True) -> None:
        """Record an event unless it is known, and log it if ``logs`` is set.

        All kinds of loss share one key, so only the first report of a worker's loss counts. A
        regular finish is not recorded.
        """
        key = event.rank, event.start, "loss" if event.kind in LOSSES else event.kind
        # A `ResumeError` asks the user what to do with a checkpoint. All initial workers raise it,
        # and the command prints it once, so it is not logged as a loss.
        if key in self._events or event.kind == "finish" or _QUESTION in event.cause:
            return
        self._events[key] = event
        if logs:
            level = logging.INFO if event.kind in ("join", "restart") else logging.WARNING
            logger.log(level, "%s", _describe(event))

    @property
    def has_losses(self) -> bool:
        """Whether a worker was lost."""
        return any(event.kind in LOSSES for event in self._events.values())

    def add_stall(self, start: float, end: float) -> None:
        """Record a time in which a member waited because of a failure."""
        self._stalls = _merge([*self._stalls, (start, end)])

    def summarize(self, end: float, messages: int, nbytes: int) -> FaultReport:
        """Return the report of a run that has ended at a wall-clock time [s].

        Times in the report count from the first join. An outage lasts from a rank's loss or absence
        until it is back, and a stall is a wait that a failure has caused. Goodput is the fraction
        of all ranks' time that lies in neither.
        """
        events = sorted(self._events.values(), key=lambda event: event.time)
        origin = min([event.time for event in events if event.kind == "join"] or [events[0].time])
        outages = list[Outage]()
        open_outages = dict[int, int]()
        for rank, _, kind, time, step, cause in events:
            time = max(0.0, time - origin)
            if kind in (*LOSSES, "absent") and rank not in open_outages:
                open_outages[rank] = len(outages)
                outages.append(Outage(rank, cause, time, None, step, None))
            elif kind in ("rejoin", "join") and rank in open_outages:
                index = open_outages.pop(rank)
                outages[index] = outages[index]._replace(stop=time, stop_step=step)
        stalls = [
            (since - origin, min(until, end) - origin)
            for since, until in self._stalls
            if since < end
        ]
        duration = end - origin
        wasted = 0.0
        # A stall counts against every rank; merging avoids counting it again during an outage.
        for rank in range(self._size):
            own_outages = [
                (outage.start, outage.stop or duration) for outage in outages if outage.rank == rank
            ]
            wasted += sum(
                min(until, duration) - since
                for since, until in _merge(own_outages + stalls)
                if since < duration
            )
        return FaultReport(
            tuple(
                RankEvent(
                    event.rank,
                    _AS_SIMULATED.get(event.kind, event.kind),
                    max(0.0, event.time - origin),
                )
                for event in events
                if event.kind in (*LOSSES, "restart", "rejoin")
            ),
            messages=messages,
            bytes=nbytes,
            outages=tuple(outages),
            stalls=tuple(stalls),
            goodput=1.0 - wasted / (self._size * duration) if duration > 0 else 1.0,
        )


def _describe(event: LogEntry) -> str:
    """Return the log line of an event."""
    rank = f"rank {event.rank}"
    step = f"after step {event.step}"
    return {
        "join": f"{rank} has joined: {event.cause}",
        "absent": f"{rank} {event.cause}",
        "restart": f"{rank} has started again: {event.cause}",
        "rejoin": f"{rank} has rejoined {step}",
    }.get(event.kind, f"{rank} is lost {step}: it {event.cause}")


def _merge(spans: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the union of intervals; the phases of one stall are less than 10 ms apart."""
    merged: list[tuple[float, float]] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1] + 0.01:
            merged[-1] = merged[-1][0], max(merged[-1][1], end)
        else:
            merged.append((start, end))
    return merged
