"""Some trials of a study: loads those that are stored, runs the others, and stores each at once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, final

from dectool._experiments.studies._dispatch import DOUBT
from dectool._experiments.studies._families import Families, Source
from dectool._experiments.studies._progress import StudyProgress
from dectool._experiments.studies._storage import (
    Reader,
    describe_unkeyed,
    name_run,
    save,
    start_job,
)
from dectool._experiments.studies._trial import Outcome, Stored, Trial
from dectool._utils._warnings import warn
from dectool.backends._jobs._workers import Job, Results, WorkerPool
from dectool.comparison._run import Run

if TYPE_CHECKING:
    from dectool._experiments.studies._execution import Execution

_Turn = tuple[int, Source | None]
"""The number of a trial, and the run from which it is timed, if any."""


@final
class Batch:
    """The state of some trials, which are identified by their position.

    Args:
        trials: What to run.
        places: The directory of each trial, if runs are stored.
        progress: The bar that counts them.
        finish, failed: As for :meth:`Execution.run`.
        made: Outcomes that only need to be stored; new ones are added to it.
    """

    def __init__(
        self,
        trials: Sequence[Trial],
        places: Sequence[Path | None],
        progress: StudyProgress,
        finish: Callable[[Run, Outcome], Run],
        failed: Callable[[Run, Exception], Run] | None,
        made: dict[int, Outcome] | None,
    ) -> None:
        self._trials = trials
        self._places = places
        self._progress = progress
        self._finish = finish
        self._failed = failed
        self._made = made
        self._names = [name_run(t.run, place) for t, place in zip(trials, places, strict=True)]
        self._families = Families(trials)
        self._runs: dict[int, Run] = {}
        self._is_doubted = False

    def load(self, found: Sequence[Stored]) -> None:
        """Complete the runs that are stored, and say why any stored run is repeated."""
        reasons: dict[int, str] = {}
        for number, stored in enumerate(found):
            if isinstance(stored, Mapping):
                self._runs[number] = self._finish(self._names[number], stored)
                self._families.add(number, stored, self._names[number].directory)
            elif isinstance(stored, str):
                reasons[number] = stored
        reader = Reader()
        for number in reasons:
            place = cast(Path, self._places[number])
            self._families.search(number, reader.load_namesakes(place, self._trials[number]))
        repeated = Counter(why for k, why in reasons.items() if not self._families.has_source(k))
        for reason, count in repeated.items():
            runs_are = "1 stored run is" if count == 1 else f"{count} stored runs are"
            self._progress.say(f"{runs_are} repeated: {reason}")

    def run(self, execution: Execution, parts: Mapping[str, Any], workers: WorkerPool) -> list[Run]:
        """Make the missing runs, and return all runs in the order of the trials."""
        numbers = range(len(self._trials))
        is_training = any(trial.run.training for trial in self._trials)
        self._progress.plan(len(numbers), len(self._runs), is_training=is_training)
        # A trial that may be timed from another's log waits for a later round.
        while missing := [number for number in numbers if number not in self._runs]:
            self._run_round(missing, execution, parts, workers)
        return [self._runs[number] for number in numbers]

    def _run_round(
        self,
        missing: Sequence[int],
        execution: Execution,
        parts: Mapping[str, Any],
        workers: WorkerPool,
    ) -> None:
        """Run those of the missing trials that can start."""
        made = self._made or {}
        ready = {number: made[number] for number in missing if number in made}
        turns = self._families.select_next([*ready] or missing)
        self._progress.start(execution.count_workers(len(turns)))
        due = [(self._trials[number], self._places[number]) for number, _ in turns]
        # Before the jobs, which may freeze or unfreeze the parameters of a global model.
        unkeyed = [describe_unkeyed(trial) if place else {} for trial, place in due]
        is_grouped = execution.executor is None and all(trial.group for trial, _ in due)
        if ready:
            results: Results = ((k, partial(dict, one)) for k, one in enumerate(ready.values()))
        elif is_grouped:
            results = execution.run_groups(due, parts, workers)
        else:
            results = execution.run_jobs([self._create_job(turn) for turn in turns], parts, workers)
        with closing(results):
            for index, result in results:
                number, source = turns[index]
                try:
                    outcome = result()
                except Exception as error:
                    if self._failed is None:
                        raise
                    self._families.give_up(number)
                    self._add(number, self._failed(self._names[number], error))
                    continue
                if DOUBT in outcome and not self._is_doubted:
                    self._is_doubted = True  # later runs may have had the same process
                    warn(outcome[DOUBT])
                if source is None:
                    outcome = self._store(number, outcome, unkeyed[index], is_saved=is_grouped)
                    self._add(number, self._finish(self._names[number], outcome))
                elif not self._families.is_refused(number, outcome):
                    name = replace(self._names[number], directory=source.directory)
                    self._add(number, self._finish(name, outcome), "timed again")

    def _create_job(self, turn: _Turn) -> Job:
        number, source = turn
        if source is not None:
            return source.job
        return partial(start_job, self._trials[number].job, self._places[number])

    def _store(
        self, number: int, outcome: Outcome, unkeyed: Mapping[str, Any], *, is_saved: bool
    ) -> Outcome:
        """Save an outcome unless its group has, offer it to its family, and return it as stored."""
        place = None if self._is_doubted else self._places[number]
        outcome = self._families.label(number, outcome, is_stored=bool(place))
        if place is not None and not is_saved:
            outcome = save(place, {**outcome, **unkeyed})
        self._families.add(number, outcome, self._names[number].directory)
        if self._made is not None:
            self._made[number] = outcome
        return outcome

    def _add(self, number: int, run: Run, remark: str = "") -> None:
        self._runs[number] = run
        details = [self._trials[number].detail, remark]
        self._progress.finish(run, ", ".join(filter(None, details)))
