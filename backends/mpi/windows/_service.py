"""Serving windows to neighbors that share no memory with this rank.

Requests and responses are messages on a dedicated communicator. It is duplicated at the start of
each run (5 to 160 us), because creating it later would require all ranks to take part at once.
While the program waits, it serves requests itself. While it computes, a thread polls every 50 us to
1 ms, as long as a window with such neighbors is open. Without ``MPI_THREAD_MULTIPLE`` there is no
thread, and requests are served only when the program waits. Serving holds a lock, so requests are
handled one at a time, and those of one rank in the order in which it sent them.

A write is acknowledged once it is visible, and a rank ends only after all its requests are
answered. Its writes are therefore visible before its end is reported.

For windows on a device, the thread also copies messages to and from the host, and unlocks the cells
whose device work is done. It polls events for both, and never blocks on the device.

MPI's native one-sided operations would need the thread too. ``Put`` with ``Flush`` is about as fast
as these messages, but ``Accumulate`` and ``Fetch_and_op``, which versions, sums and mutexes
require, block until the target calls MPI: 0.7 s if it computes for 0.8 s, and with Open MPI up to 6
s for 4 MiB, compared with 60 ms for these messages. With messages, the same cells and code serve
all neighbors, and also support containers and compressed payloads.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, final

from dectool._utils._warnings import advise
from dectool.backends._jobs._exit_states import GRACE, GraceExpired
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._progress_thread import NO_THREADS, threads_may_call
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.backends.mpi.windows._cells import PATIENCE, Line, Region
from dectool.backends.mpi.windows._messages import (
    NOTHING,
    FreedWindow,
    RequestHeader,
    ResponseReceipt,
    WindowTransport,
)
from dectool.backends.mpi.windows._on_devices import HostCopy
from dectool.communicator import Channel, Message
from dectool.communicator.windows._cells import Snapshot, apply, has_mean, look, update_mean

if TYPE_CHECKING:
    from mpi4py import MPI

    from dectool.backends.mpi.windows._store import MPIStore

_SHORTEST = 50e-6
_LONGEST = 1e-3
_CALLS_PER_POLL = 32
"""Number of engine calls per poll for requests, while all neighbors appear to share memory."""


class ServiceStopped(BaseException):
    """Stops the service thread when it waits for a cell held by a rank that may be dead."""


class OpenWindow(NamedTuple):
    """An open window of this rank.

    Attributes:
        store: This rank's part of the window.
        part: The memory of this part.
        waiting: (rank, ticket) of each pending request for the mutex.
        mean_readers: Likewise for each mean, by its number.
    """

    store: MPIStore
    part: Region
    waiting: deque[tuple[int, int]]
    mean_readers: dict[int, list[tuple[int, int]]]


@final
class WindowService:
    """Handles requests to the windows of this rank, and sends its own.

    Args:
        engine: The engine of this rank.
        comm: A dedicated MPI communicator.
    """

    def __init__(self, engine: MPIEngine, comm: MPI.Intracomm) -> None:
        """Serve one-sided operations by messages, for neighbors that cannot map a window."""
        self._engine = engine
        self._comm = comm
        self._transport: WindowTransport | None = None  # created with the first window
        self._threads = threads_may_call()  # whether MPI allows a service thread
        self._lock = threading.Lock()  # held by the thread that uses the transport
        self._numbers = itertools.count()  # numbers both windows and requests (tickets)
        self._open: dict[int, OpenWindow] = {}  # by window number
        self._remote_windows: set[int] = set()  # those that need the thread
        self._pending: dict[int, ResponseReceipt] = {}  # this rank's unanswered requests, by ticket
        # For the trace, by ticket: the kind of request, its bytes, and its start time [s].
        self._traced: dict[int, tuple[str, int, float]] = {}
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()
        self._wake = threading.Event()  # ends a pause of the thread
        # What to do, in this order, each after its copy to or from a device.
        self._queue: deque[tuple[HostCopy | None, Callable[[], None]]] = deque()
        # The rank and window number of each part that was asked for a mean, with the channel.
        self._asked_for_means: dict[tuple[int, int], Channel] = {}
        # By ticket: starts the copy of a response to the device.
        self._uploads: dict[int, Callable[[Sequence[Any]], HostCopy]] = {}
        self._error: BaseException | None = None  # raised in the thread, to re-raise in the program
        self._calls = 0  # calls of `progress`, which polls once in `_calls_per_poll`
        self._calls_per_poll = _CALLS_PER_POLL
        self._pauses = 0  # nonzero while the program waits for a lock and must not serve
        self._is_drained = False

    # -- windows of this rank ------------------------------------------------------------------

    @property
    def is_in_use(self) -> bool:
        """Whether this rank has a window, or awaits a response from one."""
        return bool(self._open or self._pending)

    @property
    def awaits_cell(self) -> bool:
        """Whether the program waits for a cell, and so may hold another."""
        return bool(self._pauses)

    @property
    def has_thread(self) -> bool:
        """Whether a thread serves requests, and has not failed."""
        return self._thread is not None and self._error is None

    def wake(self) -> None:
        """Make the thread poll now."""
        self._wake.set()

    def number(self) -> int:
        """Return a new number for a window."""
        return next(self._numbers)

    def enter(self, number: int, store: MPIStore, part: Region) -> None:
        """Start serving other ranks' requests to window ``number``, whose memory is ``part``.

        The transport is created with the first window, so that runs without windows never poll for
        it.
        """
        if self._transport is None:
            near = self._engine.shared_buffers.near
            self._transport = WindowTransport(self._comm, near)
            if not (self._threads or self._comm.rank or len(near) == self._comm.size):
                advise(NO_THREADS)
        self._open[number] = OpenWindow(store, part, deque(), {})

    def serve_remote(self, number: int) -> None:
        """Start the thread for a window on a device, or with neighbors that share no memory.

        These neighbors send requests, which the thread answers while the program computes. The
        engine also polls for them on every call from now on.
        """
        self._remote_windows.add(number)
        self._calls_per_poll = 1
        if self._thread is None and self._threads:
            self._stop.clear()
            self._thread = threading.Thread(target=self._serve, name="dectool windows", daemon=True)
            self._thread.start()

    def leave(self, number: int) -> None:
        """Stop serving a window; later requests for it are answered with "gone" or dropped."""
        with self._lock:
            # The thread may end, and the neighbors still await these messages.
            while self._queue and self._error is None and not self._engine.failed:
                self._advance_queue()
            window = self._open.pop(number, None)
            if window is not None:  # these ranks would otherwise wait forever
                for rank, ticket in itertools.chain(window.waiting, *window.mean_readers.values()):
                    self._send(rank, RequestHeader("gone", 0, ticket))
        self._remote_windows.discard(number)
        if not self._remote_windows:
            self._end_thread()

    def drain(self) -> None:
        """Wait for the responses to all requests of this rank; cancel those for means."""
        for (rank, number), channel in self._asked_for_means.items():
            self.ask(rank, RequestHeader("cancel", number, 0), NOTHING, channel)
        self._engine.block(
            lambda: not self._pending and (self._transport is None or not self._transport.sending),
            lambda: list(self._pending.values()),
        )
        self._is_drained = True

    def close(self, *, settled: bool) -> None:
        """Close all windows, and free the communicator.

        Args:
            settled: Whether all ranks have ended and call this. If not, the communicator is kept:
                messages in flight could reach a later one with the same context ID.

        Raises:
            GraceExpired: Another rank did not call this in time.
        """
        for window in list(self._open.values()):
            window.store.close()
        self._end_thread()
        if settled:
            # Either all ranks that return have awaited their responses, or none has.
            if not (self._engine.all_returned and self._is_drained):
                self._discard_in_flight()
            self._comm.Free()
        self._transport = None

    def _discard_in_flight(self) -> None:
        """Drain the messages that an interrupted run has left in flight."""
        # Every rank must announce its end, even one that has never opened a window.
        transport = self._transport or WindowTransport(self._comm, self._engine.shared_buffers.near)
        transport.end()
        limit = time.monotonic() + GRACE
        while not transport.ended():
            if time.monotonic() > limit:
                raise GraceExpired
            time.sleep(1e-4)

    # -- requests and responses ----------------------------------------------------------------

    def ask(
        self,
        dest: int,
        header: RequestHeader,
        message: Message,
        channel: Channel,
        fetch: HostCopy | None = None,
        upload: Callable[[Sequence[Any]], HostCopy] | None = None,
    ) -> ResponseReceipt:
        """Send a request; return a receipt for the response.

        Args:
            dest: World rank of the receiver.
            header: The request, without a ticket.
            message: The data of the request; must not be modified afterwards.
            channel: Names the operation in reports.
            fetch: The copy that fills the message, if it comes from a device.
            upload: Starts a copy of the response to a device. The receipt completes after that,
                without buffers.
        """
        # The response repeats this number, by which its receipt is found.
        ticket = next(self._numbers)
        answer = self._pending[ticket] = ResponseReceipt(dest, channel)
        if self._engine.recorder is not None and header.kind in ("write", "read", "mean"):
            self._traced[ticket] = header.kind, message.nbytes, time.perf_counter()
        if header.kind == "mean":
            self._asked_for_means[dest, header.window] = channel
        if upload is not None:
            self._uploads[ticket] = upload
        send = partial(self._send, dest, header._replace(ticket=ticket), message)
        if fetch is not None or self._queue:  # a request must not overtake an earlier one
            self._queue.append((fetch, send))
            self.wake()
        else:
            with self._lock:
                send()
        return answer

    def _after(self, copy: HostCopy | None, action: Callable[[], None]) -> None:
        """Call ``action`` once a copy is done, or now if there is none."""
        if copy is None:
            action()
        else:
            self._queue.append((copy, action))

    def _advance_queue(self) -> bool:
        """Continue the oldest copies, and do what follows them; return whether any has ended."""
        progressed = False
        while self._queue:
            copy, action = self._queue[0]
            if copy is not None and not copy.poll():
                break
            action()
            self._queue.popleft()
            progressed = True
        return progressed

    def _complete(self, ticket: int, content: Snapshot) -> None:
        self._pending.pop(ticket).content = content

    def _send(self, rank: int, header: RequestHeader, message: Message = NOTHING) -> None:
        assert self._transport is not None
        self._transport.send(rank, header, message)

    def _dispatch(self, rank: int, header: RequestHeader, message: Message) -> None:
        """Handle a window message from ``rank``: a response to this rank's request, or a request.

        A response completes the receipt of the request with the same ticket (request number).
        "done" carries the data of a read, if any; "gone" means that the window was freed.
        """
        if header.kind == "done":
            if (recorder := self._engine.recorder) is not None and header.ticket in self._traced:
                kind, nbytes, start = self._traced.pop(header.ticket)
                me = self._comm.rank
                channel = self._pending[header.ticket].channel
                transfer = (me, rank, nbytes) if kind == "write" else (rank, me, message.nbytes)
                recorder.record_transfer(*transfer, start, channel)
            upload = self._uploads.pop(header.ticket, None)
            copy = None if upload is None else upload(message.buffers)
            content = Snapshot(message.buffers if copy is None else (), header.time, header.number)
            self._after(copy, partial(self._complete, header.ticket, content))
        elif header.kind == "gone":
            self._uploads.pop(header.ticket, None)
            answer = self._pending.pop(header.ticket)
            # The channel has the form (..., "window", name, ...).
            name = answer.channel[answer.channel.index("window") + 1]
            answer.content = FreedWindow(f"window {name!r} was freed by rank {rank}")
        else:
            self._handle_request(rank, header, message)

    def _handle_request(self, rank: int, header: RequestHeader, message: Message) -> None:
        """Apply a rank's request to a window and respond; a lock or a mean may come later.

        If the window was freed, a read, mean or lock is answered with "gone", while other requests
        are acknowledged and have no effect.
        """
        window = self._open.get(header.window)
        # The response repeats the ticket, the sender's number for this request, and needs no window
        # (0).
        done = RequestHeader("done", 0, header.ticket)
        if window is None:
            gone = header.kind in ("read", "mean", "lock")
            self._send(rank, done._replace(kind="gone") if gone else done)
            return
        if header.window not in self._remote_windows:  # a neighbor could not map the memory
            self.serve_remote(header.window)
        store = window.store
        if header.kind == "write":
            assert header.remote is not None
            with store.serving():
                buffers = store.decode(message)
                slot = store.slots[header.source]
                apply(store.own, slot, header.remote, buffers, store.layout.dtypes)
            self._send(rank, done)
        elif header.kind == "read":
            self._send_value(store, [(rank, header.ticket)])
        elif header.kind == "mean":
            window.mean_readers.setdefault(header.number, []).append((rank, header.ticket))
        elif header.kind == "cancel":
            for readers in window.mean_readers.values():
                for ticket in [ticket for reader, ticket in readers if reader == rank]:
                    readers.remove((rank, ticket))
                    self._send(rank, RequestHeader("gone", 0, ticket))
            self._send(rank, done)
        elif header.kind == "lock":
            # The response is sent once the mutex is free, so that this service never blocks.
            window.waiting.append((rank, header.ticket))
        else:  # "unlock"
            window.part.mutex.give_back()
            self._send(rank, done)

    def _send_value(self, store: MPIStore, readers: Sequence[tuple[int, int]]) -> None:
        """Respond with a window's value to each (rank, ticket)."""
        with store.serving():
            # `look` copies the value, so later writes cannot change the response.
            snapshot = look(store.own)
            value, fetch = store.stage(snapshot.buffers)
        for rank, ticket in readers:
            done = RequestHeader("done", 0, ticket, time=snapshot.time, number=int(snapshot.weight))
            self._after(fetch, partial(self._send, rank, done, value))

    def _answer_means(self) -> None:
        """Respond to the requests for means that are complete, even by writes in shared memory."""
        for store, _, _, readers in list(self._open.values()):
            for number in [k for k in readers if has_mean(store.own, store.slots, k)]:
                with store.serving():
                    is_complete = update_mean(store.own, store.slots, number, store.layout.dtypes)
                if is_complete:
                    self._send_value(store, readers.pop(number))

    def _grant(self) -> bool:
        """Grant free mutexes to the ranks that wait for them; return whether any was granted."""
        progressed = False
        for window in list(self._open.values()):
            # Try once, without waiting, to lock on behalf of the first rank in the queue.
            while window.waiting and window.part.mutex_of(window.waiting[0][0]).take(0):
                rank, ticket = window.waiting.popleft()
                # The response repeats the request's number (ticket), and needs no window (0).
                self._send(rank, RequestHeader("done", 0, ticket))
                progressed = True
        return progressed

    # -- progress ------------------------------------------------------------------------------

    def progress(self) -> bool:
        """Handle requests, called by the engine; return whether there were any.

        ``_pauses`` is nonzero while the program waits for a cell, since a request could need one
        that it holds. Until some neighbor is known to send requests, only one in
        ``_calls_per_poll`` calls polls MPI, to keep waits cheap.
        """
        if self._transport is None or self._pauses:
            return False
        self._calls += 1
        return not self._calls % self._calls_per_poll and self.poll()

    def poll(self) -> bool:
        """Handle pending requests unless another thread is; return whether there were any."""
        # An error of the service thread is raised here, in the program.
        if self._error is not None:
            raise self._error
        if self._transport is None or not self._lock.acquire(blocking=False):
            return False
        try:
            progressed = self._transport.receive_first_packet()
            for rank, header, message in self._transport.arrived():
                self._dispatch(rank, header, message)
                progressed = True
            self._answer_means()
            progressed = self._grant() or progressed
            return self._advance_queue() or progressed
        finally:
            self._lock.release()

    def _serve(self) -> None:
        """Poll for requests in the thread, less often the longer none arrives."""
        pause = _SHORTEST
        try:
            while not self._stop.is_set():
                if self._wake.wait(pause):
                    self._wake.clear()
                progressed = self.poll()
                awaits_device = self._unlock_finished() or bool(self._queue)
                is_moving = self._transport is not None and self._transport.busy
                busy = progressed or awaits_device or is_moving
                pause = _SHORTEST if busy else min(1.5 * pause, _LONGEST)
        except BaseException as error:  # re-raised when the program waits
            self._error = error

    def _end_thread(self) -> None:
        """Stop and join the thread that serves requests, if it runs."""
        if self._thread is not None:
            self._stop.set()
            self.wake()
            self._thread.join()
            self._thread = None

    # -- cells ---------------------------------------------------------------------------------

    def _unlock_finished(self) -> bool:
        """Unlock the cells whose device work is done; return whether others remain."""
        devices = [window.store.device for window in list(self._open.values())]
        remaining = [device.unlock_finished() for device in devices if device is not None]
        return any(remaining)

    def wait_for(self, line: Line, channel: Channel) -> None:
        """Block until this rank holds a cell that another one has locked.

        The program handles no requests meanwhile, since these could need a cell that it holds.

        ``line`` is the cell's lock. The service thread cannot use the program's engine, so it
        retries until it succeeds, or is stopped after a failure, when the holder may be dead.
        """
        if threading.current_thread() is self._thread:
            while not line.take(PATIENCE):
                self._unlock_finished()  # this cell, or one that its holder waits for
                if self._stop.is_set() and self._engine.failed:
                    raise ServiceStopped
            return
        self._pauses += 1
        try:
            self.block_for(line, channel)
        finally:
            self._pauses -= 1

    def block_for(self, line: Line, channel: Channel) -> None:
        """Acquire the lock ``line``, making progress on everything else meanwhile."""
        engine = self._engine

        def missing() -> list[MPIReceipt]:
            # Stall reports name the holder, which is stored as rank plus 1. If the lock has just
            # become free (0), they name this rank.
            return [MPIReceipt((line.holder or engine.comm.rank + 1) - 1, channel)]

        engine.block(lambda: line.take(PATIENCE), missing)
