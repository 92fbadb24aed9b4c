"""Ranks that NCCL connects agree on where they stop, since nothing unwinds a rank inside NCCL.

A rank that is asked to stop pauses where it would be unwound. All ranks then compare, in repeated
votes, how many NCCL transfers they have started with each other. A rank that is behind continues
until it has caught up, and they stop when all have paused and none is behind. The calls of a
script's own process groups cannot be counted, so such ranks also compare their steps.

A thread votes for a rank whose program is running, or is blocked on its GPU. Until a stop is
requested, nothing is sent, and nothing waits for a GPU.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool.backends.mpi.messages import _wire
from dectool.communicator import _stop
from dectool.communicator._supervision import STOP_TIMEOUT

if TYPE_CHECKING:
    from mpi4py import MPI

    from dectool.backends.mpi.messages._engine import MPIEngine

_RUNNING = 0
_PAUSED = 1
_ENDED = 2
"""The states of a program; a long wait on the host counts as a pause, since it can be unwound."""

_BALLOT = np.dtype([(name, np.int64) for name in ("sent", "received", "position", "is_awaited")])
"""What a rank tells a peer: their transfers, its position, and whether it needs a message."""

_INTERVAL = 0.1
"""Time between two checks of the thread, and after which it votes in place of the program [s]."""

_PATIENCE = STOP_TIMEOUT / 2
"""Time after the request at which a rank stops without the others, so that it can save [s]."""


@final
class StopAgreement:
    """One rank's part in the agreement; creating and closing it are collective.

    Args:
        engine: The engine of the program. MPI must allow calls from several threads.
    """

    def __init__(self, engine: MPIEngine) -> None:
        self._engine = engine
        self._comm = engine.comm.Dup()
        self._lock = threading.Lock()  # held during a vote
        self._ballots = np.zeros(self._comm.size, _BALLOT)  # from each rank, in the latest vote
        self._unanimous_votes = 0  # in a row
        self._program_voted_at = 0.0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="dectool stop", daemon=True)
        self._thread.start()

    @property
    def is_needed(self) -> bool:
        """Whether NCCL may connect this rank to others."""
        return self._engine.ledger is not None or _stop.get_native_groups() is not None

    @property
    def _is_reached(self) -> bool:
        # Between two votes, a waiting rank receives what was sent to it during the first.
        return self._unanimous_votes >= 2

    def may_stop(self, *, ends_step: bool) -> bool:
        """Pause the program until all ranks stop (``True``), or another needs it to continue."""
        if not self.is_needed:
            return True
        self._begin()
        if self._is_behind(_find_position()):
            return _is_overdue()
        while not (self._is_reached or _is_overdue()):
            if self._vote_as_program(_find_position(ends_step=ends_step)):
                return False
            self._engine.sleep(_INTERVAL / 10)  # peers may need its background operations
        return True

    def may_abandon_wait(self, sources: Collection[int]) -> bool:
        """Return whether all ranks stop while this one waits for messages from ``sources``."""
        if not (self._engine.is_stopping or _stop.is_due()):
            return False
        self._begin()
        self._vote_as_program(_find_position(), sources)
        return self._is_reached or _is_overdue()

    def close(self, *, settled: bool) -> None:
        """End the thread; if all ranks have ended (``settled``), also complete the votes."""
        self._closed.set()
        if settled:
            while self._engine.is_stopping and not self._is_reached:
                with self._lock:
                    self._vote(_ENDED, 0)
            self._thread.join()
            self._comm.Free()

    def _begin(self) -> None:
        """Call all ranks to vote, unless another rank has done so."""
        engine = self._engine
        if not engine.is_stopping:
            engine.is_stopping = True
            engine.send_note_to_others(None, _wire.STOPPING)

    def _watch(self) -> None:
        """Wait for a call to vote, and then vote whenever the program does not."""
        engine = self._engine
        while not (self._closed.wait(_INTERVAL) or self._is_reached):
            engine.probe_stop_notes()
            if not engine.is_stopping:
                continue
            with self._lock:
                if engine.has_ended or _stop.is_unwinding():
                    self._vote(_ENDED, 0)
                    continue
                _stop.request()  # the signal may have reached only other ranks
                if time.monotonic() > self._program_voted_at + _INTERVAL:
                    self._vote(_RUNNING, _find_position())

    def _vote_as_program(self, position: int, awaited: Collection[int] = ()) -> bool:
        """Complete the work of the script's process groups, and then :meth:`_vote`."""
        if (groups := _stop.get_native_groups()) is not None:
            groups.synchronize()  # meanwhile, the thread votes
        with self._lock:
            must_continue = self._vote(_PAUSED, position, awaited)
            self._program_voted_at = time.monotonic()
        return must_continue

    def _vote(self, state: int, position: int, awaited: Collection[int] = ()) -> bool:
        """Take part in one vote of all ranks; return whether the program must continue."""
        if self._is_reached:
            return False
        own = self._count_transfers()
        if self._holds_up_others(position):
            own["is_awaited"][[rank for rank in awaited if rank >= 0]] = True
        groups = _stop.get_native_groups()
        # Ranks with their own pace follow only one that may be blocked in a process group.
        if groups is not None and (state == _RUNNING or groups.keep_in_step()):
            own["position"] = position
        ballots = np.empty_like(own)
        _complete(self._comm.Ialltoall(own.view(np.int64), ballots.view(np.int64)))
        self._ballots = ballots
        must_continue = state != _ENDED and self._holds_up_others(position)
        objects = np.array([state == _RUNNING or must_continue], np.int64)
        objections = np.empty_like(objects)
        _complete(self._comm.Iallreduce(objects, objections))
        self._unanimous_votes = 0 if objections[0] else self._unanimous_votes + 1
        return must_continue

    def _holds_up_others(self, position: int) -> bool:
        """Return whether this rank is behind, or owes a message to one that must continue."""
        return self._is_behind(position) or bool(self._ballots["is_awaited"].any())

    def _count_transfers(self) -> np.ndarray[Any, Any]:
        """Return a ballot for each rank, with only the numbers of transfers."""
        ballots = np.zeros(len(self._ballots), _BALLOT)
        if (ledger := self._engine.ledger) is not None:
            for (peer, sending), count in ledger.counts.items():
                ballots["sent" if sending else "received"][peer] = count
        return ballots

    def _is_behind(self, position: int) -> bool:
        """Return whether a rank was further in the latest vote than this one is now."""
        own = self._count_transfers()
        theirs = self._ballots
        return bool(
            (theirs["sent"] > own["received"]).any()
            or (theirs["received"] > own["sent"]).any()
            or (theirs["position"] > position).any()
        )


def _find_position(*, ends_step: bool = True) -> int:
    """Return a number that orders the middle and the end of the current step among all steps.

    A rank that has not paused counts as being at the end, since it may get there.
    """
    return 2 * _stop.count_steps_passed() + ends_step


def _is_overdue() -> bool:
    requested_at = _stop.get_request_time()
    return requested_at is not None and time.monotonic() > requested_at + _PATIENCE


def _complete(request: MPI.Request) -> None:
    """Wait without spinning inside MPI, which would hold up the other threads."""
    while not request.Test():
        time.sleep(1e-3)
