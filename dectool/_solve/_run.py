"""The run of a solve: its program for the ranks, its recorder, and its history."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._display._job_log import is_batch_job, log_line
from dectool._display._live_curve import LiveCurve
from dectool._display._progress import _in_notebook, bar_status, is_shown
from dectool._kernels._buffer_pool import clear_caches
from dectool._runtime._run import start
from dectool._runtime._seeded_schedule import name_random_schedules
from dectool._solve._finalization import (
    cut_trace,
    explain_resuming,
    name_faults,
    name_obstacle,
    review_history,
)
from dectool._solve._inputs import (
    InputFiles,
    check_samples_are_current,
    current_sources,
    describe_changed_samples,
    explain_hidden_reads,
    explain_users_caches,
    find_cached_inputs,
    find_inputs,
    list_probes,
)
from dectool._solve._resume import Resumption
from dectool._solve._rng_positions import SideStreams
from dectool._solve.arguments._among import create_judge
from dectool._solve.arguments._checkpoint import (
    _check_path,
    check_unsaved,
    get_keys,
    nodes_of,
    warn_of_restart,
)
from dectool._solve.arguments._duration import count_period
from dectool._solve.arguments._faults import check_fault_steps
from dectool._solve.arguments._message_loss import find_losses
from dectool._solve.arguments._record_interval import (
    RecordsTooLargeError,
    review_interval,
)
from dectool._solve.execution._deferred_interrupt import DeferredInterrupt
from dectool._solve.execution._execute import execute
from dectool._solve.execution._local_state import KeptState
from dectool._solve.execution._program import Program
from dectool._solve.records._interrupt import attach_history
from dectool._solve.records._monitor import Monitor, RecordFeed
from dectool._solve.records._recorder import Conclusion, HistoryRecorder
from dectool._solve.records._records import Records
from dectool._solve.records._shard_meter import Measurement
from dectool._user_code._effects import is_stateless, may_draw
from dectool._utils._origin import get_version
from dectool._utils._warnings import warn
from dectool.algorithms import TorchAlgorithm
from dectool.backends._jobs._deadlock_report import deadlock
from dectool.communicator._supervision import RunStoppedError, cleanup_on_sigterm
from dectool.errors import ArgumentError, BackendError, DeadlockError, MessageLostError
from dectool.metrics import _is_of_mean, _list_replaced, _select_measured, _takes_state
from dectool.problems.objectives._on_device import evaluate_on
from dectool.problems.torch._network import Network, require_network
from dectool.topology._study_seed import get_study_seed

if TYPE_CHECKING:
    from dectool._solve._request import SolveRequest
    from dectool._solve._signatures import Objective
    from dectool.history import History

_OF_BACKENDS = (
    "network", "compute", "faults", "detection", "missing", "seed", "ranks_per_node",
    "timeout", "env", "hosts", "launcher", "trace",
)  # fmt: skip
"""The options that go to the backend as they are, as those of :func:`dectool.run` do."""
_KEEP_RECORDS = (
    KeyboardInterrupt,
    SystemExit,
    RunStoppedError,
    DeadlockError,
    MessageLostError,
    RecordsTooLargeError,
)


@final
class PreparedSolve:
    """A solve that is ready to start; in a job of ``mpiexec``, the constructor is collective."""

    def __init__(self, request: SolveRequest) -> None:
        self._request = request
        if request.options.check and request.duration is None:
            check_fault_steps(request.faults, request.steps)
        self._about = _describe(request)
        self._problem, self._measured = request.problem, request.measured
        self._judged = request.judged
        if (device := request.device) is not None:
            self._problem = evaluate_on(device.open, request.problem)
            self._measured = _select_measured(self._problem, request.metrics)
            self._judged = self._judged._replace(
                problem=evaluate_on(device.open, self._judged.problem)
            )
        self._on_gpus = device is not None and device.runs_steps
        self._program = self._build_program(expected=self._compare_with_past())
        self._compare_tasks()
        self._recorder: HistoryRecorder | None = None
        self._monitor: Monitor | None = None
        self._has_log = bool(request.options.progress) or is_batch_job()
        if self._has_log and request.place.records_here:
            _log_resume(request)

    @contextmanager
    def watch(self) -> Iterator[bool]:
        """Show the records of the block to the user, if asked to; yield whether to draw a bar."""
        request, options = self._request, self._request.options
        shows_bar = request.place.records_here and is_shown(options.progress)
        with ExitStack() as stack:
            curve = None
            if shows_bar and _in_notebook():
                curve = LiveCurve("step" if request.duration is None else "time")
            if shows_bar or (request.place.records_here and options.on_record is not None):
                shared = request.algorithm, request.problem, request.channel
                code = None if options.on_record is None else shared
                streams = SideStreams(
                    code,
                    options.seed,
                    request.problem.size + 1,
                    reaches_globals=may_draw(options.on_record),
                    repeats=False,
                )
                replaced = _list_replaced(request.metrics)
                self._monitor = Monitor(options.on_record, streams, replaced, curve)
                stack.enter_context(bar_status.set(self._monitor.get_status))
            yield shows_bar
        if curve is not None:  # after an exception, it stays on the screen
            curve.close()

    def execute(self, advance: Callable[[int], None]) -> Conclusion:
        """Take the steps; ``advance`` gets the number of each recorded one."""
        request = self._request
        settings = request.options.pick(*_OF_BACKENDS)
        begin = partial(start, n=request.problem.size, topology=request.schedule, **settings)
        quiet = np.errstate(over="ignore", invalid="ignore")  # an overflow is a divergence
        frees_gpu = nullcontext() if request.device is None else closing(request.device)
        unlocks = cleanup_on_sigterm(request.lock.close)
        interrupt = self._program.interrupt
        with frees_gpu, quiet, cleanup_on_sigterm(self._interrupt), unlocks:
            new_recorder = partial(self._create_recorder, advance)
            try:
                with nullcontext() if interrupt is None else interrupt.watch():
                    conclusion = execute(self._program, request.backend, begin, new_recorder)
                if request.device is not None:
                    request.device.confirm_graphs()
            except BaseException as error:
                named = name_faults(error, request)
                if isinstance(error, _KEEP_RECORDS) or request.record_file is not None:
                    self._attach(named, self._salvage(error))
                if named is not error:
                    raise named from error
                raise
            finally:
                clear_caches()  # they hold a few copies of a large state
        if conclusion.history is not None:
            self._localize(conclusion.history, conclusion.number)
            cut_trace(conclusion.history, request)
            self._finish_watching(conclusion.history, advance)
        return conclusion

    def _localize(self, history: History, number: int) -> None:
        """Make a history that of this task; ``number`` is that of its last report."""
        if (tasks := self._request.place.tasks) is None:
            return
        history._rank = tasks.rank
        if self._program.kept is not None:
            history._local_state = self._program.kept.take(number)

    def _interrupt(self) -> History | None:
        return None if self._recorder is None else self._recorder.interrupted()

    def _salvage(self, error: BaseException) -> History | None:
        """Return the history up to an error; another process may have recorded it."""
        tasks = self._request.place.tasks
        # After a signal, all tasks get here. Each may save the records, which no later job can.
        is_signal = isinstance(error, SystemExit) and isinstance(error.__context__, RunStoppedError)
        if is_signal and tasks is not None and self._request.duration is not None:
            history = tasks.call_on_first(self._interrupt)
        else:
            history = getattr(error, "history", None) or self._interrupt()
        if history is not None:
            self._localize(history, -1)
            _leave_states(history, self._request)
        if history is not None and isinstance(error, DeadlockError):
            history.trace = vars(error).pop("trace", None)
            history.faults = vars(error).pop("faults", None)
        if history is not None and self._monitor is not None:
            self._monitor.finish(history, self._request.resume)
        return history

    def _finish_watching(self, history: History, advance: Callable[[int], None]) -> None:
        """Pass on the last records, and raise what ``on_record`` has raised."""
        error: BaseException | None = None
        if self._monitor is not None:
            self._monitor.finish(history, self._request.resume)
            error = self._monitor.error
            if self._request.place.backend == "mpi":  # its ranks report only some steps
                advance(history.step if self._request.duration is None else len(history) - 1)
        elif history.status == "interrupted":
            error = BackendError("on_record has raised an exception on rank 0")
        if error is not None:
            history.status = "interrupted"
            self._attach(error, history)
            raise error

    def _attach(self, error: BaseException, history: History | None) -> None:
        attach_history(error, history)
        if isinstance(error, KeyboardInterrupt):
            error.add_note(explain_resuming(history, self._request))

    def finish(self, conclusion: Conclusion) -> History:
        """Issue the warnings of the run, and return its history."""
        request = self._request
        if conclusion.history is None:
            raise BackendError(
                f"backend {request.place.backend!r} has returned no records; its Clock.observe "
                "must pass them to settings.observer, and its start function return that as "
                "Outcome.observer"
            )
        if conclusion.stalls:
            error = DeadlockError(deadlock(conclusion.stalls, request.problem.size))
            conclusion.history.status = "interrupted"
            attach_history(error, conclusion.history)
            raise error
        # The steps before a resume may have had graphs or collectives that a shorter part lacks.
        least = max(count_period(request.algorithm), request.first)
        split = None
        if request.options.check:
            split = conclusion.describe_split(request.schedule, least, request.algorithm.needs)
        changed = describe_changed_samples(list_probes(request.problem))
        warnings = [*changed, *review_history(conclusion.history, request)]
        for message in filter(None, dict.fromkeys([split, *conclusion.warnings, *warnings])):
            warn(message)
        if request.options.record_every is None and request.duration is None:
            review_interval(request.algorithm, request.measured, conclusion.history)
        if isinstance(request.algorithm, TorchAlgorithm) and conclusion.history.step:
            _review_rounds(request, conclusion.history)
        self._note_sources(conclusion)
        if request.is_over:
            conclusion.history.status = "stopped"
        _leave_states(conclusion.history, request)
        return conclusion.history

    def _note_sources(self, conclusion: Conclusion) -> None:
        """Tell the study that this solve belongs to, if any, which files it has read."""
        if (sources := current_sources.get()) is None:
            return
        request = self._request
        sources.schedules |= name_random_schedules(request.schedule)
        if request.resume is not None:
            sources.versions.add(request.resume.about.get("version", ""))
        sources.inputs.add(conclusion.inputs or InputFiles())
        sources.inputs.add(find_inputs(request.problem, with_read_once=not sources.is_keyed))
        sources.inputs.add(InputFiles(unchecked=explain_hidden_reads(request.problem)))
        if conclusion.history is not None and conclusion.history._identity is not None:
            sources.inputs.add(InputFiles(conclusion.history._identity["files"]))  # of all jobs
        if sources.is_stored:
            models = request.options.pick("stop", "channel", "network", "compute")
            code = [request.problem, request.schedule, request.algorithm, request.metrics, models]
            if sources.is_keyed:  # a study follows the caches of its whole experiment
                has_files = bool(sources.inputs.digests)
                reason = explain_users_caches(request.problem, code, has_files=has_files)
                sources.inputs.add(InputFiles(unchecked=reason))
            sources.inputs.add(find_cached_inputs(code, is_keyed=sources.is_keyed))
        if request.checkpoint is not None:
            sources.checkpoints.add(request.checkpoint.path)

    def _compare_with_past(self) -> Objective | None:
        """Refuse the history of another run; return an objective that the ranks check."""
        request = self._request
        history, is_here, expected = request.resume, request.place.records_here, None
        if request.options.check:
            check_samples_are_current(request.problem)
        if history is not None:
            resumption = Resumption(request, history, self._about)
            resumption.note_differences()
            if request.options.check:
                resumption.check()
            request.resume = resumption.history
            self._about = resumption.about
            expected = resumption.expected
        if history is not None and request.first < request.steps and request.options.check:
            check_unsaved(history, request.algorithm)
        if request.checkpoint is not None and is_here:
            warn_of_restart(request.checkpoint, request.first)
        return expected

    def _build_program(self, expected: Objective | None) -> Program:
        request, options = self._request, self._request.options
        algorithm, checkpoint = request.algorithm, request.checkpoint
        common = request.duration if algorithm.waits else None
        losses = None
        needs_ranks = (
            algorithm.asynchronous or isinstance(algorithm, TorchAlgorithm) or options.trace
        )
        if request.backend == "sim" and request.channel is None and not needs_ranks:
            losses = find_losses(
                request.faults, options.detection, options.missing, options.network
            )
        measurement = Measurement(
            self._measured,
            self._judged,
            request.optimum,
            not all(map(_is_of_mean, request.metrics.values())),
            expected,
            options.check,
            needs_mean=request.keeps_states or any(map(_is_of_mean, request.metrics.values())),
            saves_memory=request.keeps_states,
        )
        has_tasks = request.place.tasks is not None
        kept = None
        if request.keeps_states:
            kept = KeptState(checkpoint and checkpoint.path, returns_first=not has_tasks)
        is_stored = checkpoint is not None or current_sources.get() is not None
        is_simulated = request.place.backend in ("stacked", "sim")
        # An asynchronous rank that stopped before the others would change their steps.
        defers = is_simulated and not algorithm.asynchronous and name_obstacle(request) is None
        return Program(
            algorithm,
            self._problem,
            request.schedule,
            *request.place.select_for_ranks(request.start, request.resume),
            options.batch_size,
            request.sampler,
            request.steps,
            request.record_every,
            keep_every=(request.steps or 1) if checkpoint is None else checkpoint.every,
            duration=None if algorithm.waits else request.duration,
            common_duration=common,
            is_sampled=request.duration is not None and request.place.can_sample,
            seed=options.seed,
            may_stop=request.stop is not None or common is not None,
            saves=checkpoint is not None,
            reports_state=any(map(_takes_state, request.metrics.values())),
            channel=request.channel,
            losses=losses,
            device=request.device,
            measurement=measurement if self._on_gpus or request.is_spread or kept else None,
            kept=kept,
            checks_size=options.check and request.place.backend == "mpi" and not kept,
            has_tasks=has_tasks,
            has_faults=bool(request.faults),
            check=options.check,
            is_spread=request.is_spread,
            mentions_gpus=options.device is None and request.place.backend == "mpi",
            probes=list_probes(request.problem, reached_by=algorithm),
            reports_inputs=is_stored and not is_simulated,
            interrupt=DeferredInterrupt() if defers else None,
        )

    def _compare_tasks(self) -> None:
        """Refuse tasks of a job that have built different runs."""
        request = self._request
        if (tasks := request.place.tasks) is None:
            return
        settings = {name: self._about[name] for name in ("seed", "batch_size", "sampler")}
        settings["algorithm"] = request.algorithm.name, self._about["parameters"]
        differences = tasks.list_differences(
            settings, self._program, request.start, request.problem
        )
        if differences and request.options.check:
            raise ArgumentError(
                f"the tasks have built different runs, which no history can describe or resume: "
                f"{'. Also, '.join(differences)}. Pass check=False if this is intended"
            )
        if not request.place.records_here:  # only rank 0 keeps the points of all ranks
            request.start = request.start[:0].copy()

    def _create_records(self) -> Records:
        request = self._request
        # These may edit the shards.
        code = [
            request.algorithm,
            request.schedule,
            request.options.channel,
            request.stop,
            *request.metrics.values(),
        ]
        problem = self._measured
        # The state may hold objects with methods of the algorithm's author.
        author = request.algorithm if self._program.reports_state else None
        measuring = (*request.metrics.values(), author, problem if problem._has_own_code else None)
        streams = SideStreams(
            (request.metrics, problem),
            self._about["seed"],
            problem.size,
            reaches_globals=may_draw(measuring),
        )
        return Records(
            problem,
            among=self._judged,
            optimum=request.optimum,
            steps=request.steps,
            start=request.start,
            metrics=request.metrics,
            limits=request.limits,
            stop=request.stop,
            resume=request.resume,
            device=request.device,
            call=streams.call,
            defers=not self._problem._has_own_code or all(map(is_stateless, code)),
            may_repeat=self._program.common_duration is not None,
            checks_effects=request.options.check,
            check_size=request.count.check_arrays,
            is_model=isinstance(request.problem._source, Network),
            is_measured=self._program.measurement is not None,
            judge=create_judge(request.algorithm, request.problem),
        )

    def _create_recorder(self, advance: Callable[[int], None]) -> HistoryRecorder:
        request, program, place = self._request, self._program, self._request.place
        algorithm, options = request.algorithm, request.options
        self._recorder = HistoryRecorder(
            self._create_records(),
            dict(self._about),
            request.checkpoint,
            request.duration,
            live=place.is_live(
                is_timed=request.duration is not None,
                needs_each=request.stop is not None or program.reports_state,
                needs_some=program.saves or request.is_spread or options.on_record is not None,
                on_gpus=self._on_gpus or (request.keeps_states and place.is_synchronous),
            ),
            asynchronous=place.is_asynchronous(on_gpus=self._on_gpus),
            waits=algorithm.waits,
            expects_compute=options.compute is not None and algorithm.uses_gradient,
            is_sampled=program.is_sampled,
            advance=advance,
            feed=RecordFeed(takes_all=options.on_record is not None),
            monitor=None if self._monitor is None else self._monitor.receive,
            record_file=request.record_file,
            has_log=self._has_log,
            has_states=not request.keeps_states,
        )
        self._recorder.identity = request.identity
        return self._recorder


def _leave_states(history: History, request: SolveRequest) -> None:
    """Give the history of a simulation with ``gather=False`` the interface that it has on MPI."""
    if history._has_state and not request.options.gather:
        history._drop_state(history.mean, history.local_state)


def _log_resume(request: SolveRequest) -> None:
    """Name the file from which the run resumes, if there is one."""
    given = request.options.resume
    if request.resume is None or not isinstance(given, (str, os.PathLike)):
        return
    file = _check_path("resume", given)
    if request.first < request.steps:
        log_line(f"resuming from step {request.first} of {file}")
    elif current_sources.get() is None:  # a study may have thousands of finished runs
        log_line(f"the run in {file} has already finished at step {request.first}")


def _review_rounds(request: SolveRequest, history: History) -> None:
    from dectool.problems.torch.rounds._evaluated_model import ModelJudge  # these import PyTorch
    from dectool.problems.torch.rounds._warnings import review_rounds

    network = require_network(request.problem)
    ranks = [*map(int, request.judged.models(request.problem.ranks))]
    if not history._has_state:
        ranks = [history._rank] if history._rank in ranks else []
    elif not request.place.records_here:
        ranks = []
    judge = ModelJudge(request.algorithm, network._copies)
    for message in review_rounds(judge, network, history, ranks, request.metrics):
        warn(message)


def _describe(request: SolveRequest) -> dict[str, Any]:
    """Return ``history.about``."""
    algorithm, problem, options = request.algorithm, request.problem, request.options
    about = {
        "algorithm": algorithm.name,
        "parameters": _plain(algorithm.parameters()),
        "problem": problem.name,
        "topology": request.schedule.name,
        "weights": request.schedule.at(0).weights,
        "size": problem.size,
        "backend": request.place.backend,
        "device": "cpu" if request.device is None else request.device.name,
        "network": repr(options.network),
        "compute": repr(options.compute),
        "seed": _plain(options.seed),
        "batch_size": _plain(options.batch_size),
        "sampler": request.sampler,
        "version": get_version(),
        **problem._source._describe_data(),
    }
    optional = {
        "among": request.among,
        "replaced": _list_replaced(request.metrics),
        "channel": request.channel and request.channel.name,
        "nodes": nodes_of(request.schedule),
        "stop": _plain(dict(request.limits)),
        "keys": get_keys(options.checkpoint),
        "schedule_seed": get_study_seed(),
    }
    about |= {name: value for name, value in optional.items() if value}
    if request.judged.rank is not None:
        about["measured_rank"] = request.judged.rank
    if request.duration is not None:
        about |= {"duration": options.duration, "record_interval": request.duration.interval}
    if options.faults:
        about |= {"faults": repr([*request.faults]), **options.pick("detection", "missing")}
    return about


def _plain(value: Any) -> Any:
    """Return a value that JSON can store: numbers, strings, their containers, or else a repr."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: _plain(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    return value if value is None or isinstance(value, (str, int, float)) else repr(value)
