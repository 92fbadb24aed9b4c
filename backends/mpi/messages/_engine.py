"""The engine of a rank: waits for messages, runs background operations, and ends the run.

While the program waits, the engine receives every message that arrives, from any rank and for any
operation, since each message carries its channel. Operations that ranks finish in different orders
therefore cannot block each other. Background operations are greenlets, resumed while the program
waits; in jobs on several nodes or with GPUs, they run on a progress thread with its own engine
(`_progress_thread.py`).

The last message of a rank tells all others that it has ended, and how. Messages from one rank do
not overtake each other, so a rank that has received every rank's last message has received
everything that was sent to it.
"""

from __future__ import annotations

import contextvars
import os
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import greenlet
import numpy as np

from dectool._utils._greenlets import create_greenlet
from dectool._utils._scopes import set_attribute
from dectool.backends._jobs._deadlock_report import waiting
from dectool.backends._jobs._exit_states import (
    GRACE,
    RETURNED,
    UNWOUND,
    GraceExpired,
    PeerFailed,
    StalledError,
)
from dectool.backends.mpi.memory._rendezvous import GIVES_WAY, Rendezvous
from dectool.backends.mpi.memory._shared_buffers import SharedBuffers
from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._mailbox import MPIMailbox
from dectool.backends.mpi.messages._progress_thread import ThreadFuture
from dectool.backends.mpi.messages._receipts import (
    AnySourceReceipt,
    BackgroundTask,
    MPIReceipt,
    list_missing,
)
from dectool.communicator import Channel, _ambient, _stop

if TYPE_CHECKING:
    from mpi4py import MPI

    from dectool.backends.devices._ipc import IpcMailbox
    from dectool.backends.devices._session import Session
    from dectool.backends.mpi.messages._stalls import StallWatch
    from dectool.backends.mpi.messages._stop_agreement import StopAgreement
    from dectool.backends.mpi.operations._transfer_checks import Ledger
    from dectool.backends.mpi.windows._service import WindowService

_SPINS = 2000
_SPINNING = 0.05
"""Maximum number of polls, and maximum time [s], that a waiting rank spins before it sleeps."""
_SPINS_BETWEEN_HOSTS = 200
"""Number of polls in multi-node jobs: longer than a small message takes, about 2 ms."""
_STALL_CHECK = 0.25
"""Time without progress after which a rank checks whether it is idle [s]."""


