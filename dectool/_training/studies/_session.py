"""The runs of one study of training, as they finish, and the comparison that they make."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._studies._execution import Execution
from dectool._studies._trial import Outcome
from dectool._training.studies import _notes
from dectool._training.studies._loss_scales import find_loss_scales
from dectool.backends._jobs._workers import WorkerPool
from dectool.comparison import Comparison, Run, _run
from dectool.comparison._quality import find_sign
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    from dectool._training.studies._study import RunEnvironment, StrategyEntry, Study

_HELD_OUT = re.compile(r"val|test|held", re.IGNORECASE)

Key = tuple[str, ...]
"""The :attr:`Run.key` of a strategy with its swept values in one environment."""


class RunRequest(NamedTuple):
    """Names a run; its length is ``None`` for a script or function that is left as it is."""

    key: Key
    seed: int
    length: int | None


@final
class StudySession:
    """Trains the runs that are requested, each once.

    Attributes:
        study: What is trained.
        places: The environments to run in.
        about: Metadata of the comparison.
        settings: The strategy and the environment of each key.
        places_of: All environments of each key; several if its strategy has its own topology.
        done: The finished runs.
        lengths: The length at which a setting is ranked, unless it is the user's.
        exhausted: By setting, why no longer run is tried.
        notes: Further assumptions.
        errors: Those of the failed runs.
    """

    def __init__(
        self,
        study: Study,
        environments: Sequence[RunEnvironment],
        about: Mapping[str, Any],
        execution: Execution,
        workers: WorkerPool,
    ) -> None:
        self.study = study
        self.places = environments
        self.about = dict(about)
        self.settings: dict[Key, tuple[StrategyEntry, RunEnvironment]] = {}
        self.places_of: dict[Key, list[RunEnvironment]] = {}
        for entry, environment in itertools.product(study.entries, environments):
            key = study.make_trial(entry, environment, 0).run.key
            self.settings[key] = entry, environment
            self.places_of.setdefault(key, []).append(environment)
        self.done: dict[RunRequest, Run] = {}
        self.lengths: dict[Key, int] = {}
        self.exhausted: dict[str, str] = {}
        self.notes: list[str] = []
        self.errors: list[Exception] = []
        self._execution = execution
        self._workers = workers
        self._expected = 0
        self._outcomes: dict[RunRequest, Outcome] = {}
        self._warnings: dict[str, None] = {}
        self._unseen = list(study.metrics)

    @property
    def own_length(self) -> int | None:
        """The user's length of a run, if it is known and can be changed."""
        value = (self.about.get("length") or {}).get("value")
        return value if isinstance(value, int) and value > 0 else None

    def get_length(self, key: Key) -> int | None:
        """Return the length of the runs by which a setting is ranked."""
        return self.lengths.get(key, self.study.steps)

    def has_results(self) -> bool:
        """Return whether any run has records."""
        return bool(self._outcomes)

    def expect(self, count: int) -> None:
        """Tell the progress bar that the study has at least so many runs."""
        self._expected = max(self._expected, count)
        self._execution.expect(self._expected)

    def train(self, requests: Sequence[RunRequest]) -> list[Run]:
        """Return some runs, after training those that are new."""
        study = self.study
        if new := [request for request in dict.fromkeys(requests) if request not in self.done]:
            self.expect(len(self.done) + len(new))
            trials = [
                study.make_trial(*self.settings[key], seed, length, self.about.get("length"))
                for key, seed, length in new
            ]
            parts = {"train": study.trainer, **{e.name: e.strategy for e in study.entries}}
            failed = self._fail if study.keep_going else None
            self._execution.run(trials, self._finish, parts, failed, self._workers)
        return [self.done[request] for request in requests]

    def _finish(self, run: Run, outcome: Outcome) -> Run:
        study = self.study
        run = replace(run, **study.read(outcome))
        records = dict(run.records or {})
        records["bytes"] = records["bytes"] * self.settings[run.key][1].scale
        run = replace(run, records=records)
        # A loss that merely appears in a script's output may rise as the model overfits.
        evaluated = ["loss", *study.metrics] if study.describe else [*records]
        run = replace(run, status="diverged" if _has_diverged(run, evaluated) else "completed")
        self._warnings.update(dict.fromkeys(outcome.get("warnings", "").splitlines()))
        self._unseen = [name for name in self._unseen if name not in records]
        if self._unseen and run.status == "completed":
            labels = study.describe(outcome)["labels"] if study.describe else {}
            raise ArgumentError(_notes.describe_missing(run, self._unseen[0], [*labels.values()]))
        is_first = run.algorithm == study.entries[0].name and "script" not in self.about
        if study.describe and is_first and run.status == "completed":
            self.about["script"] = study.describe(outcome)
            self._warnings.update(dict.fromkeys(self.about["script"].get("warnings", ())))
            if not self.about.get("length"):
                self.about["length"] = self.about["script"].get("length")
        request = RunRequest(run.key, run.seed, run.length)
        self._outcomes[request] = outcome
        self.done[request] = run
        return run

    def _fail(self, run: Run, error: Exception) -> Run:
        self.errors.append(error)
        notes = "".join(f"; {note}" for note in getattr(error, "__notes__", ()))
        text = " ".join(f"{type(error).__name__}: {error}{notes}".split())
        run = replace(run, status="failed", error=text, output=getattr(error, "output", ""))
        self.done[RunRequest(run.key, run.seed, run.length)] = run
        return run

    def choose_metric(self, runs: Sequence[Run]) -> str:
        """Return the column to rank by."""
        known = [name for name in _run.list_columns(runs) if name not in _run.COSTS]
        printed = self.about.get("script", {}).get("metric")
        liked = [*self.study.metrics, printed, *filter(_HELD_OUT.search, known), "loss", *known]
        return str(next((name for name in liked if name in known), "loss"))

    def _sort(self) -> tuple[list[RunRequest], list[RunRequest]]:
        """Return the finished runs that are ranked, and those with another length."""
        keys = {key: number for number, key in enumerate(self.settings)}
        seeds = {seed: number for number, seed in enumerate(self.study.seeds)}
        requests = sorted(
            self.done, key=lambda r: (keys[r.key], seeds.get(r.seed, r.seed), r.length or 0)
        )
        # After an interruption, a setting may have no run of its new length.
        started = {r.key for r in requests if r.length == self.get_length(r.key)}
        lengths = {
            key: self.get_length(key) if key in started else self.study.steps for key in keys
        }
        ranked = [request for request in requests if request.length == lengths[request.key]]
        return ranked, [request for request in requests if request.length != lengths[request.key]]

    def compare(self) -> Comparison:
        """Return the comparison of the finished runs, without notes and other bandwidths."""
        runs, others = ([self.done[request] for request in part] for part in self._sort())
        has_faults = any(environment.settings.get("faults") for environment in self.places)
        about = {
            **self.about,
            "problem": self.study.trainer.name,
            "metric": self.choose_metric(runs),
            **_notes.describe_strategies(self.study.entries, has_faults),
        }
        read = self.study.trainer.read_first_loss
        starts = [(self.done[request], read(self._outcomes[request])) for request in self._outcomes]
        if scales := find_loss_scales(starts):
            about["loss_scales"] = scales
        comparison = Comparison(runs, about)
        comparison._other_lengths = tuple(others)
        return comparison

    def conclude(self) -> Comparison:
        """Return the comparison of the finished runs."""
        study = self.study
        comparison = self.compare()
        about = comparison.about
        ranked, others = (
            [(self.done[r], self._outcomes[r]) for r in part if r in self._outcomes]
            for part in self._sort()
        )
        notes = [*_notes.describe_retiming(ranked), *self.notes, *about.get("ignores", {}).values()]
        first = [self.done[r] for part in self._sort() for r in part if r.seed == study.seeds[0]]
        if study.equal_time and comparison._other_lengths:
            order = [*self.settings]
            probes = [run for run in first if run.length == study.steps]
            probes.sort(key=lambda run: order.index(run.key))
            base = [run for run in comparison if run.algorithm == study.entries[0].name]
            sign = find_sign(base, about["metric"], about.get("maximize"))
            notes += _notes.describe_probes(probes, about["metric"], sign)
        else:
            notes += _notes.describe_lengths(first, about["metric"], self.own_length)
        notes += _notes.one_per_kind(self._warnings)
        about["assumptions"] = [*dict.fromkeys([*about.get("assumptions", ()), *notes])]
        if self.exhausted:
            about["exhausted"] = self.exhausted
        if study.lengthen and study.steps is None:
            lengths = sorted({request.length for request in self.done if request.length})
            about["arguments"] = {
                str(length): study.lengthen({**about["length"], "to": length}) for length in lengths
            }
        comparison._bandwidths = study.collect_bandwidths([*ranked, *others], self.places)
        return comparison._with_target()


def _has_diverged(run: Run, columns: Sequence[str]) -> bool:
    """Return whether a loss ends as no finite number, or at more than twice its first value."""
    losses = [_run.curve(run, name)[name] for name in columns if "loss" in name.lower()]
    # A loss that starts at or below zero gives no scale.
    ends = [(curve[0], curve[-1]) for curve in losses if len(curve)]
    return any(not np.isfinite(last) or last > 2 * first > 0 for first, last in ends)
