"""What a rank's process uses in place of the simulator's clock, operations and windows."""

from __future__ import annotations

import copy
import mmap
import os
import tempfile
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Self, cast, final

import numpy as np

from dectool.communicator import Channel, Message, Pending
from dectool.communicator.operations import Missing
from dectool.communicator.operations._survivors import Fallible
from dectool.communicator.windows._cells import Cell, Opening, Remote, Store
from dectool.compression import Compressor
from dectool.sim._calibrated import Calibrated, CollectiveClock
from dectool.sim.fabric._calibration import compressor_name
from dectool.sim.fabric._meetings import CollectiveCall
from dectool.sim.processes._peer import Proxy, Reference
from dectool.sim.processes._stopwatch import Stopwatch

_IDLE = 3e-4
"""Measured time between two polls of a request below which the script does nothing else [s]."""


@final
class RemoteClock(CollectiveClock):
    """The virtual clock of a task.

    Attributes:
        mirror: The simulator's clock.
        stopwatch: The work of the process that the clock does not show yet.
    """

    virtual: ClassVar[bool] = True

    def __init__(self, mirror: Proxy, seed: int, rank: int, stopwatch: Stopwatch) -> None:
        super().__init__(seed, rank)
        self.mirror = mirror
        self.times_sums = mirror.get("times_sums")
        self.calibrated = mirror.get("calibrated")
        self.stopwatch = stopwatch

    def after_work(self, target: Proxy, method: str, *args: Any) -> Any:
        """Advance the clock by the work done so far, then call a method in the simulator."""
        if seconds := self.stopwatch.collect():
            return target.peer.apply(_after, self.mirror, seconds, target, method, args)
        return target.call(method, *args)

    def catch_up(self) -> None:
        """Let the ranks run whose clocks are behind this one."""
        self.mirror.peer.apply(_catch_up, self.mirror, self.stopwatch.collect())

    def peek(self) -> float:
        """Return the program's virtual time [s] without a call; any thread may ask."""
        return cast(float, self.mirror.peer.latest) + self.stopwatch.peek()

    def now(self) -> float:
        """Return the virtual time [s]."""
        return cast(float, self.after_work(self.mirror, "now"))

    def elapse(self, seconds: float) -> None:
        """Advance the clock."""
        self.after_work(self.mirror, "elapse", seconds)

    def compute(self, flops: float | None) -> None:
        """Advance the clock by one computation."""
        self.elapse(self.draw(flops))

    def draw(self, flops: float | None) -> float:
        """Return the measured or modeled duration of the next computation [s]."""
        return self.stopwatch.take(lambda: self.modeled(flops))

    def modeled(self, flops: float | None = None) -> float:
        """Return the next duration of the compute model [s]."""
        return cast(float, self.mirror.call("draw", flops))

    def spend(self, what: str, nbytes: int) -> None:
        """Advance the clock by the modeled time of a codec."""
        self.mirror.call("spend", what, nbytes)

    def spend_on(self, compressor: Compressor, what: str, nbytes: int) -> None:
        """Advance the clock by the modeled time of this compressor."""
        self.mirror.call("spend", what, nbytes, compressor_name(compressor))

    def join(self, call: CollectiveCall) -> Pending | None:
        """Enter a collective; return its receipt if it is measured."""
        return cast("Pending | None", self.after_work(self.mirror, "join", call))

    def leave(self, receipt: Pending | None) -> None:
        """Wait for the end of a measured collective."""
        self.after_work(self.mirror, "leave", receipt)

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this rank has sent."""
        return cast(int, self.mirror.get("bytes_sent"))

    def observe(self, step: int, value: Any) -> None:
        """Pass a value to the run's observer."""
        self.mirror.call("observe", step, value)


def _after(clock: Any, seconds: float, target: Any, method: str, args: tuple[Any, ...]) -> Any:
    if not clock._task.untimed:  # the time of a calibrated collective includes its work
        clock.elapse(seconds)
    return getattr(target, method)(*args)


def _catch_up(clock: Any, seconds: float) -> None:
    clock.elapse(seconds)
    clock._engine.catch_up(clock._task)


