"""Serving windows to neighbors that share no memory with this rank.

Requests and responses are messages on a dedicated communicator. It is duplicated at the start of
each run (5 to 160 us), because creating it later would require all ranks to take part at once.
While the program waits, it serves requests itself. While it computes, a thread polls every 50 us to
1 ms, as long as a window with such neighbors is open. Without ``MPI_THREAD_MULTIPLE`` there is no
thread, and requests are served only when the program waits. Serving holds a lock, so requests are
handled one at a time, and those of one rank in the order in which it sent them.

A write is acknowledged once it is visible, and a rank ends only after all its requests are
answered. Its writes are therefore visible before its end is reported.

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
from typing import TYPE_CHECKING, NamedTuple, final

from dectool.backends._jobs._endings import GRACE, GraceExpired
from dectool.backends.mpi.messages._beside import threads_may_call
from dectool.backends.mpi.messages._engine import MPIEngine
from dectool.backends.mpi.messages._receipts import MPIReceipt
from dectool.backends.mpi.windows._cells import PATIENCE, Line, Region
from dectool.backends.mpi.windows._messages import NOTHING, Answer, Freed, Order, Post
from dectool.communicator import Channel, Message
from dectool.communicator.arrays._devices import all_of_host
from dectool.communicator.windows._cells import Snapshot, apply, look

if TYPE_CHECKING:
    from mpi4py import MPI

    from dectool.backends.mpi.windows._store import MPIStore

_SHORTEST = 50e-6
_LONGEST = 1e-3
_SELDOM = 32
"""Number of engine calls per poll for requests, while all neighbors appear to share memory."""


class Stopped(BaseException):
    """Stops the service thread when it waits for a cell held by a rank that may be dead."""


class Served(NamedTuple):
    """An open window of this rank.

    Attributes:
        store: This rank's part of the window.
        part: The memory of this part.
        waiting: (rank, ticket) of each pending request for the mutex.
    """

    store: MPIStore
    part: Region
    waiting: deque[tuple[int, int]]


@final
class WindowService:
    """Handles requests to the windows of this rank, and sends its own.

    Args:
        engine: The engine of this rank.
        comm: A dedicated MPI communicator.
    """

    def __init__(self, engine: MPIEngine, comm: MPI.Intracomm) -> None:

        self._engine = engine
        self._comm = comm
        self._post: Post | None = None
        self._threads = threads_may_call()
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._open: dict[int, Served] = {}
        self._far: set[int] = set()
        self._asked: dict[int, Answer] = {}
        self._timed: dict[int, tuple[str, int, float]] = {}
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()
        self._error: BaseException | None = None
        self._turn = 0
        self._every = _SELDOM
        self._pauses = 0

    # -- windows of this rank ------------------------------------------------------------------

    def number(self) -> int:
        """Return a new number for a window."""
        return next(self._numbers)

    def enter(self, number: int, store: MPIStore, part: Region) -> None:
        """Start serving a window."""
        if self._post is None:
            self._post = Post(self._comm, self._engine.shared_buffers.near, self._engine.streams)
        self._open[number] = Served(store, part, deque())

    def reach_far(self, number: int) -> None:
        """Note that a window has neighbors that share no memory; start the thread."""
        self._far.add(number)
        self._every = 1
        if self._thread is None and self._threads:
            self._stop.clear()
            self._thread = threading.Thread(target=self._serve, name="dectool windows", daemon=True)
            self._thread.start()

    def leave(self, number: int) -> None:
        """Stop serving a window; later requests for it are answered with "gone" or dropped."""
        with self._lock:
            served = self._open.pop(number, None)
            for rank, ticket in served.waiting if served is not None else ():
                self._answer(rank, Order("gone", 0, ticket))
        self._far.discard(number)
        if not self._far:
            self._end_thread()

    def drain(self) -> None:
        """Wait for the responses to all requests of this rank."""
        self._engine.block(
            lambda: not self._asked and (self._post is None or not self._post.sending),
            lambda: list(self._asked.values()),
        )

    def close(self, *, settled: bool) -> None:
        """Close all windows, and free the communicator.

        Args:
            settled: Whether all ranks have ended and call this. If not, the communicator is kept:
                messages in flight could reach a later one with the same context ID.

        Raises:
            GraceExpired: Another rank did not call this in time.
        """
        for served in list(self._open.values()):
            served.store.close()
        self._end_thread()
        if settled:
            if not self._engine.all_returned:
                self._empty()
            self._comm.Free()
        self._post = None

    def _empty(self) -> None:
        """Drain the messages that a failed run has left in flight."""
        post = self._post or Post(
            self._comm, self._engine.shared_buffers.near, self._engine.streams
        )
        post.end()
        limit = time.monotonic() + GRACE
        while not post.ended():
            if time.monotonic() > limit:
                raise GraceExpired
            time.sleep(1e-4)

    # -- requests and responses ----------------------------------------------------------------

    def ask(self, dest: int, order: Order, message: Message, channel: Channel) -> Answer:
        """Send a request; return a receipt for the response.

        Args:
            dest: World rank of the receiver.
            order: The request, without a ticket.
            message: The data of the request; must not be modified afterwards.
            channel: Names the operation in reports.
        """
        ticket = next(self._numbers)
        answer = self._asked[ticket] = Answer(dest, channel)
        if self._engine.recorder is not None and order.kind in ("write", "read"):
            self._timed[ticket] = order.kind, message.nbytes, time.perf_counter()
        with self._lock:
            self._answer(dest, order._replace(ticket=ticket), message)
        return answer

    def _answer(self, rank: int, order: Order, message: Message = NOTHING) -> None:
        assert self._post is not None
        self._post.send(rank, order, message)

    def _take(self, rank: int, order: Order, message: Message) -> None:
        """Handle a response or a request."""
        if order.kind == "done":
            if (recorder := self._engine.recorder) is not None and order.ticket in self._timed:
                kind, nbytes, start = self._timed.pop(order.ticket)
                me = self._comm.rank
                channel = self._asked[order.ticket].channel
                transfer = (me, rank, nbytes) if kind == "write" else (rank, me, message.nbytes)
                recorder.record_transfer(*transfer, start, channel)
            self._asked.pop(order.ticket).content = Snapshot(message.buffers, order.time)
        elif order.kind == "gone":
            answer = self._asked.pop(order.ticket)
            name = answer.channel[answer.channel.index("window") + 1]
            answer.content = Freed(f"window {name!r} was freed by rank {rank}")
        else:
            self._obey(rank, order, message)

    def _obey(self, rank: int, order: Order, message: Message) -> None:
        served = self._open.get(order.window)
        done = Order("done", 0, order.ticket)
        if served is None:
            gone = order.kind in ("read", "lock")
            self._answer(rank, done._replace(kind="gone") if gone else done)
            return
        if order.window not in self._far:  # a neighbor could not map the memory
            self.reach_far(order.window)
        store = served.store
        if order.kind == "write":
            assert order.remote is not None
            with store.serving():
                buffers = store.decode(message)
                slot = store.slots[order.source]
                apply(store.own, slot, order.remote, buffers, store.layout.dtypes)
            self._answer(rank, done)
        elif order.kind == "read":
            with store.serving():
                content = look(store.own)
                value = Message(all_of_host(content.buffers), None)
            self._answer(rank, done._replace(time=content.time), value)
        elif order.kind == "lock":
            served.waiting.append((rank, order.ticket))
        else:
            served.part.mutex.give_back()
            self._answer(rank, done)

    def _grant(self) -> bool:
        """Grant free mutexes to the ranks that wait for them; return whether any was granted."""
        moved = False
        for served in list(self._open.values()):
            while served.waiting and served.part.mutex_of(served.waiting[0][0]).take(0):
                rank, ticket = served.waiting.popleft()
                self._answer(rank, Order("done", 0, ticket))
                moved = True
        return moved

    # -- progress ------------------------------------------------------------------------------

    def progress(self) -> bool:
        """Handle requests, called by the engine; return whether there were any."""
        if self._post is None or self._pauses:
            return False
        self._turn += 1
        return not self._turn % self._every and self.look()

    def look(self) -> bool:
        """Handle pending requests unless another thread is; return whether there were any."""
        if self._error is not None:
            raise self._error
        if self._post is None or not self._lock.acquire(blocking=False):
            return False
        try:
            moved = self._post.take_in()
            for rank, order, message in self._post.arrived():
                self._take(rank, order, message)
                moved = True
            return self._grant() or moved
        finally:
            self._lock.release()

    def _serve(self) -> None:
        pause = _SHORTEST
        try:
            while not self._stop.wait(pause):
                moved = self.look()
                busy = moved or (self._post is not None and self._post.busy)
                pause = _SHORTEST if busy else min(1.5 * pause, _LONGEST)
        except BaseException as error:  # re-raised when the program waits
            self._error = error

    def _end_thread(self) -> None:
        if self._thread is not None:
            self._stop.set()
            self._thread.join()
            self._thread = None

    # -- cells ---------------------------------------------------------------------------------

    def wait_for(self, line: Line, channel: Channel) -> None:
        """Block until this rank holds a cell that another one has locked.

        The program handles no requests meanwhile, since these could need a cell that it holds.
        """
        if threading.current_thread() is self._thread:
            while not line.take(PATIENCE):
                if self._stop.is_set() and self._engine.failed:
                    raise Stopped
            return
        self._pauses += 1
        try:
            self.block_for(line, channel)
        finally:
            self._pauses -= 1

    def block_for(self, line: Line, channel: Channel) -> None:
        """Make progress on everything else until a line is locked; reports name its holder."""
        engine = self._engine

        def missing() -> list[MPIReceipt]:
            return [MPIReceipt((line.holder or engine.comm.rank + 1) - 1, channel)]

        engine.block(lambda: line.take(PATIENCE), missing)
