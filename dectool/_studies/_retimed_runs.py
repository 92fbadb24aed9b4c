"""Lets a study train once for several networks and compute models."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast, final

from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.backends._jobs._worker_messages import Job

if TYPE_CHECKING:
    from dectool._studies._trial import Outcome, Trial


class Retiming(NamedTuple):
    """How a trial gets its outcome from that of a run on another network or compute model.

    Attributes:
        family: The trial's job without those two; stored runs with its key are candidates.
        find_obstacle: Returns why an outcome cannot serve, as far as that is known at once.
        job: Returns the trial's outcome from another, or only the "obstacle" that it has met.
    """

    family: object
    find_obstacle: Callable[[Outcome], str]
    job: Callable[[Outcome], Outcome]


class Source(NamedTuple):
    """The job that times a finished run again, and that run's directory."""

    job: Job
    directory: str


@final
class Families:
    """Decides which trials train, and which are timed from the log of one that has.

    The trials of a family differ only in the network and the compute model.
    """

    def __init__(self, trials: Sequence[Trial]) -> None:
        self._trials = trials
        self._names = [
            (replace(run, network="", compute="").key, run.seed, detail)
            for run, _, detail, *_ in trials
        ]
        self._finished: defaultdict[object, list[tuple[Outcome, str]]] = defaultdict(list)
        self._keys: dict[object, str] = {}
        self._searched: set[object] = set()
        self._separate: set[object] = set()  # families whose trials need not wait for each other
        self._tried = Counter[int]()
        self._obstacles: dict[int, str] = {}

    def add(self, number: int, outcome: Outcome, directory: str) -> None:
        """Offer the outcome of a trial that has trained to its family."""
        if (retiming := self._trials[number].retiming) is not None:
            self._finished[self._names[number]].append((outcome, directory))
            if retiming.find_obstacle(outcome):
                self.give_up(number)

    def give_up(self, number: int) -> None:
        """Let the rest of a trial's family train at the same time."""
        self._separate.add(self._names[number])

    def search(self, number: int, stored: Iterable[tuple[Outcome, str]]) -> None:
        """Offer a trial's family those of some stored runs, with their directories, that fit."""
        name = self._names[number]
        if self._trials[number].retiming is not None and name not in self._searched:
            self._searched.add(name)
            known = {directory for _, directory in self._finished[name]}
            for outcome, directory in stored:
                if directory not in known and outcome.get("family") == self._get_key(number):
                    self._finished[name].append((outcome, directory))

    def _get_key(self, number: int) -> str:
        if (name := self._names[number]) not in self._keys:
            family = cast(Retiming, self._trials[number].retiming).family
            self._keys[name] = fingerprint(family, os.getcwd())
        return self._keys[name]

    def label(self, number: int, outcome: Outcome, *, is_stored: bool) -> Outcome:
        """Return the outcome of a trial that has trained, with its "family" and why it had to."""
        if self._trials[number].retiming is None:
            return outcome
        family = self._get_key(number) if is_stored else ""
        return {**outcome, "family": family, "trained_again": self._obstacles.get(number, "")}

    def has_source(self, number: int) -> bool:
        """Return whether a finished run is left that may serve a trial."""
        if (retiming := self._trials[number].retiming) is None:
            return False
        for outcome, _ in self._finished[self._names[number]][self._tried[number] :]:
            if not (obstacle := retiming.find_obstacle(outcome)):
                return True
            self.is_refused(number, {"obstacle": obstacle})
        return False

    def is_refused(self, number: int, outcome: Outcome) -> bool:
        """Return whether an attempt has met an obstacle; the trial then tries the next run."""
        if "obstacle" in outcome:
            self._obstacles.setdefault(number, outcome["obstacle"])
            self._tried[number] += 1
        return "obstacle" in outcome

    def select_next(self, missing: Sequence[int]) -> list[tuple[int, Source | None]]:
        """Return the trials that can start, each with its source, or ``None`` if it trains."""
        turns: list[tuple[int, Source | None]] = []
        training = set()
        for number in missing:
            name = self._names[number]
            retiming = self._trials[number].retiming
            if retiming is not None and self.has_source(number):
                outcome, directory = self._finished[name][self._tried[number]]
                turns.append((number, Source(partial(retiming.job, outcome), directory)))
            elif retiming is None or name in self._separate or name not in training:
                training.add(name)
                turns.append((number, None))
        return turns
