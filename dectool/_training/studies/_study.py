"""A study of training strategies: what is trained where, and the job of each run."""

from __future__ import annotations

import abc
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, final

from dectool import optim
from dectool._solve.records._interrupt import attach_comparison
from dectool._studies._arguments import format_swept
from dectool._studies._execution import Execution
from dectool._studies._retimed_runs import Retiming
from dectool._studies._trial import Outcome, Trial
from dectool._training.retiming._bandwidth import get_bandwidth, slow_down
from dectool._training.retiming._replay import NeedsNewRun
from dectool._training.studies._loss_scales import FirstLoss
from dectool._training.studies._retiming import Stamps, find_obstacle
from dectool._training.studies._search import make_runs
from dectool._training.studies._session import StudySession
from dectool.algorithms import State
from dectool.backends._jobs._workers import WorkerPool
from dectool.comparison import Comparison, Run
from dectool.comparison.verdict._bandwidths import Bandwidths
from dectool.errors import ArgumentError, DectoolError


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

    def read_first_loss(self, outcome: Outcome) -> FirstLoss:
        """Return what an outcome shows of the loss before any optimizer step."""
        return FirstLoss()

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
    """Carries the size of the model [byte] and its shapes out of a training run."""

    shapes: list[list[int]]


@final
class _Measure(optim.Strategy):
    """Ends a training run as soon as it has a model."""

    def init(self, r: optim.Replica) -> State:
        measured = _Measured(r.x.nbytes)
        measured.shapes = [list(parameter.shape) for parameter in r.trained]
        raise measured

    def step(self, r: optim.Replica, s: State) -> State:
        return s


def _measure(job: Callable[[Path | None], Outcome], directory: Path | None) -> Outcome:
    try:
        job(directory)
    except _Measured as measured:
        inputs = getattr(measured, "inputs", {})
        return {"bytes": measured.args[0], "shapes": json.dumps(measured.shapes), "inputs": inputs}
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
        describe: Returns what the outcome of the baseline shows about a script.
        lengthen: Returns a script's arguments, given the "option", "value" and "to" of its length.
        is_adaptive: Whether longer runs and seeds are added where they can change the answer.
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
    describe: Callable[[Outcome], dict[str, Any]] | None = None
    lengthen: Callable[[Mapping[str, Any]], list[str]] | None = None
    is_adaptive: bool = False

    def make_trial(
        self,
        entry: StrategyEntry,
        place: RunEnvironment,
        seed: int,
        length: int | None = None,
        option: Mapping[str, Any] | None = None,
    ) -> Trial:
        """Return a run to be made; without ``steps``, a script's ``option`` sets its length."""
        names = place.names
        settings = {**place.settings, "seed": seed}
        if entry.topology is not None:
            names = (entry.topology.name, *names[1:])
            settings["topology"] = entry.topology
        values = {k: v for k, v in {**entry.values, "seed": seed}.items() if self.trainer.uses(k)}
        if self.steps is not None:
            values["steps"] = length = length or self.steps
        elif length is not None:
            values["length"] = {**(option or {}), "to": length}
        swept = {name: format_swept(value) for name, value in entry.values.items()}
        run = Run(entry.name, *names, seed, "", settings=swept, training=True, length=length)
        detail = "" if length is None else f"{'steps' if self.steps else 'length'}={length}"
        strategy = self.trainer.select_strategy(entry, settings.get("backend"))
        retiming = None
        if settings.get("backend", "sim") in ("sim", "sim-processes"):
            shared = {k: v for k, v in settings.items() if k not in ("network", "compute")}
            retiming = Retiming(
                (self.trainer, strategy, values, shared),
                lambda outcome: find_obstacle(outcome, settings) or self._find_doubt(outcome),
                partial(_try_retiming, self.trainer.retime, _select_models(settings)),
            )
        job = partial(self.trainer.run, strategy, values, settings)
        measure_model = partial(_measure, partial(self.trainer.run, _Measure(), values, settings))
        return Trial(run, job, detail, retiming, measure_model=measure_model)

    def _find_doubt(self, outcome: Outcome) -> str:
        """Return why the values of a run with a log may differ on another network, or nothing."""
        if doubt := outcome["timing"]["doubt"]:
            return str(doubt)
        metric = self.find_timed_metric and self.find_timed_metric(outcome)
        return f"the metric {metric} is printed where the clock has a say" if metric else ""

    def collect_bandwidths(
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
        run, job, *_ = self.make_trial(entry, place, 0)
        sizes: list[int] = []

        def finish(run: Run, outcome: Outcome) -> Run:
            sizes.append(outcome["bytes"])
            return run

        quiet = replace(self.execution, progress=False)
        quiet.run([Trial(run, partial(_measure, job))], finish, {"train": self.trainer})
        return sizes[0]

    def run(self, places: Sequence[RunEnvironment], about: Mapping[str, Any]) -> Comparison:
        """Return the comparison, whose metadata extend ``about``.

        Raises:
            ArgumentError: The first run that completes lacks a metric.
            Exception: That of the baseline if it cannot train, or of the first run if all fail.
            KeyboardInterrupt: With the finished runs as its attribute ``comparison``, if any.
        """
        with (
            closing(self.trainer.create_workers(places[0].settings)) as workers,
            self.execution.show_progress() as execution,
        ):
            session = StudySession(self, places, about, execution, workers)
            try:
                make_runs(session)
            except KeyboardInterrupt as interrupt:
                if session.has_results():
                    attach_comparison(interrupt, session.conclude())
                raise
        if not session.has_results():
            session.errors[0].add_note(f"all {len(session.done)} runs have failed")
            raise session.errors[0]
        return session.conclude()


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
