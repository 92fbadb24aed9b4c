"""The observer of a solve: passes reports on to its records, and writes its checkpoints."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, cast, final

import numpy as np

from dectool._device_arrays._placement import is_device_array, map_arrays, to_host
from dectool._display._job_log import log_line
from dectool._history_file import read_part
from dectool._kernels._buffer_pool import clear_caches
from dectool._solve._identity import Identity
from dectool._solve._inputs import InputFiles, find_inputs
from dectool._solve._timing import gather_timing
from dectool._solve.arguments._checkpoint import (
    Checkpoint,
    check_handles,
    describe_unsaved,
)
from dectool._solve.arguments._duration import Duration
from dectool._solve.records._costs import Costs, Counts, Total
from dectool._solve.records._history_writer import HistoryWriter
from dectool._solve.records._interrupt import attach_history
from dectool._solve.records._iterate_rows import LARGE, Rows
from dectool._solve.records._monitor import Numbered, RecordFeed
from dectool._solve.records._record_file import RecordFile
from dectool._solve.records._records import Records
from dectool._solve.records._report import Reports
from dectool._solve.records._sampler import RunSampler
from dectool._solve.records._timer import RecordTimer
from dectool._solve.records._warnings import list_doubts
from dectool._utils._memory import release_free_memory
from dectool._utils._warnings import Advice, warn
from dectool.algorithms import Needs
from dectool.algorithms._states import describe_widening, map_leaves, snapshot
from dectool.communicator import Observation
from dectool.communicator._used_graphs import UsedGraphs, describe_split
from dectool.communicator.imperfect._operations import join_saved
from dectool.errors import ArgumentTypeError, DectoolError, UnsupportedOperation
from dectool.history import UNFINISHED, History
from dectool.topology import Schedule

_LONG_RUN = 60.0
"""Time [s] after which rank 0 gives the ranks' warnings, instead of the caller at the end."""


class Conclusion(NamedTuple):
    """All that a solve returns to its caller, who may be in another process.

    Attributes:
        history: The history, or ``None`` if there is no record.
        warnings: Those that have not been given yet.
        graphs: The graphs that each rank has used.
        stalls: What each rank waits for, if a duration has ended in a deadlock.
        inputs: The files that the ranks have reported.
        number: That of the report with the last state.
    """

    history: History | None
    warnings: list[str]
    graphs: list[UsedGraphs]
    stalls: tuple[str, ...] = ()
    inputs: InputFiles | None = None
    number: int = 0

    def describe_split(self, schedule: Schedule, least: int, needs: Needs) -> str | None:
        """Return a warning if the graphs of at least this many steps do not connect the ranks."""
        if self.history is None or all(used.steps < least for used in self.graphs):
            return None
        name = self.history.about["algorithm"]
        # A leader never hears of the gradients of its followers.
        is_consensus = needs.weights == "row stochastic" and not self.history.last["gradients"]
        message = describe_split(
            self.graphs, name, schedule, schedule.size, allows_leader=is_consensus
        )
        return message and f"{message}. Pass check=False if this is intended"


