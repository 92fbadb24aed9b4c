"""What a rank's process uses in place of the simulator's operations and windows."""

from __future__ import annotations

import copy
import mmap
import os
import tempfile
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, ClassVar, Self, cast, final

import numpy as np

from dectool._training.processes import _values
from dectool._training.processes._clock import RemoteClock
from dectool._training.processes._dataflow import trace_rounds
from dectool._training.processes._device_memory import DeviceMemory, DeviceOffset
from dectool._training.processes._proxy import Entry
from dectool._training.processes._remote_calls import Proxy, Reference, call_method
from dectool._training.processes._shared_file import SharedFile
from dectool.communicator import Channel, Message, NeighborPlan, Pending
from dectool.communicator.arrays._devices import MOVED, are_on_device
from dectool.communicator.arrays._packing import Buffer, Layout, pack
from dectool.communicator.operations import Missing
from dectool.communicator.operations._membership import Ticket
from dectool.communicator.operations._rounds import Rounds, aligned_blocks
from dectool.communicator.operations._survivors import Fallible
from dectool.communicator.windows._cells import Cell, Opening, Store
from dectool.sim._calibrated import Calibrated
from dectool.sim.stacked._on_device import list_sizes

_IDLE = 3e-4
"""Measured time between two polls of a request below which the script does nothing else [s]."""


def _forward_after_work(name: str) -> Any:
    return lambda self, *args: self.clock.after_work(self.mirror, name, *args)


def _forward(name: str) -> Any:
    return lambda self, *args: self.mirror.call(name, *args)


def _read_attribute(name: str) -> Any:
    return property(lambda self: self.mirror.get(name))


@final
class _Outstanding(Pending):
    """A receive or a background task, whose value this process gets regardless of time.

    Attributes:
        request: The request in the simulator, which determines its completion time.
        is_done: Whether it has its ``value``: a parcel, or the task's result.
        on_done: Called at that moment.
    """

    request: Proxy

    def __init__(self) -> None:
        self.value: Any = None
        self.is_done = False
        self.on_done: Callable[[], None] | None = None

    def complete(self, value: Any) -> None:
        """Take the value."""
        self.value = value
        self.is_done = True
        if self.on_done is not None:
            self.on_done()


def _complete_all(receives: Sequence[_Outstanding], parcels: Sequence[Message]) -> None:
    for receive, parcel in zip(receives, parcels, strict=True):
        receive.complete(parcel)


def _to_request(pending: Pending) -> Any:
    return pending.request if type(pending) is _Outstanding else pending


