"""When a worker is idle, for the proof of a deadlock (`backends/_jobs/_deadlock_probe.py`).

Invariant: no worker is idle while a peer is silent or catches up, since a timeout or a rejoin could
then end its wait. All methods are called with the lock of the mesh.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, final

from dectool.backends._jobs._deadlock_probe import (
    PATIENCE,
    DeadlockProbe,
    IdleState,
    Note,
    is_programs_thread,
)
from dectool.backends._jobs._deadlock_report import deadlock, waiting
from dectool.backends.elastic._peers import Peer, WorkerPhase, WorkerReceipt
from dectool.communicator._step_counts import count_steps
from dectool.errors import DeadlockError

if TYPE_CHECKING:
    from dectool.backends.elastic._mesh import Mesh

OPERATION = "dectool operation"
"""Name of the threads that run non-blocking operations."""


@final
class StallWatch:
    """Connects the waits of a worker's threads to a probe.

    Args:
        mesh: The worker's links.
    """

    def __init__(self, mesh: Mesh) -> None:
        """Report the waits of a worker's threads to the distributed detection of deadlocks."""
        self._mesh = mesh
        self._probe = DeadlockProbe(mesh.me.rank, [self._send])  # all messages take one path
        # For each blocked thread, a function that returns the receipts that it lacks.
        self._waits: dict[threading.Thread, Callable[[], Sequence[WorkerReceipt]]] = {}
        self._wakeups = 0  # counts ended waits, which tells one idle period from the next
        self._awaited: Sequence[WorkerReceipt] = ()  # for the error message
        self._has_raised = False  # the error is raised only once
        mesh.handlers["deadlock"] = self._on_note

    def _send(self, rank: int, note: Note) -> None:
        self._mesh.send(self._mesh.peers[rank], "deadlock", note)

    def _on_note(self, peer: Peer, message: None, note: Note) -> None:
        """Pass a peer's message of the deadlock detection (a note) to the probe."""
        with self._mesh.lock:
            self._probe.receive(peer.rank, note)
            self._probe.collect()
            self._mesh.wake_all()  # the waiting thread advances the detection, or raises its result

    def poll(self, missing: Callable[[], Sequence[WorkerReceipt]], waited: float) -> None:
        """Note that this thread is about to sleep, and take part in the proof.

        Args:
            missing: Returns what it waits for; nothing if other events can end the wait.
            waited: The duration of the wait [s].
        """
        self._waits[threading.current_thread()] = missing
        # Only a long wait of the program's own thread starts or advances the proof of a deadlock.
        if waited < PATIENCE / 2 or self._has_raised or not is_programs_thread():
            return
        if (state := self._observe()) is not None:
            # Kept for the error message of `check`.
            self._awaited = self.expand(missing())
            self._probe.poll(state)

    def end_wait(self) -> None:
        """Note that this thread goes on."""
        self._waits.pop(threading.current_thread(), None)
        self._wakeups += 1

    @property
    def is_proven(self) -> bool:
        """Whether :meth:`check` would raise."""
        return self._probe.verdict is not None and not self._has_raised and is_programs_thread()

    def check(self) -> None:
        """Raise a ``DeadlockError`` once, in the program, if a deadlock is proven."""
        if self.is_proven:
            self._has_raised = True  # the worker still has to wait in order to leave
            line = f"{waiting(self._mesh.me.rank, self._awaited, ())}\n{self._probe.verdict}"
            error = DeadlockError(deadlock([line], self._mesh.settings.size))
            # The launcher combines the `line` of each rank into one report.
            vars(error)["line"] = line
            raise error

    def expand(self, missing: Sequence[WorkerReceipt]) -> Sequence[WorkerReceipt]:
        """Return the messages behind a wait that is only for non-blocking operations.

        The receipt of such an operation has this rank as its source, which says nothing in a
        report. It is replaced by what the threads of this worker await from other ranks.
        """
        me = self._mesh.me.rank
        if not missing or any(receipt.source != me for receipt in missing):
            return missing
        waits = [*self._waits.values()]
        return [receipt for wait in waits for receipt in wait() if receipt.source != me] or missing

    def _observe(self) -> IdleState | None:
        """Return the state of the worker, unless anything but a new message could wake it.

        The deadlock probe uses this state; ``None`` means that the worker is not provably idle.
        """
        mesh = self._mesh
        steps = count_steps()
        peers = [peer for peer in mesh.peers.values() if peer.lost is None]
        # One that has finished sends nothing more, and no receipt waits for it.
        peers = [peer for peer in peers if not peer.has_finished]
        if steps is None or mesh.me not in peers:
            return None
        # A rejoin, or the timeout of a silent peer, could still end the wait.
        if any(peer.phase is not WorkerPhase.TRAINING or peer.is_suspect for peer in peers):
            return None
        # A non-blocking operation whose thread is not waiting can still make progress.
        if any(t.name == OPERATION and t not in self._waits for t in threading.enumerate()):
            return None
        members = sorted(peer.rank for peer in peers)
        # Each blocked thread must wait for nothing but messages from members.
        for wait in self._waits.values():
            missing = wait()
            if not missing or not all(self._is_message(receipt, members) for receipt in missing):
                return None
        starts = [mesh.peers[rank].start for rank in members]
        # The pair changes whenever a wait ends or a peer changes, which invalidates a proof under
        # way.
        return IdleState((self._wakeups, mesh.version), members, steps, starts)

    def _is_message(self, receipt: WorkerReceipt, members: Sequence[int]) -> bool:
        """Return whether only a member's program completes a receipt, not a handler or a stream."""
        is_operation = receipt.source == self._mesh.me.rank
        is_data = receipt.convert is None and bool(receipt.label.key)
        return is_operation or (is_data and receipt.source in members)
