"""Records the steps of one rank in a run of a check, and stops the script after enough of them.

The script stops where its next iteration begins. So it has logged and saved after its last step, no
pass is half done, and all ranks stop at the same place without a message.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, cast, final

import torch

from dectool._training import _torch_compat
from dectool._training._training_events import StepArguments, subscribe_to_steps
from dectool._utils._torch_compat import graph_task_id
from dectool.integrations.script import _state
from dectool.integrations.script.check._shards import ShardLayout, Sketch, is_fsdp1
from dectool.integrations.script.check._step_timer import PaceRecorder
from dectool.integrations.script.clock import _clock
from dectool.optim._ddp._optimizer_hooks import call_after_closure
from dectool.optim._params._parameters import parameters_of

MOST_IDLE_STEPS = 100
"""Steps with a learning rate of zero after which a run gives up."""
_MOST_RATIO = 8
"""How many times the needed steps one optimizer may take while another has not taken them."""
_HALVES = (torch.float16, torch.bfloat16)


class StepSketches(NamedTuple):
    """Sketches of one optimizer's parameters in one step.

    Attributes:
        number: The number of the step, from 1.
        weights: The parameters before the step.
        gradients: Their gradients.
        updates: Their changes.
    """

    number: int
    weights: list[Sketch]
    gradients: list[Sketch]
    updates: list[Sketch]


@dataclass
class OptimizerRecord:
    """What one optimizer has done.

    Attributes:
        kind: The name of its class.
        names: Those of its parameters.
        count: Number of its steps.
        idle: Number of those in which all learning rates were zero.
        steps: The steps that were recorded.
    """

    kind: str
    names: list[str] = field(default_factory=list)
    count: int = 0
    idle: int = 0
    steps: list[StepSketches] = field(default_factory=list)


@dataclass
class TrialRecord:
    """What one rank has seen.

    Attributes:
        wrappers: The kinds of data parallelism of the script's models.
        optimizers: The optimizers, in the order of their first steps.
        workers: Number of workers between which the strategy has run; 0 if unknown.
        has_half_precision: Whether anything was computed in 16 bits.
        has_adopted_weights: Whether the reference's initial weights have replaced other ones.
        pace: In a probe, the result of :meth:`PaceRecorder.collect`.
    """

    wrappers: list[str] = field(default_factory=list)
    optimizers: list[OptimizerRecord] = field(default_factory=list)
    workers: int = 0
    has_half_precision: bool = False
    has_adopted_weights: bool = False
    pace: dict[str, Any] = field(default_factory=dict)


class _Stop(BaseException):
    """Ends the script; ``except Exception`` does not catch it."""


def _name_wrapper(module: torch.nn.Module) -> str | None:
    """Return the kind of data parallelism that a module has, if any."""
    kinds = {kind.__name__ for kind in type(module).__mro__}
    if "FSDPModule" in kinds:
        return "FSDP2"
    if is_fsdp1(module):
        return "FSDP1"
    if "DistributedDataParallel" in kinds:
        return "DDP"
    return "replicate()" if "DDP" in kinds else None


@final
class _Recorder:
    """Follows the forward passes and the steps of a rank."""

    def __init__(self, rank: _state.RankContext, trial: _state.Trial) -> None:
        """Record a short run of ``dectool run --check``, and stop it after enough steps."""
        self._rank = rank
        self._trial = trial
        # The process and thread that run the script.
        self._program = os.getpid(), threading.get_ident()
        self._shards = ShardLayout(rank.comm.rank)
        # Those of the models that are already noted.
        self._modules = weakref.WeakSet[torch.nn.Module]()
        self._names: dict[int, str] = {}  # names of the parameters, by their id
        self._records = weakref.WeakKeyDictionary[torch.optim.Optimizer, OptimizerRecord]()
        # Sketches (small linear summaries) of the weights and the gradients before the running
        # step; None if that step is not recorded.
        self._before: tuple[list[Sketch], list[Sketch]] | None = None
        self._is_done = False  # whether enough steps have been recorded
        self.record = TrialRecord()
        self.pace = None if trial.seconds is None else PaceRecorder(trial)
        self.has_stopped = False  # whether the exception that stops the script has been raised

    def _stop_if_done(self) -> None:
        if self.pace is not None:
            stops = self.pace.should_stop()
        else:
            stops = self._is_done and self._has_taken_rounds()
        if stops:
            self.has_stopped = True
            raise _Stop

    def _has_taken_rounds(self) -> bool:
        """Return whether the script may stop: after enough steps, and at the end of a round.

        A run that only compares steps needs no whole rounds. The wait also ends if one optimizer is
        far ahead, since another may step rarely or never.
        """
        trial = self._trial
        if trial.compares:
            return True
        # Unlike an optimizer, a strategy also counts the steps that only some ranks skip.
        counts = [optimizer._replica.timing.steps for optimizer in self._rank.optimizers]
        # Ignore the strategies that have not stepped; without any, use the optimizers' counts.
        counts = [*filter(None, counts)] or [record.count for record in self.record.optimizers]
        return max(counts) >= _MOST_RATIO * trial.steps or all(
            count >= trial.steps and count % trial.period == 0 for count in counts
        )

    def before_forward(self, module: torch.nn.Module, inputs: tuple[Any, ...]) -> None:
        """Note a model, or stop the script at a training pass; a global hook of all modules."""
        # Ignore the modules that other threads and a loader's workers call.
        if (os.getpid(), threading.get_ident()) != self._program:
            return
        # A new iteration begins, unless activation checkpointing repeats this within a backward
        # pass.
        if module.training and torch.is_grad_enabled() and graph_task_id() == -1:
            self._stop_if_done()
        if module not in self._modules:
            with _clock.pause_timing(), torch.no_grad():
                self._add_model(module)
        # Half precision needs wider tolerances in the comparison.
        if self._trial.compares and not self.record.has_half_precision:
            tensors = (x for x in (*inputs, *module.parameters(False)) if torch.is_tensor(x))
            is_half = any(x.dtype in _HALVES for x in tensors)
            self.record.has_half_precision = is_half or torch.is_autocast_enabled("cpu")

    def _add_model(self, root: torch.nn.Module) -> None:
        """Record a model's wrappers and parameter names, before its first forward pass.

        The run without a strategy also saves its initial sharded weights here, and the run with one
        loads them, so that both start alike.
        """
        self._modules.update(root.modules())
        wrappers = [*self.record.wrappers, *filter(None, map(_name_wrapper, root.modules()))]
        self.record.wrappers = [*dict.fromkeys(wrappers)]
        # A frozen model keeps its own weights, so that it shows if they have not reached a worker.
        sharded = [p for p in self._shards.add(root) if p.requires_grad]
        # A parameter that already has a name was handled with an earlier model.
        sharded = [p for p in sharded if id(p) not in self._names]
        for name, parameter in root.named_parameters():
            self._names.setdefault(id(parameter), name.replace("_fsdp_wrapped_module.", ""))
        if sharded and self._trial.weights is not None:
            folder = Path(self._trial.weights)
            writes = self._rank.options.strategy is None
            self.record.has_adopted_weights |= self._shards.share(sharded, folder, writes=writes)

    def _is_scripts_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether a step is neither part of another, nor one that only creates the state."""
        return (
            len([*_torch_compat.optimizer_step_frames()]) <= 1
            and not type(optimizer).__module__.startswith("dectool.")
            and not _torch_compat.is_initializing_state()
        )

    def _sketch(self, optimizer: torch.optim.Optimizer, *, gradients: bool) -> list[Sketch]:
        with _clock.pause_timing(), torch.no_grad():
            parameters = parameters_of(optimizer)
            return [self._shards.sketch(p, p.grad if gradients else p) for p in parameters]

    def before_step(
        self, optimizer: torch.optim.Optimizer, arguments: StepArguments
    ) -> StepArguments | None:
        """Record the weights and gradients before an optimizer step, or stop a script that is done.

        Scripts are normally stopped at a forward pass; this covers those that use a closure or call
        no module. With a closure, the gradients exist only after it has run, so the returned
        arguments have a closure that records them. ``None`` leaves the arguments unchanged.
        """
        if not self._is_scripts_step(optimizer):
            return None
        with_closure = call_after_closure(arguments, lambda: self._note_inputs(optimizer))
        # A probe must also stop a script whose modules train in evaluation mode.
        if with_closure is not None or not self._modules or self.pace is not None:
            self._stop_if_done()
        # An optimizer's record counts its steps, and holds summaries of their tensors.
        if optimizer not in self._records:
            self._records[optimizer] = OptimizerRecord(type(optimizer).__name__)
            self.record.optimizers.append(self._records[optimizer])
        record = self._records[optimizer]
        # A step with a learning rate of zero, as in a warm-up, has no update to compare.
        is_idle = all(group.get("lr") == 0 for group in optimizer.param_groups)
        record.idle += is_idle
        self._before = None
        # Leaving _before unset tells after_step to count this step without recording it.
        if is_idle or not self._trial.compares or len(record.steps) >= self._trial.steps:
            return None
        if with_closure is None:
            self._note_inputs(optimizer)
        return with_closure

    def _note_inputs(self, optimizer: torch.optim.Optimizer) -> None:
        """Note the weights and the gradients with which an optimizer is about to step."""
        if self._before is not None:  # L-BFGS evaluates its closure again, at other weights
            return
        parameters = enumerate(parameters_of(optimizer))
        names = [self._names.get(id(p), f"parameter {k}") for k, p in parameters]
        self._records[optimizer].names = names
        weights = self._sketch(optimizer, gradients=False)
        self._before = weights, self._sketch(optimizer, gradients=True)

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the update of a step, and decide whether enough steps have been recorded.

        That is so when every optimizer has its steps, or one has taken ``_MOST_RATIO`` times as
        many. In a run that compares nothing, :meth:`_has_taken_rounds` alone decides when to stop.
        """
        if not self._is_scripts_step(optimizer) or optimizer not in self._records:
            return
        record = self._records[optimizer]
        record.count += 1
        # before_step has stored sketches of the weights and gradients, if this step is recorded. A
        # sketch is a linear summary, so the difference of two is that of the update.
        if self._before is not None:
            weights, gradients = self._before
            self._before = None
            pairs = zip(self._sketch(optimizer, gradients=False), weights, strict=True)
            updates = [new._replace(bins=new.bins - old.bins) for new, old in pairs]
            record.steps.append(StepSketches(record.count, weights, gradients, updates))
        records = self.record.optimizers
        recorded_counts = [len(other.steps) for other in records]
        # Steps with a learning rate of zero (idle ones) do not count, up to a limit.
        most_steps = max(other.count - min(other.idle, MOST_IDLE_STEPS) for other in records)
        self._is_done = (
            not self._trial.compares
            or min(recorded_counts) >= self._trial.steps
            or most_steps >= _MOST_RATIO * self._trial.steps
        )


@contextmanager
def recording(rank: _state.RankContext) -> Iterator[TrialRecord]:
    """Yield the record of the script that runs within the block, which ends when it is stopped."""
    recorder = _Recorder(rank, cast(_state.Trial, rank.options.trial))
    subscribe_to_steps(before=recorder.before_step, after=recorder.after_step)
    hook = torch.compiler.disable(recorder.before_forward)  # type: ignore[no-untyped-call]
    handle = torch.nn.modules.module.register_module_forward_pre_hook(hook)
    try:
        yield recorder.record
    except BaseException:
        # A framework may answer the stop with an error or an exit status of its own.
        if not recorder.has_stopped:
            raise
    finally:
        handle.remove()
    if recorder.pace is not None:
        recorder.record.pace = recorder.pace.collect()
    if rank.optimizers:
        recorder.record.workers = rank.optimizers[-1]._replica.comm.size
