"""Passes the events of a rank's training loop to its joiner, its donor and its checkpointer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, cast, final

from dectool._utils._scopes import set_attribute
from dectool.communicator import Communicator, _ambient, _stop
from dectool.communicator.operations._restart_interface import find_loop
from dectool.communicator.operations._survivors import RETURNS, Fallible
from dectool.optim._engine._checks import check_tolerance
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._recovery._checkpointer import Checkpointer
from dectool.optim._recovery._donor import Donor
from dectool.optim._recovery._joiner import Joiner
from dectool.optim._recovery._progress import Progress
from dectool.optim._recovery._run_state import Trainable
from dectool.optim._strategy import Strategy


def find_recovery(comm: Communicator) -> Recovery | None:
    """Return the rank's recovery, if it has one and has wrapped a model or an optimizer."""
    return cast("Recovery | None", find_loop(comm._operations))


def get_recovery(
    comm: Communicator, strategy: Strategy, workers: WorkerGroups | None = None
) -> Recovery | None:
    """Return the rank's recovery, if it can rejoin or resume; one that rejoins waits for a peer.

    The first call creates it, and all models and optimizers of the rank share it. The result is
    ``None`` if the backend can neither restart ranks nor keep checkpoints.

    Raises:
        UnsupportedOperation: The strategy cannot survive what may happen in this run.
    """
    ops = cast(Fallible, comm._operations)
    if (training := comm._operations.training) is None:
        return None
    if comm._operations.survivors is not None and ops.missing != "error":
        check_tolerance(strategy, ops, is_simulated=comm._clock.virtual)
    # ``loop`` is where the backend keeps the rank's recovery, which also drives comm.steps.
    if training.loop is None:
        training.loop = Recovery(
            comm,
            workers,
            by_node=strategy.tolerance.by_node,
            replicas_differ=not strategy.only_averages_gradients,
        )
    return cast(Recovery, training.loop)