class RemoteOperations(Calibrated):
    """Operations whose times, counters and faults are those of a mirror in the simulator.

    Attributes:
        file: The memory through which values are sent.
        device_memory: That for the values on a GPU, unless they pass through the host.
    """

    backend: ClassVar[str] = "sim-processes"
    has_windows: ClassVar[bool] = True

    clock: RemoteClock
    file: SharedFile
    device_memory: DeviceMemory | None = None
    mirrored: tuple[Proxy, Channel, Sequence[int]]
    """A mirror, with the context and the members of its group."""

    @property
    def mirror(self) -> Proxy:
        """The same group in the simulator; that of a subgroup is created on first use."""
        mirror, context, members = self.mirrored
        if context is not self.context:
            parent_ranks = [members.index(self.world(rank)) for rank in range(self.size)]
            self.mirror = self.clock.create(mirror, "subgroup", parent_ranks, self.context)
        return self.mirrored[0]

    @mirror.setter
    def mirror(self, mirror: Proxy) -> None:
        self.mirrored = mirror, self.context, [*map(self.world, range(self.size))]

    # -- messages ----------------------------------------------------------------------------------

    def pack_resident(
        self, x: Any, dtypes: Collection[str], rows: int = 0
    ) -> tuple[tuple[Buffer, ...], Layout]:
        """Do :meth:`pack`; with device memory, arrays of these dtypes stay on the GPU."""
        return pack(x, rows, dtypes if self.device_memory else ())

    def _pack_message(self, x: Any) -> tuple[tuple[Buffer, ...], Layout]:
        """Do :meth:`pack_resident` for a point-to-point message."""
        return self.pack_resident(x, MOVED)

    def _select_memory(self, buffers: Sequence[Buffer]) -> _values.Memory | None:
        """Return the shared memory for buffers; none for those of meta tensors or a mock GPU."""
        if are_on_device(buffers):
            return self.device_memory
        return self.file if all(type(buffer) is np.ndarray for buffer in buffers) else None

    def _write(self, message: Message) -> Message:
        if (memory := self._select_memory(message.buffers)) is None:
            return message
        with self.clock.stopwatch.set_aside():
            return _values.write_message(memory, message)

    def _read(self, content: Any) -> Any:
        if type(content) is not _values.Parcel:
            return content
        is_on_device = any(type(offset) is DeviceOffset for offset in content.offsets)
        with self.clock.stopwatch.set_aside():
            return _values.read_message(self.device_memory if is_on_device else self.file, content)

    def post(self, message: Message, dest: int, channel: Channel) -> None:
        """Send a message."""
        clock = self.clock
        parcel = self._write(message)
        clock.prepare_send()
        clock.tell(clock.stand_in, "post", self.mirror, parcel, dest, channel)
        clock.predict(self.network.send_overhead)

    def trade(self, message: Message, plan: NeighborPlan, channel: Channel) -> list[Any]:
        """Send a message to all destinations; return those of all sources."""
        sends = [(dest, message) for dest in plan.destinations]
        likes = [(source, message) for source in plan.sources]
        return self.wait(self.exchange(sends, likes, channel, message))

    def exchange(
        self,
        sends: Sequence[tuple[int, Message]],
        likes: Sequence[tuple[int, Message]],
        channel: Channel,
        mine: Message,
    ) -> list[Pending]:
        """Send messages, with one copy of each; return a receive request for each source."""
        messages = {id(message): message for _, message in sends}
        parcels = {key: self._write(message) for key, message in messages.items()}
        for dest, message in sends:
            self.post(parcels[id(message)], dest, channel)
        return self._expect_all([source for source, _ in likes], channel)

    def expect(self, source: int, channel: Channel) -> Pending:
        """Return a receive request for the next message from ``source`` on ``channel``."""
        return self._expect_all([source], channel)[0]

    def find_sender(self, channel: Channel, until: float) -> int | None:
        """Wait until a time [s] for a message with no posted receive; return its source."""
        clock = self.clock
        clock.prepare_wait()
        source: int | None = self.mirror.call("find_sender", channel, until)
        if source is None:
            clock.stopwatch.poll(clock.latest, idle=_IDLE * clock.stopwatch.measured)
        return source

    def _expect_all(self, sources: Sequence[int], channel: Channel) -> list[Pending]:
        """Return the receive requests for messages that are waited for together."""
        clock = self.clock
        requests = [
            clock.create(clock.stand_in, "expect", self.mirror, source, channel)
            for source in sources
        ]
        if not (clock.peer.runs_ahead and requests):
            return cast("list[Pending]", requests)
        clock.note_overlap()
        receives = [_Outstanding() for _ in requests]
        for receive, request in zip(receives, requests, strict=True):
            receive.request = request
        clock.tell(clock.stand_in, "watch", requests, Reference(partial(_complete_all, receives)))
        return [*receives]

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        """Block until all are complete; a rank that runs ahead waits only for their values."""
        clock = self.clock
        clock.prepare_wait()
        if clock.peer.runs_ahead:
            contents = self._wait_for_values(cast("Sequence[_Outstanding]", pending))
        else:
            arrived = clock.stand_in.call("wait", self.mirror, [*map(_to_request, pending)])
            # A task's result has stayed here.
            contents = [
                item.value if type(item) is _Outstanding and content is None else content
                for item, content in zip(pending, arrived, strict=True)
            ]
        return [*map(self._read, contents)]

    def _wait_for_values(self, pending: Sequence[_Outstanding]) -> list[Any]:
        """Return the values once they exist, while the simulator lets their time pass."""
        clock = self.clock
        peer = clock.peer
        arguments = self.mirror, [item.request for item in pending]
        missing = {item for item in pending if not item.is_done}
        conversation = peer.conversation()

        def note_done(item: _Outstanding) -> None:
            missing.remove(item)
            if not missing:
                peer.wake(conversation)

        clock.predict(None)
        if not missing:
            clock.tell(clock.stand_in, "wait", *arguments)
            clock.publish()
            return [item.value for item in pending]
        for item in missing:
            item.on_done = partial(note_done, item)
        try:
            peer.park(call_method, clock.stand_in, "wait", arguments)
        finally:
            for item in pending:
                item.on_done = None
        return [item.value for item in pending]

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Return whether all are complete at the rank's clock."""
        clock = self.clock
        requests = [*map(_to_request, pending)]
        if not (done := bool(clock.after_work(clock.stand_in, "ready", self.mirror, requests))):
            clock.stopwatch.poll(clock.latest, idle=_IDLE * clock.stopwatch.measured)
        return done

    def arrived(self, pending: Pending) -> bool:
        """Return whether a request is complete now, without letting other ranks catch up."""
        return bool(self.clock.stand_in.call("arrived", self.mirror, _to_request(pending)))

    def post_uncounted(self, message: Message, dest: int, channel: Channel) -> None:
        """Leave a message for a rank, outside the simulated network."""
        self.mirror.call("post_uncounted", self._write(message), dest, channel)

    def take_uncounted(self, sources: Sequence[int], channel: Channel) -> list[Message]:
        """Return the messages that the sources have left for this rank; no time passes."""
        return [*map(self._read, self.mirror.call("take_uncounted", sources, channel))]

    # -- collectives -------------------------------------------------------------------------------

    def follow_rounds(
        self,
        rounds: Rounds,
        data: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        channel: Channel,
        layout: Layout | None,
        cuts: Sequence[Any] | None,
    ) -> Sequence[Buffer]:
        """Compute the result of all rounds in shared memory, while the simulator times them."""
        # After a loss, the process must decide how the rounds continue.
        if self.loses or (memory := self._select_memory(data)) is None:
            return super().follow_rounds(rounds, data, dtypes, op, channel, layout, cuts)
        with self.clock.stopwatch.set_aside():
            buffers = []
            for index, array in enumerate(data):
                blocks = aligned_blocks(array.size, self.size) if cuts is None else cuts[index]
                bounds = tuple(blocks.tolist())
                flow = trace_rounds(rounds, self.rank, self.size, bounds, reduces=op is not None)
                buffers.append(_values.SharedBuffer(self.file, memory, array, flow, self.rank))
        lease = _values.Lease([block for buffer in buffers for block in buffer.leased_blocks])
        entry = Entry(data, layout, channel, [buffer.offsets for buffer in buffers], lease)
        offsets, _leases = self._enter_collective("follow_rounds", entry, rounds, dtypes, op, cuts)
        with self.clock.stopwatch.set_aside():
            for index, (buffer, dtype) in enumerate(zip(buffers, dtypes, strict=True)):
                buffer.complete({rank: row[index] for rank, row in offsets.items()}, op, dtype)
        return data

    def trade_rows(
        self, buffers: Sequence[Buffer], layout: Layout, channel: Channel
    ) -> list[Message]:
        """Copy this rank's rows from shared memory, while the simulator times the rounds."""
        if self.loses or (memory := self._select_memory(buffers)) is None:
            return super().trade_rows(buffers, layout, channel)
        with self.clock.stopwatch.set_aside():
            blocks = _values.write_arrays(memory, buffers)
        local_offsets = [block.offset for block in blocks]
        entry = Entry(buffers, layout, channel, local_offsets, _values.Lease(blocks))
        offsets, _leases = self._enter_collective("trade_rows", entry)
        received = []
        with self.clock.stopwatch.set_aside():
            for source in range(self.size):
                rows = tuple(memory.empty(x.shape[1:], x.dtype) for x in cast(Any, buffers))
                for offset, row in zip(offsets[source], rows, strict=True):
                    memory.read(offset + self.rank * row.nbytes, row)
                received.append(Message(rows, layout))
            memory.flush()
        return received

    def _enter_collective(
        self, method: str, entry: Entry, *args: Any
    ) -> tuple[dict[int, Any], Proxy]:
        """Enter a collective; return the ranks' offsets, and what keeps them valid."""
        clock = self.clock
        clock.prepare_wait()
        return clock.stand_in.call(method, self.mirror, entry, clock.peer.runs_ahead, *args)  # type: ignore[no-any-return]

    # -- background tasks and windows --------------------------------------------------------------

    def background(self, work: Callable[[Self], Any]) -> Pending:
        """Run a blocking operation as a separate task."""
        clock = self.clock
        peer = clock.peer
        parent = self.mirror
        twin = self.twin()[0] if peer.runs_ahead else copy.copy(self)
        mirror = peer.promise()
        twin.clock = clock.of(peer.promise())
        task = _Outstanding()

        def run() -> None:
            if not peer.runs_ahead:  # this waits for the task's turn; faults change its number
                twin._begin()
                twin.context, twin.first = clock.stand_in.call("read_numbers", mirror)
            twin.mirror = mirror
            result = work(twin)
            if self.device_memory:  # the program may read the result on another stream
                self.device_memory.flush()
            twin.clock.charge()  # its last work is not the program's
            task.complete(result)

        conversation = peer.open_conversation()
        keys = mirror.key, twin.clock.mirror.key
        clock.prepare_send()
        task.request = clock.create(clock.stand_in, "start_task", parent, conversation, *keys)
        clock.note_overlap()
        peer.start(conversation, run)
        return task

    def open_window(self, opening: Opening) -> Store:
        """Create this rank's part of a window."""
        self.clock.keep_in_step()  # what a rank reads depends on the order of simultaneous events
        decode: Any = Reference(opening.decode)
        mirror = self.mirror.call("open_window", opening._replace(decode=decode))
        return RemoteStore(mirror, opening, self.clock)


