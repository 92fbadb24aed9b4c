"""How a member's part in the run ends: together with the others, or before them.

Invariant: a member that stays closes its links only after all members have finished, and one that
leaves first waits until its messages have arrived.

A member whose program has returned cannot know whether the others are about to return too. It
publishes that it has finished, and waits. If a collective or gossip arrives that it has never
begun, the others are going on, and it has *left*: it takes the news back, and closes its links as
if it had crashed. One that has raised, or has returned after SIGTERM, does so at once.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple, final

from dectool.backends.elastic._completion import record_completion
from dectool.backends.elastic._events import LogEntry
from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import Peer
from dectool.backends.elastic._rendezvous import read_ending, write_ending
from dectool.backends.elastic._store import Keys
from dectool.communicator._step_counts import count_steps
from dectool.communicator.operations import Missing
from dectool.errors import BackendError

RECOVERED = 600.0
"""Time without an exception after which earlier ones do not count against ``max_restarts`` [s]."""


class RemainingRun(NamedTuple):
    """The run, as a member has left it.

    Attributes:
        generation: Its number.
        step: Steps that this member had completed.
        has_begun: Whether any member had completed one.
        members: Rank and start of the others that had not finished.
    """

    generation: int
    step: int
    has_begun: bool
    members: list[tuple[int, int]]

    def has_failed(self, keys: Keys) -> bool:
        """Return whether all those members have raised too; false if the store does not answer."""
        with suppress(BackendError):
            endings = (read_ending(keys, *member, 0.0) for member in self.members)
            return all(ending is not None and ending.kind == "raised" for ending in endings)
        return False


@final
class Departure:
    """The end of one member.

    Args:
        mailbox: Its mailbox, in a generation.
        keys: The store.
        generation: The number of that generation.
        count_steps: Returns the steps of the run so far.
        report: Receives its last event.

    Attributes:
        has_left: Whether it has closed its links before the others have finished.
    """

    def __init__(
        self,
        mailbox: WorkerMailbox,
        keys: Keys,
        generation: int,
        count_steps: Callable[[], int],
        report: Callable[[LogEntry], None],
    ) -> None:
        """Follow the steps at which members finish, to tell whether the run is complete."""
        self._mailbox = mailbox
        self._keys = keys
        self._generation = generation
        self._count_steps = count_steps
        self._report = report
        self._unfinished_at = -1  # the highest step at which a member reported the run incomplete
        self._last_step = -1  # the highest step after which a member has finished
        self._first_end = math.inf  # the lowest such step, until `note_step` resets it
        self.has_left = False
        mailbox.follow_peers(self._observe)

    def _observe(self, peer: Peer) -> None:
        """Track the steps from which :attr:`is_complete` follows, whenever a member changes.

        ``_last_step`` and ``_first_end`` are the highest and the lowest step after which a member
        has finished. ``_unfinished_at`` is the highest at which one reported the run incomplete.
        """
        if peer.ticket is not None:  # a restart replaces the peer, and its status with it
            self._unfinished_at = max(self._unfinished_at, peer.status.get("unfinished_at", -1))
            if peer.has_finished:
                self._last_step = max(self._last_step, step := peer.status.get("last_step", 0))
                self._first_end = min(self._first_end, step)

    @property
    def is_complete(self) -> bool:
        """Whether the run has reached its end, once :meth:`await_members` has returned."""
        return not self.has_left and self._last_step > self._unfinished_at

    def note_step(self) -> None:
        """After a step, publish that the run is incomplete if a member has finished earlier.

        That member waits for the others to finish. Without this notice, it would consider the run
        complete if this worker were lost later.
        """
        if (step := self._first_end) < self._count_steps():
            # Reset, so that later steps do not publish it again.
            self._first_end = math.inf
            if step > self._unfinished_at:
                self._mailbox.publish(unfinished_at=int(step))

    def _list_members(self) -> list[Peer]:
        return [peer for peer in self._mailbox.others if peer.ticket is not None]

    def _flush(self) -> list[int]:
        """Block until all earlier messages have been applied; return the steps of the peers."""
        mailbox = self._mailbox
        answers = mailbox.wait([mailbox.call(peer, "ping") for peer in mailbox.others], math.inf)
        return [answer[0] for answer in answers if not isinstance(answer, Missing)]

    def await_members(self, *, was_terminated: bool, highest: int | None) -> None:
        """Serve the others until they have finished too, or leave if they go on.

        Args:
            was_terminated: Whether the process has received SIGTERM.
            highest: Highest number of its gossip; ``None`` if it stays whatever the others do.
        """
        mailbox = self._mailbox
        step = self._count_steps()
        # After SIGTERM it may have ended early, so it leaves at once if the run allows that.
        if was_terminated and highest is not None:
            self.leave("departed", "has ended its program after SIGTERM", unfinished=True)
            return
        if was_terminated:
            mailbox.publish(unfinished_at=step)
        mailbox.publish(finished=True, last_step=step, step_count=count_steps())
        # Wait until the peers have applied all of this worker's messages; their steps are not
        # needed.
        self._flush()

        def others_go_on() -> bool:
            """Return whether a member has sent an operation that this one has not begun."""
            # `early` has the unclaimed messages. A label with a view belongs to a collective, and
            # one with a number to gossip.
            queues = (queue for peer in self._list_members() for queue in peer.early.values())
            return highest is not None and any(
                label.view is not None or (label.number is not None and label.number > highest)
                for label, _ in (queue[-1] for queue in queues)
            )

        def all_finished() -> bool:
            return all(peer.has_finished for peer in self._list_members())

        mailbox.block(lambda: others_go_on() or all_finished(), timeout=math.inf)
        with mailbox.lock:
            leaves = others_go_on()
        if leaves:
            self.leave("departed", "has ended its program before the others")

    @contextmanager
    def report_together(self) -> Iterator[None]:
        """Allow collectives among the members that have finished; all of them must enter.

        They serve a closing report. The status "reported" is absent before this block, false within
        it and true after it; peers wait for a finished worker's messages only while it is false.
        """
        mailbox = self._mailbox
        mailbox.publish(reported=False)
        try:
            # Until a peer has entered, it would take a collective for one of the program.
            mailbox.block(lambda: all("reported" in peer.status for peer in self._list_members()))
            yield
        finally:
            mailbox.publish(reported=True)
            self._flush()  # so that its messages arrive before it closes the links

    def leave(self, kind: str, cause: str, *, unfinished: bool = False) -> RemainingRun:
        """Close the links as a crash would, but after all messages, and record why.

        All later communication of this worker raises. The result describes the run that remains.

        Args:
            kind: That of the :class:`LogEntry`.
            cause: Its cause.
            unfinished: Whether the run is incomplete even if the others end after the same step.
        """
        mailbox = self._mailbox
        me = self._mailbox.me
        step = self._count_steps()
        self.has_left = True
        peer_steps = list[int]()
        with mailbox.lock:
            members = [
                (peer.rank, peer.start) for peer in self._list_members() if not peer.has_finished
            ]
            unfinished_status = {"unfinished_at": step} if unfinished else {}
            # Peers must treat this worker as lost, so withdraw an earlier "finished".
            mailbox.broadcast("status", {**me.status, **unfinished_status, "finished": False})
            # To its own threads it has finished, so that no loss ends the process as it saves.
            me.status = {**me.status, "finished": True}
        with suppress(Exception):  # an earlier error is raised by every wait
            peer_steps = self._flush()
        mailbox.close()
        mailbox.fail(BackendError(f"rank {me.rank} cannot communicate, since it {cause}"))
        event = LogEntry(me.rank, me.start, kind, time.time(), step, cause)
        with suppress(BackendError):
            write_ending(self._keys, event)
        self._report(event)
        # The third field says whether any member has completed a step.
        return RemainingRun(self._generation, step, max([step, *peer_steps]) > 0, members)

    def record_finish(self, *, is_complete: bool) -> None:
        """Tell the store that this worker has ended; a complete run takes no more workers."""
        me = self._mailbox.me
        with suppress(BackendError):
            if is_complete:
                record_completion(self._keys, self._generation)
            # A finish needs neither a step nor a cause.
            write_ending(self._keys, LogEntry(me.rank, me.start, "finish", time.time(), 0, ""))


@final
class SignalLog:
    """Notices SIGTERM whichever handler the program installs, unless it uses asyncio's."""

    def __init__(self) -> None:
        """Have Python write the number of each signal to a socket, which :meth:`read` drains."""
        self._source, self._sink = socket.socketpair()
        self._source.setblocking(False)
        self._sink.setblocking(False)
        self._was_terminated = False
        if threading.current_thread() is threading.main_thread():
            # A process has one such descriptor; an event loop that has set it keeps it.
            if (
                previous_fd := signal.set_wakeup_fd(self._sink.fileno(), warn_on_full_buffer=False)
            ) >= 0:
                signal.set_wakeup_fd(previous_fd)
            os.register_at_fork(after_in_child=self._detach)

    def _detach(self) -> None:
        """Ignore the signals of a forked child, such as those with which a pool is terminated."""
        if (other := signal.set_wakeup_fd(-1)) != self._sink.fileno():
            signal.set_wakeup_fd(other)

    def read(self) -> bool:
        """Return whether SIGTERM has come; call it often enough that other signals leave room."""
        with suppress(BlockingIOError):
            self._was_terminated |= signal.SIGTERM in self._source.recv(1 << 16)
        return self._was_terminated