class MPIEngine(MPIMailbox):
    """Advances the messages and operations of one rank, and blocks its program when it must wait.

    Args:
        comm: A dedicated MPI communicator.
        stall_timeout: Seconds of waiting after which a report is printed, once per wait.
        timeout: Seconds of waiting after which an error is raised.
        tell: Prints a report.
        shared_buffers: Messages in shared memory with the ranks of the node.
        rendezvous: Collectives in shared memory, if the node has them.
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
        """Set up the event loop that advances a rank's messages and background operations."""
        super().__init__(comm, shared_buffers)
        # Time without progress after which a wait is reported, and after which it raises [s].
        self._stall_timeout = stall_timeout
        self._timeout = timeout
        self._tell = tell  # prints a report
        self.rendezvous = rendezvous  # the node's shared memory for collectives
        # `execute` sets `windows`, `devices` (the GPU state) and `stalls` (deadlock detection). The
        # `ledger`, which checks the order of NCCL transfers, is created when GPUs first
        # communicate.
        self.windows: WindowService | None = None
        self.devices: Session
        self.ledger: Ledger | None = None
        self.ipc_mailbox: IpcMailbox | None = None  # created with the first device message
        self.stalls: StallWatch | None = None
        self.stop_agreement: StopAgreement | None = None  # only if all ranks have GPUs
        # Callbacks that run on every poll; each returns the receipts that it still waits for.
        self.meanwhile: list[Callable[[], Sequence[MPIReceipt]]] = []
        self._tasks: list[BackgroundTask] = []  # unfinished background operations
        self._scheduler = greenlet.getcurrent()  # the greenlet to which a waiting task switches
        self._current: BackgroundTask | None = None  # `None` while the program itself runs
        self.has_ended = False  # whether this rank has announced its end
        self.is_polling = False  # whether the program waits, and calls MPI all the while
        self.missing: Callable[[], Sequence[MPIReceipt]] | None = None  # of a wait without a limit
        self.all_returned = False  # set by `finish` if no rank has failed or was stopped

    def create_sibling(self, comm: MPI.Intracomm) -> MPIEngine:
        """Return an engine with these settings on another communicator, without shared memory."""
        alone = SharedBuffers({comm.rank: 0})
        return MPIEngine(comm, self._stall_timeout, self._timeout, self._tell, alone)

    # -- waiting -------------------------------------------------------------------------------

    def wait(self, pending: Sequence[Any]) -> list[Any]:
        """Block until all receipts are complete; return their contents.

        A receipt is a future for a message or an operation. In a background operation, which is a
        greenlet, waiting switches back to the greenlet that resumed it.

        Raises:
            DeadlockError: Nothing arrived for ``timeout`` seconds, or nothing more can arrive.
            PeerFailed: Another rank failed meanwhile.
        """
        task = self._current
        if task is not None:
            while not all(receipt.complete for receipt in pending):
                task.waits = pending
                self._scheduler.switch()
        elif not all(receipt.complete for receipt in pending):
            # The progress thread does the work, and spinning would compete with it for the GIL.
            awaits_only_thread = self.progress_thread is not None and all(
                type(receipt) is ThreadFuture for receipt in pending
            )
            self.block(
                lambda: all(receipt.complete for receipt in pending),
                lambda: list_missing(pending),
                self.progress_thread.wait if self.progress_thread and awaits_only_thread else None,
            )
        return [receipt.content for receipt in pending]

    def find_sender(
        self, members: Sequence[int], channel: Channel, has_expired: Callable[[], bool] | None
    ) -> int | None:
        """Block until a channel has an unclaimed message; return the source of the oldest.

        Args:
            members: The ranks that may send it.
            channel: A point-to-point channel.
            has_expired: Returns whether to give up and return ``None``, if the wait has a limit.

        Raises:
            DeadlockError: The wait has no limit, and has stalled.
            PeerFailed: Another rank has failed.
        """
        # Take in a message per rank, since MPI's probes may favor some ranks, but not all messages,
        # since they may come faster than they are read. A probe may only fetch what the next finds.
        polls = 0
        while self.progress() or self.progress():
            polls += 1
            if polls >= len(members) and channel in self._senders:
                break
        missing = [AnySourceReceipt(members, channel)]
        # A rank that always finds a message, or that only polls, never gets to a wait's checks.
        if self.failed:
            raise PeerFailed(self._describe_wait(missing))
        self.block(
            lambda: channel in self._senders or (has_expired is not None and has_expired()),
            lambda: missing,
            can_stall=has_expired is None,
        )
        source = self.get_first_sender(channel)
        if source is None and self.rendezvous is not None:
            self.rendezvous.give_way_between_calls()
        return source

    @property
    def awaits_any(self) -> bool:
        """Whether this rank has pending sends or receives that only calls of MPI advance."""
        return bool(self.sends.posted or self._expected or self._incoming)

    @property
    def is_receiving(self) -> bool:
        """Whether a large message has begun, and is not complete."""
        return bool(self._incoming)

    @property
    def has_thread_between_hosts(self) -> bool:
        """Whether the job has several nodes, and a progress thread."""
        return self.progress_thread is not None and self.progress_thread.spans_hosts

    @property
    def in_background(self) -> bool:
        """Whether the current greenlet is a background operation."""
        return self._current is not None

    def block(
        self,
        done: Callable[[], bool],
        missing: Callable[[], Sequence[MPIReceipt]],
        pause: Callable[[], None] | None = None,
        *,
        can_stall: bool = True,
    ) -> None:
        """Make progress on all messages and operations until ``done()``.

        Args:
            done: Makes progress without blocking; returns whether the wait is over.
            missing: Returns receipts of the missing messages, for reports.
            pause: Sleeps briefly; if specified, it replaces spinning.
            can_stall: ``False`` for a wait that ends by itself, and so is never a deadlock.

        Raises:
            DeadlockError: Nothing arrived for ``timeout`` seconds, or nothing more can arrive.
            PeerFailed: Another rank failed meanwhile.
        """
        task = self._current
        # A background operation does not poll: it yields, and is resumed once `done()` is true.
        if task is not None:
            if not done():
                # `waits` is for stall reports, and `until` tells the scheduler when to resume.
                task.waits = missing()
                task.until = done
                self._scheduler.switch()
                task.until = None
            return
        if self.recorder is not None:
            done = self.recorder.timed_wait(done, missing)
        # The progress thread reads `is_polling`, and does not poll for a program that does so
        # itself.
        was_polling = self.is_polling
        self.is_polling = pause is None
        outer = self.missing
        self.missing = missing if can_stall else None
        try:
            self._poll(done, missing, pause, can_stall)
        finally:
            self.is_polling = was_polling
            self.missing = outer

    def limit_timeout(self, seconds: float) -> AbstractContextManager[None]:
        """Let the waits of a block raise after at most this time without progress."""
        return set_attribute(self, "_timeout", min(self._timeout, seconds))

    def _poll(
        self,
        done: Callable[[], bool],
        missing: Callable[[], Sequence[MPIReceipt]],
        pause: Callable[[], None] | None,
        can_stall: bool,
    ) -> None:
        """Do the waiting of :meth:`block`: spin at first, then sleep and check the timeouts.

        Any progress restarts the timeouts. The wait raises if another rank has failed, if the run
        is asked to stop, after the timeout, or once a deadlock is certain. The arguments are those
        of :meth:`block`.
        """
        idle_polls = 0
        max_spins = _SPINS_BETWEEN_HOSTS if self.has_thread_between_hosts else _SPINS
        if pause:
            max_spins = 0
        has_reported = False
        # Readings of the clock, taken only once they are needed; 0 until then.
        progress_at = 0.0
        sleeping_since = 0.0
        spinning_since = 0.0
        # The count of MPI packets, whose change shows that data move. It omits control messages,
        # which would keep a wait from timing out.
        packets = self._received_packets + self.sends.completed
        while not done():
            if self.progress():
                idle_polls = 0
                progress_at = 0.0
                continue
            # A large message is moving, so its next packet is near.
            if packets != (moved := self._received_packets + self.sends.completed):
                packets = moved
                progress_at = 0.0
                continue
            idle_polls += 1
            # Spinning is useless after a failure.
            if idle_polls < max_spins and not self.failed:
                if idle_polls == 1:
                    spinning_since = time.monotonic()
                if self.shared_buffers.crowded or idle_polls % 16 == 0:
                    os.sched_yield()
                    # With more processes than cores, one check may take milliseconds.
                    if time.monotonic() - spinning_since > _SPINNING:
                        idle_polls = max_spins
                continue
            now = time.monotonic()
            progress_at = progress_at or now
            sleeping_since = sleeping_since or now
            waited = now - progress_at
            # Ranks that await this one in a shared-memory collective then fall back to MPI.
            if now - sleeping_since > GIVES_WAY and self.rendezvous is not None:
                self.rendezvous.native.give_way()
            if self.failed:
                # A rank that has already ended only waits for the others to end, for GRACE seconds.
                if not self.has_ended:
                    raise PeerFailed(self._describe_wait(missing()))
                if waited > GRACE:
                    raise GraceExpired
            elif self._must_stop(waited, missing):
                raise _stop.begin_unwinding()
            elif not can_stall:
                pass
            elif waited > _ambient.get_timeout(self._timeout) or self._can_never_arrive(missing()):
                raise StalledError(self._describe_wait(missing()))
            elif waited > self._stall_timeout and not has_reported:
                has_reported = True
                self._tell(f"after {waited:.1f} s {self._describe_wait(missing())}")
            # Deadlock detection asks the other ranks, and can prove a deadlock before the timeout.
            if can_stall and waited > _STALL_CHECK and self.stalls and not self.has_ended:
                awaited = missing()
                if cause := self.stalls.poll(progress_at, awaited):
                    raise StalledError(f"{self._describe_wait(awaited)}\n{cause}")
            if pause is not None:
                pause()
            else:
                time.sleep(2e-4 if waited < 1.0 else 5e-3)

    def _must_stop(self, waited: float, missing: Callable[[], Sequence[MPIReceipt]]) -> bool:
        """Return whether to interrupt a wait because the run was asked to stop, as by SIGTERM.

        The wait first gets ``GRACE`` seconds without progress (``waited``) to end normally. If a
        peer has already stopped (``UNWOUND``), it ends at once when a ``missing`` message can no
        longer arrive. A rank whose program has ended is never interrupted, and ranks that NCCL
        connects must agree first.
        """
        if self.has_ended:
            return False
        if UNWOUND in self.ended.values():
            return waited > GRACE or self._can_never_arrive(missing())
        if waited <= GRACE:
            return False
        if self.stop_agreement is not None and self.stop_agreement.is_needed:
            sources = {rank for receipt in missing() for rank in self._list_sources(receipt)}
            return self.stop_agreement.may_abandon_wait(sources)
        return _stop.is_due()

    def _describe_wait(self, missing: Sequence[MPIReceipt]) -> str:
        """Return this rank's line in the report of a stall."""
        returned = {rank for rank, ending in self.ended.items() if ending == RETURNED}
        # The line lists the missing messages, and those of their sources that have returned.
        return waiting(self.comm.rank, missing, sorted({r.source for r in missing} & returned))

    def _can_never_arrive(self, missing: Sequence[MPIReceipt]) -> bool:
        """Return whether a message is missing whose source has ended without sending it.

        Receipts marked ``served`` are exempt, since their source answers even after it has ended.
        """
        # Check `complete` last: another thread may complete a receipt at any time, and it records
        # the end of the source only afterwards.
        return any(self._has_source_ended(r) and not r.served and not r.complete for r in missing)

    def _has_source_ended(self, receipt: MPIReceipt) -> bool:
        """Return whether all ranks that could complete a receipt have sent their last message."""
        return all(map((receipt.engine or self).has_received_all, self._list_sources(receipt)))

    def _list_sources(self, receipt: MPIReceipt) -> Iterable[int]:
        """Return the ranks that could complete a receipt."""
        if type(receipt) is AnySourceReceipt:
            return (rank for rank in receipt.members if rank != self.comm.rank)
        return (receipt.source,)

    def ready(self, pending: Sequence[Any]) -> bool:
        """Make progress without blocking; return whether all receipts are complete."""
        while self.progress():
            pass
        if all(receipt.complete for receipt in pending):
            return True
        # Only the program raises for a peer's failure, and not a background operation.
        if self.failed and self._current is None:
            raise PeerFailed(self._describe_wait(list_missing(pending)))
        # A program that only polls must not hold up ranks that await it in a collective.
        if self.rendezvous is not None:
            self.rendezvous.give_way_between_calls()
        return False

    def sleep(self, seconds: float) -> None:
        """Wait for some seconds, receiving messages meanwhile.

        If another rank fails, the program gets ``PeerFailed``; a background operation does not. Its
        text is empty because no message is awaited.
        """
        until = time.perf_counter() + seconds
        remaining = seconds
        while remaining > 0.0:
            if not self.progress():
                time.sleep(min(remaining, 5e-3))
            if self.failed and self._current is None:
                raise PeerFailed("")
            remaining = until - time.perf_counter()

    def progress(self) -> bool:
        """Make progress without blocking; return whether any was made.

        One call receives what has arrived by MPI or in shared memory, releases completed sends,
        serves window requests, runs the ``meanwhile`` callbacks, and resumes the background
        operations that can continue.
        """
        progressed = self._receive_first_packet()
        if self._incoming:
            progressed = self._complete_incoming() or progressed
        if self.sends.posted:
            self.sends.advance()
        if self.windows is not None:
            progressed = self.windows.progress() or progressed
        for key in self.shared_buffers.read:
            if key in self._expected:
                progressed = self._read_shared_buffer(key) or progressed
        for callback in self.meanwhile:
            callback()
        for task in list(self._tasks):
            if task.ready:
                self._resume(task)
                progressed = True
        return progressed

    # -- background operations -----------------------------------------------------------------

    def background(self, work: Callable[[], Any]) -> MPIReceipt:
        """Start a background operation; return a receipt for its result.

        ``work`` runs at once in a new greenlet, until it first waits. :meth:`progress` resumes it.
        """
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
        """Switch to a background operation until it waits or ends; calls may be nested."""
        before = self._current
        self._current = task
        outer = self._scheduler
        # The operation must return to this caller, both when it waits (`_scheduler`) and when it
        # ends (`parent`).
        self._scheduler = greenlet.getcurrent()
        task.greenlet.parent = self._scheduler
        try:
            task.greenlet.switch()
        finally:
            self._current = before
            self._scheduler = outer

    def suspend_background(self) -> AbstractContextManager[None]:
        """Return a context in which this engine's background operations do not advance."""
        return set_attribute(self, "_tasks", [])

    def drop_background(self) -> None:
        """Cancel all background operations."""
        for task in list(self._tasks):
            task.greenlet.parent = greenlet.getcurrent()
            task.greenlet.throw()

    # -- shutdown ------------------------------------------------------------------------------

    @property
    def sent(self) -> tuple[int, int]:
        """Messages and payload bytes that this rank has sent, also in the background."""
        if self.progress_thread is None:
            return self.messages, self.bytes
        other = self.progress_thread.engine
        return self.messages + other.messages, self.bytes + other.bytes

    def complete_background(self) -> None:
        """Wait for the operations that the program left unfinished, while they can still finish."""

        def unfinished() -> list[MPIReceipt]:
            """Return the pending receipts of the callbacks and of the progress thread."""
            awaited = [receipt for callback in self.meanwhile for receipt in callback()]
            return (
                awaited
                if self.progress_thread is None
                else [*awaited, *self.progress_thread.incomplete]
            )

        def list_viable() -> list[Sequence[MPIReceipt]]:
            """Return the receipts of each operation that awaits no rank that has ended."""
            waits: list[Sequence[MPIReceipt]] = [task.waits for task in self._tasks]
            if pending := unfinished():
                waits.append(pending)
            return [wait for wait in waits if not self._can_never_arrive(list_missing(wait))]

        def missing() -> list[MPIReceipt]:
            return list_missing([receipt for wait in list_viable() for receipt in wait])

        self.block(lambda: not list_viable(), missing)
        self._tasks = []
        if self.progress_thread is not None:
            self.progress_thread.check()

    def finish(self, ending: int) -> list[tuple[int, Channel]]:
        """Announce to all ranks that this one has ended, and wait until all have.

        ``ending`` tells how the program ended, such as ``RETURNED``. The progress thread's engine
        has its own communicator, so it announces and waits too. Afterwards, ``all_returned`` is
        whether no rank has failed or was stopped.

        Returns:
            (source, channel) of each message that was never received.

        Raises:
            DeadlockError: The others did not end within ``timeout``.
            GraceExpired: A rank failed, and the others did not end within :data:`GRACE`.
        """
        if self.progress_thread is not None:
            self.progress_thread.end()
            self.progress_thread.engine.announce(ending)
        self.announce(ending)
        unreceived = self._await_other_ranks()
        if self.progress_thread is not None:
            unreceived += self.progress_thread.engine._await_other_ranks()
        self.all_returned = not self.failed and UNWOUND not in (ending, *self.ended.values())
        return unreceived

    def announce(self, ending: int) -> None:
        """Notify all ranks that this one will send no more messages.

        ``ending`` tells how the program ended; all but ``RETURNED`` and ``UNWOUND`` (stopped on
        request) are failures. Background operations and callbacks are dropped, as they could send.
        """
        self.has_ended = True
        self.failed = self.failed or ending not in (RETURNED, UNWOUND)
        self._tasks = []
        self.meanwhile = []
        for rank in range(self.comm.size):
            if rank != self.comm.rank:
                self.sends.send(np.array([ending], np.uint8), rank, _wire.END)

    def _await_other_ranks(self) -> list[tuple[int, Channel]]:
        """Wait for all ranks to end; return (source, channel) of each unreceived message."""
        others = self.comm.size - 1
        # No particular message is awaited, so `tuple` serves as the empty list of missing ones.
        self.block(
            lambda: len(self.ended) == others and not self.sends.posted and not self._incoming,
            tuple,
        )
        counts = [(key, len(messages)) for key, messages in self.unclaimed.items()]
        counts += [(key, reader.left) for key, reader in self.shared_buffers.read.items()]
        return [key for key, count in counts for _ in range(count)]
