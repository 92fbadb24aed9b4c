"""Calibrated collectives in a run: they take their measured time, and load the links meanwhile.

A collective starts when its last rank has called it and the previous one of the same ranks has
ended, as on NCCL's stream. Each rank then sends one flow, with the bytes of a ring, to its
counterpart on the next node. The flows are sped up if the links alone would be slower than the
measurement, and the rest of the measured time is a delay. So an idle fabric takes exactly that
time, other traffic prolongs it, and n ranks cost n events.

On GPUs, a collective that was not measured also starts when its last rank has called it. Otherwise
early ranks would send their next rounds into links that are busy, which NCCL's kernels do not.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast, final

from dectool._utils._grouping import group_by
from dectool.communicator import Channel
from dectool.communicator.arrays._packing import Layout, same_layout
from dectool.sim._mailbox import Receipt
from dectool.sim._task import Task
from dectool.sim.fabric._collective import OPERATIONS, basis
from dectool.sim.fabric._fabric import Fabric
from dectool.sim.fabric._traffic import Traffic

if TYPE_CHECKING:
    from dectool.sim._engine import Engine


class CollectiveCall(NamedTuple):
    """A collective as one rank calls it; ``ranks`` are those of the whole run.

    ``narrow`` is its size if half precision is not widened [byte].
    """

    ranks: Sequence[int]
    channel: Channel
    operation: str
    nbytes: int
    layout: Layout | None
    narrow: int


@final
class _CollectiveGroup:
    """Ranks that run collectives together.

    Attributes:
        nodes: Number of their nodes.
        width: Largest number of them on one node.
        flows: Source and destination of each flow, and its bytes per byte of a ring's pass.
        per_byte: Time of those flows on idle ports [s/byte].
        queue: Their complete meetings; the first is running.
    """

    def __init__(self, fabric: Fabric, ranks: Sequence[int]) -> None:
        wiring = fabric._wiring
        by_node = group_by(ranks, wiring.node_of.__getitem__)
        self.nodes, self.width = len(by_node), max(map(len, by_node.values()))
        self.within_site = fabric._within_site(list(by_node))
        stops = list(by_node.values()) if self.nodes > 1 else [[rank] for rank in ranks]
        self.flows = [
            (rank, there[k % len(there)], (1 - 1 / len(stops)) / len(here))
            for here, there in zip(stops, stops[1:] + stops[:1], strict=True)
            for k, rank in enumerate(here)
        ]
        load: defaultdict[int, float] = defaultdict(float)
        self.per_byte = 0.0
        for source, dest, part in self.flows:
            path = wiring.path(source, dest)
            ports = path[:1] + path[1:][-1:]
            self.per_byte = max(self.per_byte, part / wiring.rate(ports))
            for port in ports:
                load[port] += part
                self.per_byte = max(self.per_byte, load[port] / wiring.wires[port].capacity)
        self.queue: deque[TimedCollective] = deque()


@final
class TimedCollective:
    """One call of a collective; in reports it stands for the ranks that have not called it."""

    def __init__(self, call: CollectiveCall, group: _CollectiveGroup | None) -> None:
        self.ranks, self.channel, self.operation, self.nbytes, self.layout, _ = call
        self.group = group
        self.receipts: dict[int, Receipt | None] = {}
        self.start = self.end = self.delay = 0.0
        self.flying = 0

    def __str__(self) -> str:
        absent = [rank for rank in self.ranks if rank not in self.receipts]
        return ", ".join(map(str, absent[:8])) or self.operation


@final
class Meetings:
    """Starts the collectives of one run, and times those for which its fabric has measurements.

    Args:
        engine: Engine of the run.
        fabric: Its network.
        traffic: The messages on it.
        accounts: Whether to count and trace the flows, in place of the messages with the data.
        together: Whether ranks wait for each other before a collective that is not measured.
    """

    def __init__(
        self, engine: Engine, fabric: Fabric, traffic: Traffic, *, accounts: bool, together: bool
    ) -> None:
        self._engine, self._fabric, self._traffic = engine, fabric, traffic
        self._accounts, self._together = accounts, together
        self._open: dict[tuple[Channel, int], TimedCollective] = {}
        self._groups: dict[tuple[int, ...], _CollectiveGroup] = {}

    def join(self, task: Task, call: CollectiveCall) -> Receipt | None:
        """Enter a collective; return the receipt of its end, or ``None`` if it is not measured."""
        if self._engine.halves:
            call = call._replace(nbytes=call.narrow)
        ranks, channel, operation, nbytes, layout, _ = call
        me, key = task.state.rank, (channel, ranks[0])
        meeting = self._open.get(key)
        if meeting is None:
            meeting = self._open[key] = TimedCollective(call, self._group(ranks, operation))
        elif layout is not None and layout is not meeting.layout and meeting.group is not None:
            who = f"rank {me} and rank {next(iter(meeting.receipts))} in {operation}"
            same_layout(layout, meeting.layout, who)
        group, receipt = meeting.group, None
        if group is not None or self._together:
            receipt = Receipt((cast(int, meeting), me, channel), 0.0)
        if group is not None and self._accounts:
            sent = OPERATIONS[operation] * nbytes * (len(ranks) - 1) // len(ranks)
            self._engine.count_sent(task, 1, sent)
        meeting.receipts[me] = receipt
        meeting.start = max(meeting.start, task.clock)
        running = len(self._engine.ranks)  # one node may stand for all
        if len(meeting.receipts) == (
            len(ranks) if running == self._engine.size else sum(rank < running for rank in ranks)
        ):
            del self._open[key]
            if group is not None:
                self._engine.at(meeting.start, lambda: self._enqueue(group, meeting))
            else:
                for one in filter(None, meeting.receipts.values()):
                    self._engine.complete(one, None, meeting.start)
        if group is None and receipt is not None:
            self._engine.wait(task, [receipt])
            return None
        return receipt

    def _group(self, ranks: Sequence[int], operation: str) -> _CollectiveGroup | None:
        members = tuple(sorted(ranks))
        if members not in self._groups:
            self._groups[members] = _CollectiveGroup(self._fabric, members)
        group = self._groups[members]
        measured = basis(self._fabric.collectives, operation, group.nodes, group.width)
        return group if measured and group.within_site else None

    def _enqueue(self, group: _CollectiveGroup, meeting: TimedCollective) -> None:
        group.queue.append(meeting)
        if len(group.queue) == 1:
            self._start(group, meeting.start)

    def _start(self, group: _CollectiveGroup, now: float) -> None:
        meeting, fabric = group.queue[0], self._fabric
        seconds = fabric._collective(meeting.operation, meeting.nbytes, group.nodes, group.width)
        assert seconds is not None
        volume = OPERATIONS[meeting.operation] * meeting.nbytes
        if meeting.operation == "alltoall" and group.nodes > 1:
            volume *= group.width
        idle = volume * fabric.message_scale * group.per_byte
        factor = seconds / idle if idle > seconds else 1.0
        meeting.delay, meeting.end = max(seconds - idle, 0.0), now
        flows = [flow for flow in group.flows if flow[0] in meeting.receipts]
        meeting.flying = len(flows)
        for source, dest, part in flows:
            slowdown = factor * self._engine._slowdown(source, dest, now)
            token = (group, source, dest, volume * part)
            self._traffic.send(source, dest, volume * part, now, self._on_sent, token, slowdown)

    def _on_sent(self, token: Any, start: float, released: float, arrival: float) -> None:
        group, source, dest, nbytes = token
        meeting, engine = group.queue[0], self._engine
        if released == math.inf:  # the source has crashed
            released = arrival
        end = released + meeting.delay
        if self._accounts and engine.trace is not None:
            engine.trace.message(source, dest, round(nbytes), start, end, meeting.channel)
        meeting.end = max(meeting.end, end)
        meeting.flying -= 1
        if meeting.flying:
            return
        engine.at(meeting.end, lambda: self._finish(group))
        for receipt in meeting.receipts.values():
            if receipt.waiter is None or not receipt.waiter.greenlet.dead:
                engine.complete(receipt, None, meeting.end)

    def _finish(self, group: _CollectiveGroup) -> None:
        end = group.queue.popleft().end
        if group.queue:
            self._start(group, max(end, group.queue[0].start))
