"""When a rank of an MPI job is idle, for `backends/_jobs/_deadlock_probe.py`.

A rank that waits for its GPU takes no part in that proof. So a rank that waits at the end of its
script also tells the others its step count, which the watchdog of their GPUs compares with theirs.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING, final

from dectool.backends._jobs._deadlock_probe import DeadlockProbe, IdleState, is_programs_thread
from dectool.backends.mpi.messages import _wire
from dectool.backends.mpi.messages._progress_thread import threads_may_call
from dectool.backends.mpi.messages._receipts import AnySourceReceipt, MPIReceipt
from dectool.communicator._step_counts import count_steps, get_counter

if TYPE_CHECKING:
    from dectool.backends.mpi.messages._engine import MPIEngine


@final
class StallWatch:
    """Connects a rank's engine, and that of its progress thread, to a probe.

    Args:
        engine: The engine of the program.
    """

    def __init__(self, engine: MPIEngine) -> None:
        """Attach deadlock detection to a rank's engines.

        The probe exchanges control messages (notes) with the other ranks, to prove that all of them
        wait and that no message is in flight.
        """
        self._engine = engine
        thread = engine.progress_thread
        engines = [engine] if thread is None else [engine, thread.engine]
        self._probe = DeadlockProbe(engine.comm.rank, [each.send_note for each in engines])
        # Each engine has its own communicator, so the probe must flush each path separately.
        for path, each in enumerate(engines):
            each.on_note = functools.partial(self._probe.receive, path=path)
        self._has_told_of_end = False  # whether this rank's final step count was sent
        # The watchdog calls this from its own thread, and it calls MPI. It lets the GPU's watchdog
        # name a peer whose script has ended too early.
        if threads_may_call():
            engine.devices.watchdog.explain_delay = self._find_missed_round

    def poll(self, progress_at: float, missing: Sequence[MPIReceipt]) -> str | None:
        """Return the cause of a deadlock, if one is proven; the engine polls between two calls.

        Args:
            progress_at: When the wait has last made progress [s].
            missing: The messages that it is for.
        """
        # Send this rank's final step count if that is due. Then give the probe this rank's state,
        # which is `None` unless it is idle; the probe compares it with the other ranks' states.
        self._tell_of_end()
        self._probe.poll(self._observe(progress_at, missing))
        self._probe.collect()
        return self._probe.verdict

    def _tell_of_end(self) -> None:
        """Send this rank's step count to all others, once, if its script has ended on a GPU.

        A rank that waits for its GPU takes no part in the deadlock detection. From this count, its
        watchdog can tell that the peer has ended too early. Only ranks with GPU transfers have a
        ledger.
        """
        engine = self._engine
        counter = get_counter()
        if self._has_told_of_end or engine.ledger is None or counter is None:
            return
        if counter.final_count is not None:
            self._has_told_of_end = True
            engine.send_note_to_others(counter.final_count, _wire.SCRIPT_ENDED)

    def _find_missed_round(self) -> str | None:
        """Return an error's text if a peer's script has ended before this rank's current round.

        The watchdog of the GPU calls it, from any thread, to explain why a transfer is delayed. The
        result is ``None`` if the peers' final step counts give no explanation.
        """
        if (counter := get_counter()) is None:
            return None
        self._engine.receive_final_counts()
        return counter.explain_missed_round(dict(self._engine.final_counts))

    def _observe(self, progress_at: float, missing: Sequence[MPIReceipt]) -> IdleState | None:
        """Return this rank's state for the deadlock detection; ``None`` unless the rank is idle.

        It is idle if only a new MPI message could wake it. The detection sends markers behind all
        such messages to prove that none is in flight. The state changes whenever the wait
        (``progress_at``) or the progress thread has advanced.
        """
        engine = self._engine
        steps = count_steps()
        if steps is None or not is_programs_thread():
            return None
        thread_epoch = 0
        if engine.progress_thread is not None:
            engine.progress_thread.ensure_running()  # it receives the markers of its engine
            if (epoch := engine.progress_thread.epoch) is None:
                return None
            thread_epoch = epoch
        # Other receipts are completed by windows or a GPU, which no marker follows.
        kinds = (MPIReceipt, AnySourceReceipt)
        awaits_messages = missing and all(type(r) in kinds and not r.complete for r in missing)
        if not awaits_messages or engine.is_receiving or any(work() for work in engine.meanwhile):
            return None
        if engine.windows is not None and engine.windows.is_in_use:
            return None
        return IdleState((progress_at, thread_epoch), range(engine.comm.size), steps)
