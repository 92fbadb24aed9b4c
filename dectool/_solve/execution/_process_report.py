"""How a real process reports its states: with its clock stopped, and measuring its own shard."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, cast, final

from dectool._device_arrays._placement import to_host
from dectool._display._job_log import log_line
from dectool._solve._signatures import REMEDY
from dectool._solve.execution._history_size import HistorySize, count_bytes
from dectool._solve.execution._reporter import Reporter
from dectool._solve.execution._signals import SaveOnSignal
from dectool._solve.execution._timed_report import TimedReporter
from dectool._solve.records._report import Report
from dectool._solve.records._shard_meter import ShardMeter, Summary
from dectool._solve.records._timer import TimedMeter
from dectool.communicator import StopRun
from dectool.communicator._stop import StopRequested
from dectool.errors import ArgumentError, DeadlockError, DectoolError

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice
    from dectool._solve.arguments._duration import Duration
    from dectool._solve.arguments._start import RankStart
    from dectool.algorithms import State
    from dectool.backends._jobs._records import WallClock
    from dectool.backends.mpi.messages._records import StepRecorder


@final
class ProcessReporter:
    """Reports the states of a rank on "mpi" or "elastic"; creating it is collective.

    If the ranks measure their records themselves, they do so in blocks on MPI, and otherwise at
    once: on "elastic", in a timed run, and for synchronous steps whose states stay on their device
    or rank.

    Args:
        reporter: The rank's reporter.
        device: The device of its steps, unless that is the CPU.
        start: What the rank starts from.
    """

    def __init__(self, reporter: Reporter, device: ArrayDevice | None, start: RankStart) -> None:
        program, comm = reporter.program, reporter.comm
        self._reporter = reporter
        self._program = program
        self._device = device
        self._clock = cast("WallClock", comm._clock)
        self._records: StepRecorder | None = getattr(comm._clock, "records", None)
        self._is_asynchronous = self._records is not None and self._records.is_asynchronous
        reporter.omits_waits = not self._is_asynchronous
        self._is_saved = False  # whether the state at which the run ends is in a checkpoint
        self._signals: SaveOnSignal | None = None
        if program.saves and not comm._operations.survives:
            self._signals = SaveOnSignal(comm, gives_up=program.algorithm.asynchronous)
        self._is_synchronous = program.algorithm.waits and not program.algorithm.asynchronous
        self._size: HistorySize | None = None
        if program.checks_size:
            self._size = HistorySize(
                comm, on_all_ranks=program.has_tasks, is_synchronous=self._is_synchronous
            )
        self._meter: ShardMeter | None = None
        self._is_deferred = False
        self._timed: TimedMeter | None = None
        if (measurement := program.measurement) is None:
            return
        is_at_once = self._is_synchronous and (device is not None or program.kept is not None)
        is_at_once |= program.common_duration is not None
        self._is_deferred = self._records is not None and not is_at_once
        reporter.defers_measuring = self._is_deferred
        if program.kept is not None:
            reporter.lends_state = is_at_once and program.common_duration is None
        self._meter = meter = ShardMeter(
            comm,
            None if self._is_deferred else device,
            measurement,
            start.previous,
            reporter.judge,
            interrupts=self._is_asynchronous,
        )
        if program.common_duration is not None:
            self._timed = TimedMeter(meter, program.common_duration)
        if self._records is not None and self._is_deferred:
            self._records.measure = self._measure_deferred
        if measurement.expected is not None:
            measure = partial(meter.measure, start.state["x"], is_extra=True)
            describe = measurement.expected.describe_other
            other = describe(lambda: measure(None).columns["objective"])
            if other and reporter.judge is not None:  # as in `Resumption`
                extras = reporter.judge.select(start.state)
                other = describe(lambda: measure(extras).columns["objective"])
            if other:
                raise ArgumentError(f"{other}; {REMEDY}")

    def begin(self, start: RankStart, state: State) -> None:
        """Check the size of the state before the first step, and keep that of a finished run."""
        program = self._program
        is_finished = program.resume is not None and program.first == program.steps
        if program.kept is not None and is_finished:
            program.kept.keep(program.first, start.state)
        self._check_size(state)

    def _check_size(self, state: State) -> None:
        if self._size is None:
            return
        runner = self._reporter.runner
        if runner is not None and "x" not in state:
            self._size.check(*runner.count_bytes())
        else:
            iterate = count_bytes(self._reporter.read_iterate(state))
            self._size.check(sum(map(count_bytes, state.values())), iterate)

    @property
    def poll(self) -> Callable[[], None] | None:
        """What to call before each step, if anything."""
        if self._reporter.comm._operations.survives:
            return partial(self._keep_work, itertools.count())
        if self._program.duration is not None:  # the clock rings after each step
            return None
        return self._records.poll if self._records and self._is_asynchronous else None

    def _keep_work(self, steps: Iterator[int]) -> None:
        """Let the records count the finished steps, also if this process dies in the next."""
        rounds = self._reporter.comm._exchanges.rounds
        self._clock.keep_work(next(steps), int(self._reporter.grad.evaluations), rounds)

    @property
    def sees_every_step(self) -> bool:
        """Whether :meth:`report` must get the steps between two records too."""
        return self._signals is not None or self._size is not None

    @contextmanager
    def record(self) -> Iterator[None]:
        """Return a context for the steps, at whose end all records have been passed on or kept."""
        try:
            with nullcontext() if self._signals is None else self._signals.watch():
                if self._records is not None:
                    self._records.begin()
                yield
                if self._records is not None:
                    self._records.finish()
        except StopRequested:
            if self._program.saves and not self._is_saved and self._reporter.comm.rank == 0:
                log_line(
                    "rank 0 stops without a save; a resumed run repeats the steps since the last "
                    "checkpoint"
                )
            raise

    @contextmanager
    def record_times(self, duration: Duration, x0: Any) -> Iterator[Callable[[int, State], None]]:
        """Take the records of given times during a block; yield what gets each new state.

        Raises:
            StopRun: The run has had its last record.
        """
        timed = TimedReporter(self._reporter, self._report, duration, x0)
        if self._records is not None:
            self._records.begin()
        try:
            with self._clock.ringing(timed):
                yield timed.publish
        except DectoolError as error:
            if self._clock.has_stopped:  # a peer has only heard of that sooner
                raise StopRun from None
            if isinstance(error, DeadlockError) and self._records is not None:
                self._records.salvage()
            raise

    def report(self, step: int, state: State) -> None:
        """Report the state after a number of steps, if that is recorded or a signal has come."""
        program, signals = self._program, self._signals
        # An optimizer creates its state in the first step.
        if step == program.first + 1 and self._size is not None and self._size.is_large:
            self._check_size(state)
        if step in (0, program.steps) or program.common_duration is not None:
            self._report(step, state)
            return
        is_regular = step % program.record_every == 0
        if signals is not None and signals.is_due(step):
            self._report(step, state, is_saved=True, is_extra=not is_regular)
            if signals.ends_run and self._records is not None:
                self._records.finish()
            self._is_saved = signals.ends_run
            signals.end_save()
        elif is_regular:
            self._report(step, state)

    def _report(
        self, step: int, state: State, *, is_saved: bool = False, is_extra: bool = False
    ) -> None:
        program, clock = self._program, self._clock
        is_written = program.saves and (
            is_saved or step % program.keep_every == 0 or step == program.steps
        )
        if self._device is not None:
            self._device.synchronize()  # the time of the record includes the GPU's work
        with clock.paused():
            is_last = step == program.steps and not (program.duration or program.common_duration)
            if is_last and self._records is not None and self._is_synchronous:
                self._records.tell_observer(lambda recorder: recorder.expect_last())
            marks = {"is_saved": is_saved, "is_extra": is_extra}
            if self._device is None and (self._meter is None or self._is_deferred):
                self._reporter.report(step, state, **marks)
            else:
                self._report_selected(step, state, marks, keep=is_written or step == program.steps)
            if is_written and self._records is not None:
                self._records.flush()
        self._is_saved = is_last
        if program.common_duration is not None:  # its timer charges the wait for the slowest rank
            return
        if self._device is not None:  # later, the wait would hide the GPU's work
            clock.await_turn()
        elif clock.delay:  # local steps need not wait, however many of them are recorded
            self._reporter.comm._exchanges.before_next = clock.await_turn

    def _report_selected(
        self, step: int, state: State, marks: dict[str, bool], *, keep: bool
    ) -> None:
        """Report only what the recorder needs, since the state is on a device or is measured."""
        program, reporter = self._program, self._reporter
        assert self._meter is not None
        assert program.measurement is not None
        x = reporter.copy_iterate(state)
        extras = reporter.copy_extras(state)
        summary = None
        if self._timed is not None:
            summary = self._timed.measure(step, x, extras, self._clock.now())
            reporter.held = {"wall_time": self._timed.time}
        elif not self._is_deferred:
            summary = self._meter.measure(x, extras, is_extra=marks["is_extra"])
        may_follow = summary is not None and self._records and program.common_duration is None
        keep |= program.may_stop and not may_follow
        keep |= summary is not None and summary.nonfinite is not None
        needs_x = self._is_deferred or program.measurement.needs_iterates
        values = {"x": to_host(x)} if needs_x and not (keep or program.reports_state) else {}
        pending = extras if self._is_deferred else None
        try:
            reporter.send(step, state, x, values, keep, summary=summary, extras=pending, **marks)
        except StopRun:
            lacks_part = program.kept is not None and program.saves and not step
            if may_follow and (lacks_part or not keep):  # the history ends here, and needs them
                reporter.send(step, state, x, values, True, summary=summary, ends_run=True, **marks)
            raise

    def _measure_deferred(self, reports: list[Report]) -> list[Report]:
        assert self._meter is not None
        iterates = [report.state["x"] for report in reports]
        extras = [report.extras for report in reports]
        summaries = self._meter.measure_block(
            iterates, extras, [report.is_extra for report in reports]
        )
        measured = [*map(self._attach_summary, reports, summaries, strict=True)]
        if (kept := self._program.kept) is None:
            return measured
        return kept.withhold(self._program, self._reporter.comm.rank, measured)

    def _attach_summary(self, report: Report, summary: Summary) -> Report:
        """Return a report with its summary, and without values that are then of no use."""
        assert self._program.measurement is not None
        is_needed = report.is_whole or self._program.reports_state
        is_needed |= self._program.duration is not None  # a deadlock may end its history here
        state = report.state
        if not is_needed and summary.nonfinite is None:
            state = {"x": state["x"]} if self._program.measurement.needs_iterates else {}
        return report._replace(summary=summary, state=state, extras=None)
