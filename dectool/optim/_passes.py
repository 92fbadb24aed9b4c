"""Counter of backward passes, each of which takes one computation of modeled time."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

import torch

from dectool.communicator import Communicator


class _Pass:
    """One call of ``backward()``.

    Attributes:
        share: Share of its time that has passed.
        seconds: Its time, if it passes in parts [s].
    """

    __slots__ = ("seconds", "share")

    def __init__(self) -> None:
        self.share = 0.0
        self.seconds: float | None = None


class _UnderWay:
    """The current backward pass, or the last one.

    PyTorch numbers its graph tasks, but recomputed layers (checkpointing) start tasks of their own
    within a pass. So a pass is identified by the outermost call on the stack. Hooks of tensors on a
    GPU run on a thread of PyTorch, while that call is on the stack of the program's thread.
    """

    def __init__(self) -> None:
        self._task = -1
        self._call: FrameType | None = None
        self._pass = _Pass()

    def current(self, program: int) -> _Pass:
        task = torch._C._current_graph_task_id()
        if task == self._task:
            return self._pass
        elsewhere = program != threading.get_ident()
        call = _outermost(sys._current_frames().get(program)) if elsewhere else None
        call = call or _outermost(sys._getframe())
        if call is None or call is not self._call:
            self._pass = _Pass()
        self._task, self._call = task, call
        return self._pass

    def forget(self) -> None:
        """Release the stack frame, which references the loss."""
        self._task, self._call = -1, None


def _outermost(frame: FrameType | None) -> FrameType | None:
    call = None
    while frame is not None:
        if frame.f_code.co_name == "_engine_run_backward":
            call = frame
        frame = frame.f_back
    return call


_under_way = _UnderWay()


class BackwardPasses:
    """Counts the backward passes that reach given parameters, by hooks of the parameters.

    A model may have several optimizers; a pass that reaches the parameters of two takes its time
    only once.

    Args:
        comm: Communicator of the rank whose clock advances.
        flops: Floating-point operations of a pass, if known.

    Attributes:
        first: Called when the first gradient since :meth:`settle` is ready.
        ready: Called with each parameter whose gradient is ready, and the pass.
        ready_at: For each parameter the share of a pass after which its gradient is ready.
        quiet: Whether ``ready`` is not called for now.
    """

    def __init__(self, comm: Communicator, flops: float | None) -> None:
        self._comm = comm
        self._flops = flops
        self.first: Callable[[], None] | None = None
        self.ready: Callable[[torch.Tensor, Any], None] | None = None
        self.ready_at: Sequence[float] = ()
        self.quiet = False
        self._reached: dict[_Pass, None] = {}
        self._watched: dict[int, torch.nn.Parameter] = {}

    def watch(self, parameters: Sequence[torch.nn.Parameter]) -> None:
        """Count passes that reach these parameters too."""
        reached, program = self._reached, threading.get_ident()

        def count(parameter: torch.Tensor) -> None:
            if not reached and self.first is not None:
                self.first()
            backward = _under_way.current(program)
            reached[backward] = None
            if self.ready is not None and not self.quiet:
                self.ready(parameter, backward)

        for parameter in parameters:
            if id(parameter) not in self._watched:
                self._watched[id(parameter)] = parameter
                parameter.register_post_accumulate_grad_hook(count)  # type: ignore[no-untyped-call]

    def add(self) -> None:
        """Count a pass that was not run."""
        self._reached[_Pass()] = None

    @property
    def any(self) -> bool:
        """Whether there was a pass since the last call of :meth:`settle`."""
        return bool(self._reached)

    def settle(self, until: float = 1.0) -> None:
        """Advance the clock by what has not passed yet of each pass.

        Args:
            until: Share of the last pass that is to have passed; processes have it all behind them.
        """
        _under_way.forget()
        passes = [*self._reached]
        if until == 1.0:
            self._reached.clear()
        for one in passes:
            self._advance(one, until if one is passes[-1] else 1.0)

    def _advance(self, one: _Pass, until: float) -> None:
        clock = self._comm._clock
        if one.share >= until:
            return
        if until == 1.0 and one.seconds is None:
            with self._comm.computing(self._flops):
                pass
        elif not clock.virtual:
            return
        else:
            if one.seconds is None:
                one.seconds = clock.draw(self._flops)
            clock.elapse(one.seconds * (until - one.share))
        one.share = until
