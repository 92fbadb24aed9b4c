"""Where and how the trials of a study run: here, on workers, on an executor or in an MPI job."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from dectool._display._users_traceback import UsersTraceback
from dectool._runtime._arguments import check_timeout, checked_variables
from dectool._runtime._pool import TIMEOUT
from dectool._studies._batch import Batch
from dectool._studies._dispatch import Dispatcher
from dectool._studies._earlier_runs import EarlierRuns
from dectool._studies._given_results import hash_given_results
from dectool._studies._launcher_tasks import TaskStudy
from dectool._studies._progress import StudyProgress
from dectool._studies._run_locks import Slot, run_share, would_join
from dectool._studies._storage import Reader, find_place, lock_directory
from dectool._studies._trial import Outcome, Stored, Trial
from dectool._studies._versions import TOO_OLD
from dectool._utils._cores import simulation_cores
from dectool._utils._grouping import group_by
from dectool._utils._types import T
from dectool._utils._warnings import warn
from dectool.backends._jobs._worker_messages import Job
from dectool.backends._jobs._workers import Results, WorkerPool
from dectool.comparison._run import Run
from dectool.errors import ArgumentError


@dataclass(frozen=True)
class Execution:
    """Where and how a study runs; see :func:`dectool.compare` for the attributes.

    ``joins_job`` is whether its runs use the tasks of a launcher; ``None`` if only they can tell.
    ``shares_runs`` is whether other processes may make its runs too, which then write no files.
    ``follows_caches`` is whether its jobs handle the user's cached functions themselves.
    ``name`` is the label of its progress bar.
    """

    processes: int | None = None
    executor: Any = None
    progress: bool | None = None
    directory: str | os.PathLike[str] | None = None
    joins_job: bool | None = False
    shares_runs: bool = False
    follows_caches: bool = False
    name: str = "compare"
    _shared: StudyProgress | None = field(default=None, repr=False, compare=False)
    _models: dict[str, Outcome] = field(default_factory=dict, repr=False, compare=False)
    _said: set[str] = field(default_factory=set, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Check the number of processes."""
        processes = self.processes
        if processes is not None and (type(processes) is not int or processes < 1):
            raise ArgumentError(f"processes={processes!r} must be an integer, at least 1")
        if processes is not None and self.executor is not None:
            raise ArgumentError(
                f"processes={processes} and executor are mutually exclusive; the executor sets the "
                "number of workers, so omit processes"
            )

    @contextmanager
    def show_progress(self) -> Iterator[Execution]:
        """Yield an execution whose calls of :meth:`run` share one progress bar."""
        if self._shared is not None:
            yield self
            return
        with closing(StudyProgress(self.progress, name=self.name)) as progress:
            yield replace(self, _shared=progress)

    def expect(self, count: int) -> None:
        """Set the number of runs that the shared bar expects in all, finished ones included."""
        if self._shared is not None:
            self._shared.expect(count)

    def run(
        self,
        trials: Sequence[Trial],
        finish: Callable[[Run, Outcome], Run],
        parts: Mapping[str, Any],
        failed: Callable[[Run, Exception], Run] | None = None,
        workers: WorkerPool | None = None,
    ) -> list[Run]:
        """Return the runs of some trials, in their order.

        Args:
            trials: What to run.
            finish: Completes a run with its outcome, which may be a stored one, as soon as it ends.
            parts: What the jobs consist of, by the name of its argument, for error messages.
            failed: Completes a run whose job has raised an exception; default: raise it.
            workers: The processes to use, if any are needed; default: new ones.
        """
        run_batch = partial(
            Execution.run_batch, finish=finish, parts=parts, failed=failed, workers=workers
        )
        is_hashed = self.directory is not None and not self.follows_caches
        with hash_given_results(trials, [*parts.values()] if is_hashed else []) as trials:
            if self.joins_job is not False and self.executor is None and would_join():
                return TaskStudy(self, trials, failed).run(run_batch)
            with self.lock():
                places = self.find_places(trials)
                return run_batch(self, trials, places, self.find_stored(trials, places))

    def join_job(self, sizes: Iterable[int], options: Mapping[str, Any]) -> Execution:
        """Return the execution for runs of some sizes, with arguments of :func:`dectool.run`.

        If they would use the tasks of a launcher, this starts MPI, and is collective.
        """
        is_local = self.executor is None and not options.get("hosts")
        if not (options["backend"] == "mpi" and is_local and any(map(would_join, sizes))):
            return self
        from dectool.backends.mpi.job._launch import enter_job

        timeout = check_timeout("timeout", options.get("timeout", TIMEOUT))
        enter_job(timeout, checked_variables(options.get("env")))
        return replace(self, joins_job=True, processes=1)

    def decide(self, function: Callable[[], T]) -> T:
        """Return the value of a function; if tasks share the study, only rank 0 calls it."""
        if not self.joins_job:
            return function()
        from dectool.backends.mpi.job._tasks import call_on_first

        return call_on_first("plans a study", function)

    def lock(self) -> AbstractContextManager[object]:
        """Return a context that locks the directory, if there is one."""
        if self._root is None:
            return nullcontext()
        return lock_directory(self._root, is_shared=self.shares_runs)

    @property
    def _root(self) -> Path | None:
        return None if self.directory is None else Path(self.directory).absolute() / "runs"

    def find_places(self, trials: Sequence[Trial]) -> list[Path | None]:
        """Return the directory of each trial, if runs are stored."""
        find = partial(find_place, known={})
        return [self._root and find(self._root, trial) for trial in trials]

    def find_stored(self, trials: Sequence[Trial], places: Sequence[Path | None]) -> list[Stored]:
        """Return what the directory has of each trial."""
        reader, earlier = Reader(), EarlierRuns(self, self._models)
        pairs = zip(trials, places, strict=True)
        return [reader.find(place, trial, earlier) if place else None for trial, place in pairs]

    def run_batch(
        self,
        trials: Sequence[Trial],
        places: Sequence[Path | None],
        found: Sequence[Stored],
        made: dict[int, Outcome] | None = None,
        *,
        finish: Callable[[Run, Outcome], Run],
        parts: Mapping[str, Any],
        failed: Callable[[Run, Exception], Run] | None,
        workers: WorkerPool | None,
    ) -> list[Run]:
        """Do the work of :meth:`run`, given the trials' directories and what those have.

        ``made`` has outcomes by number that only need to be stored; new ones are added to it.
        """
        if TOO_OLD in found and TOO_OLD not in self._said:  # a study may have many batches
            self._said.add(TOO_OLD)
            warn(TOO_OLD, always=True)
        with ExitStack() as stack:
            progress = self._shared
            if progress is None or self.progress is False:
                progress = stack.enter_context(
                    closing(StudyProgress(self.progress, name=self.name))
                )
            batch = Batch(trials, places, progress, finish, failed, made)
            batch.load(found)
            stack.enter_context(UsersTraceback())
            workers = workers or stack.enter_context(closing(WorkerPool("compare")))
            return batch.run(self, parts, workers)

    def count_workers(self, jobs: int) -> int:
        """Return how many of some jobs run at a time; an executor is taken to run one."""
        return 1 if self.executor is not None else min(self.processes or simulation_cores(), jobs)

    def run_groups(
        self,
        due: Sequence[tuple[Trial, Slot | None]],
        parts: Mapping[str, Any],
        workers: WorkerPool,
        *,
        is_first_pass: bool,
    ) -> Results:
        """Yield results that are stored already; each worker gets a share of every group."""
        groups = group_by(range(len(due)), lambda index: due[index][0].group)
        count = self.count_workers(len(due))
        shares = [
            {index: due[index] for index in share.tolist()}
            for indices in groups.values()
            for share in np.array_split(indices, min(count, len(indices)))
        ]
        jobs = [partial(run_share, share, is_first_pass) for share in shares]
        if count == 1:
            for job in jobs:
                with closing(job()) as outcomes:  # a traceback must not keep its claims
                    for index, outcome in outcomes:
                        yield index, partial(dict, outcome)
            return
        seen = set[int]()  # a worker that runs out of memory repeats its share
        with closing(self.run_jobs(jobs, parts, workers)) as results:
            for _, result in results:
                for index, outcome in result():
                    if index not in seen:
                        seen.add(index)
                        yield index, partial(dict, outcome)

    def run_jobs(
        self, jobs: Sequence[Job], parts: Mapping[str, Any], workers: WorkerPool
    ) -> Results:
        """Yield the index and the result of each job, as it ends."""
        count = self.count_workers(len(jobs))
        dispatcher = partial(Dispatcher, jobs, parts, sends_caches=not self.follows_caches)
        if self.executor is not None:
            yield from dispatcher().run_on_executor(self.executor, self._root)
        elif count > 1 or workers.is_single_use:
            yield from dispatcher().run_on_workers(workers, count)
        else:
            yield from enumerate(jobs)  # each runs here, when its result is asked for
