"""A study in a task of ``mpiexec``, ``srun`` or torchrun.

If its runs join the tasks' MPI job, the tasks share it: they make the same runs in the same order,
and only rank 0 uses the directory and claims the runs. Otherwise each task works like a separate
process, and MPI is not initialized.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, final

from dectool._runtime._launcher_tasks import count_tasks
from dectool._runtime._pool import TIMEOUT
from dectool._studies._run_locks import Claims, Slot, create_slots, would_join
from dectool._studies._storage import (
    DOUBT,
    MPI_SIZE,
    Reader,
    name_run,
    run_job,
    save,
    start_job,
)
from dectool.backends._jobs._mpi_runs import watch_runs
from dectool.communicator import Settings

if TYPE_CHECKING:
    from dectool._studies._execution import Execution
    from dectool._studies._trial import Outcome, Stored, Trial
    from dectool.comparison import Run


class _Abandoned(BaseException):
    """Leaves a run before it joins the job, past any ``except Exception`` of the experiment."""


class _NeedsJobError(Exception):
    """A run would join the job, so the study is not the task's own."""


class _Plan(NamedTuple):
    """What rank 0 tells the tasks of a shared study.

    Attributes:
        directories: That of each run.
        stored: What each of them has.
        claimed: The first missing run, unless another job makes it.
    """

    directories: list[str]
    stored: list[Stored]
    claimed: int | None


def _has_joined(stored: Stored) -> bool:
    """Return whether a stored run has used the tasks of a launcher such as this task's."""
    return isinstance(stored, Mapping) and MPI_SIZE in stored and would_join(stored[MPI_SIZE])


def _run_without_job(job: Callable[[Path | None], Outcome], place: Path | None) -> Outcome:
    def abandon(settings: Settings) -> None:
        if would_join(settings.size):
            raise _Abandoned

    try:
        with watch_runs(abandon):
            return job(place)
    except _Abandoned:
        raise _NeedsJobError from None


