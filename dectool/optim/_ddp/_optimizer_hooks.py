"""Runs the strategies of wrapped modules around the steps of a script's plain optimizers.

Invariant: a strategy acts once around each local step, however optimizers nest. It acts around the
innermost of optimizers that wrap each other, and around the outermost call of a subclass that calls
``super().step()``.

PyTorch calls two global hooks around every ``Optimizer.step``. They find the modules by the
optimizer's parameters, so it does not matter which was created first. ``GradScaler`` is patched,
because it leaves out a step on which other ranks may count.
"""

from __future__ import annotations

import functools
import itertools
import traceback
from collections.abc import Callable, Collection, Iterator
from types import FrameType
from typing import final

import torch

from dectool._training import _torch_compat
from dectool._training._training_events import StepArguments, intercept_steps, subscribe_to_steps
from dectool.errors import UnsupportedOperation
from dectool.optim._ddp import _module, _saved_state
from dectool.optim._ddp._engine import DDPEngine
from dectool.optim._ddp._handle import OptimizerHandle
from dectool.optim._ddp._module import WrappedModule, find_modules
from dectool.optim._engine._module_optimizer import stepping
from dectool.optim._engine._step import FoundInf
from dectool.optim._engine._weight_copies import check_weight_copies
from dectool.optim._engine._wrapping import find_inner, find_innermost, list_sharing_ranks
from dectool.optim._optimizer import DistributedOptimizer
from dectool.optim._params._parameters import parameters_of

FORWARDING = {"accelerate", "dectool", "lightning", "pytorch_lightning"}
"""Packages whose wrappers of an optimizer only pass the step on."""


@functools.cache
def install() -> None:
    """Hook into all optimizers and ``GradScaler`` objects, for the rest of the process.

    Strategies then run around each step of a wrapped module, and a step inside a backward pass is
    postponed to its end. Ranks agree on overflows, and communicate even in a skipped step.
    """
    subscribe_to_steps(before=_before_step, after=_after_step)
    intercept_steps(before=_postpone_step, after=_end_postponed_call)
    _torch_compat.wrap_unscaling(_unscale)
    _torch_compat.report_skipped_steps(skip_step)


def _check_supported(optimizer: torch.optim.Optimizer, module: WrappedModule) -> None:
    """Raise if an optimizer would overwrite what a strategy does to the parameters."""
    if module.strategy.only_averages_gradients:
        return
    own = set(parameters_of(optimizer))
    if len(list_sharing_ranks(optimizer).intersection(module.comm._list_world_ranks())) > 1:
        reason = "broadcasts the parameters from the ranks that own them"
    elif any(not own.issuperset(parameters_of(inner)) for inner in find_inner(optimizer)):
        reason = "overwrites the parameters with master weights"
    else:
        return
    raise UnsupportedOperation(
        f"{module.strategy.name} does not support {type(optimizer).__name__}, which {reason} in "
        "every step; use a plain optimizer, or AllReduce or PowerSGD"
    )


def register_optimizer(
    module: WrappedModule, optimizer: torch.optim.Optimizer, taken: Collection[torch.Tensor] = ()
) -> OptimizerHandle | None:
    """Check an optimizer if it is new, register it with a module, and return its handle."""
    if module.find_handle(optimizer) is None:
        _check_supported(optimizer, module)
    return _saved_state.register_optimizer(module, optimizer, taken)


def _find_engines(
    optimizer: torch.optim.Optimizer, modules: list[WrappedModule]
) -> list[DDPEngine]:
    """Return the engines (instances of a strategy) that take part in an optimizer's step.

    It registers the optimizer with each of the wrapped ``modules`` whose wrapper produced the
    gradients, which is collective the first time.
    """
    engines: list[DDPEngine] = []
    taken: set[torch.Tensor] = set()
    for module in modules:
        # Under FSDP, answer workers that dropped their gradients and ask if training has begun.
        module.agree_on_first_step(steps=True)
        handle = (
            # The handle links the optimizer to its engine; ``members`` are its parameters there.
            register_optimizer(module, optimizer, taken)
            if module.is_wrapper_step(optimizer)
            else None
        )
        if handle is not None:
            engines.append(handle.engine)
            # A parameter of several wrappers is left to the first, which is the newest.
            if len(modules) > 1:
                taken |= handle.members
    return engines