def _forward_after_work(name: str) -> Any:
    return lambda self, *args: self.clock.after_work(self.mirror, name, *args)


def _forward(name: str) -> Any:
    return lambda self, *args: self.mirror.call(name, *args)


def _read(name: str) -> Any:
    return property(lambda self: self.mirror.get(name))


class RemoteOperations(Calibrated):
    """Operations whose messages, counters and faults are those of a mirror in the simulator."""

    backend: ClassVar[str] = "sim-processes"
    has_windows: ClassVar[bool] = True

    clock: RemoteClock
    mirrored: tuple[Proxy, Channel, Sequence[int]]
    """A mirror, with the context and the members of its group."""

    wait = _forward_after_work("wait")
    arrived = _forward("arrived")

    @property
    def mirror(self) -> Proxy:
        """The same group in the simulator; that of a subgroup is created on first use."""
        mirror, context, members = self.mirrored
        if context is not self.context:
            places = [members.index(self.world(rank)) for rank in range(self.size)]
            self.mirror = mirror.call("subgroup", places, self.context)
        return self.mirrored[0]

    @mirror.setter
    def mirror(self, mirror: Proxy) -> None:
        self.mirrored = mirror, self.context, [*map(self.world, range(self.size))]

    def post(self, message: Message, dest: int, channel: Channel) -> None:
        """Send a message."""
        self.clock.after_work(self.mirror, "post", message, dest, channel)

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Return whether all are complete at the rank's clock."""
        if not (done := bool(self.clock.after_work(self.mirror, "ready", pending))):
            stopwatch = self.clock.stopwatch
            stopwatch.poll(self.mirror.peer.latest, idle=_IDLE * stopwatch.measured)
        return done

    def expect(self, source: int, channel: Channel) -> Pending:
        """Return the receipt of the next message from ``source`` on ``channel``."""
        return cast(Pending, self.mirror.call("expect", source, channel))

    def numbered(self, operation: str, peer: int | None = None) -> tuple[Channel, int]:
        """Return the channel of the next call of a neighbor operation, and its number."""
        return cast("tuple[Channel, int]", self.mirror.call("numbered", operation, peer))

    def _mirroring(self, mirror: Proxy) -> Self:
        """Return the operations of a group or a task that the simulator has derived from these."""
        other = copy.copy(self)
        other._begin()
        other.clock = copy.copy(self.clock)
        other.clock.mirror, fields = mirror.peer.apply(_description, mirror)
        vars(other).update(fields)
        other.mirror = mirror
        if other.size != self.size:
            other.local_size = 1
        return other

    def background(self, work: Callable[[Self], Any]) -> Pending:
        """Run a blocking operation as a separate task; its result stays in this process."""

        def run(twin: Proxy) -> Reference:
            ops = self._mirroring(twin)
            result = work(ops)
            if ops.clock.stopwatch.measured:
                ops.clock.now()  # its last work is not the program's
            return Reference(result)

        return cast(Pending, self.clock.after_work(self.mirror, "background", Reference(run)))

    def open_window(self, opening: Opening) -> Store:
        """Create this rank's part of a window."""
        decode: Any = Reference(opening.decode)
        mirror = self.mirror.call("open_window", opening._replace(decode=decode))
        return RemoteStore(mirror, opening, self.clock)


def _description(ops: Any) -> tuple[Any, dict[str, Any]]:
    names = ("rank", "size", "context", "first", "placement", "_members")
    return ops.clock, {name: getattr(ops, name) for name in names}