@final
class Recovery:
    """The recovery of one rank, for all its steppers.

    Args:
        comm: The ranks that train.
        workers: If they hold shards, the workers, whose ranks fail and rejoin together.
        by_node: Whether the ranks of a node fail and rejoin together.
        replicas_differ: Whether the ranks may have different weights between two steps.
    """

    def __init__(
        self,
        comm: Communicator,
        workers: WorkerGroups | None = None,
        *,
        by_node: bool = False,
        replicas_differ: bool = True,
    ) -> None:
        """Set up a rank's checkpoints, and both sides of a rejoin after a failure.

        The donor hands this rank's state to restarted ranks. The joiner brings this rank into the
        run, from a peer's state or a checkpoint.
        """
        self._ops = ops = cast(Fallible, comm._operations)
        self._training = ops.training
        self.progress = progress = Progress(comm)
        self._checkpointer = None
        # Only real processes of an elastic run have a site, with a directory for checkpoints.
        if ops.site is not None:
            self._checkpointer = Checkpointer(comm, progress, workers, averages=replicas_differ)
        self._donor = None
        if ops.survivors is not None:
            # From here on, neighbor operations are numbered by step, which a rejoining rank can
            # match.
            ops.advance(0)
            # Workers or nodes must fail as a whole only if the others continue without them.
            units = workers if ops.survives else None
            by_node = by_node and ops.survives
            self._donor = Donor(ops, progress, self._checkpointer, units, by_node=by_node)
        self.joiner = Joiner(comm, progress, self._checkpointer)
        # Whether a rank can enter a running program: a real process, or by a simulated fault.
        self._can_restart = ops.site is not None or not ops.hazards.isdisjoint(RETURNS)
        self._is_in_loop = False  # whether the program is inside comm.steps
        self._has_left_loop_early = False  # by break or by an exception
        self._framework_loops = 0  # how many training loops of frameworks have begun
        self._is_in_step = False
        self._skips_step = False  # whether all ranks skip this step, for non-finite gradients

    @property
    def is_dry(self) -> bool:
        """Whether this step does nothing, as one does before the program has reached the run's."""
        return self.joiner.is_dry or self._skips_step

    @property
    def can_skip_computing(self) -> bool:
        """Whether a real process has so many dry steps left that it need not load or compute."""
        return self._ops.site is not None and self.joiner.is_far_behind

    @property
    def awaits_state(self) -> bool:
        """Whether a newer state will replace whatever the program loads."""
        return self.joiner.awaits_state

    def add(self, stepper: Trainable) -> int:
        """Follow a new stepper; return its number, which is the same on all ranks."""
        for earlier in [*self.progress.steppers.values()]:
            earlier.release()  # it may be one that the program has replaced
        return self.progress.add(stepper)

    def resume_from_newest_state(self) -> None:
        """Do :meth:`Joiner.resume_from_newest_state`; call it before a step communicates."""
        if self._checkpointer is not None:
            self._checkpointer.unwind_if_stopped()
        self.joiner.resume_from_newest_state()

    # -- a step ----------------------------------------------------------------------------------

    def begin_step(self, number: int) -> None:
        """Prepare a step of the stepper ``number``, and decide whether it is dry (has no effect).

        The first call resumes the run from its checkpoint. Further calls within one step do
        nothing, nor do calls in a simulation, which has no checkpointer.

        Raises:
            BackendError: This rank can be replaced, and would share values that are not finite.
        """
        if self._is_in_step or self._checkpointer is None:
            return
        stepper = self.progress.steppers[number]
        self.resume_from_newest_state()
        _stop.defer_to_checkpointer()  # from here on, the rank stops only at the end of a step
        if self._ops.survives and not self.is_dry:
            self._skips_step = stepper.should_skip_step()
        # What was kept for a late save of the previous step is outdated now.
        stepper.release()
        self._is_in_step = True

    def forget_step(self) -> None:
        """Undo :meth:`begin_step`; an update without an optimizer is not counted."""
        self._end_update()
        if self._checkpointer is not None:
            self._checkpointer.end_uncounted_step()

    def _end_update(self) -> None:
        self._is_in_step = False
        self._skips_step = False

    def end_step(self, number: int) -> None:
        """Count a step; then apply a state, save it, admit ranks, pause or stop, as is due.

        Raises:
            StopRequested: A signal has asked this rank to stop.
        """
        checkpointer = self._checkpointer
        self._end_update()
        # The program's variables, such as the loss, no longer stem from the last dry step, one that
        # only replays the loop after a restart.
        self._training.holds_dry_values = False
        _ambient.begin_pass(trains=False)  # the step may have made the rank dry
        self.progress.count_step(number)
        # The donor hands this rank's state to restarted ranks; it exists if ranks can fail.
        if self._donor is not None:
            self._ops.advance(1)  # neighbor operations are numbered by step
        # A rank that still replays its loop has no state to save or to hand over.
        if self.joiner.is_dry:
            if checkpointer is not None:
                checkpointer.stop_dry_rank_if_requested()
            self.joiner.end_dry_step(number)
            return
        if self._can_restart:
            self._publish_position()
        if checkpointer is not None:
            checkpointer.note_step_end(number)
        # Runs once, and again after each pause for missing ranks: one that returns needs the state.
        is_paused = True
        while is_paused:
            is_paused = False
            if self._donor is not None:
                self._donor.serve(number)
                is_paused = self._donor.pause(number)
            if checkpointer is not None:
                checkpointer.save_or_stop(is_paused=is_paused)

    def _publish_position(self) -> None:
        """Publish how many steps a restarted rank would have to replay, after each real step.

        That is ``None`` if it can skip them, because an iteration of ``comm.steps`` has at most one
        step of each stepper. The program's own step counters are tracked here too.
        """
        progress = self.progress
        # A joiner skips to the start of an iteration of comm.steps, which may be a whole epoch.
        # The marks are the starts of the last two iterations, so their distance is its length.
        starts = [sum(mark.positions.values()) for mark in progress.iterations.marks]
        is_short = len(starts) == 2 and starts[1] - starts[0] <= len(progress.steppers)
        self._training.position = None if is_short else progress.total
        progress.counters.update(progress.total)

    def close(self, *, finished: bool) -> None:
        """Save the last step if that is of use, and mark a run that has finished; never raises."""
        if self._checkpointer is not None:
            # The state is not the run's within a step, or while the rank only replays its loop.
            self._checkpointer.close(
                finished=finished,
                can_save=not (self._is_in_step or self.joiner.is_dry),
                is_cut_short=self._has_left_loop_early,
            )

    # -- loops -----------------------------------------------------------------------------------

    def follow_framework(self, describe: Callable[[], object]) -> Any:
        """Let a framework's own resume logic skip the dry steps; call it just before its loop.

        Args:
            describe: Returns the framework's counters as plain values. It is called within an
                optimizer's ``step``, and describes the start of that iteration.

        Returns:
            A peer's result of ``describe``, from which the framework must continue, or ``None``.
        """
        # Loops are numbered, so that a rank takes a peer's counters only for the same loop.
        self._framework_loops += 1
        loop = self._framework_loops
        self.progress.describe_framework = lambda: (loop, describe())
        self.resume_from_newest_state()
        return self.joiner.skip_to_framework(loop)

    def steps(self, stop: int, start: int) -> Iterator[int]:
        """Yield the steps of a loop; a rank that rejoins skips to the iteration of its peer."""
        # Only the outermost loop skips, and only if ranks can restart.
        if self._is_in_loop or not self._can_restart:
            yield from range(start, stop)
            return
        iterations = self.progress.iterations
        # This stays set if the program breaks out of the loop or raises.
        self._has_left_loop_early = True
        with set_attribute(self, "_is_in_loop", True):
            self.resume_from_newest_state()
            iterations.begin_loop()
            # Only here, before the first iteration, may the loop jump to an earlier step.
            step = self.joiner.skip_to_peer(start, may_return=True)
            while step < stop:
                if self._checkpointer is not None:
                    self._checkpointer.unwind_if_stopped()
                # Note where this iteration starts, so that a restarted rank can skip to it.
                iterations.mark(step, self.progress.positions)
                yield step
                step = self.joiner.skip_to_peer(step + 1, may_return=False)
            self._has_left_loop_early = False