@final
class TaskStudy:
    """Runs one batch of trials in a task, alone or with the other tasks.

    Args:
        execution: Where and how the study runs.
        trials: What to run.
        failed: As for :meth:`Execution.run`.
    """

    def __init__(
        self,
        execution: Execution,
        trials: Sequence[Trial],
        failed: Callable[[Run, Exception], Run] | None,
    ) -> None:
        self._execution = execution
        self._trials = trials
        self._failed = failed
        self._places = execution.find_places(trials)
        self._lock = ExitStack()
        self._made: dict[int, Outcome] = {}  # by this task, before the study is shared
        self._plan: _Plan | None = None
        self._slots: list[Slot | None] = [None] * len(trials)  # only rank 0 fills them
        self._claims = Claims()
        self._tried: set[int] = set()  # the runs that rank 0 has tried to claim
        self._early: dict[int, Outcome | Exception] = {}  # the run in which it became shared
        self._is_first = False
        self._is_doubted = False

    def run(self, run_batch: Callable[..., list[Run]]) -> list[Run]:
        """Return the runs, given :meth:`Execution.run_batch` with its callbacks bound."""
        execution = self._execution
        with self._lock, closing(self._claims):
            if execution.joins_job is None and self._is_own():
                # A worker that imports mpi4py again, as the script has, would abort in MPI_Init.
                if execution.processes is None and "mpi4py.MPI" in sys.modules:
                    execution = replace(execution, processes=1)
                own = [t._replace(job=partial(_run_without_job, t.job)) for t in self._trials]
                stored = execution.find_stored(self._trials, self._places)
                with suppress(_NeedsJobError):
                    runs = run_batch(execution, own, self._places, stored, self._made)
                    # Another job may have stored the MPI run in which the other tasks wait.
                    if not any(map(_has_joined, [*stored, *self._made.values()])):
                        return runs
            names, stored, _ = self._plan or self._share(TIMEOUT, {})
            trials = [
                trial._replace(
                    run=replace(trial.run, directory=names[k]), job=partial(self._get_outcome, k)
                )
                for k, trial in enumerate(self._trials)
            ]
            return run_batch(replace(execution, processes=1), trials, [None] * len(trials), stored)

    def _is_own(self) -> bool:
        """Return whether the study seems not to join the job, and lock its directory if so.

        It makes runs until one succeeds, without a claim: all tasks must begin the same run.
        """
        missing = []
        has_joined = False
        reader = Reader()
        for number, place in enumerate(self._places):
            stored: Stored = None
            with suppress(OSError):  # only rank 0 of a shared study needs to see the directory
                stored = reader.load(place, self._trials[number]) if place else None
            if not isinstance(stored, Mapping):
                missing.append(number)
            has_joined = has_joined or _has_joined(stored)
        for number in [] if count_tasks() == 1 else missing:
            try:
                result = self._attempt(number, self._places[number])
            except _Abandoned as abandoned:
                if abandoned.args:
                    raise abandoned.args[0] from None
                return False
            if self._plan is not None:
                self._early[number] = result
                return False
            if isinstance(result, Exception):
                assert self._failed is not None
                self._failed(self._trials[number].run, result)  # it raises what ends the study
                continue
            self._made[number] = result
            if not has_joined:
                break
        if missing and not has_joined:
            self._lock.enter_context(self._execution.lock())
        return not has_joined

    def _share(self, timeout: float, env: Mapping[str, str]) -> _Plan:
        """Have rank 0 lock the directory, and say which runs are finished; collective."""
        from dectool.backends.mpi.job._launch import enter_job
        from dectool.backends.mpi.job._tasks import call_on_first

        self._lock.close()
        enter_job(timeout, env)
        self._plan = call_on_first(f"starts {len(self._trials)} runs of a study", self._make_plan)
        return self._plan

    def _make_plan(self) -> _Plan:
        self._is_first = True
        self._lock.enter_context(self._execution.lock())
        # Measuring a model, for a run of an earlier version, would need the other tasks.
        trials = [trial._replace(measure_model=lambda _: {}) for trial in self._trials]
        stored = replace(self._execution, joins_job=False).find_stored(trials, self._places)
        self._slots = create_slots(trials, self._places)
        for number, outcome in self._made.items():
            if not isinstance(stored[number], Mapping) and self._store(number, outcome):
                stored[number] = outcome
        pairs = zip(trials, self._places, strict=True)
        directories = [name_run(trial.run, place).directory for trial, place in pairs]
        first = next((k for k, found in enumerate(stored) if not isinstance(found, Mapping)), None)
        is_claimed = first is not None and self._claim(first) is None
        self._tried.clear()
        return _Plan(directories, stored, first if is_claimed else None)

    def _claim(self, number: int) -> Outcome | None:
        """Claim a run on rank 0; see :meth:`Claims.take`."""
        slot = self._slots[number]
        if slot is None or not self._execution.shares_runs:
            return None
        is_first_pass = number not in self._tried
        self._tried.add(number)
        return self._claims.take(slot, only_new=is_first_pass)

    def _store(self, number: int, outcome: Outcome) -> bool:
        """Store an outcome on rank 0, and return whether it is free of doubt."""
        self._is_doubted |= DOUBT in outcome
        if not self._is_doubted and (slot := self._slots[number]):
            if self._execution.shares_runs:
                slot.store(outcome)
            else:
                save(slot.place, outcome)
        return not self._is_doubted

    def _get_outcome(self, number: int, _: Path | None) -> Outcome:
        """Return the outcome of a run of the shared study, or raise its exception; collective."""
        from dectool.backends.mpi.job._tasks import call_on_first

        assert self._plan is not None
        with closing(self._claims):
            result = self._early.pop(number, None)
            if number != self._plan.claimed:
                step = f"starts run {number} of a study"
                result = call_on_first(step, partial(self._claim, number))
            if result is None:
                result = self._attempt(number, self._places[number] if self._is_first else None)
        if isinstance(result, Exception):
            raise result
        return result

    def _attempt(self, number: int, place: Path | None) -> Outcome | Exception:
        """Make a run; if the study is or becomes shared, all tasks return the same.

        The tasks meet whenever the run joins the job, and at its end. So an exception on one task
        ends the run on all, and no task pairs this run with another task's next one.

        Raises:
            _Abandoned: The study has become shared, and continues with another run; or that has
                failed, with the exception as the argument.
        """
        from dectool.backends.mpi.job._tasks import settle

        errors: list[Exception] = []

        def meet(settings: Settings) -> None:
            if not would_join(settings.size):
                return
            if self._plan is None:
                try:
                    plan = self._share(settings.timeout, settings.env)
                except Exception as error:
                    raise _Abandoned(error) from None
                if number != plan.claimed:
                    raise _Abandoned
            try:
                settle(f"uses MPI in run {number} of a study")
            except Exception as error:
                errors.append(error)
                raise _Abandoned from None

        start = run_job if self._execution.shares_runs else start_job
        result: Outcome | Exception
        try:
            with watch_runs(meet):
                result = start(self._trials[number].job, place)
        except _Abandoned:
            if not errors:
                raise
            return errors[0]
        except Exception as error:
            result = error
        if self._plan is not None:
            try:
                result = settle(f"has ended run {number} of a study", result)
            except Exception as error:
                return error
            assert not isinstance(result, Exception)
            self._store(number, result)
        return result
