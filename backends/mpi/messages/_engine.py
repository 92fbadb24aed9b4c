"""The engine of a rank: sends and receives messages, and runs background operations.

While the program waits, the engine receives every message that arrives, from any rank and for any
operation, since each message carries its channel. Operations that ranks finish in different orders
therefore cannot block each other. Background operations are greenlets, resumed while the program
waits; in multi-node jobs they run on a progress thread with its own engine (`_beside.py`).

The last message of a rank tells all others that it has ended, and how. Messages from one rank do
not overtake each other, so a rank that has received every rank's last message has received
everything that was sent to it.
"""

from __future__ import annotations

import contextvars
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import greenlet
import numpy as np

from dectool._utils._greenlets import create_greenlet
from dectool.backends._jobs._endings import (
    GRACE,
    RETURNED,
    GraceExpired,
    PeerFailed,
    StalledError,
)
from dectool.backends._jobs._report import waiting
from dectool.backends.bulk._sending import Transfer
from dectool.backends.bulk._streams import StreamedMessage
from dectool.backends.mpi.memory._rendezvous import GIVES_WAY, Rendezvous
from dectool.backends.mpi.memory._shared_buffers import SharedBuffers
from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._beside import STREAMING, ThreadFuture
from dectool.backends.mpi.messages._incoming import Incoming, begin
from dectool.backends.mpi.messages._receipts import (
    BackgroundTask,
    MPIReceipt,
    TransferReceipt,
    messages_of,
)
from dectool.communicator import Channel, Message

if TYPE_CHECKING:
    from mpi4py import MPI

    from dectool.backends._jobs._trace import TraceRecorder
    from dectool.backends.devices import Session
    from dectool.backends.mpi.messages._beside import Beside
    from dectool.backends.mpi.messages._courier import Courier
    from dectool.backends.mpi.messages._streams import HostStreams
    from dectool.backends.mpi.operations._ledger import Ledger
    from dectool.backends.mpi.windows._service import WindowService

_SPINS = 2000
_SPINNING = 0.05
"""Maximum number of polls, and maximum time [s], that a waiting rank spins before it sleeps."""
_SPINS_BETWEEN_HOSTS = 200
"""Number of polls in multi-node jobs: longer than a small message takes, about 2 ms."""
_STREAMS_CHECK = 0.1
"""Time without a message after which the frames of streams count as progress [s]."""


