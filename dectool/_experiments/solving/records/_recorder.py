"""The observer of a solve: takes its records, stops it, and writes its checkpoints."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, final

import numpy as np

from dectool._device_arrays._placement import metric_device
from dectool._experiments.solving._streams import UNUSED, SideStreams
from dectool._experiments.solving.arguments._among import Judged, judged_by
from dectool._experiments.solving.arguments._checkpoint import (
    Checkpoint,
    check_windows,
    name_backup,
)
from dectool._experiments.solving.arguments._device import SolveDevice
from dectool._experiments.solving.arguments._duration import Duration
from dectool._experiments.solving.arguments._start import find_previous, repeat_start
from dectool._experiments.solving.records._divergence import find_far_away, find_growth
from dectool._experiments.solving.records._interrupt import attach_history
from dectool._experiments.solving.records._mean_count import MeanCount
from dectool._experiments.solving.records._meter import Meter, join_columns
from dectool._experiments.solving.records._report import Report
from dectool._experiments.solving.records._side_effects import SideEffectCheck
from dectool._experiments.solving.records._timer import RecordTimer
from dectool._io._atomic import remove_drafts
from dectool._utils._columns import has_negative_gap
from dectool._utils._warnings import Advice, warn
from dectool.algorithms import State
from dectool.algorithms._states import describe_widening, encode, gather, snapshot
from dectool.communicator import Observation
from dectool.communicator._used_graphs import UsedGraphs, describe_split
from dectool.history import UNFINISHED, History
from dectool.metrics import Metrics, _takes_state, measure_own
from dectool.problems import Problem
from dectool.topology import Schedule

_Array = np.ndarray[Any, Any]

_COSTS = ("step", "time", "bytes", "messages", "gradients", "communication_rounds")

_LONG_RUN = 60.0
"""Time [s] after which rank 0 gives the ranks' warnings, instead of the caller at the end."""


class Conclusion(NamedTuple):
    """All that a solve returns to its caller, who may be in another process.

    Attributes:
        history: The history, or ``None`` if there is no record.
        warnings: Those that have not been given yet.
        graphs: The graphs that each rank has used.
    """

    history: History | None
    warnings: list[str]
    graphs: list[UsedGraphs]

    def describe_split(self, schedule: Schedule, least: int) -> str | None:
        """Return a warning if the graphs of at least this many steps do not connect the ranks."""
        if self.history is None or all(used.steps < least for used in self.graphs):
            return None
        name = self.history.about["algorithm"]
        message = describe_split(self.graphs, name, schedule, schedule.size)
        return message and f"{message}. Pass check=False if this is intended"


