"""A study of training strategies: its runs, from their settings to their status."""

from __future__ import annotations

import abc
import itertools
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple, final

import numpy as np

from dectool import optim
from dectool._experiments.studies._arguments import format_swept
from dectool._experiments.studies._execution import Execution, Outcome, Trial
from dectool._experiments.studies._families import Retiming
from dectool._experiments.studies._retiming import Stamps, find_obstacle
from dectool._utils._text import duration, listing, nearest
from dectool.algorithms import State
from dectool.backends._jobs._workers import WorkerPool
from dectool.comparison import Comparison, Run, _run
from dectool.comparison._bandwidths import Bandwidths
from dectool.comparison._ranking import best_settings, sign_of
from dectool.errors import ArgumentError, DectoolError
from dectool.optim._traits import ASYNCHRONY, OTHER
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.sim.retiming._bandwidth import get_bandwidth, slow_down
from dectool.sim.retiming._replay import NeedsNewRun

_HELD_OUT = re.compile(r"val|test|held", re.IGNORECASE)

_MOST_STEPS = 100
"""Largest factor on the baseline's steps at equal time."""


class Trainable(abc.ABC):
    """What a study trains: a function or a script."""

    @property
    @abc.abstractmethod
    def name(self) -> str:
        """Name in titles."""

    @abc.abstractmethod
    def uses(self, name: str) -> bool:
        """Return whether it takes a swept value, or the "seed"."""

    @abc.abstractmethod
    def create_workers(self, settings: Mapping[str, Any]) -> WorkerPool:
        """Return the processes for runs with some arguments of :func:`dectool.run`."""

    def select_strategy(self, entry: StrategyEntry, backend: object) -> Any:
        """Return what :meth:`run` gets as the strategy of an entry on a backend."""
        return entry.strategy

    @abc.abstractmethod
    def run(
        self,
        strategy: Any,
        values: Mapping[str, Any],
        settings: Mapping[str, Any],
        directory: Path | None,
        /,
    ) -> Outcome:
        """Train once, with the values that it :meth:`uses` and arguments of :func:`dectool.run`.

        Returns:
            The "records", and any "warnings", one per line.
        """

    @staticmethod
    @abc.abstractmethod
    def retime(
        outcome: Outcome, settings: Mapping[str, Any], known: Stamps | None = None
    ) -> Outcome:
        """Return the outcome that :meth:`run` would have with another network or compute model.

        Args:
            outcome: That of a run, which may be a stored one. Its doubt is not checked.
            settings: Arguments of :func:`dectool.run`.
            known: Earlier replays, to which this one is added.

        Raises:
            NeedsNewRun: The run cannot be timed again with these settings.
        """


class StrategyEntry(NamedTuple):
    """A strategy with its name, its swept values and, if it has them, its topology and text."""

    name: str
    strategy: Any
    values: Mapping[str, Any] = {}
    topology: Any = None
    text: str | None = None


class RunEnvironment(NamedTuple):
    """Where runs take place.

    Attributes:
        names: Of the topology, the network and the compute model.
        settings: Arguments of :func:`dectool.run`.
        scale: The size that a byte stands for.
    """

    names: tuple[str, str, str]
    settings: Mapping[str, Any]
    scale: float = 1.0


class _Measured(DectoolError):  # noqa: N818 (no error)
    """Carries the size of the model [byte] out of a training run."""


@final
class _Measure(optim.Strategy):
    """Ends a training run as soon as it has a model."""

    def init(self, r: optim.Replica) -> State:
        raise _Measured(r.x.nbytes)

    def step(self, r: optim.Replica, s: State) -> State:
        return s


def _measure(job: Callable[[Path | None], Outcome], directory: Path | None) -> Outcome:
    try:
        job(directory)
    except _Measured as measured:
        return {"bytes": measured.args[0], "inputs": getattr(measured, "inputs", {})}
    raise ArgumentError("train did not use its second argument, the strategy; wrap the optimizer")