@final
class StepCall:
    """One call of an optimizer's ``step``, with the engines that act around it."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        modules: list[WrappedModule],
        frame: FrameType | None,
    ) -> None:
        """Mark an optimizer's ``step`` as in progress in the wrapped modules that it trains."""
        self.optimizer = optimizer
        self._modules = modules
        self.frame = frame  # tells this call from a nested super().step()
        # The instances of strategies whose step has begun; None until begin() has run.
        self._engines: list[DDPEngine] | None = None
        self._is_first = modules[0].find_handle(optimizer) is None  # its first step here
        for module in modules:
            module.active_step = self

    def begin(self) -> None:
        """Run the strategies up to their local step, once the gradients are complete."""
        # It runs once, although an optimizer may evaluate its closure several times.
        if self._engines is not None:
            return
        self._engines = []
        optimizer = self.optimizer
        with torch.no_grad():
            engines = _find_engines(optimizer, self._modules)
            # For a fused optimizer, GradScaler always calls step(), and passes found_inf and
            # grad_scale as attributes.
            overflow = bool(engines) and bool(vars(optimizer).get("found_inf", False))
            # Other strategies may use the gradients before the optimizer can unscale them.
            if not all(engine.stepper.strategy.only_averages_gradients for engine in engines):
                _unscale_for_step(optimizer)
            for engine in engines:
                # One at a time, so that abandon() cleans up only the engines that have begun.
                self._engines.append(engine)
                engine.begin_step(self.frame and self.frame.f_back, overflow=overflow)

    def end(self) -> None:
        """Run the rest of the strategies' steps, after the optimizer has taken the local step."""
        self.begin()  # if the optimizer has ignored its closure
        with torch.no_grad():
            # An engine is an instance of a strategy. Their steps nest, so the last ends first.
            for engine in reversed(self._engines or ()):
                engine.end_step()
                # An outer optimizer may edit the weights next, so their average cannot wait for the
                # next forward pass.
                if engine.stepper.strategy.defers and self._has_outer_optimizer():
                    engine.stepper.lifecycle.finish_average()
        for module in self._modules:
            module.active_step = None
            module.note_step(self.optimizer)
        for engine in self._engines or ():
            # Last, since it may save a checkpoint or stop the program, for which the step must be
            # complete.
            engine.stepper.end_step()
        if self._is_first and self._engines:
            check_weight_copies(self.optimizer, self._engines[0].stepper)

    def _has_outer_optimizer(self) -> bool:
        """Return whether another optimizer has called this one, and may go on to edit weights.

        Lookahead and the like often skip ``Optimizer.__init__``, so only the stack shows them.
        """
        # Search the nearest frames for the step() of another object with parameter groups. The
        # wrappers of the packages in FORWARDING only pass the step on, and do not count.
        callers = itertools.islice(traceback.walk_stack(self.frame), 8)
        owners = (
            frame.f_locals.get("self") for frame, _ in callers if frame.f_code.co_name == "step"
        )
        return any(
            owner is not self.optimizer
            and hasattr(owner, "param_groups")
            and type(owner).__module__.partition(".")[0] not in FORWARDING
            for owner in owners
        )

    def abandon(self) -> None:
        """Clean up after a step that has raised an exception."""
        for engine in self._engines or ():
            engine.abandon_step()
        for module in self._modules:
            module.active_step = None


def abandon_failed_step(module: WrappedModule) -> None:
    """Clean up a step whose frame has left the stack: PyTorch calls no hook after an exception."""
    step = module.active_step
    if step is not None and step.frame not in [*_torch_compat.optimizer_step_frames()]:
        step.abandon()


def _create_step(
    optimizer: torch.optim.Optimizer, frame: FrameType | None = None
) -> StepCall | None:
    """Return a :class:`StepCall` for an optimizer that begins a step, if strategies act on it.

    Otherwise return ``None``. ``frame`` is the stack frame of that ``step`` call, by default the
    innermost.
    """
    # A strategy that calls the optimizer itself is already inside its own step.
    if not _module.wrapped_modules or id(optimizer) in stepping:
        return None
    parameters = parameters_of(optimizer)
    # An optimizer of tensors outside a module may be training master copies of its weights.
    for module in _module.wrapped_modules.values():
        if module.updates.is_watching and module.updates.is_new:
            module.updates.check_for_master_weights(
                optimizer, [p for p in parameters if p not in module.members]
            )
    modules = find_modules(parameters)
    for module in modules:
        # A step that has raised never reached its closing hook, and still counts as active.
        abandon_failed_step(module)
    # Of a subclass that calls super().step(), only the outer call counts.
    if not modules or any(module.active_step is not None for module in modules):
        return None
    if find_innermost(optimizer) != [optimizer]:  # the hook runs again for those that it wraps
        return None
    # torch.distributed.checkpoint steps with a learning rate of zero to create the state.
    if _torch_compat.is_initializing_state():
        return None
    return StepCall(optimizer, modules, frame or next(_torch_compat.optimizer_step_frames(), None))


def call_after_closure(arguments: StepArguments, call: Callable[[], None]) -> StepArguments | None:
    """Return the arguments of ``step``, with a closure that also runs ``call`` when it is done.

    Return ``None`` if there is no closure.
    """
    args, kwargs = arguments
    # args[0] is the optimizer itself.
    is_positional = len(args) > 1 and callable(args[1])
    closure = args[1] if is_positional else kwargs.get("closure")
    if not callable(closure):
        return None

    @functools.wraps(closure, updated=())
    def evaluate(*args: object, **kwargs: object) -> object:
        loss = closure(*args, **kwargs)
        call()
        return loss

    # Keep torch.compile out of this wrapper's frame, but not out of the user's closure.
    wrapped = torch.compiler.disable(evaluate, recursive=False)  # type: ignore[no-untyped-call]
    if is_positional:
        return (args[0], wrapped, *args[2:]), kwargs
    return args, {**kwargs, "closure": wrapped}


