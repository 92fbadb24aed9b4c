"""Brings a rank to the step of the run, by dry steps, and gives it the run's state there.

A rank that rejoins asks a peer when it wraps its model. Dry steps may take time, and the rank may
be set up wrongly, so it first asks only for a description of the run. It asks to join once it has
checked that and its loop is close. A peer may also admit it at once, as a simulated one does.

After an outage, the newest state that any rank has takes the place of a peer's, and all ranks run
dry up to it. ``comm.steps`` and frameworks skip all but the last dry iteration.
"""

from __future__ import annotations

import copy
import enum
import time
import warnings
from typing import Any, cast, final

import torch

from dectool._training.replay._frames import measure_lead, read_outer_loop
from dectool.communicator import Communicator
from dectool.communicator.operations._survivors import Fallible
from dectool.errors import ContractError
from dectool.optim._checkpoint._generators import restore_rng
from dectool.optim._engine._iterations import IterationStart
from dectool.optim._recovery import _newest_state
from dectool.optim._recovery._checkpointer import Checkpointer
from dectool.optim._recovery._progress import Progress
from dectool.optim._recovery._run_state import RunState, decode, find_mismatch, logger


class Phase(enum.Enum):
    """Where a rank is on its way into the run; each leads to a later one."""

    FOUNDING = "has started with the others, and not yet looked for a state to continue from"
    SHARING = "skips its first step, after which the newest state that a program has loaded is sent"
    RESTORING = "runs dry, like all others, up to the state from which the run continues"
    CATCHING_UP = "runs dry by a description of the run, and no member waits for it"
    ADMITTED = "runs dry up to a member's state, and the members count on it from there"
    TRAINING = "takes part in the steps"


