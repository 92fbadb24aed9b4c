"""The one source of events for all backward passes and optimizer steps of a process.

However many modules subscribe, PyTorch gets one wrapper of its autograd engine and one pair of
global step hooks. A subscription lasts for the process. Dynamo is kept out of the subscribers,
since compiled code may call ``backward`` and ``step``. This module imports PyTorch, but not Dynamo.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from types import ModuleType
from typing import Any, NamedTuple

import torch
from torch.autograd.graph import GradientEdge
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.hooks import RemovableHandle

from dectool._training import _torch_compat
from dectool._utils import _patches
from dectool._utils._torch_compat import COMPILER, RUN_BACKWARD, graph_task_id
from dectool.communicator import when_imported

# -- backward passes ---------------------------------------------------------------------------


class BackwardPass(NamedTuple):
    """An outermost run of the autograd engine; a recomputation belongs to the pass around it.

    Attributes:
        roots: What is differentiated.
        accumulates: Whether gradients go to ``.grad``; false for ``torch.autograd.grad``.
    """

    roots: Sequence[torch.Tensor | GradientEdge]
    accumulates: bool

    def find_node_numbers(self) -> Iterator[int]:
        """Yield the sequence numbers of the autograd nodes behind the roots."""
        return _torch_compat.find_node_numbers(self.roots)


BackwardSubscriber = Callable[[BackwardPass], AbstractContextManager[None] | None]

_backward_subscribers: list[BackwardSubscriber] = []


def subscribe_to_backward(subscriber: BackwardSubscriber) -> None:
    """Call a function before each backward pass.

    If it returns a context manager, the pass runs inside it. Later subscribers enclose earlier
    ones, so a strategy communicates outside of the block that times a script's pass.
    """
    _patch_autograd_engine()
    _backward_subscribers.append(subscriber)


@functools.cache
def _patch_autograd_engine() -> None:
    run_engine = getattr(torch.autograd, RUN_BACKWARD)
    notify = _notify_backward

    def hide_from_compiler(_: ModuleType) -> None:
        nonlocal notify
        notify = torch.compiler.disable(_notify_backward)  # type: ignore[no-untyped-call]

    # Unlike an optimizer, a backward pass does not need the compiler.
    when_imported(COMPILER, hide_from_compiler)

    @_patches.BACKWARD.replace(torch.autograd, RUN_BACKWARD)
    def run_backward(roots: Any, *args: Any, **kwargs: Any) -> Any:
        if graph_task_id() != -1:  # a recomputation, inside another pass
            return run_engine(roots, *args, **kwargs)
        with notify(roots, bool(kwargs.get("accumulate_grad"))):
            return run_engine(roots, *args, **kwargs)


def _notify_backward(roots: Sequence[torch.Tensor | GradientEdge], accumulates: bool) -> ExitStack:
    if _torch_compat.is_tracing():  # torch.compile differentiates a graph, on fake tensors
        return ExitStack()
    backward = BackwardPass(roots, accumulates)
    with ExitStack() as stack:
        for subscriber in _backward_subscribers[::-1]:
            if (block := subscriber(backward)) is not None:
                stack.enter_context(block)
        return stack.pop_all()


# -- optimizer steps ---------------------------------------------------------------------------

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]
"""The positional and keyword arguments of ``Optimizer.step``; the first is the optimizer."""

BeforeStep = Callable[[Optimizer, StepArguments], StepArguments | None]

_before_step: list[BeforeStep] = []
_after_step: list[Callable[[Optimizer], None]] = []
_last_after_step: list[Callable[[Optimizer], None]] = []
_intercept_before: list[Callable[[Optimizer], bool]] = []
_intercept_after: list[Callable[[Optimizer], bool]] = []
_hooks: list[RemovableHandle] = []


def subscribe_to_steps(
    *, before: BeforeStep | None = None, after: Callable[[Optimizer], None]
) -> None:
    """Call functions around each ``Optimizer.step``, after those of earlier subscribers.

    Steps nest: an optimizer that wraps another, or a subclass that calls ``super().step()``, may
    report twice. ``DistributedOptimizer`` reports only the step of the optimizer that it wraps.

    Args:
        before: May return other arguments for the step.
        after: Not called if the step raises an exception.
    """
    if before is not None:
        _before_step.append(before)
    _after_step.append(after)
    _register_hooks()


def _register_hooks() -> None:
    if _hooks and any(_torch_compat.optimizer_step_frames()):  # PyTorch may be iterating over them
        return
    # Registered anew, to run after the global hooks that the program has registered until now.
    for hook in _hooks:
        hook.remove()
    _hooks[:] = (
        register_optimizer_step_pre_hook(
            _torch_compat.disable_compiler_lazily(_notify_before_step)
        ),
        register_optimizer_step_post_hook(
            _torch_compat.disable_compiler_lazily(_notify_after_step)
        ),
    )


def enclose_steps(*, before: BeforeStep, after: Callable[[Optimizer], None]) -> None:
    """Call functions around each ``Optimizer.step`` and all that subscribers add to it."""
    _before_step.insert(0, before)
    _last_after_step.append(after)
    _register_hooks()


def intercept_steps(
    *, before: Callable[[Optimizer], bool], after: Callable[[Optimizer], bool]
) -> None:
    """Call functions around each step inside a backward pass, before any subscriber.

    If they return true, the step was postponed, and subscribers hear only of its repetition.
    """
    _intercept_before.append(before)
    _intercept_after.append(after)


def _is_intercepted(optimizer: Optimizer, functions: list[Callable[[Optimizer], bool]]) -> bool:
    return graph_task_id() != -1 and any(call(optimizer) for call in functions)


def _notify_before_step(optimizer: Optimizer, args: Any, kwargs: Any) -> StepArguments:
    arguments = args, kwargs
    if _is_intercepted(optimizer, _intercept_before):
        return arguments
    for subscriber in _before_step:
        arguments = subscriber(optimizer, arguments) or arguments
    return arguments


def _notify_after_step(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
    if _is_intercepted(optimizer, _intercept_after):
        return
    for subscriber in itertools.chain(_after_step, _last_after_step):
        subscriber(optimizer)