def _read_records(outcome: Outcome) -> Mapping[str, Any]:
    return {"records": outcome["records"]}


@dataclass
class Study:
    """Trains with each strategy in each place, once per seed.

    Attributes:
        trainer: What is trained.
        entries: The strategies, each with each of its swept settings.
        seeds: The seeds.
        execution: How the runs are executed.
        metrics: The metrics that the runs must have, the ranked one first; default: any.
        read: Returns the fields of a run, such as its records, from an outcome.
        keep_going: Whether a run may fail, as long as one does not.
        steps: The value of the trainer's ``steps``, if it takes that.
        equal_time: Whether ``steps`` is that of the baseline, whose time the others get.
        find_timed_metric: Returns the name of a metric of an outcome that depends on the clock.
    """

    trainer: Trainable
    entries: Sequence[StrategyEntry]
    seeds: Sequence[int]
    execution: Execution
    metrics: Sequence[str] = ()
    read: Callable[[Outcome], Mapping[str, Any]] = _read_records
    keep_going: bool = True
    steps: int | None = None
    equal_time: bool = False
    find_timed_metric: Callable[[Outcome], str] | None = None

    def _trial(
        self, entry: StrategyEntry, place: RunEnvironment, seed: int, steps: int | None = None
    ) -> Trial:
        names, settings = place.names, {**place.settings, "seed": seed}
        if entry.topology is not None:
            names, settings["topology"] = (entry.topology.name, *names[1:]), entry.topology
        values = {k: v for k, v in {**entry.values, "seed": seed}.items() if self.trainer.uses(k)}
        if self.steps is not None:
            values["steps"] = steps or self.steps
        swept = {name: format_swept(value) for name, value in entry.values.items()}
        run = Run(entry.name, *names, seed, "", settings=swept, training=True)
        detail = "" if self.steps is None else f"steps={values['steps']}"
        strategy = self.trainer.select_strategy(entry, settings.get("backend"))
        retiming = None
        if settings.get("backend", "sim") in ("sim", "sim-processes"):
            shared = {k: v for k, v in settings.items() if k not in ("network", "compute")}
            retiming = Retiming(
                (self.trainer, strategy, values, shared),
                lambda outcome: find_obstacle(outcome, settings) or self._find_doubt(outcome),
                partial(_try_retiming, self.trainer.retime, _select_models(settings)),
            )
        return Trial(run, partial(self.trainer.run, strategy, values, settings), detail, retiming)

    def _find_doubt(self, outcome: Outcome) -> str:
        """Return why the values of a run with a log may differ on another network, or nothing."""
        if doubt := outcome["timing"]["doubt"]:
            return str(doubt)
        metric = self.find_timed_metric and self.find_timed_metric(outcome)
        return f"the metric {metric} is printed where the clock has a say" if metric else ""

    def retime(self, outcome: Outcome, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the records of a stored run on the "network" and "compute" of some settings.

        Bytes are not scaled, and a doubt about the run is not checked.

        Raises:
            NeedsNewRun: The run cannot be timed again with these settings.
        """
        records: Mapping[str, Any] = self.read(self.trainer.retime(outcome, settings))["records"]
        return records

    def _collect_bandwidths(
        self, finished: Sequence[tuple[Run, Outcome]], places: Sequence[RunEnvironment]
    ) -> Bandwidths:
        """Return what times the runs at other bandwidths."""
        bandwidths = Bandwidths()
        models = {place.names[1:]: _select_models(place.settings) for place in places}
        known: Stamps = {}
        for run, outcome in finished:
            settings = models[run.network, run.compute]
            network = settings["network"]
            if slow_down(network, 1.0) and not find_obstacle(outcome, settings):
                retime = partial(self.trainer.retime, outcome, known=known)
                job = partial(_time_slower, retime, self.read, settings)
                bandwidths.add(run, job, self._find_doubt(outcome))
                bandwidths.rates[run.network] = get_bandwidth(network)
        return bandwidths

    def model_bytes(self, place: RunEnvironment) -> int:
        """Return the size of the trained parameters [byte], from the start of one run."""
        entry = StrategyEntry("model size", _Measure(), self.entries[0].values)
        run, job, *_ = self._trial(entry, place, 0)
        found: list[int] = []

        def finish(run: Run, outcome: Outcome) -> Run:
            found.append(outcome["bytes"])
            return run

        quiet = replace(self.execution, progress=False)
        quiet.run([Trial(run, partial(_measure, job))], finish, {"train": self.trainer})
        return found[0]

    def run(self, places: Sequence[RunEnvironment], about: Mapping[str, Any]) -> Comparison:
        """Return the comparison, whose metadata extend ``about``.

        Raises:
            ArgumentError: The first run that completes lacks a metric.
            Exception: That of the first run, if all have failed.
        """
        scales = {place.names[1:]: place.scale for place in places}
        errors, warnings, unseen = list[Exception](), dict[str, None](), list(self.metrics)
        outcomes: dict[int, Outcome] = {}  # by the id of the run

        def finish(run: Run, outcome: Outcome) -> Run:
            run = replace(run, **self.read(outcome))
            records = dict(run.records or {})
            records["bytes"] = records["bytes"] * scales[run.network, run.compute]
            run = replace(run, records=records)
            run = replace(run, status="diverged" if _has_diverged(run) else "completed")
            warnings.update(dict.fromkeys(outcome.get("warnings", "").splitlines()))
            unseen[:] = [name for name in unseen if name not in records]
            if unseen and run.status == "completed":
                raise ArgumentError(_lacks(run, unseen[0]))
            outcomes[id(run)] = outcome
            return run

        def failed(run: Run, error: Exception) -> Run:
            errors.append(error)
            notes = "".join(f"; {note}" for note in getattr(error, "__notes__", ()))
            text = " ".join(f"{type(error).__name__}: {error}{notes}".split())
            return replace(run, status="failed", error=text, output=getattr(error, "output", ""))

        parts = {"train": self.trainer, **{entry.name: entry.strategy for entry in self.entries}}
        done: dict[tuple[Any, ...], Run] = {}

        def train(seeds: Sequence[int], steps: Mapping[tuple[str, ...], int]) -> list[Run]:
            trials = {}
            # Seed by seed, so that an interrupted study has some result for each strategy.
            for seed, entry, place in itertools.product(seeds, self.entries, places):
                key = self._trial(entry, place, seed).run.key
                count = steps.get(key, self.steps)
                trials[key, seed, count] = self._trial(entry, place, seed, count)
            if new := {key: trial for key, trial in trials.items() if key not in done}:
                fail = failed if self.keep_going else None
                runs = self.execution.run([*new.values()], finish, parts, fail, workers)
                done.update(zip(new, runs, strict=True))
            return [done[key] for key in trials]

        with closing(self.trainer.create_workers(places[0].settings)) as workers:
            probes = train(self.seeds[:1], {}) if self.equal_time else []
            runs = train(self.seeds, self._equalize(probes, places) if probes else {})
        if all(run.status == "failed" for run in runs):
            errors[0].add_note(f"all {len(runs)} runs have failed")
            raise errors[0]
        first = {key: k for k, key in enumerate(dict.fromkeys(run.key for run in runs))}
        runs.sort(key=lambda run: first[run.key])
        finished = [(run, outcomes[id(run)]) for run in runs if id(run) in outcomes]
        metric = self._choose_metric(runs)
        notes = [*_describe_retiming(finished)]
        if any(all(probe is not run for run in runs) for probe in probes):
            notes += _describe_probes(probes, metric, sign_of(metric, about.get("maximize")))
        about = {
            **about,
            "problem": self.trainer.name,
            "metric": metric,
            "assumptions": [*about.get("assumptions", ()), *notes, *_one_per_kind(warnings)],
            **_describe_strategies(self.entries, any(p.settings.get("faults") for p in places)),
        }
        comparison = Comparison(runs, about)
        comparison._bandwidths = self._collect_bandwidths(finished, places)
        return comparison._with_target()

    def _choose_metric(self, runs: Sequence[Run]) -> str:
        names = (name for run in runs for name in run.records or () if name not in _run.COSTS)
        known = [*dict.fromkeys(names)]
        liked = [*self.metrics, *filter(_HELD_OUT.search, known), "loss", *known]
        return next((name for name in liked if name in known), "loss")

    def _equalize(
        self, probes: Sequence[Run], places: Sequence[RunEnvironment]
    ) -> dict[tuple[str, ...], int]:
        """Return for each setting the steps that take the baseline's time, from runs of its steps.

        Raises:
            ArgumentError: The baseline takes no time.
        """
        found, metric, baseline = {}, self._choose_metric(probes), self.entries[0].name
        timed = {run.key: run for run in probes if run.records and len(run.records["step"])}
        for place in places:
            pairs = [(one, timed.get(self._trial(one, place, 0).run.key)) for one in self.entries]
            own = [run for one, run in pairs if run and one.name == baseline]
            # A script may stop early when its loss is NaN.
            own = [run for run in own if run.status == "completed"] or own
            if not own:
                continue
            if not (budget := median(_run.final(run, "time") for run in own)):
                raise ArgumentError(
                    "equal='time' needs a baseline that takes time; pass a network and a compute "
                    "model, or equal='steps'"
                )
            for entry, run in pairs:
                if run is not None and entry.name != baseline:
                    length = as_strategy(entry.strategy).round_length
                    count, taken = _fit_steps(run, budget, length, metric), _run.final(run, "step")
                    found[run.key] = _convert_steps(count, taken, self.steps or 1)
        return found


def _select_models(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of :func:`dectool.run` that a replay reads."""
    return {name: settings.get(name) for name in ("network", "compute", "ranks_per_node")}


def _try_retiming(
    retime: Callable[..., Outcome], settings: Mapping[str, Any], outcome: Outcome
) -> Outcome:
    try:
        return {**retime(outcome, settings), "trained_again": "", "is_retimed": True}
    except NeedsNewRun as error:
        return {"obstacle": str(error)}


def _time_slower(
    retime: Callable[..., Outcome],
    read: Callable[[Outcome], Mapping[str, Any]],
    settings: Mapping[str, Any],
    factor: float,
) -> Any:
    """Return a run's column "time" [s] if its network's bandwidth is divided by a factor."""
    network = slow_down(settings["network"], factor)
    return read(retime({**settings, "network": network}))["records"]["time"]


def _describe_retiming(finished: Sequence[tuple[Run, Outcome]]) -> Iterator[str]:
    """Yield notes on the runs that were timed from another's log, and those that could not be."""
    if retimed := [run for run, outcome in finished if outcome.get("is_retimed")]:
        printed = " Their output is that of the run that trained." * any(r.output for r in retimed)
        if any(outcome["timing"].get("printed") for _, outcome in finished if "timing" in outcome):
            printed += " This assumes that the script only displays the times that it reads."
        yield (
            f"Timed again from the log of a run on another network or compute model: "
            f"{len(retimed)} of {len(finished)} runs.{printed}"
        )
    strategies: dict[str, dict[str, None]] = {}
    for run, outcome in finished:
        if reason := outcome.get("trained_again"):
            strategies.setdefault(reason, {})[run.algorithm] = None
    for reason, names in strategies.items():
        yield f"Trained again, not timed from a log: {listing([*names])}, since {reason}."


def _describe_probes(probes: Sequence[Run], metric: str, sign: int) -> Iterator[str]:
    """Yield for each place the results of the runs that have measured the strategies' pace."""
    results: dict[str, list[str]] = {}
    names = [name for name in _run.distinguishing(probes) if name != "topology"]
    for (run,) in best_settings(probes, metric, sign):
        if run.status == "completed" and math.isfinite(value := _run.final(run, metric)):
            place = "".join(f" on {getattr(run, name)}" for name in names)
            result = f"{run.algorithm} {value:.4g} after {duration(_run.final(run, 'time'))}"
            results.setdefault(place, []).append(result)
    for place, texts in results.items():
        yield (
            f"With equal steps{place}, the final {_run.spell(metric)} of seed {probes[0].seed} "
            f"is: {'; '.join(texts)}."
        )


def _describe_strategies(entries: Sequence[StrategyEntry], faults: bool) -> dict[str, Any]:
    """Return the entries "rounds" and "timed" of a comparison's metadata, for its verdict."""
    rounds, timed = {}, []
    for entry in entries:
        strategy = as_strategy(entry.strategy)
        if strategy.round_length and getattr(getattr(strategy, "between", strategy), "momentum", 0):
            swept = (f"{name}={format_swept(value)}" for name, value in entry.values.items())
            rounds[", ".join([entry.name, *swept])] = strategy.round_length
        timed += [entry.name] * (faults or strategy.traits.changes in (ASYNCHRONY, OTHER))
    return {"rounds": rounds, "timed": list(dict.fromkeys(timed))}


def _fit_steps(probe: Run, budget: float, length: int | None, metric: str) -> int:
    """Return the steps that fit into a time [s] at the pace of a run, in whole rounds.

    They also end with an evaluation, unless that costs over a tenth of them.
    """
    steps, seconds = _run.final(probe, "step"), _run.final(probe, "time")
    count = int(steps * min(budget / seconds if seconds else math.inf, _MOST_STEPS) * (1 + 1e-9))
    logged = np.diff(_run.curve(probe, metric)["step"])
    interval = max(1, int(np.median(logged))) if len(logged) else 1
    length = length if length is not None and length <= count else 1
    unit = math.lcm(length, interval)
    unit = unit if 10 * (count % unit) <= count else length
    return max(1, count - count % unit)


def _convert_steps(count: int, taken: float, given: int) -> int:
    """Return the trainer's ``steps`` for some optimizer steps, if ``given`` resulted in ``taken``.

    Loops that evaluate rarely or count inclusively log a few steps fewer or more than they were
    given. Others count in another unit, such as epochs or passes.
    """
    return count if 0.6 < taken / given < 1.4 else max(1, int(count * given / taken))


def _has_diverged(run: Run) -> bool:
    """Return whether a loss ends as no finite number, or at more than twice its first value."""
    losses = [_run.curve(run, name)[name] for name in run.records or () if "loss" in name.lower()]
    # A loss that starts at or below zero gives no scale.
    return any(not np.isfinite(one[-1]) or one[-1] > 2 * one[0] > 0 for one in losses if len(one))


def _lacks(run: Run, metric: str) -> str:
    if not run.output:
        names = [name for name in run.records or () if name not in _run.COSTS]
        return f"the run ({_run.label(run)}) has no metric {metric!r}; {nearest(metric, names)}"
    tail = "\n".join(run.output.splitlines()[-8:])
    kept = "; the run is stored, and is not repeated" * bool(run.directory)
    return (
        f"the pattern of the metric {metric!r} finds no number in the output of the run "
        f"({_run.label(run)}); correct it{kept}. The output ends with:\n{tail}"
    )


def _one_per_kind(warnings: Mapping[str, None]) -> list[str]:
    """Return the warnings without those that differ from an earlier one only in numbers."""
    kinds = {re.sub(r"[\d.e+-]*\d", "", text): text for text in reversed([*warnings])}
    return [f"Warning: {text}." for text in reversed(kinds.values())]
