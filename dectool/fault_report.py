"""Report of the faults in a simulated run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self, final

from dectool._utils._text import format_table

_MOST_LINKS = 24


class RankEvent(NamedTuple):
    """What happened to a rank at a time [s]: "crash", "left out", "restart", "join" or "rejoin"."""

    rank: int
    kind: str
    time: float


class LostMessages(NamedTuple):
    """Number and bytes of the messages lost on one link for one reason."""

    source: int
    dest: int
    reason: str
    messages: int
    bytes: int


class SlowRank(NamedTuple):
    """Extra compute time [s] of a straggler, and the number of computations affected."""

    rank: int
    seconds: float
    computations: int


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
        lines = [
            f"{self.messages_lost} of {self.messages} messages lost "
            f"({self.bytes_lost} of {self.bytes} bytes)"
        ]
        if self.events:
            rows = [(e.rank, e.kind, f"{e.time:.6g} s") for e in self.events]
            lines += _table(("rank", "event", "at"), rows)
        if len(self.lost) > _MOST_LINKS:
            lines += _table(("reason", "links", "messages", "bytes"), self._lost_by_reason())
        elif self.lost:
            lines += _table(("from", "to", "reason", "messages", "bytes"), self.lost)
        if self.slow:
            slowed = [(s.rank, f"{s.seconds:.6g} s", s.computations) for s in self.slow]
            lines += _table(("rank", "slowed by", "computations"), slowed)
        return "\n".join(lines)

    def _lost_by_reason(self) -> list[tuple[str, int, int, int]]:
        links: dict[str, list[LostMessages]] = {}
        for link in self.lost:
            links.setdefault(link.reason, []).append(link)
        return [
            (reason, len(some), sum(x.messages for x in some), sum(x.bytes for x in some))
            for reason, some in sorted(links.items())
        ]

    def to_dict(self) -> dict[str, Any]:
        """Return the report in plain lists and numbers, for JSON."""
        return {
            "events": [list(event) for event in self.events],
            "lost": [list(link) for link in self.lost],
            "slow": [list(rank) for rank in self.slow],
            "messages": self.messages,
            "bytes": self.bytes,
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
        )


def _table(head: Sequence[str], rows: Sequence[Sequence[Any]]) -> list[str]:
    """Return table lines with numbers right-aligned and strings left-aligned."""
    align = "".join("<" if isinstance(v, str) and not v[:1].isdigit() else ">" for v in rows[0])
    cells = [head, *(list(map(str, row)) for row in rows)]
    return [f"  {line}" for line in format_table(cells, align)]
