"""Keeps the checkpoint of an elastic run, and stops a rank that a signal has asked to.

Invariant: a checkpoint describes the end of a step. It is captured there, or when the program ends,
if the weights are then still those of its last step. An error in saving never ends training.
"""

from __future__ import annotations

import errno
import os
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, cast, final

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from dectool._io._lookup import exists
from dectool._io._run_directory import UNSAVED
from dectool._utils._processes import flush_files
from dectool._utils._text import listing
from dectool._utils._types import T
from dectool.communicator import Communicator, _stop
from dectool.communicator.operations._restart_interface import Site, Training
from dectool.optim._checkpoint import _elastic_run, _storage
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._checkpoint._elastic_run import Part, Reason
from dectool.optim._checkpoint._generators import capture_rng
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._recovery._identity import RunIdentity, RunSession
from dectool.optim._recovery._newest_state import Start, StartFinder
from dectool.optim._recovery._progress import Progress
from dectool.optim._recovery._run_state import RunState, logger


@final
class Checkpointer:
    """The checkpoints of one rank.

    Args:
        comm: The ranks that train.
        progress: What this rank trains.
        workers: The workers, if the ranks hold shards.
        averages: Whether a rank without a file of its own resumes from the mean of the models.

    Attributes:
        session: The run, once it is known and unless it keeps no checkpoints.
        resumes_from: Where the state of the dry steps has come from, if from a checkpoint.
    """

    def __init__(
        self,
        comm: Communicator,
        progress: Progress,
        workers: WorkerGroups | None,
        *,
        averages: bool,
    ) -> None:
        """Set up a rank's periodic and final checkpoints, from which an elastic run resumes.

        A position is a count of optimizer steps. A site is a group of ranks that were started
        together, and share a checkpoint directory.
        """
        self._comm = comm
        self._world = comm if workers is None else workers.world  # all ranks, also under FSDP
        self._site = site = cast(Site, comm._operations.site)
        self._progress = progress
        self._workers = workers
        self._averages = averages  # whether a rank without a file resumes from the mean model
        self._identity = RunIdentity(site, progress.rank, site.size, comm._clock.seed)
        # None until the run is known, or if it keeps no checkpoints.
        self.session: RunSession | None = None
        self.resumes_from: str | None = None  # the checkpoint that is being resumed
        # Where the program was at the end of the last step, or None if that cannot be saved.
        self._place: RunState | None = None
        self._is_mid_iteration = False  # whether another optimizer has yet to step
        # Position and RNG states after the last two steps that could be saved.
        self._rng_states: deque[tuple[int, dict[str, Any]]] = deque(maxlen=2)
        self._due_at = time.monotonic() + site.options.every  # of the next periodic save
        self._handled_position = 0  # the last at which a save was due, or the run resumed
        self._written: Part | None = None  # describes this rank's last file
        self._writing: threading.Event | None = None  # set when the background write is done
        self._has_changed_options = False  # whether a forced resume has changed any
        self._training = cast(Training, comm._operations.training)
        self._has_stopped = False  # whether it has saved and left after a signal
        self._forward_hook: RemovableHandle | None = None  # then ends the program

    # -- the start -------------------------------------------------------------------------------

    def find_start(self, loaded_step: int) -> Start:
        """Decide which run this is, and return its newest state; collective.

        Args:
            loaded_step: The step of the checkpoint that the program has loaded itself.
        """

        def find(members: Communicator, ranks: Sequence[int]) -> tuple[RunSession | None, Start]:
            """Agree on the run among the live ranks; return its session and where it starts."""
            in_world = self._world._list_world_ranks()
            group = LiveRanks(members, [in_world[rank] for rank in ranks])
            # A session is one launch of a run; it is None if the run can keep no checkpoints.
            founding = self._identity.found(group, loaded_step)
            shard = None if self._workers is None else self._workers.shard
            finder = StartFinder(
                group,
                self._site,
                self._site.size,
                shard,
                averages=self._averages,
                warn=self._identity.warn,
            )
            start = finder.find(founding)
            return founding.session and founding.session._replace(first_step=start.step), start

        # In a group of its own, since ranks may have begun different numbers of gradient buckets.
        self.session, start = self._world.subgroup("resume")._among_survivors("training", find)
        if self.session is not None:
            # Checkpoints beyond the start would otherwise win at the next resume.
            self._identity.retire_later_steps(self.session)
        self.resumes_from = start.source
        self._handled_position = start.step
        self._site.pass_step(0)  # the set-up is no part of the first step's duration
        return cast(Start, start)

    def join(self, session: Sequence[Any] | None) -> None:
        """Keep the checkpoints of the session that a peer has described."""
        if session is not None:
            self._identity.join(RunSession(*session))
            self.session = RunSession(*session)

    @property
    def is_forced(self) -> bool:
        """Whether the user has asked to resume whatever differs from the checkpoint."""
        return self._identity.mode == "force"

    def check_options(self, state: RunState) -> None:
        """Raise an ``ArgumentError`` if a state was begun with other options, unless forced.

        If the user has forced the resume, it logs the differences once, and notes them so that the
        next checkpoint is written at once.
        """
        differences = [
            text
            for number, stepper in self._progress.steppers.items()
            if number in state["steppers"]
            for text in stepper.list_differences(state["steppers"][number])
        ]
        if differences and not self.is_forced:
            step = sum(state["positions"].values())
            raise self._site.directory.ask(step, f"with {listing(differences, most=4)}")
        if differences and not self._has_changed_options and self._progress.leads_site:
            logger.warning("the run had %s; it continues with the new", listing(differences))
        self._has_changed_options |= bool(differences)

    def continue_from(self, position: int, rng: dict[str, Any] | None) -> None:
        """Reset the checkpoint schedule once this rank has the run's state of step ``position``.

        ``rng`` has the states of its random generators, if they came from its own checkpoint.
        """
        self.resumes_from = None
        self._handled_position = position
        self._site.pass_step(position)  # tells the site of the step, without stopping at it
        self._rng_states.clear()
        if rng is not None:
            self._rng_states.append((position, rng))
        # If options have changed, save at once. Otherwise an automatic restart would find the old
        # options in the checkpoint, and ask about them again.
        delay = 0.0 if self._has_changed_options else self._site.options.every
        self._due_at = time.monotonic() + delay

    # -- steps -----------------------------------------------------------------------------------

    def note_step_end(self, number: int) -> None:
        """Record the program's position and RNG states after a step of the stepper ``number``.

        A save may come later, at exit, when both have moved on. ``_place`` stays ``None`` if a
        resumed run could not get back to this point, such as between the steps of two optimizers;
        then nothing is saved.
        """
        progress = self._progress
        self._place = None
        self._is_mid_iteration = progress.is_mid_iteration(number)
        if self.session is not None and progress.can_capture and not self._is_mid_iteration:
            self._place = progress.describe(number)
            rng = capture_rng(self._comm, progress.steppers[number].device)
            self._rng_states.append((progress.total, rng))
            for stepper in progress.steppers.values():
                stepper.note_step_end()
            # Copies of the model, such as an EMA, are found among the program's variables. Those
            # are gone at exit, so search now, but only at steps 1, 2, 4, 8, ... to bound the cost.
            if progress.total.bit_count() == 1:
                progress.find_model_copies()

    def save_or_stop(self, *, is_paused: bool) -> None:
        """At the end of a step, stop if a signal has asked for it, or save if that is due.

        Ranks must save the same step. So one whose interval has passed only proposes a save, and
        all save once they reach the agreed step. A rank that ``is_paused``, waiting for missing
        ranks, reaches no later step, and saves at once.

        Raises:
            StopRequested: It has saved after a signal, and the others do not stop with it.
        """
        # The site, the ranks that were started together, negotiates the steps to stop and to save
        # at with the other sites. A position is a count of optimizer steps.
        site = self._site
        position = self._progress.total
        # Between the steps of two optimizers, the rank can neither stop nor save.
        if self._is_mid_iteration:
            site.pass_step(position)
            return
        if site.should_stop(position, is_paused=is_paused):
            self._stop(is_paused=is_paused)
            return
        # A resumed run could not get back to this step, or the run keeps no checkpoints.
        if self._place is None:
            return
        is_busy = self._writing is not None and not self._writing.is_set()
        # The agreed step has been reached, and not yet been dealt with.
        is_agreed = self._handled_position < site.save_at <= position
        is_due = time.monotonic() >= self._due_at and not is_busy
        if is_agreed or (is_paused and is_due and self._handled_position < position):
            self._handled_position = position
            self._due_at = time.monotonic() + site.options.every
            if not is_busy:  # a slow disk must not hold up the other sites
                self._start(self._prepare_save("interval"))
        elif is_due:
            site.propose_save()

    def end_uncounted_step(self) -> None:
        """Stop if asked to, after an update without an optimizer; a replay cannot reach one."""
        self._place = None
        if self._site.is_stop_requested:
            self._unwind()

    def stop_dry_rank_if_requested(self) -> None:
        """Raise ``StopRequested`` after a dry step, if a signal has asked for it.

        A dry step only replays the loop after a restart, so there is nothing to save.
        """
        site = self._site
        # If collectives survive a missing rank, this one stops without agreeing on a step.
        is_alone = self._comm._operations.survives
        if is_alone and not site.is_stop_requested:
            return
        if site.should_stop(self._progress.total, is_paused=is_alone):
            site.detach()
            self._unwind()

    def _stop(self, *, is_paused: bool) -> None:
        """Save this step and leave the run, after a signal; then end the program.

        ``StopRequested`` is raised at once if the rank ``is_paused``, or if others continue without
        it. Otherwise the program finishes its iteration, and a hook raises at the next training
        forward pass.
        """
        # ``_place`` is the program's position after the last step, or None if a resumed run could
        # not get back there.
        if self._place is None and self.session is not None:
            logger.warning("rank %d cannot save a step inside join()", self._progress.rank)
        flush_files()  # the deadline may come during the save
        self._start(self._prepare_save("stop"))
        # The file is written in the background, while this waits for the ranks that stop too.
        self._site.detach()
        self._wait()
        self._place = None  # the program may change anything from here on
        self._has_stopped = True
        if is_paused or self._training.has_left:  # what it would log alone is not the run's
            self._unwind()
        # Let the rest of the iteration log this step, since a resumed run does not log it again.
        # The hook must act only in this process and thread: data loaders may call modules too.
        program = os.getpid(), threading.current_thread()

        def before_forward(module: torch.nn.Module, inputs: object) -> None:
            trains = module.training and torch.is_grad_enabled()
            if trains and (os.getpid(), threading.current_thread()) == program:
                self._unwind()

        self._forward_hook = register_module_forward_pre_hook(before_forward)

    def unwind_if_stopped(self) -> None:
        """Raise ``StopRequested`` if the rank has taken its last step, as the next one begins."""
        if self._has_stopped:
            self._unwind()

    def _unwind(self) -> NoReturn:
        """Raise ``StopRequested`` to end the program after a signal, and note that it is ending."""
        if self._forward_hook is not None:
            self._forward_hook.remove()
        self._training.is_unwinding = True
        raise _stop.begin_unwinding()

    def close(self, *, finished: bool, can_save: bool, is_cut_short: bool) -> None:
        """Save the last step if that is of use, and mark a run that has finished.

        Args:
            finished: Whether the members have ended together.
            can_save: Whether the program has ended between two real steps.
            is_cut_short: Whether it has left ``comm.steps`` early, as at a time limit of its own.
        """
        # A site is the ranks that were started together and share a directory. The record is the
        # file that identifies the run there. Without one, the run keeps no checkpoints.
        site = self._site
        record = self._identity.record
        self._wait()
        if self._forward_hook is not None:
            self._forward_hook.remove()
        if self.session is None or record is None:
            return
        # Its command ends with the signal's status, so a scheduler repeats it, to no loss.
        finished = finished and not site.is_stop_requested
        # A short run that nobody has asked to continue leaves nothing behind.
        needs_last_step = not finished or is_cut_short or self._identity.mode == "force"
        # Keep it also if the run has a name, was resumed, or has saved before.
        is_kept = needs_last_step or site.options.name or self.session.first_step or site.save_at
        if is_kept and can_save and (write := self._prepare_save("exit", warns=needs_last_step)):
            write()  # in this thread, since an exit handler may start no other
        # Nothing more is saved, so drop the references to the program's state.
        self._place = None
        for stepper in [*self._progress.steppers.values()]:
            stepper.release()
        # The directory can go only if this site has all ranks.
        if finished and not is_kept and len(site.ranks) >= self._site.size:
            site.directory.remove_if_unused()
        elif finished:  # also without a checkpoint, so that another site's is known to be obsolete
            with suppress(OSError):
                site.directory.write_record(record._replace(finished=True))

    # -- saving ----------------------------------------------------------------------------------

    def _prepare_save(self, reason: Reason, *, warns: bool = True) -> Callable[[], None] | None:
        """Copy the last step's state to host memory, and return a function that writes it.

        Return ``None`` if there is nothing to save or the copy fails. A failure must not end
        training, so it is only logged, if ``warns``.
        """
        # The program's position at the end of the last step, with each optimizer's step count.
        run_state = self._place
        if run_state is None or self.session is None or not self._progress.steppers:
            return None
        step = sum(run_state["positions"].values())
        # The token is part of the directory's name. A stranded rank has ended its step alone, so it
        # takes a new one: its file must not be mixed with those of the others.
        token = secrets.token_hex(4) if self._site.is_stranded else self.session.token
        # The ranks whose files complete the checkpoint. At a stop or exit, others may not save.
        members = self._site.members if reason == "interval" else self._list_own_worker()
        self._wait()
        # This step is on disk already, so only the reason in its description is updated.
        if (written := self._written) is not None and written.step == step:
            part = written._replace(reason=reason)
            return None if self._site.is_stranded else lambda: self._write(token, None, part)
        try:
            tree, strategy = self._capture(run_state, is_late=reason == "exit")
            flat = _storage.copy_to_host(_storage.flatten(tree, lenient=True))
            self._comm._operations.synchronize_devices()  # it raises if a transfer has failed
        except Exception as error:
            if warns:  # a program that is done may well load its best weights
                logger.warning("rank %d %s %d: %s", self._progress.rank, UNSAVED, step, error)
            return None
        shard = None if self._workers is None else self._workers.shard
        part = Part(self._progress.rank, self._site.size, strategy, step, reason, members, shard)
        return lambda: self._write(token, flat, part)

    def _list_own_worker(self) -> list[int]:
        workers = self._workers
        return [self._progress.rank] if workers is None else workers.own._list_world_ranks()

    def _capture(self, run_state: RunState, *, is_late: bool) -> tuple[dict[str, Any], Any]:
        """Return the content of this rank's file, as ``optim.load`` reads it, and the strategy.

        ``run_state`` is the program's position at the end of the step. ``is_late`` means that the
        program has run on since, as at exit; a stepper then raises if its weights have changed.
        """
        # A stepper drives one instance of a strategy; its number is the same on all ranks.
        steppers = dict(sorted(self._progress.steppers.items()))
        saved = {number: stepper.save(is_late=is_late) for number, stepper in steppers.items()}
        entries = {number: stepper.state for number, stepper in saved.items()}
        state = self._progress.assemble(run_state, entries, whole=True)
        # As in optim.save, the first optimizer is at the top level, and the others have names.
        first, *others = [part for stepper in saved.values() for part in stepper.parts]
        # The RNG state of the step before is saved too: on a resume, the last replayed iteration
        # may draw the batch of the first real one.
        *earlier, (_, rng) = self._rng_states
        state["earlier_rng"] = earlier[0] if earlier else None
        tree = {
            **first,
            "optimizers": {f"optimizer{k}": part for k, part in enumerate(others, 2)},
            "others": {"step": sum(run_state["positions"].values())},
            "registered": state.pop("objects"),
            "rng": rng,
            "run": state,
        }
        return tree, next(iter(saved.values())).strategy

    def _write(self, token: str, flat: _storage.Flat | None, part: Part) -> None:
        """Write this rank's file, list it in the step's manifest, and delete old checkpoints.

        ``flat`` is ``None`` if the file exists already, and only its description ``part`` has
        changed. ``token`` identifies the session in the directory's name. Disk errors are logged,
        not raised.
        """
        # A site is the ranks that were started together and share a directory. The record is the
        # file that identifies the run there.
        site = self._site
        directory = site.directory
        record = self._identity.record
        assert record is not None
        path = directory.name_step(part.step, token)
        try:
            self._retry_if_full(self._identity.restore_record, part.step)
            if flat is not None:
                # Equal tensors can be stored once only if the site has more than one worker.
                shards = 1 if part.shard is None else part.shard.total
                may_share = len(site.ranks) > shards
                write = partial(_elastic_run.write_part, path, flat, part, may_share=may_share)
                part = self._retry_if_full(write, part.step)
            manifest = self._retry_if_full(
                partial(_elastic_run.publish_part, path, part), part.step
            )
        except OSError as error:
            with suppress(OSError):
                is_replaced = any(saved.step > part.step for saved in directory.list_steps())
                if is_replaced and not exists(path):  # a faster rank has deleted it
                    return
            logger.error("rank %d %s %d: %s", part.rank, UNSAVED, part.step, error)
            return
        self._written = part
        try:
            _elastic_run.prune(directory, site.ranks)
        except OSError as error:
            logger.warning("old checkpoints remain until the next save: %s", error)
        # The checkpoint has a whole model, so sites that restart without it should know of it.
        if manifest.saved_ranks:
            site.announce_checkpoint(record.id, part.step)

    def _retry_if_full(self, write: Callable[[], T], step: int) -> T:
        """Call ``write``; on a full disk, delete the spare checkpoint and call it once more."""
        try:
            return write()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
        _elastic_run.prune(self._site.directory, self._site.ranks, room_for=step)
        return write()

    def _start(self, write: Callable[[], None] | None) -> None:
        """Run ``write``, if there is one, in a background thread, for which :meth:`_wait` waits."""
        if write is None:
            return
        self._writing = done = threading.Event()

        def run() -> None:
            try:
                write()
            finally:
                done.set()

        threading.Thread(target=run, name="dectool checkpoint", daemon=True).start()

    def _wait(self) -> None:
        if self._writing is not None:
            self._writing.wait()
