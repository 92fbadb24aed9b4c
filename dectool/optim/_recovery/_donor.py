"""Hands a rank's state to those that rejoin, at the end of a step."""

from __future__ import annotations

from pathlib import Path
from typing import cast, final

import numpy as np

from dectool.communicator import Message
from dectool.communicator.operations._membership import MembershipError
from dectool.communicator.operations._survivors import Fallible
from dectool.errors import BackendError
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._recovery._checkpointer import Checkpointer
from dectool.optim._recovery._progress import Progress
from dectool.optim._recovery._run_state import encode, logger


@final
class Donor:
    """A member's side of a rejoin.

    Args:
        ops: The operations of the ranks that train.
        progress: What this rank trains.
        checkpointer: That of a real process.
        workers: If the ranks hold shards, the workers, whose ranks fail and rejoin together.
        by_node: Whether the ranks of a node do.
    """

    def __init__(
        self,
        ops: Fallible,
        progress: Progress,
        checkpointer: Checkpointer | None,
        workers: WorkerGroups | None,
        *,
        by_node: bool,
    ) -> None:
        """Prepare a training rank to hand the run's state to ranks that rejoin.

        With ``by_node`` the ranks of a node, and under FSDP those of a worker, hold one replica.
        They are declared to the backend as a unit that fails and rejoins as a whole.
        """
        self._ops = ops
        self._progress = progress
        self._checkpointer = checkpointer
        # The ranks of this FSDP worker, which must agree on when to serve. Simulated ones, which
        # have no site, cannot rejoin and need not agree.
        self._own_worker = workers.own if workers is not None and ops.site is not None else None
        self._has_state = not by_node or ops.node.rank == 0  # that rank has the state of its node
        if by_node and ops.node.size > 1:
            ops.node.fail_together(range(ops.node.size))
        if workers is not None:
            own = cast(Fallible, workers.own._operations)
            own.fail_together(range(own.size))
            if own.size > 1:
                own.hold_shards()  # each rank then gets its state from a holder of the same shard

    def serve(self, number: int) -> None:
        """Answer the ranks that have asked, at the end of a step of one stepper."""
        if self._has_requests():
            message = self._prepare_answer(number)
            self._ops.admit(self._ops.survivors.issue_ticket(self._ops), message)

    def pause(self, number: int) -> bool:
        """Block until a rank returns, if too few are present; return whether it has.

        ``number`` identifies the stepper that has just stepped, whose state is exported if the rank
        must stop. Under FSDP the result is true on all ranks of a worker if any of them has paused.

        Raises:
            MembershipError: This rank must stop; it has written a plain checkpoint.
        """
        try:
            has_paused = self._ops.pause()
        except MembershipError as error:
            path = Path(error.directory, f"rank-{self._ops.me}.pt").absolute()
            self._progress.steppers[number].export(path)
            error.add_note(
                f"its checkpoint after step {self._progress.positions[number]} is {path}"
            )
            raise
        if self._own_worker is None:
            return has_paused
        return bool(self._own_worker.allreduce(int(has_paused), "max"))

    def _has_requests(self) -> bool:
        """Return whether a rejoining rank has asked for the state, and this rank can send it now.

        Under FSDP it is collective within the worker, whose shards must all be of the same step.
        """
        ops = self._ops
        can_serve = self._has_state and self._progress.can_capture
        if self._own_worker is not None and self._own_worker.size > 1:
            ready = np.zeros(ops.size, np.int8)
            ready[ops.list_joiners() if can_serve else []] = 1
            # A request may reach this worker's ranks at different steps, so they agree first.
            ops.allow_joiners(np.flatnonzero(self._own_worker.allreduce(ready, "min")).tolist())
        return can_serve and ops.has_requests()

    def _prepare_answer(self, number: int) -> Message:
        """Return the state for the ranks that have asked, or only its description."""
        try:
            return self._encode(number, whole=self._ops.needs_state())
        except Exception as error:
            # A simulation has no log, and should show the error before a real run meets it.
            if self._ops.site is None or isinstance(error, BackendError):
                raise
            # A joiner that gets only the description starts again, and this rank trains on.
            logger.error("rank %d cannot hand over its state: %r", self._ops.me, error)
            return self._encode(number, whole=False)

    def _encode(self, number: int, *, whole: bool) -> Message:
        """Return the run's state after a step of the stepper ``number``, as a message for a joiner.

        Unless ``whole``, it is only the description that the joiner needs to replay its loop. On a
        real process, a whole state raises if the weights are not finite, so they do not spread.
        """
        state = self._progress.capture(number, whole=whole)
        if self._checkpointer is not None:
            state["session"] = self._checkpointer.session
            for stepper in self._progress.steppers.values() if whole else ():
                stepper.check_finite()
        return encode(state, copy=self._ops.shares_memory)
