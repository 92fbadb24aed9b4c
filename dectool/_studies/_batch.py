"""Some trials of a study: loads those that are stored, runs the others, and stores each at once."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, final

from dectool._studies._progress import StudyProgress
from dectool._studies._retimed_runs import Families, Source
from dectool._studies._run_locks import (
    BUSY,
    LOADED,
    Slot,
    create_slots,
    list_pauses,
    look_up,
    run_claimed,
    run_remotely,
)
from dectool._studies._storage import DOUBT, Reader, name_run, run_job, save, start_job
from dectool._studies._trial import Outcome, Stored, Trial
from dectool._studies._versions import TOO_OLD
from dectool._utils._warnings import warn
from dectool.backends._jobs._worker_messages import Job
from dectool.backends._jobs._workers import Results, WorkerPool
from dectool.comparison._run import Run

if TYPE_CHECKING:
    from dectool._studies._execution import Execution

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
        self._slots: list[Slot | None] = []
        self._busy: set[int] = set()  # the trials that another process had begun
        self._is_doubted = False

    def load(self, found: Sequence[Stored]) -> None:
        """Complete the runs that are stored, and say why any stored run is repeated."""
        reasons: dict[int, str] = {}
        for number, stored in enumerate(found):
            if isinstance(stored, Mapping):
                self._runs[number] = self._finish(self._names[number], stored)
                self._families.add(number, stored, self._names[number].directory)
            elif isinstance(stored, str) and stored != TOO_OLD:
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
        self._progress.plan(len(numbers), len(self._runs))
        places = [None if number in self._runs else self._places[number] for number in numbers]
        self._slots = create_slots(self._trials, places)
        is_waiting = False
        pauses = list_pauses()
        # A trial that may be timed from another's log waits for a later round, as does a busy one.
        while missing := [number for number in numbers if number not in self._runs]:
            if due := [number for number in missing if self._is_due(number)]:
                self._run_round(due, execution, parts, workers)
            if self._busy.issuperset(missing) and self._runs.keys().isdisjoint(missing):
                if not is_waiting:
                    self._progress.say(f"waiting for other processes, runs left: {len(missing)}")
                is_waiting = True
                time.sleep(next(pauses))
        return [self._runs[number] for number in numbers]

    def _is_due(self, number: int) -> bool:
        """Return whether to start a trial; complete it if another process has stored it."""
        slot = self._slots[number]
        if number not in self._busy or slot is None or (other := look_up(slot)) is None:
            return True
        if LOADED in other:
            self._complete(number, other)
        return False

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
        due = [(self._trials[number], self._slots[number]) for number, _ in turns]
        is_local = execution.executor is None
        if ready:
            results: Results = ((k, partial(dict, one)) for k, one in enumerate(ready.values()))
        elif is_local and all(trial.group for trial, _ in due):
            results = execution.run_groups(due, parts, workers, is_first_pass=not self._busy)
        else:
            jobs = [self._create_job(turn, execution) for turn in turns]
            results = execution.run_jobs(jobs, parts, workers)
        is_saved = execution.shares_runs and is_local and not ready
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
                if BUSY in outcome:
                    self._busy.add(number)
                elif source is None:
                    stored = outcome if is_saved else self._store(number, outcome, execution)
                    self._complete(number, stored)
                elif not self._families.is_refused(number, outcome):
                    name = replace(self._names[number], directory=source.directory)
                    self._add(number, self._finish(name, outcome), "timed again")

    def _create_job(self, turn: _Turn, execution: Execution) -> Job:
        number, source = turn
        if source is not None:
            return source.job
        job = self._trials[number].job
        slot = self._slots[number]
        if not execution.shares_runs:
            return partial(start_job, job, self._places[number])
        if slot is None or self._is_doubted:
            return partial(run_job, job, self._places[number])
        run = run_claimed if execution.executor is None else run_remotely
        return partial(run, job, slot, number not in self._busy)

    def _store(self, number: int, outcome: Outcome, execution: Execution) -> Outcome:
        """Save an outcome in this process, and return it as stored."""
        slot = None if self._is_doubted else self._slots[number]
        outcome = self._families.label(number, outcome, is_stored=slot is not None)
        if slot is None:
            return outcome
        if execution.shares_runs:
            return slot.store(outcome)
        return save(slot.place, {**outcome, **slot.unkeyed})

    def _complete(self, number: int, outcome: Outcome) -> None:
        """Add the run of an outcome, and offer that to its family."""
        self._families.add(number, outcome, self._names[number].directory)
        if self._made is not None:
            self._made[number] = outcome
        run = self._finish(self._names[number], outcome)
        if LOADED in outcome:
            self._runs[number] = run
            self._progress.add_stored(1)
        else:
            self._add(number, run)

    def _add(self, number: int, run: Run, remark: str = "") -> None:
        self._runs[number] = run
        details = [self._trials[number].detail, remark]
        self._progress.finish(run, ", ".join(filter(None, details)))
