"""Runs the trials of a study, stores each result, and reuses those that are stored."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, cast

import numpy as np

from dectool._display._users_traceback import UsersTraceback
from dectool._experiments.studies._dispatch import DOUBT, Dispatcher
from dectool._experiments.studies._earlier_runs import EarlierRuns
from dectool._experiments.studies._families import Families, Retiming
from dectool._experiments.studies._in_job import TaskStudy, would_join
from dectool._experiments.studies._progress import StudyProgress
from dectool._experiments.studies._storage import (
    Reader,
    describe_trainable,
    find_place,
    lock_directory,
    name_run,
    save,
    start_job,
)
from dectool._runtime._arguments import check_timeout, checked_variables
from dectool._runtime._pool import TIMEOUT
from dectool._utils._cores import simulation_cores
from dectool._utils._warnings import warn
from dectool.backends._jobs._workers import Job, Results, WorkerPool
from dectool.comparison._run import Run
from dectool.errors import ArgumentError

Outcome = Mapping[str, Any]
"""Numbers, text, arrays and dicts of them. "inputs" has the ``digest`` of files by path."""
Stored = Outcome | str | None
"""A stored outcome, why it cannot be used, or ``None`` if there is none."""

_T = TypeVar("_T")


class Group(NamedTuple):
    """Trials that are faster together; their jobs need no directory.

    Attributes:
        key: What they have in common.
        run: Takes some of their jobs by number, with their directories bound, and yields each
            number with the job's outcome.
    """

    key: Hashable
    run: Callable[[Mapping[int, Any]], Iterator[tuple[int, Outcome]]]


class Trial(NamedTuple):
    """A run that is yet to be made.

    Attributes:
        run: Its names.
        job: Takes the run's empty directory, or ``None`` if nothing is stored. The code and the
            values that it refers to are the key under which its outcome is stored.
        detail: What tells it from other runs with the same names, for the name of its directory.
        retiming: Set if it may be timed from another run's log. It is then not stored itself.
        group: Set if it may run together with others.
        measure_model: Set for a training run: a job that returns its model's "bytes" and "shapes".
    """

    run: Run
    job: Callable[[Path | None], Outcome]
    detail: str = ""
    retiming: Retiming | None = None
    group: Group | None = None
    measure_model: Callable[[Path | None], Outcome] | None = None


_Placed = tuple[Trial, Path | None]


@dataclass(frozen=True)
class Execution:
    """Where and how a study runs; see :func:`dectool.compare` for the attributes.

    ``joins_job`` is whether its runs use the tasks of a launcher; ``None`` if only they can tell.
    """

    processes: int | None = None
    executor: Any = None
    progress: bool | None = None
    directory: str | os.PathLike[str] | None = None
    joins_job: bool | None = False
    _shared: StudyProgress | None = field(default=None, repr=False, compare=False)
    _models: dict[str, Outcome] = field(default_factory=dict, repr=False, compare=False)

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
        with closing(StudyProgress(self.progress)) as progress:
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

    def decide(self, function: Callable[[], _T]) -> _T:
        """Return the value of a function; if tasks share the study, only rank 0 calls it."""
        if not self.joins_job:
            return function()
        from dectool.backends.mpi.job._tasks import call_on_first

        return call_on_first("plans a study", function)

    def lock(self) -> AbstractContextManager[object]:
        """Return a context that keeps other studies out of the directory, if there is one."""
        return nullcontext() if self._root is None else lock_directory(self._root)

    @property
    def _root(self) -> Path | None:
        return None if self.directory is None else Path(self.directory).absolute() / "runs"

    def find_places(self, trials: Sequence[Trial]) -> list[Path | None]:
        """Return the directory of each trial, if runs are stored."""
        return [self._root and find_place(self._root, trial) for trial in trials]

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
        runs: dict[int, Run] = {}
        is_doubted = False
        with ExitStack() as stack:
            progress = self._shared
            if progress is None or self.progress is False:
                progress = stack.enter_context(closing(StudyProgress(self.progress)))
            names = [name_run(t.run, place) for t, place in zip(trials, places, strict=True)]
            reader = Reader()
            reasons: dict[int, str] = {}
            families = Families(trials)
            for number, stored in enumerate(found):
                if isinstance(stored, Mapping):
                    runs[number] = finish(names[number], stored)
                    families.add(number, stored, names[number].directory)
                elif isinstance(stored, str):
                    reasons[number] = stored
            for number in reasons:
                namesakes = reader.load_namesakes(cast(Path, places[number]), trials[number])
                families.search(number, namesakes)
            repeated = Counter(why for k, why in reasons.items() if not families.has_source(k))
            for reason, count in repeated.items():
                runs_are = "1 stored run is" if count == 1 else f"{count} stored runs are"
                progress.say(f"{runs_are} repeated: {reason}")
            stack.enter_context(UsersTraceback())
            is_training = any(trial.run.training for trial in trials)
            progress.plan(len(trials), len(runs), is_training=is_training)
            workers = workers or stack.enter_context(closing(WorkerPool("compare")))
            while missing := [number for number in range(len(trials)) if number not in runs]:
                ready = {k: made[k] for k in missing if k in made} if made else {}
                turns = families.select_next([*ready] or missing)
                jobs = [
                    partial(start_job, trials[k].job, places[k]) if source is None else source.job
                    for k, source in turns
                ]
                progress.start(self._count_workers(len(jobs)))
                due = [(trials[k], places[k]) for k, _ in turns]
                trainable = [describe_trainable(trial) if place else {} for trial, place in due]
                is_grouped = self.executor is None and all(trial.group for trial, _ in due)
                if ready:
                    results: Results = ((k, partial(dict, o)) for k, o in enumerate(ready.values()))
                elif is_grouped:
                    results = self._run_groups(due, parts, workers)
                else:
                    results = self._results(jobs, parts, workers)
                for index, result in stack.enter_context(closing(results)):
                    number, source = turns[index]
                    detail = trials[number].detail
                    try:
                        outcome = result()
                    except Exception as error:
                        if failed is None:
                            raise
                        runs[number] = failed(names[number], error)
                        families.give_up(number)
                    else:
                        if DOUBT in outcome and not is_doubted:
                            is_doubted = True  # later runs may have had the same process
                            warn(outcome[DOUBT])
                        if source is None:
                            place = None if is_doubted else places[number]
                            outcome = families.label(number, outcome, is_stored=bool(place))
                            if place is not None and not is_grouped:
                                outcome = save(place, {**outcome, **trainable[index]})
                            families.add(number, outcome, names[number].directory)
                            if made is not None:
                                made[number] = outcome
                        elif families.is_refused(number, outcome):
                            continue
                        else:
                            names[number] = replace(names[number], directory=source.directory)
                            detail = ", ".join(filter(None, [detail, "timed again"]))
                        runs[number] = finish(names[number], outcome)
                    progress.finish(runs[number], detail)
        return [runs[number] for number in range(len(trials))]

    def _count_workers(self, jobs: int) -> int:
        """Return how many of some jobs run at a time; an executor is taken to run one."""
        return 1 if self.executor is not None else min(self.processes or simulation_cores(), jobs)

    def _run_groups(
        self, due: Sequence[_Placed], parts: Mapping[str, Any], workers: WorkerPool
    ) -> Results:
        """Yield results that are stored already; each worker gets a share of every group."""
        groups: dict[Group | None, list[int]] = {}
        for index, (trial, _) in enumerate(due):
            groups.setdefault(trial.group, []).append(index)
        count = self._count_workers(len(due))
        shares = [
            {index: due[index] for index in share.tolist()}
            for indices in groups.values()
            for share in np.array_split(indices, min(count, len(indices)))
        ]
        if count == 1:
            for index, outcome in chain.from_iterable(map(_run_share, shares)):
                yield index, partial(dict, outcome)
            return
        jobs = [partial(_run_share, share) for share in shares]
        seen = set[int]()  # a worker that runs out of memory repeats its share
        with closing(self._results(jobs, parts, workers)) as results:
            for _, result in results:
                for index, outcome in result():
                    if index not in seen:
                        seen.add(index)
                        yield index, partial(dict, outcome)

    def _results(
        self, jobs: Sequence[Job], parts: Mapping[str, Any], workers: WorkerPool
    ) -> Results:
        count = self._count_workers(len(jobs))
        if self.executor is not None:
            yield from Dispatcher(jobs, parts).run_on_executor(self.executor)
        elif count > 1 or workers.is_single_use:
            yield from Dispatcher(jobs, parts).run_on_workers(workers, count)
        else:
            yield from enumerate(jobs)  # each runs here, when its result is asked for


def _run_share(share: Mapping[int, _Placed]) -> Iterator[tuple[int, Outcome]]:
    """Run trials of one group, and store each at once, so that an interrupt does not lose it."""
    number, (first, _) = next(iter(share.items()))
    assert first.group is not None
    jobs = {index: partial(trial.job, place) for index, (trial, place) in share.items()}
    for index, outcome in first.group.run(jobs) if len(jobs) > 1 else [(number, jobs[number]())]:
        if (place := share[index][1]) is not None:
            yield index, save(place, outcome)
        else:
            yield index, outcome
