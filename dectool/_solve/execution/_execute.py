"""Runs the program of a solve on the fastest path that gives each rank its own result.

On "stacked", ``run_at_once`` and then ``fall_back`` try the :data:`PATHS` that apply. One that
cannot go on raises :class:`NotVectorized`, and the run starts over on the next. Other backends run
"per rank"; "sim" first tries all ranks at once if its only faults are lost messages.

With a device, ``run_on_device`` comes first, and keeps the state there. Unless the user has asked
for that, the run starts over with its state on the host if a check fails, or if the GPU is full.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, final
from weakref import WeakKeyDictionary

from dectool._batched._batchable import check_batchable
from dectool._batched._graph_breaks import Mismatch, NotVectorized
from dectool._batched._values import is_refused_write
from dectool._runtime._simulation_lock import other_threads
from dectool._solve._rng_positions import name_saved
from dectool._solve.arguments._device import DeviceError, is_out_of_memory
from dectool._solve.arguments._offload import describe_full_gpu
from dectool._solve.execution._attributes import SharedVariables, watch_attributes
from dectool._solve.execution._device_support import check_for_device
from dectool._solve.execution._rollback import CallbackCheck, rewind_on_graph_break
from dectool._solve.records._iterate_rows import LARGE
from dectool._solve.records._recorder import Conclusion, HistoryRecorder
from dectool._user_code._effects import is_stateless, protect_arrays
from dectool._user_code._generators import USE_RNG
from dectool._user_code._global_generators import global_states, set_global_states
from dectool._user_code._undo import can_undo, prepare_undo
from dectool._user_code._vectorized import is_vectorized
from dectool._user_code._walk import find_reachable, list_names
from dectool._utils._origin import is_builtin
from dectool._utils._warnings import Advice, warn
from dectool._vectorizer._budget import Retries
from dectool._vectorizer._captured_constants import CapturedData, find_captured_data
from dectool._vectorizer._fallbacks import note_hidden
from dectool._vectorizer._plans import Plan, try_plans
from dectool._vectorizer._rank_axis import note_rank_axis
from dectool._vectorizer._vectorize import (
    describe_graph_break,
    explain,
    is_mixing_product,
)
from dectool.algorithms import TorchAlgorithm
from dectool.communicator._members import POINT_TO_POINT

if TYPE_CHECKING:
    from dectool._solve.execution._program import Program
    from dectool.algorithms import Algorithm
    from dectool.communicator import Outcome


class _Path(NamedTuple):
    """The backend that runs the program, and the one that the history names."""

    runs_on: str
    reported: str


PATHS = {
    "vectorized": _Path("stacked", "stacked"),  # the step is written for one row per rank
    "batched": _Path("stacked", "stacked"),  # it gets Batched values, of all ranks or of a group
    "indexed": _Path("stacked", "stacked"),  # and so is the data that it indexes by rank
    "lockstep": _Path("stacked", "sim"),  # a greenlet per rank, and one operation for all
    "per rank": _Path("sim", "sim"),  # each rank runs the program by itself
}
"""The ways to run a step, by their names in ``about["execution"]``."""

_SLOWER = "it runs on 'sim' instead, rank by rank, which is slower"
_NOT_ON_DEVICE = "offload=False needs that, so omit it, or use backend='mpi'"
_FAILED_CHECK = "offload=False runs it so anyway, so compare its results with those of offload=True"
_OFFLOADED = "it runs rank by rank on the CPU in spite of offload=False, which is slower"
_LET_RANKS_WAIT = (
    ". Few ranks send in each step: if the others are idle, let them wait in comm.recv_any(), as "
    "in 'A token that walks' in docs/asynchronous.md"
)

_FEW_SENDERS = 0.1
"""Messages per rank and step up to which most ranks may be idle."""
_OVERHEAD = {"lockstep": 3e-5, "per rank": 1.5e-4}
"""Time that a step of one rank takes on these paths, beyond its share of a vectorized one [s]."""
_NOTICEABLE = 10.0
"""Lost time from which it is worth a warning [s]."""

_LOST: WeakKeyDictionary[type, float] = WeakKeyDictionary()
"""The time that the runs of each algorithm have lost so, since a study has many short ones [s]."""
_EXPLAINED: WeakKeyDictionary[type, set[str]] = WeakKeyDictionary()


def execute(
    program: Program,
    backend: Any,
    start: Callable[..., Outcome],
    new_recorder: Callable[[], HistoryRecorder],
) -> Conclusion:
    """Run the program.

    Args:
        program: The program.
        backend: The backend that was asked for.
        start: Function of a program and the keywords ``backend`` and ``observer`` that runs it.
        new_recorder: Creates a recorder.
    """
    run = _Attempts(program, backend, start, new_recorder)
    if unseeded := program.generators.unseeded:
        channel = "" if program.channel is None else ", or in a channel from a parameter named rng"
        warn(f"{run.who} {unseeded}, and seed= has no effect on that; {USE_RNG}{channel}")
    try:
        if program.losses is not None:
            outcome = run.run_like_sim()
        elif backend != "stacked":
            outcome = run.attempt("per rank")
        elif run.on_device:
            outcome = run.run_on_device()
        elif program.channel is not None:
            outcome = run.run_like_sim(program.channel.function)
        else:
            outcome = run.run_at_once()
    except NotVectorized as error:
        graph_break = error
    else:
        history = outcome.history
        if program.has_rank_axis and history is not None and name_saved(history._streams):
            warn(
                f"{run.who} has vectorized = True and draws from a generator other than comm.rng, "
                f"so 'stacked' and the other backends draw different numbers; {USE_RNG}"
            )
        return outcome
    return run.fall_back(graph_break)


@final
class _Attempts:
    """The attempts at one solve; see :func:`execute` for the arguments."""

    def __init__(
        self,
        program: Program,
        backend: Any,
        start: Callable[..., Outcome],
        new_recorder: Callable[[], HistoryRecorder],
    ) -> None:
        self.who = f"{program.algorithm.name} on {program.problem.name}"
        self._program = program
        self._code = program.algorithm, (program.problem if program.problem._has_own_code else None)
        self._backend = backend
        self._start = start
        self._new_recorder = new_recorder
        self._check_callbacks: CallbackCheck | None = None
        self._messages = 0  # of the finished attempt; a metric may replace the history's column
        # A recorder skips the steps that it has, so metrics and stop rules see each record once.
        self._recorder = new_recorder()
        self._variables = SharedVariables(program, self._recorder)

    @property
    def on_device(self) -> bool:
        """Whether the state of all ranks is on a GPU."""
        return self._program.device is not None and self._program.device.stacks_ranks

    @property
    def _is_tentative(self) -> bool:
        return self._program.device is not None and self._program.device.is_tentative

    @property
    def _must_stay(self) -> bool:
        return self.on_device and not self._is_tentative

    def _reset_records(self) -> None:
        dropped = self._recorder
        self._recorder = self._new_recorder()
        self._recorder.replace_files_of(dropped)
        self._variables = SharedVariables(self._program, self._recorder)

    def run_at_once(self, *, protects: bool = True) -> Conclusion:
        """Call each step once for all ranks, or raise :class:`NotVectorized`.

        Args:
            protects: Whether a write to one of the algorithm's arrays aborts the attempt.
        """
        has_torch = "torch" in sys.modules
        try:
            return self._try_plans(protects)
        except NotVectorized:
            if has_torch or "torch" not in sys.modules:
                raise
        # A step has imported PyTorch, whose generator only a new attempt can watch.
        return self._try_plans(protects)

    def _try_plans(self, protects: bool) -> Conclusion:
        algorithm = self._program.algorithm
        if is_vectorized(algorithm) and not self._is_tentative:
            return self.attempt("vectorized")
        reachable = find_reachable(algorithm)
        advise = self._warn_of_failed_check if self._must_stay else None
        check = partial(check_batchable, of_problem=find_reachable(self._code[1]), advise=advise)
        if self._is_tentative:
            check_for_device(reachable)
        if is_vectorized(algorithm):
            check(reachable)
            return self._try_plan(reachable, False, Plan())
        problem = self._program.problem
        may_divide = self._program.device is None and not problem.smooth._is_costly
        retries = Retries(problem.size, self._program.count_steps(), problem.dim)
        return try_plans(
            partial(self._follow, reachable, protects),
            reachable,
            problem.size,
            self._find_captured,
            check=check,
            may_divide=may_divide,
            retries=retries,
        )

    def _warn_of_failed_check(self, reason: NotVectorized) -> None:
        algorithm = self._program.algorithm
        _warn_once(algorithm, Advice(explain(algorithm.name, reason, _FAILED_CHECK)))

    def _find_captured(self) -> CapturedData | None:
        """Return the data of the algorithm, if its steps and the whole run can be repeated."""
        algorithm, problem = self._code
        if (captured := find_captured_data(algorithm, self._program.problem.size)) is None:
            return None
        in_steps = self._in_steps
        if captured.is_assigned_by((in_steps, self._callbacks)) or not can_undo(
            find_reachable(problem)
        ):
            return None
        if any(map(captured.may_be_changed_by, in_steps)):
            return None
        if any(map(captured.may_be_changed_by, self._callbacks)):
            if (contents := captured.copy_contents()) is None:
                return None
            self._check_callbacks = CallbackCheck(contents, self._recorder)
        return captured

    @property
    def _in_steps(self) -> tuple[Any, ...]:
        """The user's code that runs during a step, besides the algorithm."""
        program = self._program
        return self._code[1], program.schedule, program.channel and program.channel.function

    @property
    def _callbacks(self) -> tuple[Any, ...]:
        records = self._recorder.records
        return records.stop, self._recorder.monitor, *records.metrics.values()

    def _follow(self, reachable: list[Any], protects: bool, plan: Plan) -> Conclusion:
        """Run the program on batched values: with shared results of collectives, or with rows."""
        if not (plan.has_groups or self.on_device):
            try:
                return self._try_plan(reachable, protects, plan._replace(shares=True))
            except NotVectorized as graph_break:
                if not graph_break.may_need_rows:
                    raise
        return self._try_plan(reachable, protects, plan)

    def _try_plan(self, reachable: list[Any], protects: bool, plan: Plan) -> Conclusion:
        """Run the program by one plan; if that fails, undo what the code has changed."""
        if plan.held is None:
            code = reachable, self._in_steps, self._callbacks
            with rewind_on_graph_break(*code, self._recorder, protects=protects) as check:
                path = "vectorized" if is_vectorized(self._program.algorithm) else plan.path
                return self.attempt(path, plan._replace(before_call=check))
        problem = self._code[1]
        undo = prepare_undo(() if is_stateless(problem) else find_reachable(problem))
        try:
            return self.attempt(plan.path, plan._replace(before_call=self._check_callbacks))
        except NotVectorized:
            undo()  # a gradient may read a stream
            raise

    def run_on_device(self) -> Conclusion:
        """Run all ranks at once with their state on a GPU, or else on the host."""
        program, device = self._program, self._program.device
        assert device is not None
        sizes = dict(device.sizes)
        try:
            return self.run_at_once() if self._is_tentative else self._insist_on_device()
        except NotVectorized as graph_break:
            mismatch = Mismatch(*graph_break.args) if type(graph_break) is Mismatch else None
            if mismatch is not None and self._must_stay:
                _warn_once(program.algorithm, Advice(explain(self.who, graph_break, _OFFLOADED)))
            is_full = is_out_of_memory(graph_break)
            reason = f"{program.algorithm.name} {describe_graph_break(graph_break)[0]}"
            if is_full:
                reason = "the state does not fit into the GPU's memory"
        goes_on = self._recorder.move_to_host()
        device.offload(reason)
        device.sizes = sizes
        if not goes_on:
            self._reset_records()
        if is_full or program.problem.size * program.problem.dim > LARGE:
            gc.collect()  # the frames of the attempt refer to each other
        if mismatch is not None:  # the host's own check may not cover that step
            raise mismatch
        return self.run_at_once()

    def _insist_on_device(self) -> Conclusion:
        """Run with ``offload=False``: each graph break but a :class:`Mismatch` is an error."""
        program = self._program
        try:
            try:
                return self.run_at_once()
            except NotVectorized as graph_break:
                if not is_refused_write(graph_break.__cause__):
                    raise
            return self.run_at_once(protects=False)
        except (NotVectorized, Exception) as error:
            if is_out_of_memory(error):
                message = describe_full_gpu(program.problem, program.start.itemsize)
            elif isinstance(error, NotVectorized) and type(error) is not Mismatch:
                self._raise_cuda_error(error)
                raise DeviceError(explain(self.who, error, _NOT_ON_DEVICE)) from error.__cause__
            else:
                raise
        raise DeviceError(message)  # without the traceback, whose frames keep the GPU full

    def _raise_cuda_error(self, graph_break: NotVectorized) -> None:
        """Raise the failure of the GPU that has stopped a step, if it is one."""
        from dectool._device_arrays._errors import find_cuda_error  # it imports PyTorch

        if (error := find_cuda_error(graph_break)) is not None:
            raise DeviceError(
                f"the GPU has failed in {self.who}: {str(error).strip()}; check it with "
                "`dectool doctor --gpu`"
            ) from error

    def run_like_sim(self, channel: Any = None) -> Conclusion:
        """Run all ranks at once if no code can tell that from "sim", which also raises errors."""
        program, records = self._program, self._recorder.records
        code = (channel, *self._code, program.schedule, records.stop, *records.metrics.values())
        reason = "a channel runs for all ranks at once only with code that has no side effects"
        reason = reason if self._backend == "stacked" else ""
        if not (program.has_rank_axis or program.duration) and all(map(is_stateless, code)):
            before = global_states()
            try:
                with protect_arrays(find_reachable(channel)):
                    return self.run_at_once()
            except (NotVectorized, Exception) as error:
                note_hidden(error)
                if isinstance(error, NotVectorized):
                    reason = explain(program.algorithm.name, error, _SLOWER)
            set_global_states(before)
            self._reset_records()
        if reason:
            self._recorder.about["fallback"] = reason
        return self.attempt("per rank")

    def fall_back(self, graph_break: NotVectorized) -> Conclusion:
        """Call each step for each rank, and warn of the reason if that takes long."""
        program, algorithm = self._program, self._program.algorithm
        reachable = find_reachable(self._code)
        if sends := any(list_names(value).intersection(POINT_TO_POINT) for value in reachable):
            # No change of that line would vectorize the step.
            graph_break.args = graph_break.args[0], ""
        reason = self._recorder.about["fallback"] = explain(algorithm.name, graph_break, _SLOWER)
        fix = describe_graph_break(graph_break)[1]
        is_product = is_mixing_product(graph_break, program.problem.size)
        has_advice = bool(fix) and not is_product
        has_advice &= not (fix == USE_RNG and program.generators.unseeded)  # that has its warning
        allows_lockstep = can_undo(reachable) and not program.duration and program.links is None
        undo = prepare_undo(reachable) if allows_lockstep else None
        has_known_length = not (program.may_stop or program.duration)
        if has_advice and has_known_length:
            self._advise(reason, "per rank" if undo is None else "lockstep", program.steps)
        outcome = None
        if undo is not None:
            try:
                outcome = self.attempt("lockstep")
            except NotVectorized:
                undo()  # the ranks may keep their values in a list or a dict of their own
        if outcome is None:
            outcome = self.attempt("per rank")
        if is_product:  # the step may mix coordinates instead of ranks
            _warn_once(algorithm, reason)
        history = outcome.history
        if sends and history is not None:
            calls = program.problem.size * (history.step - program.first)
            if has_advice := 0 < self._messages <= _FEW_SENDERS * calls:
                reason += _LET_RANKS_WAIT
        if has_advice and history is not None:
            _LOST[type(algorithm)] = self._advise(reason, history.about["execution"], history.step)
        return outcome

    def _advise(self, reason: str, path: str, last_step: int) -> float:
        """Return the time that the algorithm has lost with this run [s], and warn if it is long."""
        program = self._program
        calls = (program.problem.size - 1) * (last_step - program.first)
        lost = _LOST.get(type(program.algorithm), 0.0) + calls * _OVERHEAD[path]
        if lost >= _NOTICEABLE:
            _warn_once(program.algorithm, Advice(reason))
        return lost

    def attempt(self, path: str, plan: Plan | None = None) -> Conclusion:
        """Run the program on one path; if that cannot go on, undo what it has changed."""
        program, backend = self._program, self._backend
        self._recorder.about["execution"] = path
        if backend == "stacked":
            self._recorder.about["backend"] = PATHS[path].reported
        if backend == "stacked" or program.losses is not None:
            backend = PATHS[path].runs_on
        losses = program.losses if backend == "stacked" else None
        start = self._start if losses is None else partial(self._start, faults=())
        about = self._recorder.about
        if plan is not None and path != "vectorized":
            about["checked"] = False
        if plan is not None:
            program = replace(
                program, plan=plan._replace(on_check=lambda: about.update(checked=True))
            )
        ranks: Any = program
        if path == "lockstep":
            from dectool._solve.execution._lockstep_program import run_in_lockstep

            ranks = partial(run_in_lockstep, program)
        algorithm, before = program.algorithm, global_states()
        is_user_defined = not is_builtin(type(algorithm))
        is_watched = is_user_defined and backend in ("stacked", "sim")
        watch = self._variables.watch(path, may_fall_back=not self._must_stay)
        has_tensors = backend == "sim" and isinstance(algorithm, TorchAlgorithm)
        gpu = program.device if has_tensors else None
        try:
            with (
                nullcontext() if gpu is None else gpu.accept_tensors(),
                watch_attributes(algorithm) if is_user_defined else nullcontext(),
                watch if is_watched else nullcontext(),
                nullcontext() if backend in ("stacked", "sim") else other_threads(),
                _stop_at_cuda_error() if self._is_tentative else nullcontext(),
            ):
                outcome = start(ranks, backend=backend, observer=self._recorder)
        except NotVectorized as graph_break:
            set_global_states(before)
            program.instances.reset()
            about.pop("checked", None)
            if type(graph_break) is Mismatch:  # the records so far may be wrong
                self._reset_records()
            raise
        except Exception as error:
            if not is_vectorized(algorithm):
                note_rank_axis(error, algorithm, program.problem.shape)
            raise
        finally:
            program.generators.forget()
        self._messages = outcome.messages
        # On MPI the recorder was in the process of rank 0, which sends only its conclusion.
        returned = outcome.observer
        conclusion = returned.conclude() if isinstance(returned, HistoryRecorder) else returned
        if not isinstance(conclusion, Conclusion):
            return Conclusion(None, [], [])
        if conclusion.history is not None:
            conclusion.history.faults = outcome.faults if losses is None else losses.report(outcome)
            conclusion.history.trace = outcome.trace
        return conclusion


@contextmanager
def _stop_at_cuda_error() -> Iterator[None]:
    """Let a run start over if the GPU fails outside of a step, as when a record fills it."""
    from dectool._device_arrays._errors import find_cuda_error  # it imports PyTorch

    try:
        yield
    except Exception as error:
        if (cause := find_cuda_error(error)) is None:
            raise
        raise NotVectorized(f"raises {cause!r}") from error


def _warn_once(algorithm: Algorithm, message: str) -> None:
    # Python's own record of warnings is cleared whenever a filter changes.
    explained = _EXPLAINED.setdefault(type(algorithm), set())
    if message not in explained:
        warn(message)
        explained.add(message)
