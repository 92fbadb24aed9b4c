"""Puts the strategy into a script's training, and follows its backward passes and steps.

Invariant: a run with ``--strategy`` either trains with that strategy or raises an error. It never
reports the script's own communication as the strategy's.
"""

from __future__ import annotations

import abc
import functools
import inspect
import itertools
import sys
import traceback
import warnings
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from statistics import median
from types import ModuleType
from typing import Any, final

import torch
import torch.distributed as dist

from dectool._training._script_patches import DDP_CLASS, DDP_FORWARD, TOKEN_COUNTS, TRAINER_LOSS
from dectool._training._training_events import (
    BackwardPass,
    subscribe_to_backward,
    subscribe_to_steps,
)
from dectool.communicator import when_imported
from dectool.communicator._timeline import Number
from dectool.communicator.operations._membership import Membership
from dectool.errors import AdviceWarning, ArgumentError, ContractError
from dectool.integrations import _loss_scale
from dectool.integrations.script import _gpu_requests, _state
from dectool.integrations.script._report import RankReport
from dectool.integrations.script._user_lines import is_in_source, package
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.findings import _saving

_TRIAL_STEPS = 5
"""Steps of one optimizer after which the ranks must be training together."""

_FRAMEWORKS = {
    "accelerate": "Accelerate",
    "lightning": "Lightning",
    "lightning_fabric": "Lightning",
    "pytorch_lightning": "Lightning",
}


def replace_ddp() -> None:
    """Make ``DistributedDataParallel`` train with the rank's strategy.

    PyTorch's class is replaced by a subclass of dectool's wrapper that takes PyTorch's arguments.
    """
    from dectool.optim import DistributedDataParallel

    class AcceptsWrapper(abc.ABCMeta):
        def __instancecheck__(cls, instance: object) -> bool:
            if cls is Replacement:  # frameworks must also recognize the class of the integrations
                return isinstance(instance, DistributedDataParallel)
            return super().__instancecheck__(instance)

    class Replacement(DistributedDataParallel, metaclass=AcceptsWrapper):
        def __init__(
            self, module: torch.nn.Module, device_ids: object = None, *a: object, **k: object
        ) -> None:
            arguments = signature.bind(self, module, device_ids, *a, **k).arguments
            del arguments["self"], arguments["module"]
            options = _state.current().options
            # A module on a virtual GPU is on the CPU, where DDP takes no device_ids.
            if options.cuda_is_cpu:
                arguments["device_ids"] = None
            super().__init__(module, options.strategy, **arguments)

        def register_comm_hook(self, state: object, hook: object) -> None:
            warn_of_hook(hook)

        def _register_builtin_comm_hook(self, comm_hook_type: object) -> None:
            self.register_comm_hook(None, comm_hook_type)

    parallel: Any = torch.nn.parallel
    signature = inspect.signature(parallel.DistributedDataParallel.__init__)
    Replacement.__name__ = Replacement.__qualname__ = "DistributedDataParallel"
    Replacement.__module__ = parallel.distributed.__name__  # where pickle looks it up
    for module in (parallel, parallel.distributed):
        DDP_CLASS.set(module, "DistributedDataParallel", Replacement)
    when_imported("transformers.trainer", _keep_token_counts_local)


def warn_of_hook(hook: object) -> None:
    """Warn that a communication hook, which the caller's caller registers, has no effect."""
    if _state.current().comm.rank == 0:
        warnings.warn(
            f"--strategy replaces the communication hook "
            f"{getattr(hook, '__name__', type(hook).__name__)}; to time DDP with the hook, "
            "omit --strategy",
            AdviceWarning,
            stacklevel=3,
        )


def _keep_token_counts_local(module: ModuleType) -> None:
    """Stop ``Trainer`` from gathering token counts, which only a mean of gradients needs."""
    from dectool.optim._strategy import Strategy, averages_gradients

    construct = module.Trainer.__init__

    @TOKEN_COUNTS.replace(module.Trainer, "__init__")
    def __init__(trainer: Any, *args: object, **named: object) -> None:  # noqa: N807
        construct(trainer, *args, **named)
        chosen = _state.current().options.strategy
        if not (isinstance(chosen, Strategy) and averages_gradients(chosen)):
            _loss_scale.keep_counts_local(trainer)


def watch_trainer_losses(module: ModuleType) -> None:
    """Make ``Trainer`` notice if the scale of its loss depends on the strategy."""
    compute = module.Trainer.compute_loss

    @TRAINER_LOSS.replace(module.Trainer, "compute_loss")
    def compute_loss(
        self: Any,
        model: Any,
        inputs: object,
        return_outputs: bool = False,
        num_items_in_batch: object = None,
        **named: object,
    ) -> Any:
        with_count = functools.partial(compute, self, model, inputs, return_outputs, **named)
        # A restarted rank replays steps without calling the model.
        if _state.rank is None or _state.rank.comm.restarts:
            return with_count(num_items_in_batch=num_items_in_batch)
        return _loss_scale.watch_loss(self, num_items_in_batch, with_count)


