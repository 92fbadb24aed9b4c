"""The program that the ranks of a solve run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._device_arrays._placement import leave_device
from dectool._solve._rng_positions import (
    Draws,
    name_saved,
    rejoin_streams,
    restore_streams,
    save_streams,
)
from dectool._solve._timing import restore_timing
from dectool._solve.arguments._device import (
    SolveDevice,
    check_problem,
    mention_idle_gpus,
)
from dectool._solve.arguments._duration import Duration
from dectool._solve.arguments._shards import (
    load_shards,
    loads_shards,
    share_summaries,
)
from dectool._solve.arguments._start import (
    RankStart,
    select_evaluations,
    select_start,
)
from dectool._solve.execution._attributes import Instances
from dectool._solve.execution._device_support import are_loops_slower
from dectool._solve.execution._equal_copies import EqualCopies
from dectool._solve.execution._handles import WindowTracker, refuse_lost_handles
from dectool._solve.execution._imperfect import ImperfectSteps
from dectool._solve.execution._pace import (
    by_common_time,
    by_steps,
    by_time,
    until_ended,
)
from dectool._solve.execution._process_report import ProcessReporter
from dectool._solve.execution._reporter import Reporter
from dectool._solve.execution._restart import refuse_shared_streams, renew_streams
from dectool._solve.records._costs import Counts
from dectool._solve.records._shard_meter import Measurement, create_side_communicator
from dectool._user_code._caches import hold_caches
from dectool._user_code._effects import may_draw
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._vectorized import is_vectorized
from dectool._utils._origin import is_builtin
from dectool._vectorizer._plans import BatchedCalls, Plan
from dectool._vectorizer._subset import SubsetOracle
from dectool._vectorizer._vectorize import (
    VectorizedOracle,
    batch_state,
    draws_outside,
    run_vectorized,
)
from dectool.algorithms import Algorithm, State, TorchAlgorithm
from dectool.algorithms._rank_states import apply_layout
from dectool.algorithms._states import snapshot
from dectool.backends._jobs._records import WallClock
from dectool.communicator import _ambient
from dectool.communicator._job import StopRun
from dectool.communicator._used_graphs import UsedGraphs
from dectool.problems import Oracle, Problem
from dectool.problems._oracle import _Counts
from dectool.topology.schedules._links import Links, find_links

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice
    from dectool._solve.arguments._channel import UsersChannel
    from dectool._solve.arguments._message_loss import RandomLosses
    from dectool._solve.execution._deferred_interrupt import DeferredInterrupt
    from dectool._solve.execution._local_state import KeptState
    from dectool._solve.records._recorder import HistoryRecorder
    from dectool.communicator import Communicator
    from dectool.history import History
    from dectool.topology import Schedule

_MANY_STEPS = 10_000
"""Stands for the number of steps in a timed run."""


@final
@dataclass(frozen=True)
class Program:
    """Initializes or resumes an algorithm, takes its steps, and reports its states.

    Attributes:
        algorithm: The algorithm.
        problem: The problem.
        schedule: The topology of each step.
        start: The starting points, (n, dim), or one for all ranks, (1, dim). On MPI it may be
            ``None``; the recorder then has what each rank starts from, and rank 0 sends it.
        resume: The history to continue, if any; without ``start``, it lacks its state.
        batch_size: Number of samples in a minibatch.
        sampler: Name of the generator of minibatches.
        steps: Number of the last step, or of the last record of a timed run.
        record_every: Steps between records.
        keep_every: Steps between the records from which the run may later be resumed.
        duration: The length of a timed run whose ranks step at their own pace.
        common_duration: The length of a timed run whose ranks take the same steps.
        is_sampled: Whether a simulator reads the ranks at the times of ``duration``.
        seed: Seed of the run.
        may_stop: Whether the run may end at any record, and then needs its whole state.
        saves: Whether the run writes checkpoints.
        reports_state: Whether the recorder needs the whole state at every record.
        plan: How a user's step gets batched values on "stacked".
        channel: The function that alters messages, if any.
        losses: The run's faults, if they can be injected for all ranks at once.
        device: The device of the problem, unless that is the CPU.
        measurement: What the ranks measure themselves, if they do.
        is_spread: Whether no process may evaluate the local function of another rank.
        mentions_gpus: Whether rank 0 logs that its GPUs are idle.
        reports_inputs: Whether the ranks report the files that their own processes read.
        probes: Those of the datasets that the algorithm could change in another process.
        kept: Holds the state of a real process, if the recorder does not get it.
        checks_size: Whether the ranks check early that the history will fit into memory.
        has_tasks: Whether the ranks are the tasks of a launcher, each of which gets the history.
        has_faults: Whether the run has faults.
        check: That of ``solve``.
        interrupt: Ends the steps after Ctrl-C, if the run is a simulation that can be resumed.
    """

    algorithm: Algorithm
    problem: Problem
    schedule: Schedule
    start: Any
    resume: History | None
    batch_size: int | None
    sampler: str
    steps: int
    record_every: int
    keep_every: int
    duration: Duration | None
    common_duration: Duration | None = None
    is_sampled: bool = False
    seed: int = 0
    may_stop: bool = False
    saves: bool = False
    reports_state: bool = False
    plan: Plan = Plan()  # noqa: RUF009 (it is immutable)
    channel: UsersChannel | None = None
    losses: RandomLosses | None = None
    device: SolveDevice | None = None
    measurement: Measurement | None = None
    is_spread: bool = False
    mentions_gpus: bool = False
    reports_inputs: bool = False
    probes: Sequence[Any] = ()
    kept: KeptState | None = None
    checks_size: bool = False
    has_tasks: bool = False
    has_faults: bool = False
    check: bool = True
    interrupt: DeferredInterrupt | None = None
    instances: Instances = field(init=False)
    generators: OwnGenerators = field(init=False)

    def __post_init__(self) -> None:
        """Keep the algorithm's attributes and generators as they are before the run."""
        object.__setattr__(self, "instances", Instances(self.algorithm))
        code = self.algorithm, self.problem, self.channel
        initial = getattr(self.problem.initial, "__func__", self.problem.initial)
        object.__setattr__(
            self, "generators", OwnGenerators(code, self.seed, setup=initial, check=self.check)
        )

    @property
    def links(self) -> Links | None:
        """Those of an imperfect network."""
        return find_links(self.schedule)

    @property
    def has_rank_axis(self) -> bool:
        """Whether a user's ``init`` and ``step`` get the arrays of all ranks on "stacked"."""
        return is_vectorized(self.algorithm) and not is_builtin(type(self.algorithm))

    def __call__(self, comm: Communicator) -> None:
        """Run one rank, or all ranks on "stacked"."""
        is_process = isinstance(comm._clock, WallClock)
        with hold_caches(checks=False) if is_process else nullcontext(), ExitStack() as stack:
            self._open_device_and_run(comm, stack)

    def _open_device_and_run(self, comm: Communicator, stack: ExitStack) -> None:
        if self.mentions_gpus and comm.rank == 0:
            mention_idle_gpus()
        if self.device is None:
            self._run(comm, None, stack)
            return
        device = self.device.open()
        device.declines_loops = self.device.is_tentative and are_loops_slower(self.problem)
        if self.device.runs_steps or self.device.stacks_ranks:
            with device.as_current():  # its end frees the graphs
                try:
                    self._run(comm, device, stack)
                except StopRun:
                    device.confirm_graphs()
                    raise
                device.confirm_graphs()
        else:
            self._run(comm, None, stack)

    def _run(self, comm: Communicator, device: ArrayDevice | None, stack: ExitStack) -> None:
        """Run the steps on a device, or on the host."""
        algorithm, stacked = self.instances.of(comm.rank), bool(np.ndim(comm.rank))
        batched = stacked and not is_vectorized(algorithm)
        is_guarded = stacked and not self.has_rank_axis
        has_user_code = not is_builtin(type(algorithm)) or self.problem._has_own_code
        is_process = isinstance(comm._clock, WallClock)
        if is_process:
            start = self._prepare_process(comm)
        else:
            # A device repeats a common point itself.
            is_new = device is not None and self.resume is None
            points = device.upload(self.start) if device is not None and is_new else self.start
            start = select_start(points, self.resume, comm.rank)
            del points
        if not stacked:
            self._give_generators(comm)
        elif is_guarded:
            self.generators.turn("all ranks")
        is_watched = has_user_code or bool(algorithm._schedules()) or self.channel is not None
        is_watched = is_watched and not self.is_sampled and (not stacked or self._may_draw)
        draws = Draws(self.generators, watches_globals=is_watched)
        subset = self.create_subset_oracle(comm) if self.plan.has_groups else None
        grad = subset or self.create_oracle(comm, start.draws, start.evaluations)
        runner = self._open_runner(grad, stack)
        is_private = runner is not None and runner.is_private
        if self.is_sampled:
            grad._counts.on_evaluations = partial(comm._clock.observe, 0)
        if self.channel is not None:
            self.channel.attach(comm, lambda: grad.step)
        if self.losses is not None and stacked:
            self.losses.attach(comm)
        graphs = UsedGraphs()
        algorithm_at = bind_hyperparameters(algorithm)
        static = self.schedule.at(0) if self.schedule.period == 1 else None
        is_late = algorithm._draws_by_step and not stacked and comm.rejoining

        def call_plainly(k: int, name: str, value: Any) -> Any:
            if self.plan.before_call is not None:
                self.plan.before_call()
            return getattr(algorithm_at(k), name)(comm, value, grad)

        call: Callable[[int, str, Any], Any] = call_plainly
        if batched:
            seen = subset or VectorizedOracle(grad)
            calls = BatchedCalls(
                self.plan, algorithm_at, algorithm, comm, seen, self.count_steps(), first=self.first
            )
            stack.callback(calls.close)
            call = calls.call
        elif self.device is not None and self.device.is_tentative:
            call = partial(run_vectorized, call, 0)  # the host decides whether an error is real
        imperfect = None
        if self.links is not None:
            imperfect = ImperfectSteps(comm, self.links, algorithm, grad, last=self.steps)
            imperfect.on_idle = calls.spot.forget if batched else None
            if self.resume is not None:
                imperfect.resume(start, self.resume)

        def step(k: int, state: State) -> Any:
            if poll is not None:
                poll()
            comm._topology = self.schedule.at(k) if static is None else static
            grad.step = k
            comm._exchanges.begin_step(graphs)
            if self.duration is not None and not (self.is_sampled or is_process):
                on_host.hold_counts(k)
            if self.duration is not None and has_user_code and not is_private:
                state = snapshot(state)  # the state before a step may be recorded after it
            if imperfect is not None:
                return imperfect.take(k, partial(call, k, "step"), state)
            return call(k, "step", state.replace(k=k) if is_late else state)

        save = partial(save_streams, comm._clock, np.size(comm.rank), draws)
        windows = WindowTracker(comm)
        guarded = draws if is_guarded else None
        counts = grad if subset is None else subset.counts
        on_host = Reporter(self, comm, counts, batched, save, draws=guarded, windows=windows)
        on_host.save_inboxes = None if imperfect is None else imperfect.operations.save
        on_host.confirm_steps = calls.spot.confirm if batched and device is not None else None
        on_host.runner = runner if runner is not None and runner.defers else None
        if self.reports_inputs:
            stack.enter_context(on_host.files.watch())
        process = ProcessReporter(on_host, device, start) if is_process else None
        poll = None if process is None else process.poll

        def wrap(values: Any) -> Any:
            placed = values if device is None else device.upload_state(values)
            return batch_state(placed) if batched else placed

        def init(x: Any) -> Any:
            state = windows.watch_init(partial(call, 0, "init"), wrap(x))
            if not stacked and comm.restarts:
                renew_streams(comm, grad, state)
                self.generators.start(comm.restarts)
            if self.check and not stacked and (comm.restarts or comm.rejoining):
                refuse_shared_streams(comm, state)
            return state

        comm.topology = self.schedule.at(self.first)
        if process is not None and self.duration is not None:
            with process.record_times(self.duration, start.x) as publish:
                first = [init(start.x)]
                if comm.rejoining:  # it joins once it has opened its windows again
                    comm._operations.enter(0)
                process.begin(start, first[0])
                until_ended(comm, step, publish, first.pop(), self.duration)
            return
        if self.resume is None:
            state = init(start.x)
        else:
            restore_timing(comm, self.resume)
            if is_guarded and (kind := name_saved(self.resume._streams)):
                raise draws_outside(kind)
            if subset is not None:
                restore_streams(comm, start.streams, self.generators)
                state = calls.load([*map(partial(self._select_state, comm), range(comm.size))])
            elif stacked and len(set(self.past_draws)) > 1:
                what = "has drawn different numbers of minibatches on its ranks"
                raise NotVectorized(what, fallback="groups")
            else:
                state = self.restore(comm, self._correct(start) if batched else start, wrap)
        if process is not None:
            process.begin(start, state)
        take_state = [state].pop  # a variable would keep the first state for the whole run
        del start, state
        report: Callable[..., None] = (process or on_host).report
        if stacked and device is not None:
            report = leave_device()(report)
        with on_host.confirm_records() if process is None else process.record():
            if self.duration is not None and self.is_sampled:
                until_ended(comm, step, on_host.publish, take_state(), self.duration)
            elif self.duration is not None:
                by_time(comm, step, report, take_state(), self.duration)
            elif self.has_faults and not stacked and self.common_duration is None:
                report = partial(self._report_or_count, on_host)
                self.take_steps(comm, step, report, take_state, every_step=True)
            else:
                every_step = process is not None and process.sees_every_step
                self.take_steps(comm, step, report, take_state, every_step=every_step)

    def _report_or_count(self, reporter: Reporter, step: int, state: State) -> None:
        """Report the state of a recorded step, and only the rank's costs after any other."""
        if step % self.record_every == 0 or step == self.steps:
            reporter.report(step, state)
        else:
            comm = reporter.comm
            comm._clock.observe(step, Counts(reporter.grad.evaluations, comm._exchanges.rounds))

    def _open_runner(self, grad: Oracle, stack: ExitStack) -> Any:
        """Return what runs the rank's rounds, if the algorithm is a ``TorchAlgorithm``."""
        if not isinstance(self.algorithm, TorchAlgorithm):
            return None
        runner = grad._round_runner
        stack.callback(runner.close)
        kind = type(self.algorithm)
        runner.is_private = kind.init is TorchAlgorithm.init and kind.step is TorchAlgorithm.step
        # At a time, a record may show the state from before the present round.
        runner.defers = runner.is_private and self.duration is None
        runner.is_saved = self.saves
        return runner

    @cached_property
    def copies(self) -> EqualCopies:
        """The arrays in the reports of simulated ranks."""
        return EqualCopies()

    def _prepare_process(self, comm: Communicator) -> RankStart:
        """Load a real process's shard, and return what it starts from; that takes no run time."""
        clock: Any = comm._clock
        with clock.paused(), clock.uncounted():
            if loads_shards(self.problem):
                load_shards(self.problem, comm.rank, comm.local_size)
                if self.is_spread:
                    share_summaries(create_side_communicator(comm, "shards"), self.problem)
                if self.device is not None:
                    check_problem(self.device.name, self.problem._source)
            if self.start is not None:
                return select_start(self.start, self.resume, comm.rank)
            start: RankStart = clock.records.scatter(_select_recorders_start)
            return start.read_part()

    @property
    def first(self) -> int:
        """Number of the first step."""
        return 0 if self.resume is None else self.resume.step

    @cached_property
    def past_draws(self) -> list[int]:
        """Number of minibatches that each rank has drawn before the first step."""
        if self.resume is None:
            return [0] * self.problem.size
        saved = self.resume._streams or [{}] * self.problem.size
        return [rank.get("draws", self.resume.about["gradients"]) for rank in saved]

    def create_oracle(
        self, comm: Communicator, draws: int | None = None, evaluations: Any = 0
    ) -> Oracle:
        """Return an oracle that continues from some counts; default: those of the past."""
        if draws is None:
            draws = self.past_draws[0 if np.ndim(comm.rank) else comm.rank]
            evaluations = select_evaluations(self.resume, comm.rank)
        counts = _Counts(draws, evaluations=evaluations)
        return Oracle._create(comm, self.problem, self.batch_size, counts, self.sampler)

    def count_steps(self) -> int:
        """Return the number of steps that are left at the start; an estimate for a timed run."""
        return self.steps - self.first if self.common_duration is None else _MANY_STEPS

    def create_subset_oracle(self, comm: Communicator) -> SubsetOracle:
        """Return the oracle of any rows of "stacked", which continues from the past's counts."""
        oracle = SubsetOracle(comm, self.problem, self.batch_size, self.sampler, [self.seed])
        oracle.numbers[:] = self.past_draws
        oracle.totals[:] = select_evaluations(self.resume, comm.rank)
        return oracle

    @cached_property
    def _may_draw(self) -> bool:
        """Whether a step may draw from a global generator."""
        channel = None if self.channel is None else self.channel.function
        problem = self.problem if self.problem._has_own_code else None
        return self.resume is not None or may_draw(
            (self.algorithm, problem, channel, self.schedule)
        )

    def restore(
        self, comm: Communicator, start: RankStart, wrap: Callable[[Any], Any] = dict
    ) -> State:
        """Continue the random streams of the resumed run; return its state."""
        restore_streams(comm, start.streams, self.generators)
        return self._restore_state(comm, start, wrap)

    def _correct(self, start: RankStart) -> RankStart:
        """Return the start of all ranks with their exact values, for batched values."""
        assert self.resume is not None
        if (rank_states := self.resume._rank_states) is None:
            return start
        state = rank_states.correct(start.state)
        device = self.device
        must_stay = device is not None and device.stacks_ranks and not device.is_tentative
        if not (rank_states.is_uniform(state) or must_stay):
            raise NotVectorized("resumes states that differ in their fields", fallback="groups")
        return start._replace(state=state, layout=rank_states.get_layout(0))

    def _select_state(self, comm: Communicator, rank: int) -> State:
        return self._restore_state(comm, select_start(None, self.resume, rank), dict, rank)

    def _restore_state(
        self, comm: Communicator, start: RankStart, wrap: Callable[[Any], Any], row: int = 0
    ) -> State:
        assert self.resume is not None
        saved = rejoin_streams(start.state, comm, row) if start.streams else start.state
        fields = wrap(refuse_lost_handles(comm, saved))
        if start.layout is not None:
            return State(**apply_layout(fields, start.layout, saved))
        # Without a layout, a history names only the fields that are one array on rank 0.
        aliases = self.resume.about.get("aliases", {}).items()
        same = {name: other for name, other in aliases if _are_equal(saved, name, other)}
        return State(**{name: fields[same.get(name, name)] for name in fields})

    def take_steps(
        self,
        comm: Communicator,
        step: Callable[[int, Any], Any],
        observe: Callable[..., None],
        take_state: Callable[[], Any],
        *,
        every_step: bool = False,
    ) -> None:
        """Take the steps from :attr:`first` on, and observe all states or the recorded ones."""
        if self.common_duration is not None:
            by_common_time(comm, step, observe, take_state(), self.common_duration)
            return
        by_steps(
            comm,
            step,
            observe,
            take_state(),
            first=self.first,
            stop=self.steps,
            record_every=1 if every_step else self.record_every,
            fresh=self.resume is None,
            interrupt=self.interrupt,
        )

    def _give_generators(self, comm: Communicator) -> None:
        """Let the generators that the code holds have this rank's states whenever it runs."""
        if not self.generators:
            return
        turn = partial(self.generators.turn, comm.rank)
        turn()
        if comm.restarts:
            self.generators.start()
        if comm.backend == "sim":  # the ranks share the objects
            operations: Any = comm._operations
            operations.task.state.own = SimpleNamespace(turn=turn)
        elif (at_end := _ambient.at_end.get()) is not None:  # a process may run further programs
            at_end.callback(self.generators.forget)


def bind_hyperparameters(algorithm: Algorithm) -> Callable[[int], Algorithm]:
    """Return ``algorithm.at``, with the search for scheduled hyperparameters done once."""
    if type(algorithm).at is not Algorithm.at:
        return algorithm.at
    names = algorithm._schedules()
    return partial(algorithm._evaluate_schedules, names) if names else lambda k: algorithm


def _select_recorders_start(recorder: HistoryRecorder, rank: int) -> RankStart:
    return select_start(recorder.records.start, recorder.records.resume, rank)


def _are_equal(state: dict[str, Any], first: str, second: str) -> bool:
    a = state.get(first)
    b = state.get(second)
    are_arrays = isinstance(a, np.ndarray) and isinstance(b, np.ndarray)
    return are_arrays and a.shape == b.shape and a.tobytes() == b.tobytes()  # type: ignore[union-attr]