@final
class FaultyRemoteOperations(RemoteOperations, Fallible):
    """The operations of a process in a run with faults; the agreement runs in the process."""

    restarts = _read("restarts")
    gone = _read("gone")
    rejoining = _read("rejoining")
    hazards = _read("hazards")
    can_shrink = _read("can_shrink")
    roster = _forward("roster")
    note_solo_collective = _forward("note_solo_collective")
    decide = _forward_after_work("decide")
    revoke = _forward_after_work("revoke")
    leave = _forward_after_work("leave")
    fail_together = _forward_after_work("fail_together")
    advance = _forward_after_work("advance")
    reach_step = _forward_after_work("reach_step")
    is_behind = _forward("is_behind")
    request_state = _forward_after_work("request_state")
    resume = _forward_after_work("resume")
    has_requests = _forward_after_work("has_requests")
    admit = _forward_after_work("admit")
    pause = _forward_after_work("pause")

    def enter(self, step: int) -> int:
        """Begin a step; return it, or the step at which a restarted rank continues."""
        step = self.clock.after_work(self.mirror, "enter", step)
        first = self.mirror.get("first")
        if first != self.first:
            groups: list[Any] = [self, *self._groups.values()]
            for group in groups:
                group.mirror.call("count_from", first)
                group.count_from(first)
            self.survivors.enter(self, step)
        return step


def _field(name: str) -> Any:
    return property(
        lambda self: self.mirror.get(name),
        lambda self, value: self.mirror.peer.apply(setattr, self.mirror, name, value),
    )


@final
class RemoteCell(Cell):
    """A cell of the simulator, whose buffers both processes map."""

    weight = _field("weight")
    version = _field("version")
    received = _field("received")
    time = _field("time")

    def __init__(self, mirror: Proxy) -> None:
        self.mirror = mirror
        self.buffers = tuple(
            _map_file(*one, unlink=True) if isinstance(one, tuple) else one
            for one in mirror.peer.apply(_share, mirror)
        )


def _share(cell: Cell) -> list[Any]:
    """Move the buffers of a cell into files; return their descriptions."""
    buffers, described = list(cell.buffers), list[Any](cell.buffers)
    for k, buffer in enumerate(buffers):
        if isinstance(buffer, np.ndarray) and buffer.size:
            descriptor, path = tempfile.mkstemp(prefix="dectool-window-")
            with os.fdopen(descriptor, "wb") as file:
                file.write(buffer.view(np.uint8).data)
            described[k] = path, buffer.dtype
            buffers[k] = _map_file(path, buffer.dtype)
    cell.buffers = tuple(buffers)
    return described


def _map_file(path: str, dtype: Any, *, unlink: bool = False) -> Any:
    with open(path, "r+b") as file:
        memory = mmap.mmap(file.fileno(), 0)
    if unlink:
        os.unlink(path)
    return np.frombuffer(memory, dtype)


@final
class RemoteStore(Store):
    """A rank's part of a window in the simulator."""

    invitation = b""
    connect = _forward("connect")
    read = _forward_after_work("read")
    on_answer = _forward("on_answer")
    acquire = _forward_after_work("acquire")
    release = _forward_after_work("release")
    absent = _forward("absent")
    on_inject = _forward("on_inject")
    on_collect = _forward("on_collect")
    record_ages = _forward("record_ages")
    close = _forward("close")

    def __init__(self, mirror: Proxy, opening: Opening, clock: RemoteClock) -> None:
        self.clock = clock
        self.mirror, self.layout, self.decode = mirror, opening.layout, opening.decode
        self.own = RemoteCell(mirror.get("own"))
        self._find_slots()

    def _find_slots(self) -> None:
        self.slots = {j: RemoteCell(cell) for j, cell in self.mirror.get("slots").items()}

    def settle(self) -> None:
        """Apply the writes that have arrived."""
        self.clock.after_work(self.mirror, "settle")
        self.clock.stopwatch.poll(self.mirror.peer.latest)

    def reconnect(self) -> bool:
        """Replace the part that this rank had before a crash; return whether there was one."""
        if found := bool(self.mirror.call("reconnect")):
            self._find_slots()
        return found

    def send(
        self, message: Message, shares: Sequence[tuple[int, Remote]], extra: int
    ) -> list[Pending]:
        """Start remote operations on other ranks' cells."""
        pending = self.clock.after_work(self.mirror, "send", message, shares, extra)
        return cast("list[Pending]", pending)

    def wait(self, done: Callable[[], bool], sources: Sequence[int]) -> Missing | None:
        """Block until ``done()`` is true."""
        missing = self.clock.after_work(self.mirror, "wait", Reference(done), sources)
        return cast("Missing | None", missing)
