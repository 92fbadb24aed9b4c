"""Report of the faults in a run, simulated or on the elastic backend."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Self, final

from dectool._utils._fields import OPTIONAL
from dectool._utils._grouping import group_by
from dectool._utils._text import digits, format_table

_MOST_LINKS = 24


class RankEvent(NamedTuple):
    """A change in the membership of a run.

    Attributes:
        rank: The rank that left or joined.
        kind: "crash", "left out", "restart", "join" or "rejoin".
        time: Time since the run began [s].
    """

    rank: int
    kind: str
    time: float


class LostMessages(NamedTuple):
    """The messages that were lost on one link for one reason.

    Attributes:
        source: The sending rank.
        dest: The rank that they were sent to.
        reason: Why they were lost, such as "link down" or "receiver crashed".
        messages: Their number.
        bytes: Their total payload [byte].
    """

    source: int
    dest: int
    reason: str
    messages: int
    bytes: int


class SlowRank(NamedTuple):
    """The delay of a straggler.

    Attributes:
        rank: The rank that was slow.
        seconds: Its extra compute time in all [s].
        computations: Number of computations that were slowed down.
    """

    rank: int
    seconds: float
    computations: int


class Outage(NamedTuple):
    """A period in which a rank of the elastic backend took no part in the run.

    Attributes:
        rank: The rank that was away.
        cause: What happened to it, such as "was killed by SIGKILL".
        start: When it left, since the run began [s].
        stop: When it returned [s]; ``None`` if it never did.
        start_step: Number of completed steps when it left.
        stop_step: That number when it returned; ``None`` if it never did.
    """

    rank: int
    cause: str
    start: float
    stop: float | None
    start_step: int
    stop_step: int | None


@final
@dataclass(frozen=True)
class FaultReport:
    """The faults of a run; ``print`` shows a table, grouped by reason if there are many links.

    Attributes:
        events: Crashes, restarts and late joins during the run, in order of time.
        lost: Lost messages, by link and reason.
        slow: Ranks that had slow periods.
        messages: Number of messages sent by all ranks.
        bytes: Payload bytes sent by all ranks.
        outages: On the elastic backend, when and why ranks were away. To reproduce them in the
            simulator, pass the report as ``faults=``; see also :meth:`in_steps`.
        stalls: There, the (start, stop) times [s] in which a rank of this site waited because of a
            failure or a rejoin.
        goodput: There, the share of all ranks' time that was lost to neither.
        notes: In a simulation, the crashes that ``most`` has suppressed, and the ranks that were
            still waiting after a lost message.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import topology
        >>> result = dectool.run(lambda comm: comm.neighbor_allreduce(np.ones(2)), backend="sim",
        ...                      topology=topology.ring(3), missing="self",
        ...                      faults=[dectool.sim.LinkDown(0, 1)])
        >>> print(result.faults)
        2 of 6 messages lost (32 of 96 bytes)
          from  to  reason     messages  bytes
             0   1  link down         1     16
             1   0  link down         1     16
    """

    events: Sequence[RankEvent] = ()
    lost: Sequence[LostMessages] = ()
    slow: Sequence[SlowRank] = ()
    messages: int = 0
    bytes: int = 0
    outages: Sequence[Outage] = ()
    stalls: Sequence[tuple[float, float]] = ()
    goodput: float | None = None
    notes: Sequence[str] = field(default=(), metadata=OPTIONAL)

    def in_steps(self) -> Self:
        """Return the report on a clock on which every step takes one second.

        With ``compute=sim.Constant(1.0)`` and no network model, ranks are lost and rejoin
        after the same steps as in the real run. With k backward passes per step, let each take 1/k
        seconds.

        The simulation is then bitwise identical to the real run if a rank died in the middle of a
        step, batches depend only on the rank and the step, and the strategy is synchronous. It is
        approximate after the rejoin of a rank that gossips, after a second rejoin, and if the donor
        was not the lowest member, because another was on the joiner's machine.

        Example:
            >>> outage = Outage(2, "was killed by SIGKILL", 31.7, None, 40, None)
            >>> FaultReport(outages=[outage], goodput=0.9).in_steps().outages[0].start
            40.5
        """
        rejoins = {one.stop_step for one in self.outages if one.stop_step is not None}

        def convert(step: int) -> float:  # the others wait for one dry step of each rejoin
            return step + sum(earlier <= step for earlier in rejoins) + 0.5

        outages = []
        for one in self.outages:
            start = one.start and convert(one.start_step)
            stop = None if one.stop_step is None else max(convert(one.stop_step - 1), start + 0.25)
            outages.append(one._replace(start=start, stop=stop))
        return replace(self, outages=tuple(outages), events=(), stalls=())

    @property
    def messages_lost(self) -> int:
        """Number of messages lost on all links."""
        return sum(link.messages for link in self.lost)

    @property
    def bytes_lost(self) -> int:
        """Payload bytes lost on all links."""
        return sum(link.bytes for link in self.lost)

    @property
    def crashed(self) -> tuple[int, ...]:
        """Ranks that crashed or were left out and did not restart, ascending."""
        last = {event.rank: event.kind for event in self.events}
        return tuple(sorted(rank for rank, kind in last.items() if kind in ("crash", "left out")))

    def __str__(self) -> str:
        if self.goodput is not None:
            return self._describe_outages()
        lines = [
            f"{self.messages_lost} of {self.messages} messages lost "
            f"({self.bytes_lost} of {self.bytes} bytes)"
        ]
        if self.events:
            rows = [(e.rank, e.kind, f"{digits(e.time)} s") for e in self.events]
            lines += _table(("rank", "event", "at"), rows)
        if len(self.lost) > _MOST_LINKS:
            lines += _table(("reason", "links", "messages", "bytes"), self._lost_by_reason())
        elif self.lost:
            lines += _table(("from", "to", "reason", "messages", "bytes"), self.lost)
        if self.slow:
            slowed = [(s.rank, f"{digits(s.seconds)} s", s.computations) for s in self.slow]
            lines += _table(("rank", "slowed by", "computations"), slowed)
        return "\n".join([*lines, *self.notes])

    def _describe_outages(self) -> str:
        lengths = [stop - start for start, stop in self.stalls]
        stalls = f"stalls: {sum(lengths):.3g} s in all, the longest {max(lengths, default=0):.3g} s"
        lines = [f"goodput {self.goodput:.1%}; {stalls if lengths else 'no stalls'}"]
        rows = [
            (rank, f"{start:.1f} s", step, "never" if stop is None else f"{stop:.1f} s", cause)
            for rank, cause, start, stop, step, _ in self.outages
        ]
        if rows:
            lines += _table(("rank", "lost at", "after step", "back at", "cause"), rows)
        return "\n".join(lines)

    def _lost_by_reason(self) -> list[tuple[str, int, int, int]]:
        links = group_by(self.lost, lambda link: link.reason)
        return [
            (reason, len(some), sum(x.messages for x in some), sum(x.bytes for x in some))
            for reason, some in sorted(links.items())
        ]

    def to_dict(self) -> dict[str, Any]:
        """Return the report in plain lists and numbers, for JSON."""
        real = {
            "outages": [list(outage) for outage in self.outages],
            "stalls": [list(stall) for stall in self.stalls],
            "goodput": self.goodput,
        }
        return {
            "events": [list(event) for event in self.events],
            "lost": [list(link) for link in self.lost],
            "slow": [list(rank) for rank in self.slow],
            "messages": self.messages,
            "bytes": self.bytes,
            **({} if self.goodput is None else real),
            **({"notes": list(self.notes)} if self.notes else {}),
        }

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Self:
        """Return the report from the output of :meth:`to_dict`.

        Example:
            >>> FaultReport.from_dict(FaultReport(messages=3).to_dict()).messages
            3
        """
        return cls(
            tuple(RankEvent(*event) for event in data["events"]),
            tuple(LostMessages(*link) for link in data["lost"]),
            tuple(SlowRank(*rank) for rank in data["slow"]),
            data["messages"],
            data["bytes"],
            tuple(Outage(*outage) for outage in data.get("outages", ())),
            tuple((start, stop) for start, stop in data.get("stalls", ())),
            data.get("goodput"),
            tuple(data.get("notes", ())),
        )


def _table(head: Sequence[str], rows: Sequence[Sequence[Any]]) -> list[str]:
    """Return table lines with numbers right-aligned and strings left-aligned."""
    align = "".join("<" if isinstance(v, str) and not v[:1].isdigit() else ">" for v in rows[0])
    cells = [head, *(list(map(str, row)) for row in rows)]
    return [f"  {line}" for line in format_table(cells, align)]
