"""Checks that a strategy takes one step for each of the script's.

The script's steps are counted from PyTorch's hooks, without asking the wrapper what it took for a
step. The two counts are compared before each backward pass, when both have settled. The check
sends nothing, and reads from the device only at an optimizer's first step.
"""

from __future__ import annotations

import logging
import weakref
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, final

import torch
from torch.utils.weak import WeakIdKeyDictionary

from dectool._training import _torch_compat
from dectool._training._training_events import (
    BackwardPass,
    StepArguments,
    subscribe_to_backward,
    subscribe_to_steps,
)
from dectool._utils._torch_compat import graph_task_id
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.findings._findings import StepFindings

if TYPE_CHECKING:
    from dectool.optim._ddp._engine import DDPEngine


@dataclass
class _OptimizerInfo:
    """What is known of one of the script's optimizers; finding it in each step would be slow.

    Attributes:
        is_innermost: Whether it takes its steps itself, and wraps no other optimizer.
        may_nest: Whether its class may call ``super().step()``.
        resumed_at: The count in its loaded state, until it has stepped.
        checks: Those of the engines that have its parameters.
        layout: The version of the engines and its number of parameters, for which they were found.
    """

    is_innermost: bool
    may_nest: bool
    resumed_at: int
    checks: Collection[_EngineCheck] = ()
    layout: tuple[int, int] | None = None


@dataclass
class _Calls:
    """The calls of one optimizer's ``step`` since the last comparison.

    Attributes:
        optimizer: What is known of it.
        groups: Its parameter groups.
        line: The line of the first call.
        resumed_at: The count in its loaded state, if these are its first steps in this run.
        is_optional: Whether a call need not be a step: a fused optimizer skips it by itself after
            an overflow, and one inside a backward pass may be repeated after the pass.
        count: Number of calls.
    """

    optimizer: _OptimizerInfo
    groups: list[dict[str, Any]]
    line: str
    resumed_at: int
    is_optional: bool
    count: int = 0