@final
class Joiner:
    """One rank's way into the run; a rank that rejoins waits for a peer in the constructor.

    Args:
        comm: The ranks that train.
        progress: What this rank trains.
        checkpointer: That of a real process.
    """

    def __init__(
        self, comm: Communicator, progress: Progress, checkpointer: Checkpointer | None
    ) -> None:
        """Prepare a rank to enter the run; one that rejoins waits here for a peer's answer.

        It gets there by *dry* steps, which replay its loop without effect, up to the step of a
        state from a peer or a checkpoint.
        """
        self._comm = comm
        self._ops = ops = cast(Fallible, comm._operations)
        self._training = ops.training
        self._progress = progress
        self._checkpointer = checkpointer
        self._received: RunState | None = None  # the state that the dry steps lead up to
        # If ranks have loaded different steps, the step count of the furthest after one more.
        self._newest_position = 0
        self._has_skipped_ahead = False  # whether the loop has jumped over dry steps
        self._has_taken_dry_step = False
        # Only real processes have a checkpointer, and must first look for a state to resume.
        self.phase = Phase.TRAINING if checkpointer is None else Phase.FOUNDING
        if ops.rejoining:
            self._request_state(joins=False)  # only a description of the run, for catching up

    @property
    def is_dry(self) -> bool:
        """Whether steps do nothing."""
        return self.phase not in (Phase.FOUNDING, Phase.TRAINING)

    @property
    def awaits_state(self) -> bool:
        """Whether a newer state will replace whatever the program loads."""
        return self._received is not None

    @property
    def is_far_behind(self) -> bool:
        """Whether more than two iterations of dry steps may be left before the run's step."""
        if self._received is None:
            return False
        steps_left = sum(self._received["positions"].values()) - self._progress.total
        last_iterations = 2 * max(1, len(self._progress.steppers))
        # While the rank catches up, the others keep training, so the distance is not known.
        return self.phase is Phase.CATCHING_UP or steps_left > last_iterations

    def _enter(self, phase: Phase, state: RunState | None = None) -> None:
        if self.is_dry and phase is Phase.TRAINING:
            self._training.restarted_at = time.time()
        self.phase = phase
        self._received = state
        self._training.is_restoring = phase in (Phase.SHARING, Phase.RESTORING)

    # -- where the state comes from --------------------------------------------------------------

    def _request_state(self, *, joins: bool) -> None:
        """Ask a peer for the run's state, wait for the answer, and enter the phase that follows.

        With ``joins``, the rank asks to be admitted and to get the whole state. Otherwise it asks
        only for a description of the run, by which it catches up while no member waits for it.
        """
        ops = self._ops
        self._received = None  # frees an earlier state before the next arrives
        ticket, message = ops.request_state(joins)
        # The ticket says with which of the members' collectives this rank continues.
        ops.survivors.apply_ticket(ticket)
        if message is None:  # nobody is left, so the run continues from this rank's own state
            self._enter(Phase.TRAINING)
            ops.resume()
            return
        state = decode(message, copy=ops.shares_memory)
        # With the first answer, make the checkpoint directory hold the run that is joined.
        if self._checkpointer is not None and not joins:
            self._checkpointer.join(state.get("session"))
        # Only a whole state has the registered objects. A peer may send one without being asked.
        if state["objects"] is not None:
            self._enter(Phase.ADMITTED, state)
        elif joins:
            ops.leave()  # the peer could not read its state
        else:
            self._enter(Phase.CATCHING_UP, state)

    def resume_from_newest_state(self) -> None:
        """Continue from the newest state that any rank has; collective, once, on real processes.

        That is a checkpoint of the run, or one that the program has loaded.
        """
        if self.phase is not Phase.FOUNDING or self._checkpointer is None:
            return
        self._enter(Phase.TRAINING)
        start = self._checkpointer.find_start(_newest_state.count_loaded_steps(self._progress))
        if start.state is not None:
            self._restore_from(start.state)
        elif start.must_share and self._ops.survives:
            # A state is handed over at the end of a step, so all skip their first one, alone.
            self._newest_position = start.step + 1
            self._enter(Phase.SHARING)

    def _share_loaded_state(self, number: int) -> None:
        """Hand the newest state that a program has loaded to all ranks; collective.

        It runs at the end of the first, skipped step of the stepper ``number``, if the ranks have
        loaded checkpoints of different steps. All then replay their loops up to that state.
        """
        state = None
        if self._progress.total == self._newest_position:
            for stepper in self._progress.steppers.values():
                stepper.resume(None)
            state = self._progress.capture(number, whole=True)
        self._enter(Phase.TRAINING)
        state = self._comm.subgroup("resume")._among_survivors(
            "training", lambda group, ranks: _newest_state.share_state(group, state)
        )
        if state is None:
            self._ops.leave()  # the ranks that had it were lost; all try again when they are back
        self._restore_from(state)

    def _restore_from(self, state: RunState) -> None:
        if self._progress.leads_site:
            logger.warning("until it has caught up, what the program prints is not of the run")
        self._enter(Phase.RESTORING, state)

    # -- dry steps -------------------------------------------------------------------------------

    def restore_model(self, number: int) -> None:
        """Copy the received weights, if any, into the model of the stepper ``number``.

        A strategy's state can then start from them. It raises if the model does not fit.
        """
        if (received := self._received) is not None and number in received["setups"]:
            self._check_setup(number, received, complete=False)
            if number in received["steppers"]:
                self._progress.steppers[number].restore_model(received["steppers"][number])

    def set_position(self, number: int, position: int) -> None:
        """Continue from a checkpoint that the program has loaded, as its loop will."""
        if not self._has_skipped_ahead:
            self._progress.positions[number] = position

    def end_dry_step(self, number: int) -> None:
        """Advance the recovery after a dry step, one without effect, of the stepper ``number``.

        A rank that is catching up asks to join once its loop is close to the members'. A received
        state is applied at the end of the very step after which it was captured: ``state["after"]``
        has that stepper's number and step count.
        """
        progress = self._progress
        # The phases: SHARING if the ranks have loaded different steps, RESTORING while all replay
        # up to a saved state, CATCHING_UP while this rank replays and the others train.
        if self.phase is Phase.SHARING:
            self._share_loaded_state(number)
        received = cast(RunState, self._received)
        # A script may have resumed its own step counter. Comparing its variables with the peer's
        # shows by how many steps its loop is further than the count of steps in this process.
        if not self._has_skipped_ahead:
            progress.positions[number] += measure_lead(received["counters"], progress.total)
        if self.phase is Phase.RESTORING and not self._has_taken_dry_step:
            self._check_options(received)  # before a long replay
            self.restore_model(number)  # so that the program evaluates the run's model meanwhile
        self._has_taken_dry_step = True
        # The last dry iteration may draw the batch of the first real one, so it needs the RNG state
        # that the run had one iteration before the checkpoint.
        if (earlier := received.get("earlier_rng")) is not None and earlier[0] == progress.total:
            self._restore_rng(number, earlier[1])
        if self.phase is Phase.CATCHING_UP:
            if self._ops.is_behind(progress.total):
                return
            self._check_setups(received)
            del received  # may hold a model, which must be freed before the state arrives
            self._request_state(joins=True)
            self.restore_model(number)  # so that the last dry steps compute with the run's model
        if (state := self._received) is not None and number == state["after"][0]:
            if progress.positions[number] == state["after"][1]:
                self._apply_state(state)
            elif progress.positions[number] > state["after"][1]:
                self._give_up(state)

    def _give_up(self, state: RunState) -> None:
        """End a rank whose loop is already past the step at which ``state`` had to be applied.

        Its program has loaded a newer checkpoint. If the run tolerates failures, the rank leaves it
        and restarts; otherwise this raises a ``ContractError``.
        """
        if self._ops.survivors is not None:
            self._ops.leave()  # does not return
        # "after" holds the number of a stepper, and its step count at which the state was taken.
        raise ContractError(
            f"the program has loaded a checkpoint of step {self._progress.total - 1} while the run "
            f"resumes from step {state['after'][1]}; load it before the training loop"
        )

    def _check_setup(self, number: int, received: RunState, *, complete: bool) -> None:
        """Raise a ``ContractError`` if the model, optimizers or strategy do not fit a state.

        Before its first step the set-up is not ``complete``, so dtypes, optimizers and parameters
        that the state lacks are not compared.
        """
        own_setup = self._progress.steppers[number].describe()
        if (
            mismatch := find_mismatch(own_setup, received["setups"][number], complete=complete)
        ) is None:
            return
        name, mine, theirs = mismatch
        # The state is from a checkpoint, or else from a peer; the advice differs.
        if self._checkpointer is not None and self._checkpointer.resumes_from is not None:
            raise ContractError(
                f"the program has {name} {mine}, but {self._checkpointer.resumes_from} has {name} "
                f"{theirs}; create the same model and optimizer, or pass --restart (resume=False)"
            )
        raise ContractError(
            f"rank {self._comm.rank} cannot join with {name} {mine}, since the others have "
            f"{name} {theirs}; use the same model and strategy on all ranks"
        )

    def _check_setups(self, received: RunState) -> None:
        for number in [*self._progress.steppers]:
            if number in received["setups"]:
                self._check_setup(number, received, complete=True)

    def _check_options(self, received: RunState) -> None:
        if self._checkpointer is not None and received.get("is_exact"):
            self._checkpointer.check_options(received)

    def _check_outer_loop(self, received: RunState) -> None:
        """Check that a replay from step 0 has not gone further in the epochs than the run.

        It does if the program has resumed its epoch from a checkpoint of its own, but not the
        optimizer with its step count. The epochs between would then never be trained.

        Raises:
            ContractError: The state is this rank's own, and the resume is not forced. Otherwise
                the epoch may differ for a good reason, such as a new batch size, so it only warns.
        """
        if not self._progress.has_taken_every_step:
            return
        theirs = received.get("outer_loop", {})  # checkpoints of version 0.4 have none
        # The variables of the program's loop around the steps, such as its epoch.
        for name, value in read_outer_loop().items():
            if value <= theirs.get(name, value):
                continue
            variable = name.rpartition(":")[2]
            text = (
                f"after {self._progress.total} steps the program has {variable}={value}, but the "
                f"run had {variable}={theirs[name]}, so a part of the training would be skipped. "
                "If the program resumes from a checkpoint of its own, save and load the "
                "optimizer's state_dict too, or move that checkpoint away"
            )
            is_own = self.phase is Phase.RESTORING and received["rank"] == self._progress.rank
            if is_own and self._checkpointer is not None and not self._checkpointer.is_forced:
                raise ContractError(f"{text}; --resume (resume='force') continues as it is")
            logger.warning("rank %d: %s", self._progress.rank, text)

    def _apply_state(self, received: RunState) -> None:
        """Replace the state of all steppers and registered objects, and end the dry steps."""
        progress = self._progress
        self._check_setups(received)
        self._check_options(received)
        self._check_outer_loop(received)
        # A stepper drives one instance of a strategy. In a dry step it has no effect.
        saved = received["steppers"]
        steppers = {n: stepper for n, stepper in sorted(progress.steppers.items()) if n in saved}
        with torch.no_grad():
            for number, stepper in steppers.items():
                stepper.restore(saved[number])
            progress.find_model_copies()
            lost = [*progress.registry.restore(received["objects"] or {}), *progress.registry.lost]
        if lost:
            warnings.warn(
                f"rank {progress.rank} continues without the run's value of "
                f"{', '.join(name.rpartition(':')[2] for name in lost)}; on every rank, "
                f"{progress.registry.advice}",
                RuntimeWarning,
                stacklevel=1,
            )
        progress.positions.update(received["positions"])
        was_restoring = self.phase is Phase.RESTORING
        self._has_skipped_ahead = False
        self._enter(Phase.TRAINING)
        # For the rest of this iteration, the program's variables, such as the loss, are those of a
        # dry step. That matters only if other ranks have real ones, so not when all resume.
        self._training.holds_dry_values = not was_restoring
        # Only a run that tolerates failures has survivors, which track the live ranks.
        if self._ops.survivors is not None:
            # Neighbor operations are numbered by step, and dry steps have not counted. When all
            # resume, all add the same; a rank that rejoins has got its numbers on admission.
            if was_restoring:
                self._ops.advance(progress.total)
            self._ops.resume()
        # A checkpoint has the strategy's exact state. Resuming it is collective, so it comes only
        # now that the rank communicates again.
        for number, stepper in steppers.items() if received.get("is_exact") else ():
            stepper.resume(saved[number])
        # "after" begins with the number of the stepper after whose step the state was taken.
        self._restore_rng(received["after"][0], received.get("rng"))
        if self._checkpointer is not None:
            self._checkpointer.continue_from(progress.total, received.get("rng"))
        if was_restoring and progress.leads_site:
            logger.warning("the run has caught up, and continues after step %d", progress.total)

    def _restore_rng(self, number: int, rng: dict[str, Any] | None) -> None:
        """Restore the generators saved in ``rng``, if any, including those that were registered."""
        if rng is not None:
            progress = self._progress
            restore_rng(self._comm, progress.steppers[number].device, rng)
            # Load no objects, and keep no states for generators that are registered later.
            progress.registry.load(None, rng["registered"], skipped=(), has_stepped=lambda: True)

    # -- skipping dry steps ----------------------------------------------------------------------

    def skip_to_framework(self, loop: int) -> Any:
        """Skip the dry steps by means of a framework's own resume logic, if that is possible.

        Return the peer's counters, from which the framework's loop with the number ``loop`` must
        continue. Return ``None`` if the peer is not in that loop, or if a second stepper is behind
        too, which the counters do not cover.
        """
        positions = self._progress.positions
        if (received := self._received) is None or received["progress"] is None:
            return None
        # The state was taken after step ``position`` of the stepper (the driver of one strategy
        # instance) ``number``. A dry step replays the loop without effect.
        number, position = received["after"]
        peer_loop, counters = received["progress"]
        ahead = {
            n for n, reached in received["positions"].items() if reached != positions.get(n, 0)
        }
        if peer_loop != loop or counters is None or not ahead <= {number}:
            return None
        # One dry step remains, at whose end the state is applied.
        positions[number] = position - 1
        self._has_skipped_ahead = True
        self._restore_models()
        return counters

    def skip_to_peer(self, step: int, *, may_return: bool) -> int:
        """Return the next step of ``comm.steps``: ``step``, or the peer's if its state has come.

        The state's "mark" describes the start of the peer's iteration. Skipping there also restores
        the step counts, loaders and random streams. ``may_return`` allows a jump to an earlier
        step, at the start of the loop.
        """
        progress = self._progress
        received = self._received
        if received is None or received["mark"] is None:
            return step
        mark = IterationStart(*received["mark"])
        # The peer is in another ``comm.steps`` loop, or at a step that this rank has passed.
        if mark.loop != progress.iterations.loop or (mark.step < step and not may_return):
            return step
        # Skip only once.
        received["mark"] = None
        self._has_skipped_ahead = True
        progress.positions.update(mark.positions)
        if received["objects"] is not None:  # a registered iterator yields the right batch at once
            progress.registry.restore(copy.deepcopy(received["objects"]))
        progress.iterations.move_to(mark, is_own=received["rank"] == progress.rank)
        self._restore_models()
        return mark.step

    def _restore_models(self) -> None:
        """Let the last dry iteration compute with the run's model; a joiner has done so already."""
        for number in [*self._progress.steppers] if self.phase is Phase.RESTORING else ():
            self.restore_model(number)