def _before_step(
    optimizer: torch.optim.Optimizer, arguments: StepArguments
) -> StepArguments | None:
    """Begin the strategies' steps; return new arguments if a closure must come first."""
    if (step := _create_step(optimizer)) is None:
        return None
    # With a closure, there are no gradients until the optimizer has evaluated it.
    if (changed := call_after_closure(arguments, step.begin)) is None:
        step.begin()
    return changed


def await_first_forward(
    optimizer: torch.optim.Optimizer, arguments: StepArguments
) -> StepArguments | None:
    """Handle a step whose closure may run the first forward pass, as a pre-hook of ``step``.

    An FSDP module is wrapped only in that pass, so the optimizer has no wrapped module yet. Return
    arguments whose closure begins the strategies' steps afterwards, or ``None`` for no change.
    """
    if find_modules(parameters_of(optimizer)):
        return None
    frame = next(_torch_compat.optimizer_step_frames(), None)

    def begin() -> None:
        if (step := _create_step(optimizer, frame)) is not None:
            step.begin()

    return call_after_closure(arguments, begin)


def _after_step(optimizer: torch.optim.Optimizer) -> None:
    """End the strategies' steps that :func:`_before_step` has begun."""
    for module in _module.wrapped_modules.values():
        step = module.active_step
        if step is not None and step.optimizer is optimizer:
            # The hook also runs at the end of a nested super().step().
            if step.frame is next(_torch_compat.optimizer_step_frames(), None):
                step.end()
            return


# -- steps inside a backward pass ----------------------------------------------------------------


def _postpone_step(optimizer: torch.optim.Optimizer) -> bool:
    """Move a step inside a backward pass to the end of that pass; return whether it was moved.

    That applies only to an optimizer that trains a wrapped module and wraps no other optimizer.
    """
    modules = find_modules(parameters_of(optimizer))
    if not modules or not modules[0].engines or find_innermost(optimizer) != [optimizer]:
        return False
    if not modules[0].backward_steps.is_in_call:  # else this is super().step()
        modules[0].postpone_step(optimizer)
    return True


def _end_postponed_call(optimizer: torch.optim.Optimizer) -> bool:
    """Clean up after a call that :func:`_postpone_step` made a no-op; return whether it was one."""
    modules = find_modules(parameters_of(optimizer))
    if not modules or not modules[0].backward_steps.is_in_call:
        return False
    modules[0].backward_steps.end_call(optimizer)
    return True


# -- mixed precision -----------------------------------------------------------------------------


def _unscale_for_step(optimizer: torch.optim.Optimizer) -> None:
    """Unscale the gradients in place of a fused optimizer, since a strategy may read them."""
    if (scale := vars(optimizer).get("grad_scale")) is not None:
        # In float64, as GradScaler does, so that the results are bitwise identical.
        inverse = scale.double().reciprocal().float()
        for parameter in parameters_of(optimizer):
            if parameter.grad is not None:
                parameter.grad.mul_(inverse)
        # Otherwise the fused optimizer would unscale them again.
        vars(optimizer)["grad_scale"] = None


def _find_scaled_optimizers(
    optimizer: torch.optim.Optimizer,
) -> Iterator[tuple[torch.optim.Optimizer, list[WrappedModule]]]:
    """Yield the optimizers behind one that a ``GradScaler`` got, with their modules."""
    # A DistributedOptimizer votes on overflows itself; a handle only stands for a plain optimizer.
    wraps = isinstance(optimizer, DistributedOptimizer) and type(optimizer) is not OptimizerHandle
    if _module.wrapped_modules and not wraps:
        plain = optimizer._inner if type(optimizer) is OptimizerHandle else optimizer
        for inner in find_innermost(plain):
            yield inner, find_modules(parameters_of(inner))


def _unscale(
    scaler: torch.amp.GradScaler, optimizer: torch.optim.Optimizer, unscale: Callable[[], FoundInf]
) -> FoundInf:
    """Unscale the gradients through each engine, so that its ranks agree on an overflow."""
    with torch.no_grad():
        for inner, modules in _find_scaled_optimizers(optimizer):
            for engine in _find_engines(inner, modules):
                # Each engine wraps the previous function, so the gradients are unscaled only once.
                unscale = functools.partial(engine.stepper.unscale, scaler, unscale)
        return unscale()


def skip_step(optimizer: torch.optim.Optimizer) -> None:
    """Run the strategies' step although the optimizer's is skipped, as after an overflow.

    Other ranks may take their step, and would wait for this rank's messages.
    """
    with torch.no_grad():
        for inner, modules in _find_scaled_optimizers(optimizer):
            for engine in _find_engines(inner, modules):
                engine.skip_local_step(overflow=True)
                engine.stepper.end_step()
            for module in modules:
                module.note_step(inner)