@final
class _EngineCheck:
    """Compares the steps of one instance of the strategy with the script's.

    Args:
        engine: The instance.
        index: Its position in the rank's optimizers.
        findings: Gets the results.
    """

    def __init__(self, engine: DDPEngine, index: int, findings: StepFindings) -> None:
        """Check that one instance of the strategy counts the same steps as the script."""
        self.engine = engine
        self.index = index
        self._findings = findings
        self._seen = 0  # the strategy's step count at the last comparison
        self._has_stepped = False  # whether a comparison has seen a call of optimizer.step
        self._missed = 0  # the script's steps that the strategy has not counted
        self._missed_line = ""  # the script's line of the first of them
        self._is_over = False  # set after a warning or a replayed step; no more are checked

    def compare(self, calls: list[_Calls], pass_line: str) -> None:
        """Compare the strategy's steps since the last call with the script's, and warn.

        ``calls`` are the script's calls of ``optimizer.step`` in that time, and ``pass_line`` is
        the line of the preceding backward pass, known only under FSDP. It detects steps that the
        strategy has missed, steps that only it has counted, and a resumed optimizer whose strategy
        starts anew.
        """
        stepper = self.engine.stepper
        # A rank that catches up takes steps that do nothing; its peers check the same script.
        self._is_over |= stepper.is_dry
        # Leave out the steps in which this rank was idle, having run out of data.
        steps = stepper.r.timing.steps - stepper.join.missed
        taken = steps - self._seen
        self._seen = steps
        # The usual case: one optimizer, whose steps the strategy has all counted. It needs no
        # check, except for a resumption at the first step. _is_over ends all checks for good.
        is_regular = len(calls) == 1 and calls[0].count == taken and not self._missed
        if self._is_over or not (taken or calls) or (is_regular and self._has_stepped):
            return
        # Optimizers of the same engine may each be a step, or together be one.
        fewest = max((call.count for call in calls if not call.is_optional), default=0)
        extra = taken - sum(call.count for call in calls)
        if taken < fewest:
            self._missed += fewest - taken
            self._missed_line = self._missed_line or calls[0].line
        # Local steps after the strategy's last one shift no round.
        if taken and self._missed:
            self._report(
                f"has missed {self._missed} of the script's optimizer steps ({self._missed_line})",
                self._missed,
                "compute each loss by calling the wrapped model, and call step() after backward()",
            )
        # With a GradScaler, a pass without a step is normal after an overflow.
        elif extra > 0 and pass_line and stepper.loss_scale.scaler is None:
            self._note_pass_without_step(extra, pass_line)
        # At the first step: if the two counts are equal, the strategy has loaded no checkpoint.
        elif taken and calls and not self._has_stepped and stepper.r.k == stepper.r.timing.steps:
            self._check_resume(max(calls, key=lambda call: call.resumed_at))
        self._has_stepped |= bool(calls)

    def _note_pass_without_step(self, extra: int, line: str) -> None:
        """Prepare a warning that the strategy has counted ``extra`` backward passes as steps.

        The script dropped their gradients without calling ``step``. The warning is shown only if
        all ranks have it under the same key: the strategy's index and its step.
        """
        problem = f"has counted a backward pass without an optimizer step ({line}) as a step"
        fix = "if it was a trial pass, compute its gradients with torch.autograd.grad"
        # One worker may skip a step, so only all ranks together can tell.
        key = f"{self.index} {self.engine.stepper.r.k}"
        self._findings.dropped[key] = self._describe(problem, -extra, fix)

    def _check_resume(self, call: _Calls) -> None:
        """Report a strategy that counts from zero, while the optimizer is within a round."""
        period = self.engine.stepper.strategy.round_length
        if period is not None and call.resumed_at % period:
            self._report(
                f"starts anew, but the optimizer ({call.line}) resumes after step "
                f"{call.resumed_at}",
                call.resumed_at,
                f"resume from a multiple of {period} steps, or from a checkpoint with the "
                "strategy's state",
            )

    def _describe(self, problem: str, lead: int, fix: str) -> str:
        """Return the warning for a script whose count exceeds the strategy's by ``lead``."""
        stepper = self.engine.stepper
        period = stepper.strategy.round_length
        effect = "their counts differ"
        if period is not None and lead % period:
            # The end of the strategy's current round (rounded up), in the script's count of steps.
            first = max(1, -(-stepper.r.k // period)) * period + lead
            # A negative lead may put that end before the script's first step.
            first += period if first < 1 else 0
            effect = (
                f"rounds end at the script's steps {first}, {first + period}, ..., and a model "
                f"that is saved at a multiple of {period} is one worker's"
            )
        return f"{stepper.strategy.name} {problem}, so {effect}; {fix}"

    def _report(self, problem: str, lead: int, fix: str) -> None:
        """Record a warning and end this check; in a real run, rank 0 logs the first at once."""
        self._is_over = True
        text = self._describe(problem, lead, fix)
        rank = _state.current()
        # A real run may take days to reach its report.
        if not (self._findings.shifts or rank.options.simulated or rank.comm.rank):
            logging.getLogger("dectool").warning(text)
        self._findings.shifts.append(text)


@final
class StepCounter:
    """The optimizer steps of this rank's script.

    Attributes:
        findings: The differences so far.
    """

    def __init__(self) -> None:
        """Count the script's calls of ``optimizer.step``, to compare them with the strategy's."""
        self.findings = StepFindings([], {})
        # One for each strategy instance (engine) that has to infer the steps.
        self._checks: list[_EngineCheck] = []
        self._known_engines = 0  # how many of rank.optimizers have been examined
        # The calls since the last comparison, by the optimizer's id and the number of engines then.
        self._calls: dict[tuple[int, int], _Calls] = {}
        self._optimizers: dict[int, _OptimizerInfo] = {}  # by the optimizer's id
        # The optimizers that have taken a dummy step to create their state; used as a set.
        self._initialized = WeakIdKeyDictionary()
        self._pass_line = ""  # the script's line of the last backward pass, under FSDP
        # Each check's list of parameters. Holding them keeps their ids from being reused.
        self._selections: list[list[torch.nn.Parameter]] = []
        self._version = 0  # incremented when those lists change, to invalidate _find_checks' cache
        # By a parameter's id, the checks of the engines that train it.
        self._owners: dict[int, list[_EngineCheck]] = {}

    def before_step(self, optimizer: torch.optim.Optimizer, arguments: StepArguments) -> None:
        """Record an optimizer before its first step, with the step count of its loaded state.

        A count above zero shows that the script has resumed from a checkpoint.
        """
        if id(optimizer) in self._optimizers:
            return
        if _torch_compat.is_initializing_state():
            self._initialized[optimizer] = True
            return
        from dectool.optim._engine._wrapping import find_innermost

        with _clock.pause_timing():
            count = _read_step_count(optimizer)
        # torch.distributed.checkpoint creates the state with a step, also if it loads nothing.
        self._optimizers[id(optimizer)] = _OptimizerInfo(
            is_innermost=find_innermost(optimizer) == [optimizer],
            may_nest=not type(optimizer).__module__.startswith("torch.optim."),
            resumed_at=0 if count == 1 and optimizer in self._initialized else count,
        )
        weakref.finalize(optimizer, self._optimizers.pop, id(optimizer))

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Count a call of ``optimizer.step`` by the script, for the next :meth:`compare`.

        Steps of wrapping optimizers, nested calls, calls by the strategy, and those that only
        create the state for a checkpoint do not count.
        """
        from dectool.optim._engine._module_optimizer import stepping

        rank = _state.rank
        info = self._optimizers.get(id(optimizer))
        # `stepping` has the ids of the optimizers that the strategy itself is stepping.
        if rank is None or info is None or not info.is_innermost or id(optimizer) in stepping:
            return
        is_nested = info.may_nest and _torch_compat.is_nested_step(optimizer)
        if is_nested or _torch_compat.is_initializing_state():
            return
        # The key includes the number of strategy instances so far. One that is created later could
        # not have seen this step, which was a local one before the model was wrapped.
        key = id(optimizer), len(rank.optimizers)
        if key not in self._calls:
            self._calls[key] = _Calls(
                info,
                optimizer.param_groups,
                calling_line(),
                info.resumed_at,
                # A fused optimizer under a GradScaler may skip the step by itself, and a step
                # within a backward pass may be repeated after it.
                is_optional="found_inf" in vars(optimizer) or graph_task_id() != -1,
            )
        self._calls[key].count += 1
        # The step count of a loaded checkpoint applies only to the first call after it.
        info.resumed_at = 0

    def on_backward(self, backward: BackwardPass) -> None:
        """Compare the counts before a backward pass."""
        if (rank := _state.rank) is not None:
            self.compare(rank)
            # Only under FSDP can a pass without a step count as one.
            if self._checks and backward.accumulates and rank.workers is not None:
                self._pass_line = calling_line()

    def compare(self, rank: _state.RankContext) -> None:
        """Compare the steps of each strategy instance with the script's, since the last call."""
        self._follow_engines(rank)
        calls = defaultdict(list)
        for (_, known_engines), call in self._calls.items():
            for check in self._find_checks(call):
                # Only an instance that existed at the time of the step can have missed it.
                if check.index < known_engines:
                    calls[check].append(call)
        self._calls.clear()
        for check in self._checks:
            check.compare(calls[check], self._pass_line)

    def _find_checks(self, call: _Calls) -> Collection[_EngineCheck]:
        """Return the checks of the strategy instances that train any of an optimizer's parameters.

        The result is cached until the instances' parameters or the optimizer's number of them
        change.
        """
        known = call.optimizer
        layout = self._version, sum(len(group["params"]) for group in call.groups)
        if layout != known.layout:
            parameters = (p for group in call.groups for p in group["params"])
            known.checks = {check for p in parameters for check in self._owners.get(id(p), ())}
            known.layout = layout
        return known.checks

    def _follow_engines(self, rank: _state.RankContext) -> None:
        """Add a check for each new engine, and update the map from parameters to their checks.

        An engine is an instance of the strategy that infers its steps from the script's optimizers.
        """
        for index in range(self._known_engines, len(rank.optimizers)):
            from dectool.optim._ddp._handle import OptimizerHandle

            handle = rank.optimizers[index]
            # Nothing is inferred if the script calls a DistributedOptimizer, or if the strategy
            # has finished before the optimizer's step.
            is_inferred = not handle._strategy.only_averages_gradients
            if (
                isinstance(handle, OptimizerHandle)
                and is_inferred
                and handle._replica.comm.size > 1
            ):
                self._checks.append(_EngineCheck(handle.engine, index, self.findings))
        self._known_engines = len(rank.optimizers)
        selections = [check.engine.local.parameters for check in self._checks]
        # An engine has a new list if its parameters have changed; the version invalidates caches.
        if [*map(id, selections)] != [*map(id, self._selections)]:
            self._selections = selections
            self._version += 1
            self._owners = {}
            for check in self._checks:
                for parameter in check.engine.local.parameters:
                    self._owners.setdefault(id(parameter), []).append(check)


def _read_step_count(optimizer: torch.optim.Optimizer) -> int:
    """Return the largest ``step`` in an optimizer's state; 0 if it keeps none, as SGD does."""
    from dectool.optim._engine._fsdp import local

    states = getattr(optimizer, "state", {}).values()
    counts = [local(state.get("step")) for state in states if isinstance(state, dict)]
    tensors = [x for x in counts if isinstance(x, torch.Tensor) and x.numel() == 1]
    numbers = [x for x in counts if isinstance(x, (int, float))]
    return int(max([0, *numbers, *(x.item() for x in tensors if not x.is_meta)]))


counter = StepCounter()


def install() -> None:
    """Follow backward passes and steps."""
    subscribe_to_backward(counter.on_backward)
    subscribe_to_steps(before=counter.before_step, after=counter.after_step)