@final
class _StepTracker:
    """The backward passes and optimizer steps of this rank.

    Attributes:
        times: For each of the script's optimizers, the times of its steps [s].
        longest: The longest of these lists; it outlives its optimizer.
    """

    def __init__(self) -> None:
        """Follow a rank's passes and steps, to time them and to check that it trains."""
        self.times = weakref.WeakKeyDictionary[torch.optim.Optimizer, list[Number]]()
        self.longest: list[Number] = []
        self._stepped = False  # whether an optimizer has stepped since the last backward pass
        self._bucket_bytes = 0  # the gradient bytes that DDP sent in the last pass that sent any

    def on_backward(self, backward: BackwardPass) -> AbstractContextManager[None] | None:
        """Return a context that charges a backward pass to the simulated clock, if it needs one.

        The first pass after an optimizer step also closes that step, since the strategy has
        finished it by then: it records the weights' checksum, and charges the compute time that is
        left.
        """
        rank = _state.rank
        clock = _clock.active
        if rank is None:
            return None
        stepped = self._stepped
        self._stepped = False
        if stepped:
            _saving.note_replica(rank)
        # Only the thread that runs the script advances the simulated clock.
        if clock is None or not clock.is_programs_thread():
            return None
        if stepped:
            # A compute model that needs a FLOP count raises here; only the optimizer has that.
            with suppress(ArgumentError):
                clock.stopwatch.end_step(clock.clock.modeled)
        # With a strategy, the pass is set aside for the optimizer to charge. Under PyTorch's DDP, a
        # modeled time is spread over the buckets, and a measured one needs no help.
        if rank.optimizers:
            return self._measure_pass(clock)
        return None if clock.stopwatch.measured else self._model_pass(rank, clock)

    @contextmanager
    def _measure_pass(self, clock: _clock.ScriptClock) -> Iterator[None]:
        """Set the time of a pass aside; a strategy lets it elapse while its messages travel."""
        clock.stopwatch.begin_pass()
        yield
        clock.stopwatch.end_pass()

    @contextmanager
    def _model_pass(self, rank: _state.RankContext, clock: _clock.ScriptClock) -> Iterator[None]:
        """Spread the modeled time of a forward and backward pass over the buckets of PyTorch's DDP.

        Before each bucket is sent, the clock advances to the forward pass's share plus the part of
        the backward pass that the bytes so far represent, so communication overlaps as it would on
        a GPU. The total of the bytes is taken from the previous pass.
        """
        from dectool.optim.flops import FORWARD

        seconds = clock.clock.modeled()
        elapsed_share = 0.0
        sent = 0

        def advance(until: float) -> None:
            nonlocal elapsed_share
            clock.stopwatch.owed += seconds * (until - elapsed_share)
            elapsed_share = until

        def send(nbytes: int) -> None:
            nonlocal sent
            sent += nbytes
            # In the first pass the total is unknown, so each bucket counts as the last.
            advance(FORWARD + (1 - FORWARD) * min(1.0, sent / (self._bucket_bytes or sent or 1)))

        rank.sent_in_pass = send
        try:
            yield
        finally:
            rank.sent_in_pass = None
            self._bucket_bytes = sent or self._bucket_bytes
            advance(1.0)

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Record the time of a step, and check after a few that the ranks train together."""
        rank = _state.rank
        clock = _clock.active
        if rank is None:
            return
        # The next backward pass closes this step, and resets the flag.
        self._stepped = True
        times = self.times.setdefault(optimizer, [])
        times.append(clock.clock.peek_deferred() if clock else rank.comm.now())
        if clock is not None and clock.is_programs_thread():
            clock.clock.report_progress()
        # The optimizer with the most steps defines the script's step count.
        self.longest = max(self.longest, times, key=len)
        # Without a distributed optimizer, nothing else tells injected faults the step count.
        if not rank.optimizers and isinstance(ops := rank.comm._operations, Membership):
            ops.reach_step(len(self.longest))
        if len(times) == _TRIAL_STEPS:
            _check_framework(rank)
            # Local steps may be a warm-up or a search for the learning rate, before the wrapper.
            is_local_so_far = dist.is_initialized() and sum(rank.calls.values()) < _TRIAL_STEPS
            if not (
                is_local_so_far and is_in_source(r"\b(DistributedDataParallel|DDP|replicate)\(")
            ):
                check_strategy(rank, f"took {_TRIAL_STEPS} optimizer steps without")


_progress = _StepTracker()


def install() -> None:
    """Follow backward passes and steps."""
    subscribe_to_backward(_progress.on_backward)
    subscribe_to_steps(after=_progress.after_step)


def announce_forward_passes() -> None:
    """Tell the simulated clock when PyTorch's DDP has shared its buffers, and calls the model."""
    kind: Any = torch.nn.parallel.DistributedDataParallel
    prepare = kind._pre_forward

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def announce(wrapper: torch.nn.Module) -> None:
        clock = _clock.active
        if clock and clock.is_programs_thread() and wrapper.training and torch.is_grad_enabled():
            clock.clock.begin_forward(None)

    @DDP_FORWARD.replace(kind, "_pre_forward")
    def _pre_forward(wrapper: torch.nn.Module, *inputs: object, **keywords: object) -> object:
        prepared = prepare(wrapper, *inputs, **keywords)
        announce(wrapper)
        return prepared


