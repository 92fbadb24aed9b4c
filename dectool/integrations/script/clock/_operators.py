"""Times a script by the operators that it runs, on a GPU or at a FLOP rate.

Invariant: the stopwatch reads the sum of their modeled times instead of the processor's clock, so
the load of the machine does not affect a run.
"""

from __future__ import annotations

import bisect
import functools
from collections.abc import Callable
from typing import Any, final

import torch

from dectool._gpu_work import Operator, StepLaunches
from dectool._training import _torch_compat
from dectool._training._script_patches import COMPILED_CODE, LOADER_OPERATORS
from dectool._training._training_events import StepArguments, subscribe_to_steps
from dectool._training.cost._meter import Meter
from dectool._utils._scopes import set_attribute
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.integrations.script import _state
from dectool.integrations.script.clock import _readings
from dectool.sim import ComputeModel
from dectool.sim.compute import _ComputeTimes

_REMEMBERED = 2 * 4096
"""Twice the compiled calls whose backward passes may be pending."""


@final
class _CompiledCode:
    """Recognizes the forward and backward operators of compiled code, which runs eagerly here."""

    def __init__(self) -> None:
        self._depth = 0  # compiled calls in progress, which may be nested
        self._bounds: list[int] = []  # alternately the first autograd node of a call, and the next

    def install(self) -> None:
        """Patch ``torch.compile`` to track compiled calls, whose operators count as fused."""
        compile_ = torch.compile

        @COMPILED_CODE.replace(torch, "compile")
        def follow(model: Callable[..., object] | None = None, **options: Any) -> object:
            # It is used as a decorator with arguments.
            if model is None:
                return functools.partial(follow, **options)
            compiled = compile_(model, **options)
            # These settings would fuse nothing on a GPU either.
            if options.get("disable") or options.get("backend") in ("eager", "aot_eager"):
                return compiled
            if not isinstance(compiled, torch.nn.Module):
                return self._wrap(compiled)
            compiled.forward = self._wrap(compiled.forward)
            return compiled

    def _wrap(self, function: Callable[..., object]) -> Callable[..., object]:
        """Wrap a compiled function to record the range of autograd nodes that each call creates.

        Nodes are numbered in sequence, so :meth:`is_running` can recognize the call's backward
        pass.
        """

        @functools.wraps(function)
        def run(*args: object, **named: object) -> object:
            if _state.current().options.assumes_preset:
                raise ArgumentError(
                    "the script uses torch.compile, for which the default clock of --device cuda "
                    "is only a rough estimate; accept that with --gpu, as in --gpu h100, or give "
                    "the time of a pass, as in --compute constant:80ms"
                )
            first = _torch_compat.next_node_number()
            self._depth += 1
            try:
                return function(*args, **named)
            finally:
                self._depth -= 1
                if not self._depth and first < (end := _torch_compat.next_node_number()):
                    self._bounds += first, end
                    # Keep only the latest calls, whose backward passes may still come.
                    del self._bounds[:-_REMEMBERED]

        return run

    def is_running(self) -> bool:
        """Return whether the present operator belongs to compiled code."""
        # A forward operator runs within a compiled call; a backward one is known by its node.
        if self._depth or not self._bounds:
            return bool(self._depth)
        node = _torch_compat.get_running_node_number()
        # The bounds alternate between starts and ends, so an odd index lies within a compiled call.
        return node is not None and bisect.bisect_right(self._bounds, node) % 2 == 1