class MPIEngine:
    """Sends and receives the messages of one rank, and blocks its program when it must wait.

    Args:
        comm: A dedicated MPI communicator.
        stall_timeout: Seconds of waiting after which a report is printed, once per wait.
        timeout: Seconds of waiting after which an error is raised.
        tell: Prints a report.
        shared_buffers: Messages in shared memory with the ranks of the node.
        rendezvous: Collectives in shared memory, if the node has them.

    Attributes:
        streams: The path of large arrays to other hosts, if there is one.
        wake: Set when a transfer ends, so that nothing has to poll for it.
        is_polling: Whether the program waits, and calls MPI all the while.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        stall_timeout: float,
        timeout: float,
        tell: Callable[[str], None],
        shared_buffers: SharedBuffers,
        rendezvous: Rendezvous | None = None,
    ) -> None:
        from mpi4py import MPI

        self._mpi = MPI
        self.comm = comm
        self._stall_timeout = stall_timeout
        self._timeout = timeout
        self._tell = tell
        self.shared_buffers = shared_buffers
        self.rendezvous = rendezvous
        self.windows: WindowService | None = None
        self.beside: Beside | None = None
        self.courier: Courier | None = None
        self._testing = threading.Lock()
        self.recorder: TraceRecorder | None = None
        self.devices: Session
        self.ledger: Ledger | None = None
        self.meanwhile: list[Callable[[], Sequence[MPIReceipt]]] = []
        self._status = MPI.Status()
        self.unclaimed: dict[Any, deque[Message]] = {}
        self._expected: dict[Any, deque[MPIReceipt]] = {}
        self._incoming: dict[int, deque[Incoming]] = {}
        self.streams: HostStreams | None = None
        self.wake = threading.Event()
        self._transfers = 0
        self._packets = 0
        self._under_way: deque[tuple[Any, Any]] = deque()
        self._tasks: list[BackgroundTask] = []
        self._hub = greenlet.getcurrent()
        self._current: BackgroundTask | None = None
        self._finishing = False
        self.is_polling = False
        self.ended: dict[int, int] = {}
        self.failed = False
        self.all_returned = False
        self.messages = 0
        self.bytes = 0

    def another(self, comm: MPI.Intracomm) -> MPIEngine:
        """Return an engine with these settings on another communicator, without shared memory."""
        alone = SharedBuffers({comm.rank: 0})
        return MPIEngine(comm, self._stall_timeout, self._timeout, self._tell, alone)

    def use_streams(self, streams: HostStreams | None) -> None:
        """Set the streams of this engine and the progress thread's, before their first message."""
        self.streams = streams
        if self.beside is not None:
            self.beside.engine.streams = streams

    # -- messages ------------------------------------------------------------------------------

    def post(self, message: Message, dest: int, channel: Channel, *, counted: bool = True) -> None:
        """Send a message without blocking, in shared memory if possible.

        The buffers must not be modified afterwards.
        """
        self._count(message, dest, channel, counted=counted)
        if dest == self.comm.rank:
            self._deliver(dest, channel, message)
            return
        box = self.shared_buffers.written.get(channel)
        near = dest in self.shared_buffers.near
        size = _wire.CUT if near else _wire.PIECE
        if box is None or not near:
            manifest = self.streams and self.streams.start_transfers(message, dest)[0]
            first, rest = _wire.encode(message, channel, size, manifest=manifest)
        elif box.put(message, dest):
            return
        else:
            first, rest = _wire.encode(message, channel, size, *box.by_mpi(dest))
        self.send(first, dest, _wire.FIRST)
        for piece in rest:
            self.send(piece, dest, _wire.DATA)
        self._keep_sending()

    def post_copy(
        self, message: Message, values: np.ndarray[Any, Any], dests: Sequence[int], channel: Channel
    ) -> None:
        """Copy values to the one large buffer of a message, and send it to ranks on other hosts.

        Each packet leaves as soon as it is copied, to all ranks in turn. A connection that started
        ahead of the others would keep a larger share of the link, and leave it idle at the end.
        """
        first, packets = _wire.encode(message, channel, _wire.PIECE)
        for dest in dests:
            self._count(message, dest, channel, counted=True)
            self.send(first, dest, _wire.FIRST)
        for packet, content in zip(packets, _wire.raw([values], _wire.PIECE), strict=True):
            np.copyto(packet, content)
            for dest in dests:
                self.send(packet, dest, _wire.DATA)
        self._keep_sending()

    def _count(self, message: Message, dest: int, channel: Channel, *, counted: bool) -> None:
        if counted:
            self.messages += 1
            self.bytes += message.nbytes
        if self.recorder is not None:
            self.recorder.sent(dest, channel, message.nbytes if counted else None)

    def _keep_sending(self) -> None:
        """Let a thread advance the sends that are not complete."""
        self.forget_sent()
        if self._under_way and self.beside is not None:
            self.beside.look()
        elif self._under_way and self.courier is not None:
            self.courier.wake()

    def send(self, data: np.ndarray[Any, Any], dest: int, tag: int) -> None:
        """Send a packet."""
        self._under_way.append((self.comm.Isend([data, self._mpi.BYTE], dest, tag), data))

    def forget_sent(self) -> bool:
        """Release completed sends; return whether all have completed. Thread-safe."""
        with self._testing:
            while self._under_way and self._under_way[0][0].Test():
                self._under_way.popleft()
                self._packets += 1
            return not self._under_way

    def expect(self, source: int, channel: Channel) -> MPIReceipt:
        """Return a receipt for the next message from ``source`` on ``channel``."""
        receipt = MPIReceipt(source, channel, None, self)
        key = (source, channel)
        arrived = self.unclaimed.get(key)
        if arrived:
            receipt.content = arrived.popleft()
            if not arrived:
                del self.unclaimed[key]
        else:
            self._expected.setdefault(key, deque()).append(receipt)
            if key in self.shared_buffers.read:
                self._take_from(key)
        return receipt

    def expects(self, sources: Sequence[int], channel: Channel) -> bool:
        """Return whether a receive from one of the sources is pending on the channel."""
        return bool(self._expected) and any((s, channel) in self._expected for s in sources)

    def peek(self, receipt: MPIReceipt) -> tuple[Message | None, int]:
        """Return a message that has begun to arrive, and at most how many bytes its end lacks."""
        if receipt.complete:
            return receipt.content, 0
        queue = self._incoming.get(receipt.source)
        is_next = self._expected[receipt.source, receipt.channel][0] is receipt
        if not (is_next and queue and queue[0].header.channel == receipt.channel):
            return None, 0
        return queue[0].message, len(queue[0].requests) * queue[0].header.piece

    def await_transfer(self, transfer: Transfer, peer: int, channel: Channel) -> None:
        """Block until a transfer to or from a rank is done; raises like :meth:`wait`."""
        if not transfer.is_done:
            transfer.call_when_done(self.wake.set)
            self._transfers += 1
            try:
                self.wait([TransferReceipt(peer, channel, transfer)])
            finally:
                self._transfers -= 1

    def _deliver(self, source: int, channel: Channel, message: Message) -> None:
        if self.recorder is not None and type(message) is not StreamedMessage:
            self.recorder.arrived(channel, source)
        key = (source, channel)
        expected = self._expected.get(key)
        if expected is None:
            self.unclaimed.setdefault(key, deque()).append(message)
            return
        expected.popleft().content = message
        if not expected:
            del self._expected[key]

    def _take_from(self, key: tuple[int, Channel]) -> bool:
        """Complete receipts from a neighbor's shared buffer; return whether there was a message."""
        lane = self.shared_buffers.read[key]
        moved = False
        while key in self._expected and (message := lane.take()) is not None:
            self._deliver(*key, message)
            moved = True
        return moved

    def _take_in(self) -> bool:
        """Receive one first packet or last message; return whether one had arrived."""
        # Data receives are posted when the first packet arrives, so a probe never matches data.
        message = self.comm.Improbe(status=self._status)
        if message is None:
            return False
        source = self._status.Get_source()
        ends = self._status.Get_tag() == _wire.END
        first = np.empty(self._status.Get_count(self._mpi.BYTE), np.uint8)
        message.Recv([first, self._mpi.BYTE])
        if ends:
            self.ended[source] = int(first[0])
            self.failed = self.failed or first[0] != RETURNED
        else:
            self._take_message(source, first)
        return True

    def _take_message(self, source: int, first: np.ndarray[Any, Any]) -> None:
        """Deliver a message, or start receiving its data packets, in the order of its source."""
        incoming = begin(self.comm, source, first, self.streams)
        for transfer in incoming.transfers:
            transfer.call_when_done(self.wake.set)
        if incoming.requests or incoming.transfers or source in self._incoming:
            self._incoming.setdefault(source, deque()).append(incoming)
        else:
            self._arrive(source, incoming.header, incoming.message)

    def _arrive(self, source: int, header: _wire.Header, message: Message) -> None:
        channel = header.channel
        if header.number < 0:
            self._deliver(source, channel, message)
        else:
            self.shared_buffers.arrive(source, channel, header.number, message, header.ticket)
            self._take_from((source, channel))

    def _complete_incoming(self) -> bool:
        moved = False
        for source, queue in list(self._incoming.items()):
            left = len(queue[0].requests)
            while queue and queue[0].advance():
                first = queue.popleft()
                self._arrive(source, first.header, first.message)
                moved = True
            if queue:
                self._packets += len(queue[0].requests) != left
            else:
                del self._incoming[source]
        return moved

    # -- waiting -------------------------------------------------------------------------------

    def wait(self, pending: Sequence[Any]) -> list[Any]:
        """Block until all receipts are complete; return their contents.

        Raises:
            DeadlockError: Nothing arrived for ``timeout`` seconds, or nothing more can arrive.
            PeerFailed: Another rank failed meanwhile.
        """
        task = self._current
        if task is not None:
            while not all(receipt.complete for receipt in pending):
                task.waits = pending
                self._hub.switch()
        else:
            # The progress thread does the work, and spinning would compete with it for the GIL.
            by_thread = self.beside is not None and all(
                type(receipt) is ThreadFuture for receipt in pending
            )
            self.block(
                lambda: all(receipt.complete for receipt in pending),
                lambda: messages_of(pending),
                self.beside.wait if self.beside and by_thread else None,
            )
        return [receipt.content for receipt in pending]

    @property
    def awaits_any(self) -> bool:
        """Whether this rank has pending sends or receives that only calls of MPI advance."""
        if self._under_way or not self._incoming:
            return bool(self._under_way or self._expected)
        arriving = [incoming for queue in [*self._incoming.values()] for incoming in [*queue]]
        return len(self._expected) > len(arriving) or any(
            incoming.requests for incoming in arriving
        )

    @property
    def awaits_only_streams(self) -> bool:
        """Whether it waits for transfers, and for nothing that needs polling."""
        return (
            self.streams is not None
            and bool(self._transfers or self._incoming)
            and not self.awaits_any
        )

    @property
    def in_background(self) -> bool:
        """Whether the current greenlet is a background operation."""
        return self._current is not None

    def block(
        self,
        done: Callable[[], bool],
        missing: Callable[[], Sequence[MPIReceipt]],
        pause: Callable[[], None] | None = None,
    ) -> None:
        """Make progress on all messages and operations until ``done()``.

        Args:
            done: Makes progress without blocking; returns whether the wait is over.
            missing: Returns receipts of the missing messages, for reports.
            pause: Sleeps briefly; if specified, it replaces spinning.

        Raises:
            DeadlockError: Nothing arrived for ``timeout`` seconds, or nothing more can arrive.
            PeerFailed: Another rank failed meanwhile.
        """
        task = self._current
        if task is not None:
            if not done():
                task.waits = missing()
                task.until = done
                self._hub.switch()
                task.until = None
            return
        if self.recorder is not None:
            done = self.recorder.timed_wait(done, missing)
        was_polling = self.is_polling
        self.is_polling = pause is None
        try:
            self._poll(done, missing, pause)
        finally:
            self.is_polling = was_polling

    def _poll(
        self,
        done: Callable[[], bool],
        missing: Callable[[], Sequence[MPIReceipt]],
        pause: Callable[[], None] | None,
    ) -> None:
        idle = 0
        spins = 0 if pause else _SPINS if self.beside is None else _SPINS_BETWEEN_HOSTS
        told = False
        began = 0.0
        since = 0.0
        spinning = 0.0
        packets = self._packets
        frames = -1
        while not done():
            if self.progress():
                idle = 0
                began = 0.0
                continue
            if packets != self._packets:  # a large message is moving, so its next packet is near
                packets = self._packets
                began = 0.0
                continue
            idle += 1
            sleeps = self.awaits_only_streams
            if idle < spins and not (self.failed or sleeps):
                if idle == 1:
                    spinning = time.monotonic()
                if self.shared_buffers.crowded or idle % 16 == 0:
                    os.sched_yield()
                    # With more processes than cores, one check may take milliseconds.
                    if time.monotonic() - spinning > _SPINNING:
                        idle = spins
                continue
            now = time.monotonic()
            if self.streams is not None and now - began > _STREAMS_CHECK:
                before = frames
                frames = self.streams.count_frames()
                began = began if frames == before else now
            began = began or now
            since = since or now
            waited = now - began
            if now - since > GIVES_WAY and self.rendezvous is not None:
                self.rendezvous.native.give_way()
            if self.failed:
                if not self._finishing:
                    raise PeerFailed(self._report(missing()))
                if waited > GRACE:
                    raise GraceExpired
            elif waited > self._timeout or self._hopeless(missing()):
                raise StalledError(self._report(missing()))
            elif waited > self._stall_timeout and not told:
                told = True
                self._tell(f"after {waited:.1f} s {self._report(missing())}")
            if pause is not None:
                pause()
            elif sleeps:
                self.wake.wait(STREAMING / 5)
                self.wake.clear()
            else:
                time.sleep(2e-4 if waited < 1.0 else 5e-3)

    def _report(self, missing: Sequence[MPIReceipt]) -> str:
        returned = {rank for rank, how in self.ended.items() if how == RETURNED}
        line = waiting(self.comm.rank, missing, sorted({r.source for r in missing} & returned))
        unfinished = self.streams and self.streams.describe_unfinished()
        return f"{line}; {unfinished}" if unfinished else line

    def _hopeless(self, missing: Sequence[MPIReceipt]) -> bool:
        """Return whether a message is missing whose source has ended without sending it."""
        # Check `complete` last: another thread may complete a receipt at any time, and it records
        # the end of the source only afterwards.
        return any(
            (r.engine or self).has_heard_all(r.source) and not r.served and not r.complete
            for r in missing
        )

    def has_heard_all(self, source: int) -> bool:
        """Return whether a rank has ended and all its messages have arrived."""
        return source in self.ended and source not in self._incoming

    def ready(self, pending: Sequence[Any]) -> bool:
        """Make progress without blocking; return whether all receipts are complete."""
        while self.progress():
            pass
        if all(receipt.complete for receipt in pending):
            return True
        if self.failed and self._current is None:
            raise PeerFailed(self._report(messages_of(pending)))
        if self.rendezvous is not None:
            self.rendezvous.give_way_between_calls()
        return False

    def sleep(self, seconds: float) -> None:
        """Wait for some seconds, receiving messages meanwhile."""
        until = time.perf_counter() + seconds
        left = seconds
        while left > 0.0:
            if not self.progress():
                time.sleep(min(left, 5e-3))
            if self.failed and self._current is None:
                raise PeerFailed("")
            left = until - time.perf_counter()

    def progress(self) -> bool:
        """Make progress without blocking; return whether any was made."""
        moved = self._take_in()
        if self._incoming:
            moved = self._complete_incoming() or moved
        if self._under_way:
            self.forget_sent()
        if self.windows is not None:
            moved = self.windows.progress() or moved
        for key in self.shared_buffers.read:
            if key in self._expected:
                moved = self._take_from(key) or moved
        for go_on in self.meanwhile:
            go_on()
        for task in list(self._tasks):
            if task.ready:
                self._resume(task)
                moved = True
        return moved

    # -- background operations -----------------------------------------------------------------

    def background(self, work: Callable[[], Any]) -> MPIReceipt:
        """Start a background operation; return a receipt for its result."""
        task = BackgroundTask()
        receipt = MPIReceipt(self.comm.rank, ("background",), task, self)

        def body() -> None:
            try:
                receipt.content = work()
            finally:
                self._tasks.remove(task)

        task.greenlet = create_greenlet(body)
        # A greenlet starts with an empty context, without the program's np.errstate.
        task.greenlet.gr_context = contextvars.copy_context()
        self._tasks.append(task)
        self._resume(task)
        return receipt

    def _resume(self, task: BackgroundTask) -> None:
        before = self._current
        self._current = task
        outer = self._hub
        self._hub = greenlet.getcurrent()
        task.greenlet.parent = self._hub
        try:
            task.greenlet.switch()
        finally:
            self._current = before
            self._hub = outer

    def drop_background(self) -> None:
        """Cancel all background operations."""
        for task in list(self._tasks):
            task.greenlet.parent = greenlet.getcurrent()
            task.greenlet.throw()

    # -- shutdown ------------------------------------------------------------------------------

    @property
    def sent(self) -> tuple[int, int]:
        """Messages and payload bytes that this rank has sent, also in the background."""
        if self.beside is None:
            return self.messages, self.bytes
        other = self.beside.engine
        return self.messages + other.messages, self.bytes + other.bytes

    def complete_background(self) -> None:
        """Wait for the operations that the program left unfinished, while they can still finish."""

        def left() -> list[MPIReceipt]:
            awaited = [receipt for go_on in self.meanwhile for receipt in go_on()]
            return awaited if self.beside is None else [*awaited, *self.beside.left]

        def missing() -> list[MPIReceipt]:
            waits = [receipt for task in self._tasks for receipt in task.waits]
            return messages_of([*waits, *left()])

        self.block(lambda: not (self._tasks or left()) or self._hopeless(missing()), missing)
        self._tasks = []
        if self.beside is not None:
            self.beside.check()

    def finish(self, how: int) -> list[tuple[int, Channel]]:
        """Announce to all ranks that this one has ended, and wait until all have.

        Returns:
            (source, channel) of each message that was never received.

        Raises:
            DeadlockError: The others did not end within ``timeout``.
            GraceExpired: A rank failed, and the others did not end within :data:`GRACE`.
        """
        if self.beside is not None:
            self.beside.end()
            self.beside.engine.announce(how)
        self.announce(how)
        left = self._hear_the_rest()
        if self.beside is not None:
            left += self.beside.engine._hear_the_rest()
        self.all_returned = not self.failed
        return left

    def announce(self, how: int) -> None:
        """Notify all ranks that this one will send no more messages."""
        self._finishing = True
        self.failed = self.failed or how != RETURNED
        self._tasks = []
        self.meanwhile = []
        for rank in range(self.comm.size):
            if rank != self.comm.rank:
                self.send(np.array([how], np.uint8), rank, _wire.END)

    def _hear_the_rest(self) -> list[tuple[int, Channel]]:
        """Wait for all ranks to end; return (source, channel) of each unreceived message."""
        others = self.comm.size - 1
        self.block(
            lambda: len(self.ended) == others and not self._under_way and not self._incoming, tuple
        )
        left = [(*key, len(messages)) for key, messages in self.unclaimed.items()]
        left += [(*key, lane.left) for key, lane in self.shared_buffers.read.items()]
        return [(source, channel) for source, channel, count in left for _ in range(count)]