def _check_framework(rank: _state.RankContext) -> None:
    """Raise a ``ContractError`` if a framework takes a step as the only process."""
    # Accelerate may have initialized a process group that it then does not use.
    state = getattr(sys.modules.get("accelerate.state"), "PartialState", None)
    alone = state is not None and state._shared_state.get("num_processes") == 1
    communicates = bool(rank.calls) if rank.counts_calls else dist.is_initialized()
    if rank.comm.size == 1 or rank.optimizers or (communicates and not alone):
        return
    # The ranks do not train together. That is an error if a framework is taking this step.
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if name := _FRAMEWORKS.get(package(frame)):
            fix = "set its number of devices to that of the ranks, and its strategy to 'ddp'"
            if name == "Accelerate":
                fix = "create the Accelerator or TrainingArguments for several processes"
            if not rank.options.cuda_is_cpu and not torch.cuda.is_available():
                fix = f"without a GPU, run the script with --cuda-is-cpu, or {fix} on CPUs"
            _gpu_requests.note_fallback()
            raise ContractError(
                f"{name} has fallen back to one process, so the {rank.comm.size} ranks would train "
                f"independent copies on the same data; {fix}"
            )


def check_strategy(rank: _state.RankContext, what: str) -> None:
    """Raise a ``ContractError`` if ``--strategy`` was given, but no optimizer trains with it.

    ``what`` is part of the message: "the script {what} training a ... model".
    """
    chosen = rank.options.strategy
    if chosen is None or rank.plain_ddp is not None:
        return
    if any(o._strategy is chosen for o in rank.optimizers):
        return
    fix = (
        "if it all-reduces its gradients in a way that was not recognized, end that line with the "
        "comment `# dectool: gradient`; otherwise omit --strategy to run its own communication"
    )
    if not rank.calls and (rank.counts_calls or not dist.is_initialized()):
        fix = "it has not communicated at all, so turn on its distributed mode"
        if not rank.options.cuda_is_cpu and not torch.cuda.is_available():
            fix += ", or pass --cuda-is-cpu if it needs GPUs for that"
        _gpu_requests.note_fallback()
    raise ContractError(
        f"--strategy had no effect on rank {rank.comm.rank}: the script {what} training a "
        f"DistributedDataParallel or FSDP model, or reducing its gradients; {fix}"
    )


def has_sync_batch_norm(rank: _state.RankContext) -> bool:
    """Return whether a model that a strategy trains has a ``SyncBatchNorm`` layer."""
    models = [optimizer._stepper.model.module for optimizer in rank.optimizers]
    layers = (layer for model in models if model is not None for layer in model.modules())
    return any(isinstance(layer, torch.nn.SyncBatchNorm) for layer in layers)


def with_consensus(report: RankReport, rank: _state.RankContext) -> RankReport:
    """Return a report with the distance between the ranks' models; collective."""
    if not rank.optimizers:
        return report
    if rank.comm.restarts:
        __deadlock_hint__ = (  # noqa: F841 (read by the deadlock report)
            f"rank {rank.comm.rank} has restarted, and ended the script before the others; a "
            "script that resumes from its own checkpoint must also load the optimizer's "
            "state_dict, which holds the step count"
        )
    return report._replace(consensus_distance=rank.optimizers[-1].consensus_distance())


def with_steps(report: RankReport, rank: _state.RankContext) -> RankReport:
    """Return a report with this rank's step count, step times and exposed communication.

    They come from the strategy if there is one, and otherwise from the script's optimizer with the
    most steps. Without any step, the report is unchanged.
    """
    if rank.optimizers:
        from dectool.optim._engine._first_batch import combine_digests

        timing = rank.optimizers[-1]._replica.timing
        steps = timing.steps
        times = [*map(float, timing.durations)]
        exposed = float(timing.exposed)
        report = report._replace(first_batch=combine_digests(rank.optimizers))
    # `ends` has the time at which each step has ended.
    elif ends := _progress.longest:
        steps = len(ends)
        times = [float(b - a) for a, b in itertools.pairwise(ends)]
        exposed = sum(float(s) for (name, _), s in rank.waited.items() if name == _state.GRADIENTS)
    else:
        return report
    # With neither a strategy nor DDP's all-reduces, the exposed time is unknown: the script
    # communicates by its own calls, which the report lists separately.
    is_known = rank.optimizers or any(name == _state.GRADIENTS for name, _ in rank.waited)
    return report._replace(
        steps=steps,
        step_seconds=median(times) if times else None,
        mean_step_seconds=sum(times) / len(times) if times else None,
        exposed_seconds=exposed / max(1, steps) if is_known else None,
    )