@final
class _OperatorTimer:
    """The time of a rank's operators.

    Attributes:
        seconds: The time at which the last of them ends [s].
    """

    def __init__(self, model: ComputeModel, comm: Communicator) -> None:
        """Model the time of a simulated rank from the PyTorch operators that it runs."""
        self._times = _ComputeTimes(model, comm.size, comm._clock.seed)
        self._rank = comm.rank
        # The rank's end of the simulation; it tells whether a background operation is running.
        self._peer = comm._clock.peer  # type: ignore[attr-defined]
        self._gpu = model.gpu(comm.rank)  # None if the model only counts FLOPs
        self._steps = 0  # completed training steps
        # Number of optimizer steps in progress, which may be nested.
        self._depth = 0
        # Drawn anew for each step: a factor on the GPU's times, or without a GPU, seconds per FLOP.
        self._factor = self._times.drawn(0)[comm.rank]
        self.seconds = 0.0
        self._ahead = 0.0  # how far the host is ahead of the device [s]
        self.compiled = _CompiledCode()

    def add(self, operator: Operator) -> None:
        """Add the modeled time of an operator to :attr:`seconds`.

        On a GPU, the host launches kernels ahead of the device, so launch overhead counts only once
        that lead (``_ahead``) is used up.
        """
        # An operator of a background operation may interleave differently on another network.
        if _readings.active is not None and self._peer.conversation() != self._peer.main:
            _readings.active.note_background_operator()
        if self._gpu is None:
            self.seconds += self._factor * operator.flops
            return
        if self._depth:  # on a GPU, optimizers and strategies update many tensors per kernel
            operator = operator._replace(kernels=0)
        if self.compiled.is_running():
            operator = operator.fuse()
        # Both times are relative to the end of the device's previous operator.
        host, device = self._gpu._issue(operator, -self._ahead, 0.0)
        self.seconds += self._factor * device
        self._ahead = device - host

    def add_launches(self, launches: StepLaunches) -> None:
        """Add what :meth:`add` has not seen of a strategy's launches, and its waits."""
        assert self._gpu is not None
        if launches.waits:
            self.synchronize()
        operators = 0 if launches.in_backward else launches.operators
        # The simulator has timed the communicator's kernels on the device, but not on the host.
        timed = launches.kernels * self._gpu.launch
        unseen = Operator(0, kernels=operators + launches.kernels)
        host, device = self._gpu._issue(unseen, launches.waits * self._gpu._host - self._ahead, 0.0)
        self.seconds += self._factor * (device - timed)
        self._ahead = device - host

    def synchronize(self) -> None:
        self._ahead = 0.0

    def begin_step(
        self, optimizer: torch.optim.Optimizer, arguments: StepArguments
    ) -> StepArguments:
        """Note that an optimizer step begins; return its arguments with the closure wrapped.

        Operators within a step are timed as a fused update, but a closure's passes must not be.
        """
        self._depth += 1
        args, named = arguments
        if callable(named.get("closure")):
            return args, {**named, "closure": self._leave_step(named["closure"])}
        if len(args) > 1 and callable(args[1]):
            return (args[0], self._leave_step(args[1]), *args[2:]), named
        return arguments

    def _leave_step(self, closure: Callable[..., object]) -> Callable[..., object]:
        """Return a closure whose passes are not timed as an update; Lightning trains in one."""

        def run(*args: object, **named: object) -> object:
            with set_attribute(self, "_depth", 0):
                return closure(*args, **named)

        return run

    def end_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Wait for the modeled device after a training step, and draw the next step's speed."""
        # Steps nest when an optimizer wraps another; only the outermost ends a training step.
        self._depth = max(0, self._depth - 1)
        if not self._depth:
            self.synchronize()  # scripts read the loss of each step
            self._steps += 1
            self._factor = self._times.drawn(self._steps)[self._rank]


def start(model: ComputeModel, comm: Communicator) -> Meter:
    """Time this rank by the modeled cost of its operators, instead of by the processor's clock.

    The returned dispatch mode, which sees the operators, stays active for the rest of the process.
    """
    counter = _OperatorTimer(model, comm)
    stopwatch = comm._clock.stopwatch  # type: ignore[attr-defined]
    with stopwatch.paused():
        stopwatch.switch_to(lambda: float(counter.seconds))
    subscribe_to_steps(before=counter.begin_step, after=counter.end_step)
    stopwatch.read_pace = lambda: float(counter._factor)
    meter = Meter(counter.add)
    _exclude_loaders(meter)
    meter.__enter__()  # type: ignore[no-untyped-call]
    if model.gpu(comm.rank) is not None:
        from dectool.integrations.script.gpu._runtime import on_synchronize

        on_synchronize.append(counter.synchronize)
        comm._clock.on_launches = counter.add_launches  # type: ignore[attr-defined]
        counter.compiled.install()
    return meter


def _exclude_loaders(meter: Meter) -> None:
    """Pause the meter while a ``DataLoader`` without workers loads a batch, which uses no GPU."""
    # PyTorch's class of that iterator is private. A generator keeps the global RNG unchanged.
    empty: Any = []
    kind: Any = type(iter(torch.utils.data.DataLoader(empty, generator=torch.Generator())))
    fetch = kind.__next__

    @LOADER_OPERATORS.replace(kind, "__next__")
    def on_host(iterator: object) -> object:
        with set_attribute(meter, "paused", True):
            return fetch(iterator)