@final
class FaultyRemoteOperations(RemoteOperations, Fallible):
    """The operations of a process in a run with faults; the agreement runs in the process."""

    restarts = _read_attribute("restarts")
    earlier_steps = _read_attribute("earlier_steps")
    gone = _read_attribute("gone")
    rejoining = _read_attribute("rejoining")
    hazards = _read_attribute("hazards")
    can_shrink = _read_attribute("can_shrink")
    roster = _forward("roster")
    note_solo_collective = _forward("note_solo_collective")
    decide = _forward_after_work("decide")
    revoke = _forward_after_work("revoke")
    leave = _forward_after_work("leave")
    fail_together = _forward_after_work("fail_together")
    advance = _forward_after_work("advance")
    reach_step = _forward_after_work("reach_step")
    is_behind = _forward("is_behind")
    resume = _forward_after_work("resume")
    has_requests = _forward_after_work("has_requests")
    pause = _forward_after_work("pause")

    def request_state(self, joins: bool) -> tuple[Ticket, Message | None]:
        """Block until a member admits this rank; return its ticket and the member's state."""
        ticket, state = self.clock.after_work(self.mirror, "request_state", joins)
        return ticket, self._read(state)

    def admit(self, ticket: Ticket, state: Message) -> None:
        """Send this rank's state to those that can join after this step."""
        self.clock.after_work(self.mirror, "admit", ticket, self._write(state))

    def numbered(self, operation: str, peer: int | None = None) -> tuple[Channel, int]:
        """Return the channel of the next call of a neighbor operation, and its number."""
        return cast("tuple[Channel, int]", self.mirror.call("numbered", operation, peer))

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
        return cast(int, step)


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
    has_adds = _field("has_adds")

    def __init__(self, mirror: Proxy) -> None:
        self.mirror = mirror
        self.buffers = tuple(
            _map_file(*description, unlink=True) if isinstance(description, tuple) else description
            for description in mirror.peer.apply(_share, mirror)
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
    send = _forward_after_work("send")
    read = _forward_after_work("read")
    on_answer = _forward("on_answer")
    acquire = _forward_after_work("acquire")
    release = _forward_after_work("release")
    absent = _forward("absent")
    on_inject = _forward("on_inject")
    on_collect = _forward("on_collect")
    record_ages = _forward("record_ages")
    close = _forward("close")
    seen = _read_attribute("seen")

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
        self.clock.stopwatch.poll(self.clock.latest)

    def connect(self, invitations: dict[int, bytes]) -> None:
        """Look up the parts of the neighbors."""
        self.mirror.call("connect", invitations)
        self._find_slots()

    def reconnect(self) -> bool:
        """Replace the part that this rank had before a crash; return whether there was one."""
        if had_part := bool(self.mirror.call("reconnect")):
            self._find_slots()
        return had_part

    def read_mean(self, source: int, number: int, into: Sequence[Buffer]) -> Pending:
        """Request the mean of a rank's slots; the simulator needs only the size of ``into``."""
        pending = self.clock.after_work(self.mirror, "read_mean", source, number, list_sizes(into))
        return cast("Pending", pending)

    def wait(self, done: Callable[[], bool], sources: Sequence[int]) -> Missing | None:
        """Block until ``done()`` is true."""
        missing = self.clock.after_work(self.mirror, "wait", Reference(done), sources)
        return cast("Missing | None", missing)