@final
@dataclass(eq=False, repr=False)
class HistoryRecorder:
    """Turns the ranks' reports into a history; a single process has it.

    Args:
        records: Receives the records, and decides when the run ends.
        about: Description of the run; see :class:`dectool.History`.
        checkpoint: File and interval of checkpoints.
        duration: The times of the records, if the run is timed.
        live: Whether it needs each record without delay.
        asynchronous: Whether the ranks step at their own pace.
        waits: Whether a step may wait for another rank.
        expects_compute: Whether the steps should take the time of a compute model.
        is_sampled: Whether a simulator reads the ranks at the times of the records.
        advance: Gets the number of each record.
        feed: Selects the records for ``monitor``.
        monitor: Gets them in the caller's process, and returns whether the run is to end.
        record_file: The file of a timed run.
        has_log: Whether to print a line for a save that a signal or an interrupt causes.
        has_states: Whether the reports have the ranks' states, which otherwise stay with them.
    """

    records: Records
    about: dict[str, Any]
    checkpoint: Checkpoint | None
    duration: Duration | None
    live: bool
    asynchronous: bool
    waits: bool
    expects_compute: bool
    is_sampled: bool
    advance: Callable[[int], None]
    feed: RecordFeed
    monitor: Callable[[Numbered], bool] | None
    record_file: Checkpoint | None = None
    has_log: bool = False
    has_states: bool = True

    def __post_init__(self) -> None:
        records = self.records
        self.calls_user = bool(records.metrics) or (records.stop is not None and not records.limits)
        self.calls_user |= self.feed.takes_all
        # With this block, a watcher tells the effects of metrics from those of steps.
        self.around_record: Callable[[], AbstractContextManager[Any]] = nullcontext
        # What callbacks have done at some records, for a run that starts over without them.
        self.effects: dict[int, Callable[[], None]] = {}
        self._costs = Costs(records.problem, records.resume, self.about["backend"])
        self._steps = Total(records.problem.size, fills_in=True)
        self._timer = None
        if self.duration and self.waits:
            self._timer = RecordTimer(self.duration, is_measured=records.is_measured)
        self.sampler: RunSampler | None = None
        if self.duration is not None and self.is_sampled:
            self.sampler = RunSampler(
                self.duration, records.starts, self._take_sample, needs_state=records.needs_state
            )
        self._last: Reports | None = None
        self._before_extra: Any = None  # the iterates before the record that Ctrl-C has added
        self.monitor_time = 0.0  # how long it has waited for the monitor [s]
        self._reported = 0  # records up to the last reports
        self._warned: set[str] = set()
        self._inputs = InputFiles()
        self.identity: Identity | None = None  # that of a run with a checkpoint
        self._caller = os.getpid()
        self.end = math.inf if self.duration is None else self.duration.end
        self.file = None
        if (target := self.checkpoint or self.record_file) is not None:
            self._writer = HistoryWriter(target.path, records.first, has_parts=not self.has_states)
        if self.record_file is not None:
            self.file = RecordFile(self.record_file.every, self._writer.save)

    def replace_files_of(self, dropped: HistoryRecorder) -> None:
        """Overwrite the checkpoint of an attempt that was dropped, and keep no backup of it."""
        if self.checkpoint is not None:
            self._writer = dropped._writer

    def move_to_host(self) -> bool:
        """Free the device for a run that starts over; return whether the records can go on."""
        timer = self._timer
        if self._last is None or self.records.has_ended or (timer and timer.is_behind):
            return False
        self.records.move_to_host()
        for observation in filter(None, (self._last.observation, timer and timer.latest)):
            state = observation.values.state
            state.update(map_arrays(to_host, state))
        return True

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without the bar and the monitor, which stay with the caller."""
        return {**self.__dict__, "advance": _unseen, "monitor": self.monitor and _unseen}

    def note(self, step: int, x: Any, state: Mapping[str, Any] | None, *counters: Any) -> bool:
        """Take a record of "stacked"; return whether the run ends, so that a report must follow."""
        records = self.records
        if step > records.latest:
            records.add(step, self._costs.add_up(step, *counters), x, None, state)
            if records.stop is not None:
                records.check_stop_rule(has_iterates=True)
            self._show(step)
        elif step in self.effects:
            self.effects[step]()
        return records.status != "completed"

    def _show(self, number: int, *, is_urgent: bool = False) -> None:
        """Show the latest record to the caller, who may interrupt the run."""
        if self.monitor and (due := self.feed.select(self.records, is_urgent=is_urgent)):
            began = time.monotonic()
            if self.monitor(due):
                self.records.status = "interrupted"
            self.monitor_time += time.monotonic() - began
        self.advance(number)

    def discard_block(self) -> None:
        """Forget the records since the last report."""
        if self._last is not None:
            self.records.truncate(self._reported, self._last.gather("x"))
            self.records.status = "completed"

    def expect_last(self) -> None:
        """Free the state of the latest record, since the last one is about to arrive."""
        last = self._last
        if last is not None and last.first.is_whole and self._is_large and self.has_states:
            last.keep_only(() if self.records.is_measured else ["x"])
            if self.records.is_measured:
                self.records.x = None
            last.first = last.first._replace(is_whole=False)

    @property
    def _is_large(self) -> bool:
        return self.records.problem.size * self.records.problem.dim > LARGE // 4

    def holds_back(self, step: int, pending: int) -> bool:
        """Return whether a simulated rank should wait at a record, of which some are pending."""
        records = self.records
        # At the last one, it ends instead, which frees its memory.
        is_inner = records.first < step and step != records.steps
        is_much = pending * records.problem.size * records.problem.dim > LARGE
        is_synchronous = self.waits and not self.asynchronous
        return is_inner and is_much and is_synchronous and self.about["backend"] == "sim"

    def collect(self, observation: Observation) -> bool:
        """Take the records of an observation; return whether to stop."""
        if not observation.stacked and Counts in map(type, observation.values):
            self._count(observation)
            return False
        for report in () if observation.stacked else observation.values:
            if report is not None and report.inputs is not None:
                self._inputs.add(report.inputs)
        with self.around_record():
            if self._timer is None:
                self._count_ended(observation)
                is_last = self.duration is not None and observation.step == self.duration.records
                reports = Reports(observation)
                should_stop = self._record(reports) or is_last
                if reports.first.is_borrowed and self.checkpoint is None:
                    _settle_state(reports, is_needed=should_stop or self.records.has_ended)
                return should_stop
            for steps, selected in self._timer.select(observation):
                if self._record(Reports(selected), steps):
                    return True
            if not observation.stacked:
                self._count(observation)
            return self._timer.is_over

    def _count(self, observation: Observation) -> None:
        """Add the work of a step, which a rank that is lost before the next record would omit."""
        self._count_ended(observation)
        reports = Reports(observation)
        self._costs.count(reports.count("gradients"), reports.count("rounds"), reports.alive)

    def _count_ended(self, observation: Observation) -> None:
        """Add the work that real processes have done between their last record and their end."""
        for rank, steps, gradients, rounds in observation.ended:
            is_back = observation.values[rank] is not None
            self._steps.end(rank, steps, is_back=is_back)
            self._costs.end(rank, gradients, rounds, is_back=is_back)

    def _take_sample(self, reports: Reports, costs: tuple[float, ...]) -> bool:
        with self.around_record():
            return self._record(reports, costs=costs)

    def _record(
        self, reports: Reports, steps: int | None = None, costs: tuple[float, ...] = ()
    ) -> bool:
        """Take a record; in a timed run, the observation's ``step`` is the record's index."""
        records = self.records
        number = reports.observation.step
        first = reports.first
        count = len(records.rows)
        before = records.x
        # If the run has ended at a record without the state, the ranks only send that now.
        is_new = records.status == "completed"
        if is_new and self._last and self._last.observation.stacked and number <= records.latest:
            # A run that "stacked" could not finish repeats its first steps.
            if number in self.effects:
                self.effects[number]()
            return False
        if is_new:
            x = None
            if "x" in first.state:
                if self.duration is None and self._is_large and not records.takes_rows:
                    reports.move("x")
                x = reports.list_iterates() if records.takes_rows else reports.gather("x")
            records.add(number, costs or self._add_up(reports, steps), x, reports)
        self._last = reports
        if first.is_borrowed and self.checkpoint is not None:
            _settle_state(reports, is_needed=True)  # only now, so that the host never holds two
        if not first.is_extra:
            records.check_stop_rule(has_iterates=first.summary is None)
        self._reported = len(records.rows)
        if first.summary is not None and reports.observation.time > _LONG_RUN:
            for message in self._list_new_warnings():
                warn(message)
        if records.status in ("diverged", "interrupted"):
            self._show(number)
            return True  # the last finite checkpoint stays, as this state cannot be resumed
        records.judge_end(None if first.summary is None else first.summary.scales)
        # Real processes may continue after a save, but a simulation saves only for Ctrl-C.
        is_interrupted = first.is_saved and self.about["backend"] in ("stacked", "sim")
        if first.is_extra:
            before = records.previous if before is None else before
            self._write_checkpoint(reports, before)
            if is_interrupted:
                self._before_extra = before
            else:
                records.truncate(count, before)
        elif records.status != "stopped" or (first.is_whole if self.has_states else first.part):
            self._write_checkpoint(reports)
        is_passed = self.duration is None and not (first.is_whole or records.has_ended)
        if is_passed and records.is_large:
            reports.keep_only(["x"])
        if self.file is not None:
            self.file.write_if_due(number, self._create_partial_history)
        # A job may be killed after a checkpoint, and the next one has only the later records.
        is_saved = self.checkpoint is not None and number % self.checkpoint.every == 0
        self._show(number, is_urgent=is_saved or first.is_saved)
        return is_interrupted or records.status in ("stopped", "interrupted")

    def _add_up(self, reports: Reports, steps: float | None) -> tuple[float, ...]:
        """Return the costs of a record; ``steps`` is given if the timer has selected it."""
        seen = reports.observation
        alive = reports.alive
        if self.duration is None:
            steps = seen.step
        elif steps is None and seen.stacked:
            steps = reports.first.steps
        elif steps is None:  # the ranks step at their own pace
            steps = self._steps.update(reports.count("steps"), alive) / self.records.problem.size
        now = seen.time if self.duration is None else self.duration.time_of(seen.step)
        counts = reports.count("gradients"), reports.count("rounds")
        return self._costs.add_up(steps, now, seen.bytes, seen.messages, *counts, alive)

    def _write_checkpoint(self, reports: Reports, before: Any = None) -> None:
        """Write a checkpoint if one is due; an extra record needs the iterates ``before`` it."""
        if self.checkpoint is None:
            return
        records = self.records
        step = reports.observation.step
        first = reports.first
        ends = not first.is_extra and (step == records.steps or records.status == "stopped")
        is_due = ends or first.is_saved or (step > 0 and step % self.checkpoint.every == 0)
        self._check_complete(reports, is_written=is_due)
        if is_due:
            history = self._create_history(records.status if ends else UNFINISHED)
            if not self.has_states:
                history._parts = [cast(Path, report.part) for report in reports.each]
                history._local_state = None
                history._previous = np.empty(0) if first.is_extra else None  # the parts have it
                history._norm = self._find_regular_norm(is_extra=first.is_extra)
            elif first.is_extra:
                previous = [report.summary.previous for report in reports.each if report.summary]
                history._previous = np.stack(previous) if previous else _stack_on_host(before)
            self._writer.save(history)
            if first.is_saved and self.has_log:
                log_line(f"saved step {step} to {self.checkpoint.path} after a signal")

    def _find_regular_norm(self, *, is_extra: bool) -> float | None:
        """Return the norm of the iterates at the last record that a resumed run keeps."""
        rows = self.records.rows[:-1] if is_extra else self.records.rows
        past = self.records.resume
        return rows[-1].norm if rows else None if past is None else past._norm

    def _check_complete(self, reports: Reports, *, is_written: bool) -> None:
        """Check that a checkpoint would hold the whole run; the error has the records."""
        name = self.about["algorithm"]
        is_checked = self.records.checks_effects and (is_written or not reports.observation.step)
        try:
            check_handles("checkpoint", name, reports.first.windows, reports.list_groups())
            if reports.loss:
                raise ArgumentTypeError(f"checkpoint= cannot resume {name}: {reports.loss}")
            if is_checked and (parts := reports.list_unsaved()):
                raise UnsupportedOperation(describe_unsaved("checkpoint", name, parts))
        except DectoolError as error:
            attach_history(error, self.interrupted())
            raise

    def conclude(self) -> Conclusion:
        """Return the history, with warnings if the run has diverged or a rank has any."""
        records = self.records
        about = self.about
        if self._last is None and records.resume is None:
            return Conclusion(None, [], [])
        if self.checkpoint is not None and not self.has_states:
            self._writer.remove_leftovers()
        if records.status == "interrupted":
            return Conclusion(self.interrupted(), [], [])
        messages = self._list_new_warnings()
        if records.status == "diverged":
            messages.append(f"{about['algorithm']} diverged: {records.cause}; use a smaller lr")
        reports = [] if self._last is None else self._last.each
        history = self._create_history(records.status)
        if self._last is None:
            records.fill_last_record(history)
        work = {kind for report in reports for kind in report.work}
        if self.expects_compute and history.step > records.first and "computation" not in work:
            advice = Advice(
                f"compute={about['compute']} has had no effect, because {about['algorithm']} has "
                "not called grad; put the work of a step into `with comm.computing():`"
            )
            messages.append(advice)
        messages += list_doubts(records, history)
        is_modeled = about["network"] != "None" or about["compute"] != "None"
        if "faults" in about and not is_modeled and "elapsed" not in work:
            history.about["untimed"] = True  # only the failure detector has moved the clocks
        if self.file is not None:
            self.file.write(history)
        graphs = [used for report in reports for used in report.graphs]
        stalls = tuple(report.stall for report in reports)
        stalls = stalls if all(stalls) else ()
        number = reports[0].number if reports else records.first
        return Conclusion(history, messages, graphs, stalls, self._inputs, number)

    def interrupted(self) -> History | None:
        """Return the history up to an interrupt, which may have come in the middle of a record.

        It is ``None`` if this process has taken no record. Iterates that it lacks are NaN. A timed
        run writes it to its file, since a signal may end the process next.
        """
        if self._last is None:
            return None
        self.records.truncate(len(self.records.rows), self.records.x)
        history = self._create_partial_history()
        if self._before_extra is not None:
            history._previous = _stack_on_host(self._before_extra)
        if self.records.status == "stopped" and self.duration is None:
            history.status = "stopped"  # in the step that Ctrl-C has waited for
        if self.file is not None:
            self.file.write(history)
        if self.record_file is not None and self.has_log:
            self.has_log = False  # both the backend and the caller may ask for this history
            log_line(f"saved the records up to step {history.step} to {self.record_file.path}")
        return history

    def _create_partial_history(self) -> History:
        records = self.records
        last = self._last
        assert last is not None
        history = self._create_history("interrupted")
        is_whole = last.observation.step == records.latest and last.first.is_whole
        if self.has_states and not is_whole:
            # Only x was copied, and the next step may have changed the rest in place.
            x = _stack_on_host(records.x)
            if x is None:
                x = np.full(records.starts.shape, np.nan, records.start.dtype)
            history.state = {"x": x}
            history._rank_states = None
            history.about["partial_state"] = True
            if self.checkpoint is not None:
                history.about["checkpoint"] = str(self.checkpoint.path)
        return history

    def _list_new_warnings(self) -> list[str]:
        """Return the ranks' warnings, each only once in the run."""
        reports = [] if self._last is None else self._last.each
        dtype = self.records.start.dtype
        messages = dict.fromkeys(text for report in reports for text in report.warnings)
        dtypes = [report.state["x"].dtype for report in reports if "x" in report.state]
        dtypes += [report.summary.dtype for report in reports if report.summary]
        for state_dtype in dtypes:
            messages[describe_widening(self.about["algorithm"], dtype, state_dtype)] = None
        messages |= dict.fromkeys(report.summary.warning for report in reports if report.summary)
        messages[self.records.effects.warning] = None
        new = [message for message in messages if message and message not in self._warned]
        self._warned.update(new)
        return new

    def _describe_identity(self, status: str) -> dict[str, Any] | None:
        if self.identity is None:
            return None
        files = self._inputs.digests | find_inputs(self.records.problem).digests
        return self.identity.describe(files, is_last=status != UNFINISHED)

    def _create_history(self, status: str) -> History:
        records = self.records
        if (last := self._last) is not None:
            state = self._gather_state(last) if self.has_states else {}
            rank_states = last.rank_states if self.has_states else None
            loss = last.loss
            draws, streams = last.gather_streams()
            evaluations = last.gather_evaluations(records.problem.size)
            timing = gather_timing([report.timing for report in last.each])
            inboxes = join_saved([report.inboxes or {} for report in last.each])
            identity = self._describe_identity(status)
            optional = {
                "aliases": last.first.aliases,
                "windows": last.first.windows,
                "groups": last.list_groups(),
                "unsaved": last.list_unsaved(),
                "ignores_topology": not any(report.uses_topology for report in last.each),
            }
        else:  # a finished run was resumed
            past = records.resume
            assert past is not None
            state = past.state if self.has_states else {}
            rank_states = past._rank_states
            loss = past._loss
            draws = past.about["gradients"]
            streams = past._streams
            evaluations = past._evaluations
            timing = past._timing
            inboxes = past._inboxes or {}
            identity = past._identity
            kept = "aliases", "unsaved", "ignores_topology"
            optional = {name: past.about.get(name, []) for name in kept}
        about = {**self.about, "gradients": draws}
        about |= {name: value for name, value in optional.items() if value}
        if records.device is not None:
            about |= records.device.describe()
        problem = records.problem
        x0 = records.starts.reshape(problem.size, *problem.shape)
        history = History(records.complete(), state, x0, status, about)
        history._streams = streams
        history._evaluations = evaluations
        history._timing = timing
        if inboxes:  # the key of a stored run may hash the attributes of a history
            history._inboxes = inboxes
        history._rank_states = rank_states
        history._loss = loss
        history._identity = identity
        if not self.has_states:
            history._drop_state(*self._find_mean_and_first())
        return history

    def _gather_state(self, reports: Reports) -> dict[str, Any]:
        """Return the state of a history; a large one replaces the ranks' values."""
        records = self.records
        is_reused = reports.observation.stacked or (self.duration and not records.has_ended)
        if self._is_large and not is_reused:
            _ = reports.rank_states
            for name in reports.list_fields():
                # What has been freed so far is too scattered for an array of all ranks.
                clear_caches()
                release_free_memory()
                reports.move(name)
                if name == "x" and records.is_large and reports.observation.step == records.latest:
                    records.truncate(len(records.rows), reports.gather("x"))
        return records.gather_state(reports)

    def _find_mean_and_first(self) -> tuple[Any, dict[str, Any] | None]:
        """Return the last mean, and the state of rank 0 if the caller is to get it from here."""
        shape = self.records.problem.shape
        if self._last is None:
            past = self.records.resume
            assert past is not None
            if os.getpid() == self._caller:
                return past.mean, None
            return past.mean, read_part(past._parts[0]).state if past._parts else past.local_state
        first = self._last.first
        assert first.summary is not None
        mean = first.summary.mean
        mean = np.full(shape, math.nan) if mean is None else to_host(mean).reshape(shape)
        return mean, first.local_state


def _stack_on_host(x: Any) -> Any:
    return x.copy() if isinstance(x, Rows) else to_host(x)


def _settle_state(reports: Reports, *, is_needed: bool) -> None:
    """Copy a state that the next step may change from the device, or keep only its x."""
    first = reports.first
    if is_needed:
        first.state.update(map_leaves(_copy_to_host, first.state))
    else:
        reports.keep_only(["x"])
        reports.first = first._replace(is_whole=False)


def _copy_to_host(leaf: Any) -> Any:
    return to_host(leaf) if is_device_array(leaf) else snapshot(map_arrays(to_host, leaf))


def _unseen(progress: object) -> None:
    """Stand for a callback in a process that does not have it."""