@final
@dataclass(eq=False, repr=False)
class HistoryRecorder:
    """Collects the metrics of recorded steps; a single process has it.

    Args:
        problem: The problem that the built-in metrics refer to.
        steps: Number of the last step, or of the last record of a timed run.
        start: The starting points, (n, dim), or one for all ranks, (1, dim).
        about: Description of the run; see :class:`dectool.History`.
        among: The ranks to measure, as long as they are alive.
        metrics: The user's metrics, by name.
        optimum: Whether to measure against the optimum.
        stop: Function of a record that returns whether to stop.
        limits: The thresholds of that function, if it consists of such.
        resume: History that the run resumes.
        checkpoint: File and interval of checkpoints.
        duration: The times of the records, if the run is timed.
        timer: Selects the records of a timed run whose ranks report every step.
        live: Whether it needs each record without delay.
        asynchronous: Whether the ranks step at their own pace.
        waits: Whether a step may wait for another rank.
        expects_compute: Whether the steps should take the time of a compute model.
        device: The device of the run, on which a metric may evaluate a model.
        defers: Whether nothing changes the problem during the run; see :class:`Meter`.
        effects: Checks that the records of this process leave the user's gradient alone.
    """

    problem: Problem
    steps: int
    start: _Array
    about: dict[str, Any]
    among: Judged
    metrics: Metrics
    optimum: bool
    stop: Callable[[dict[str, float]], bool] | None
    limits: Mapping[str, float]
    resume: History | None
    checkpoint: Checkpoint | None
    duration: Duration | None
    timer: RecordTimer | None
    live: bool
    asynchronous: bool
    waits: bool
    expects_compute: bool
    device: SolveDevice | None
    defers: bool
    effects: SideEffectCheck | None

    def __post_init__(self) -> None:
        problem, resume = self.problem, self.resume
        self.about = dict(self.about)
        self._streams = SideStreams((self.metrics, problem), self.about["seed"], problem.size)
        self._of_state = {name for name, one in self.metrics.items() if _takes_state(one)}
        self._warned: set[str] = set()
        self.calls_user = bool(self.metrics) or (self.stop is not None and not self.limits)
        self._costs: list[tuple[float, ...]] = []
        self._own: list[dict[str, float]] = []
        self._early: list[float] = []  # the norms of the iterates in the first half of the run
        self._reported = 0  # records up to the last report
        # The latest record.
        self._step = -1
        self._x: _Array | None = None
        self._norm = math.nan
        self._offset = {"time": 0.0, "bytes": 0, "messages": 0, "gradients": 0}
        self._survivors: dict[tuple[int, ...], Judged] = {}
        self._previous = None if resume is None else find_previous(resume)
        previous = self._previous
        previous = None if previous is None else np.ascontiguousarray(previous, np.float64)
        self._meter = Meter(
            self.among, self.optimum, self._streams.call, previous, defers=self.defers
        )
        self._past = {} if resume is None else resume.records
        self._resumed = 0.0
        if resume is not None and resume._previous is not None and resume.step < self.steps:
            self._past = {name: column[:-1] for name, column in self._past.items()}  # it is extra
        if resume is not None and previous is not None and 2 * resume.step <= self.steps:
            self._resumed = _norm(self.among.rows(previous))
        self._last: Observation | None = None
        self._gradients = np.zeros(problem.size, np.int64)
        past_rounds = 0.0 if resume is None else resume.last["communication_rounds"]
        self._rounds = MeanCount(problem.size, past_rounds)
        self._mean_steps = MeanCount(problem.size)
        if resume is not None:
            self._offset = {name: resume.last[name] for name in self._offset}
            if math.isnan(self._offset["gradients"]):  # format 1 has only the number of draws
                sizes, b = problem.smooth._shard_sizes, resume.about.get("batch_size")
                each = problem.size * (b or 1) if b or sizes is None else int(sizes.sum())
                self._offset["gradients"] = resume.about["gradients"] * each
        self.advance: Callable[[int], None] = _unseen
        # With this block, a watcher tells the effects of metrics from those of steps.
        self.around_record: Callable[[], AbstractContextManager[Any]] = nullcontext
        self._status = "completed"
        self._where = ""
        self._has_written = False
        if self.checkpoint is not None:
            remove_drafts(self.checkpoint.path)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without the progress bar, which cannot go to another process."""
        return {**self.__dict__, "advance": _unseen}

    def collect(self, observation: Observation) -> bool:
        """Measure one step; return whether to stop."""
        with self.around_record():
            return self._collect(observation)

    def _collect(self, observation: Observation) -> bool:
        if self.timer is not None:
            due = self.timer.select(observation)
            return any(self._record(steps, one) for steps, one in due) or self.timer.is_over
        if self.duration is not None and not observation.stacked:
            reports, alive = _reports(observation)
            mean = self._mean_steps.update([one.steps for one in reports], alive)
            return self._record(mean, observation)
        steps = observation.step if self.duration is None else observation.values.steps
        return self._record(steps, observation)

    def note(
        self,
        step: int,
        x: _Array,
        time: float,
        sent: int,
        messages: int,
        gradients: Any,
        rounds: Any,
    ) -> bool:
        """Take a record of "stacked"; return whether the run ends, so that a report must follow."""
        if step > self._step:
            offset = self._offset
            costs = (
                step,
                time + offset["time"],
                sent + offset["bytes"],
                messages + offset["messages"],
                self._sum_gradients(gradients),
                self._rounds.of_all(rounds),
            )
            self._take(step, costs, x, self.among)
        return self._status != "completed"

    def discard_block(self) -> None:
        """Forget the records since the last report."""
        if self._last is not None:
            self._truncate(self._reported, _gather_iterates(self._last))
            self._step = self._last.step
            self._status = "completed"

    def _truncate(self, count: int, x: _Array | None) -> None:
        del self._costs[count:], self._own[count:], self._early[count:]
        self._x = x
        with np.errstate(over="ignore", invalid="ignore"):
            self._meter.truncate(count, x)

    def _record(self, steps_done: float, observation: Observation) -> bool:
        """Take a record; in a timed run, the observation's ``step`` is the record's index."""
        step = observation.step
        reports, alive = _reports(observation)
        count, before = len(self._costs), self._x
        # Otherwise the run has ended at a record without the state, which the ranks send now.
        if self._status == "completed":
            if self._last and self._last.stacked and step <= self._step:
                return False  # a run that "stacked" could not finish repeats its first steps
            costs = (
                steps_done,
                self._time_of(observation),
                observation.bytes + self._offset["bytes"],
                observation.messages + self._offset["messages"],
                self._count_gradients(observation, reports, alive),
                self._count_rounds(observation, reports, alive),
            )
            judged = self.among if alive is None else self._find_survivors(alive)
            if judged is not None:
                self._meter.judge_by(judged)
            x = _gather_iterates(observation) if "x" in reports[0].state else None
            take = partial(self._take, step, costs, x, judged, observation)
            if self.effects is not None and self.effects.is_active:
                self.effects.watch(take)
            else:
                take()
        self._last = observation
        self._reported = len(self._costs)
        if reports[0].summary is not None and observation.time > _LONG_RUN:
            for message in self._list_new_warnings():
                warn(message)
        if self._status == "diverged":
            return True  # the last finite checkpoint stays, as this state cannot be resumed
        if step == self.steps and self._status == "completed" and (where := self._diverged()):
            self._status = "diverged"
            self._where = where
        if reports[0].is_extra:
            before = self._previous if before is None else before
            self._save_extra(reports, before)
            self._truncate(count, before)
        elif reports[0].is_whole or self._status != "stopped":
            self._write_checkpoint(step, is_due=reports[0].is_saved)
        return self._status == "stopped"

    def _take(
        self,
        step: int,
        costs: tuple[float, ...],
        x: Any,
        judged: Judged | None,
        observation: Observation | None = None,
    ) -> None:
        """Add a record, and decide whether the run ends there."""
        report = None if observation is None else _reports(observation)[0][0]
        summary = None if report is None else report.summary
        norm = 0.0
        nonfinite = None
        if summary is not None:
            self._meter.add_measured(summary.columns)
            norm = summary.norm
            nonfinite = summary.nonfinite
        elif judged is None:
            self._meter.add_unjudged(x)
        else:
            self._meter.add(x)
            rows = judged.rows(x)
            norm = _norm(np.asarray(rows, np.float64))
            if not norm < math.inf and not (is_finite := np.isfinite(rows).all(axis=1)).all():
                nonfinite = judged.rows(self.problem.ranks)[np.argmin(is_finite)]
        if self.metrics:
            own = dict.fromkeys(self.metrics, math.nan)
            if nonfinite is None and judged is not None:
                state = _gather_state(observation) if self._of_state and observation else {}
                own = self._streams.call(partial(self._measure_own, x, state, judged.mask))
            self._own.append(own)
        if not self.optimum and 2 * step <= self.steps:
            self._early.append(norm)
        before = self._x
        self._costs += [costs]
        self._x = x
        self._step = step
        self._norm = norm
        self._last = observation or self._last
        self.advance(step)
        if nonfinite is not None:
            self._status = "diverged"
            self._where = f"x of rank {nonfinite} at step {costs[0]:.0f} is not finite"
        elif self.stop is not None and not (report and report.is_extra):
            is_far = summary is None and self._exceeds_limits(x, before)
            if not is_far and self.stop(self._complete_last()):
                self._status = "stopped"

    def _exceeds_limits(self, x: _Array, before: _Array | None) -> bool:
        """Return whether the run surely goes on, so that its record can wait for its block."""
        for name, limit in self.limits.items():
            if name in self.metrics:
                if self._own[-1][name] > limit:
                    return True
            elif self._meter.exceeds(name, limit, x, before):
                return True
        return False

    def _complete_last(self) -> dict[str, float]:
        record = dict(zip(_COSTS, self._costs[-1], strict=True)) | self._meter.complete_last()
        if self.timer is not None and len(self._costs) > 1 and self._costs[-2][0] == record["step"]:
            record["change"] = math.nan
        return record | self._own[-1] if self.metrics else record

    def _list_new_warnings(self) -> list[str]:
        """Return the ranks' warnings, each only once in the run."""
        reports = [] if self._last is None else _reports(self._last)[0]
        messages = dict.fromkeys(text for report in reports for text in report.warnings)
        for x in (report.state["x"] for report in reports if "x" in report.state):
            messages[describe_widening(self.about["algorithm"], self.start.dtype, x.dtype)] = None
        messages |= dict.fromkeys(report.summary.warning for report in reports if report.summary)
        if self.effects is not None:
            messages[self.effects.warning] = None
        new = [message for message in messages if message and message not in self._warned]
        self._warned.update(new)
        return new

    def _find_survivors(self, alive: _Array) -> Judged | None:
        """Return the ranks to measure while some are lost; ``None`` if none of them is left."""
        chosen = self.among.mask
        if chosen is not None and alive[chosen].all():
            return self.among
        ranks = tuple(np.flatnonzero(alive if chosen is None else alive & chosen).tolist())
        if ranks and ranks not in self._survivors:
            self._survivors[ranks] = judged_by(self.problem, ranks)
        return self._survivors.get(ranks)

    def _measure_own(
        self, x: _Array, state: dict[str, Any], mask: _Array | None
    ) -> dict[str, float]:
        of_iterates: dict[str, Any] = {
            name: partial(_call_with_state, function, state) if name in self._of_state else function
            for name, function in self.metrics.items()
        }
        token = metric_device.set(None if self.device is None else self.device.open)
        try:
            return measure_own(of_iterates, x.reshape(-1, *self.problem.shape), mask)
        finally:
            metric_device.reset(token)

    def _fill_last_record(self, history: History) -> None:
        """Evaluate the metrics that the last record of a finished run lacks, on its state."""
        missing = [name for name in self.metrics if math.isnan(history.last.get(name, math.nan))]
        if not missing:
            return
        measure = partial(self._measure_own, history.state["x"], history.state, self.among.mask)
        values = self._streams.call(measure)
        for name in missing:
            column = history.records.setdefault(name, np.full(len(history), math.nan))
            column[-1] = values[name]

    def _diverged(self) -> str | None:
        """Describe the end of a run, if it has diverged."""
        columns = self._complete_columns()
        if self.optimum:
            assert self._last is not None
            summary = _reports(self._last)[0][0].summary
            scales = None if summary is None else summary.scales
            return find_far_away(columns, self.among.problem, self.problem.smooth._variance, scales)
        first = _norm(self.among.rows(repeat_start(self.start, self.problem.size)))
        return find_growth(columns, first, max(first, self._resumed, *self._early), self._norm)

    def _count_gradients(
        self, observation: Observation, reports: list[Report], alive: _Array | None
    ) -> int:
        """Return the per-sample gradients of all ranks so far, including ranks that are lost."""
        if observation.stacked:  # no rank restarts there
            return self._sum_gradients(reports[0].gradients)
        ranks = slice(None) if alive is None else alive
        now = np.array([one.gradients for one in reports]).reshape(-1)
        before = self._gradients[ranks]
        self._offset["gradients"] += int(before[now < before].sum())  # a restart counts from 0
        self._gradients[ranks] = now
        return int(self._offset["gradients"]) + int(self._gradients.sum())

    def _sum_gradients(self, each: Any) -> int:
        total = np.add.reduce(each) if isinstance(each, np.ndarray) else each * self.problem.size
        return int(self._offset["gradients"]) + int(total)

    def _count_rounds(
        self, observation: Observation, reports: list[Report], alive: _Array | None
    ) -> float:
        if observation.stacked:
            return self._rounds.of_all(reports[0].rounds)
        return self._rounds.update([one.rounds for one in reports], alive)

    def _time_of(self, observation: Observation) -> float:
        if self.duration is not None:
            return self.duration.time_of(observation.step)
        return observation.time + self._offset["time"]

    def _write_checkpoint(self, step: int, *, is_due: bool) -> None:
        if self.checkpoint is None:
            return
        assert self._last is not None
        check_windows("checkpoint", self.about["algorithm"], _reports(self._last)[0][0].windows)
        ends = step == self.steps or self._status == "stopped"
        if ends or is_due or (step > 0 and step % self.checkpoint.every == 0):
            self._save(self._history(self._status if ends else UNFINISHED))
        elif step == 0:  # a state that cannot be saved is reported before any work is lost
            for name, value in self._gather()[0].items():
                encode(value, name, {})

    def _save_extra(self, reports: list[Report], previous: Any) -> None:
        """Write a checkpoint that ends with an extra record, given the iterates before that."""
        check_windows("checkpoint", self.about["algorithm"], reports[0].windows)
        history = self._history(UNFINISHED)
        summaries = [report.summary for report in reports if report.summary is not None]
        history._previous = np.stack([one.previous for one in summaries]) if summaries else previous
        self._save(history)

    def _save(self, history: History) -> None:
        assert self.checkpoint is not None
        path, first = self.checkpoint.path, 0 if self.resume is None else self.resume.step
        try:
            if not self._has_written and (backup := name_backup(path, first)):
                os.replace(path, backup)
            history.save(path)
        except OSError as error:
            attach_history(error, history)
            raise
        self._has_written = True

    def conclude(self) -> Conclusion:
        """Return the history, with warnings if the run has diverged or a rank has any."""
        if self._last is None and self.resume is None:
            return Conclusion(None, [], [])
        messages = self._list_new_warnings()
        if self._status == "diverged":
            messages.append(f"{self.about['algorithm']} diverged: {self._where}; use a smaller lr")
        reports = [] if self._last is None else _reports(self._last)[0]
        graphs = [used for report in reports for used in report.graphs]
        history = self._history(self._status)
        if self._last is None:
            self._fill_last_record(history)
        work = {kind for report in reports for kind in report.work}
        has_stepped = history.step > (0 if self.resume is None else self.resume.step)
        if self.expects_compute and has_stepped and "computation" not in work:
            advice = Advice(
                f"compute={self.about['compute']} has had no effect, because "
                f"{self.about['algorithm']} has not called grad; put the work of a step into "
                "`with comm.computing():`"
            )
            messages.append(advice)
        if self.optimum and "gap" not in self.metrics and has_negative_gap(history.records):
            messages.append(
                f"the gap falls to {np.nanmin(history['gap']):.3g}, so the optimum of "
                f"{self.about['problem']} is no minimizer of f, but perhaps a saddle point or a "
                "local minimum. Judge the run by 'distance', which your own metric may replace"
            )
        is_modeled = self.about["network"] != "None" or self.about["compute"] != "None"
        if "faults" in self.about and not is_modeled and "elapsed" not in work:
            history.about["untimed"] = True  # only the failure detector has moved the clocks
        return Conclusion(history, messages, graphs)

    def interrupted(self) -> History | None:
        """Return the history up to an interrupt, which may have come in the middle of a record.

        It is ``None`` if this process has taken no record, or the iterates are still on GPUs.
        """
        if self._last is None or self._x is None:
            return None
        self._truncate(len(self._costs), self._x)
        history = self._history("interrupted")
        if self._last.step < self._step or not _reports(self._last)[0][0].is_whole:
            # Only x was copied, and the next step may have changed the rest in place.
            history.state = {"x": self._x}
            history.about["partial_state"] = True
        return history

    def _complete_columns(self) -> dict[str, _Array]:
        """Return all records so far, by column."""
        with np.errstate(over="ignore", invalid="ignore"):
            measured = self._meter.complete()
        new = dict(zip(_COSTS, map(np.array, zip(*self._costs, strict=True)), strict=False))
        new |= measured
        if self.timer is not None:  # where no step has ended, 0 would pass for convergence
            new["change"] = np.where(np.diff(new["step"], prepend=-1), new["change"], math.nan)
        new |= {name: np.array([own[name] for own in self._own]) for name in self.metrics}
        # A resumed run may have other metrics than the history before it.
        return join_columns([self._past, new])

    def _history(self, status: str) -> History:
        size = self.problem.size
        x0 = repeat_start(self.start, size).reshape(size, *self.problem.shape)
        state, draws, streams = self._gather()
        about = {**self.about, "gradients": draws}
        if self._last is not None:
            first = _reports(self._last)[0][0]
            more = {"aliases": first.aliases, "windows": first.windows}
            about |= {name: value for name, value in more.items() if value}
        elif self.resume is not None and "aliases" in self.resume.about:
            about["aliases"] = self.resume.about["aliases"]
        history = History(self._complete_columns(), state, x0, status, about)
        history._streams = streams
        return history

    def _gather(self) -> tuple[dict[str, Any], int, list[dict[str, Any]]]:
        """Return the last state of all ranks, the number of draws, and the random streams."""
        if self._last is None:
            past = self.resume
            assert past is not None
            return past.state, past.about["gradients"], past._streams
        reports, alive = _reports(self._last)
        first, state = reports[0], _gather_state(self._last)
        draws: Any = first.draws if self._last.stacked else [one.draws for one in reports]
        streams = first.streams
        if not self._last.stacked and any(one.streams for one in reports):
            streams = [one.streams[0] if one.streams else UNUSED for one in reports]
        if not isinstance(draws, list):
            return state, draws, streams
        if alive is None and len(set(draws)) > 1:  # each rank must resume from its own number
            pairs = zip(streams or [UNUSED] * len(draws), draws, strict=True)
            streams = [{**saved, "draws": number} for saved, number in pairs]
        return state, draws[0] if alive is None else max(draws), streams


def _gather_iterates(observation: Observation) -> Any:
    """Return x of all ranks, (n, dim)."""
    if observation.stacked:
        return observation.values.state["x"]
    reports, alive = _reports(observation)
    return gather([report.state["x"] for report in reports], alive)


def _gather_state(observation: Observation) -> dict[str, Any]:
    """Return the state of all ranks, as a history has it."""
    reports, alive = _reports(observation)
    if observation.stacked:
        return dict(reports[0].state)
    names = [name for name in reports[0].state if all(name in one.state for one in reports)]
    return {name: gather([one.state[name] for one in reports], alive) for name in names}


def _call_with_state(function: Callable[..., Any], state: dict[str, Any], X: _Array) -> Any:
    return function(X, State(**snapshot(state)))


def _norm(X: _Array) -> float:
    return math.sqrt(np.vdot(X, X))


def _unseen(step: int) -> None:
    del step


def _reports(observation: Observation) -> tuple[list[Report], _Array | None]:
    """Return the reports, and which ranks are alive; the latter is ``None`` if all are."""
    if observation.stacked:
        return [observation.values], None
    alive = np.array([value is not None for value in observation.values])
    reports = [value for value in observation.values if value is not None]
    return reports, None if alive.all() else alive
