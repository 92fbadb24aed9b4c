"""Hooks that report backward passes, each of which takes one computation of modeled time.

Every parameter has a hook that runs when its gradient is accumulated. From these calls,
:class:`BackwardPasses` derives the events of :class:`BackwardEvents`, which the engine handles.
"""

from __future__ import annotations

import functools
import itertools
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Any, Protocol

import torch

from dectool._training import _torch_compat
from dectool._training._training_events import BackwardPass, subscribe_to_backward
from dectool._utils._scopes import set_attribute
from dectool._utils._torch_compat import RUN_BACKWARD, graph_task_id
from dectool.communicator import Communicator
from dectool.errors import UnsupportedOperation
from dectool.optim._params._hooks import bind_weakly
from dectool.optim._params._launch_order import LaunchWatch, watch_launches


class BackwardEvents(Protocol):
    """The events of a backward pass, in their order."""

    def on_pass_start(self, first: torch.Tensor) -> None:
        """Handle the first parameter that a pass reaches, before its :meth:`on_gradient_ready`."""

    def on_gradient_ready(self, parameter: torch.Tensor, backward: object) -> None:
        """Handle a parameter whose ``grad`` is complete; it must not wait for other ranks.

        Args:
            parameter: The parameter.
            backward: Identifies the pass.
        """

    def on_pass_end(self) -> None:
        """Handle the end of a pass, before ``backward()`` returns; it may wait for other ranks."""


@dataclass(eq=False, slots=True)
class _Pass:
    """One call of ``backward()``.

    Attributes:
        share: Share of its time that has passed.
        seconds: Its time, if it passes in parts [s].
        is_opaque: Whether it may reach parameters outside of its graph; ``None`` until needed.
    """

    share: float = 0.0
    seconds: float | None = None
    is_opaque: bool | None = None


class _PassTracker:
    """The current backward pass, or the last one.

    PyTorch numbers its graph tasks, but recomputed layers (checkpointing) start tasks of their own
    within a pass. So a pass is identified by the outermost call on the stack. Hooks of tensors on a
    GPU run on a thread of PyTorch, while that call is on the stack of the program's thread.
    """

    def __init__(self) -> None:
        self._task = -1
        self._call: FrameType | None = None
        self._pass = _Pass()

    def current(self, program_thread: int) -> _Pass:
        """Return the object that identifies the running backward pass; gradient hooks call this.

        A new graph task is a new pass, unless it runs under the same outermost ``backward()``
        frame, as with reentrant checkpointing. GPU hooks run on a thread of PyTorch, so that frame
        is first sought on the stack of ``program_thread``, the thread that called ``backward()``.
        """
        task = graph_task_id()
        if task == self._task:
            return self._pass
        is_other_thread = program_thread != threading.get_ident()
        backward_frame = (
            _find_outermost_backward(sys._current_frames().get(program_thread))
            if is_other_thread
            else None
        )
        backward_frame = backward_frame or _find_outermost_backward(sys._getframe())
        if backward_frame is None or backward_frame is not self._call:
            self._pass = _Pass()
        self._task = task
        self._call = backward_frame
        return self._pass

    def forget(self) -> None:
        """Release the stack frame, which references the loss."""
        self._task = -1
        self._call = None


def _find_outermost_backward(frame: FrameType | None) -> FrameType | None:
    """Return the outermost frame of a stack that calls the autograd engine, if there is one."""
    call = None
    while frame is not None:
        if frame.f_code.co_name == RUN_BACKWARD:
            call = frame
        frame = frame.f_back
    return call


_tracker = _PassTracker()

_owners: weakref.WeakValueDictionary[int, BackwardPasses] = weakref.WeakValueDictionary()
"""By the id of a parameter, the counter of the optimizer that used it last."""

_end_callbacks: dict[int, dict[tuple[int, int], Callable[[], None]]] = {}
"""By thread, what to call when its backward pass has finished, by phase and optimizer's age."""

BEFORE_FLUSH = -1
"""The phase for collectives that other ranks have issued before their forward pass."""

_FLUSH = 0
_END = 1
"""These phases: what hooks have left unsent must be launched before any other optimizer's calls."""

AFTER_END = 2
"""The phase in which all optimizers have their averaged gradients."""

_running: dict[int, BackwardPass] = {}
"""By thread, its call of the autograd engine."""

_numbers = itertools.count()


@contextmanager
def _follow_pass(backward: BackwardPass) -> Iterator[None]:
    """Call the end callbacks once the autograd engine has returned.

    The engine's own final callback is too early: simulated ranks cannot switch inside the engine.
    """
    thread = threading.get_ident()
    _running[thread] = backward
    try:
        with watch_launches():
            yield
    finally:
        # Before any callback blocks, since the next simulated rank runs on this thread.
        _running.pop(thread, None)
        callbacks = _end_callbacks.pop(thread, {})
    # Callbacks may communicate, so all ranks need one order: by phase, then by optimizer.
    for key in sorted(callbacks):
        callbacks[key]()


@functools.cache
def _report_finished_passes() -> None:
    subscribe_to_backward(_follow_pass)


def _remove_hooks(handles: dict[int, Any]) -> None:
    for handle in handles.values():
        handle.remove()


class BackwardPasses:
    """Counts the backward passes that reach given parameters, by hooks of the parameters.

    A model may have several optimizers; a pass that reaches the parameters of two takes its time
    only once. If two have the same parameter, only the one that was used last hears that its
    gradient is ready.

    Args:
        comm: Communicator of the rank whose clock advances.
        flops: Floating-point operations of a pass, if known.

    Attributes:
        ready_at: For each parameter the share of a pass after which its gradient is ready.
        in_no_sync: Whether the program is inside ``no_sync()``, where no gradients are sent.
        joining: Whether it is inside ``join()``, where none are sent unannounced.
        reports_end: Whether :meth:`BackwardEvents.on_pass_end` is called.
        gradients: Number of gradients of the latest pass; in ``on_pass_start``, of the one before.
        launches: Tells whether hooks may launch NCCL calls; see :meth:`watch_launches`.
    """

    def __init__(self, comm: Communicator, flops: float | None) -> None:
        """Follow the backward passes of a replica, to report them and to charge their time.

        A simulated rank computes first, and its clock advances later, in :meth:`settle`.
        """
        self._comm = comm
        self._flops = flops
        # The listener, held weakly.
        self._events: Callable[[], BackwardEvents | None] = lambda: None
        self._end: Callable[[], None] = lambda: None  # tells it that a pass has ended
        self.ready_at: Sequence[float] = ()  # per parameter, the share of a pass until its gradient
        self.in_no_sync = False  # whether gradients only accumulate
        self.joining = False  # whether the program is inside join()
        self.reports_end = False
        self.gradients = 0  # their number in the latest pass
        self.launches: LaunchWatch | None = None  # tells whether hooks may start NCCL calls
        self._latest: _Pass | None = None  # the pass of the latest gradient
        self._ending: _Pass | None = None  # the last whose end event was scheduled
        self._next: _Pass | None = None  # one whose forward part is being charged
        self._reached: dict[_Pass, None] = {}  # those not yet settled, as an ordered set
        # By id, as are the next set and the hooks.
        self._watched: dict[int, torch.nn.Parameter] = {}
        self._owned_elsewhere: set[int] = set()  # reported to another optimizer instead
        # GPU hooks run on another thread.
        self._program_thread = threading.get_ident()
        self._number = next(_numbers)  # orders the end callbacks of several optimizers
        self._handles: dict[int, Any] = {}
        weakref.finalize(self, _remove_hooks, self._handles)

    def watch(self, parameters: Sequence[torch.nn.Parameter]) -> None:
        """Put a gradient hook on exactly these parameters, and remove it from all others.

        Frozen parameters get one too, so that their passes are counted once they are unfrozen.
        """
        # Several optimizers may watch a parameter, but only its owner, in ``_owners``, is told of
        # its gradient.
        for key in self._watched.keys() - map(id, parameters):
            self._handles.pop(key).remove()
            self._owned_elsewhere.discard(key)
            if _owners.get(key) is self:
                del _owners[key]
            del self._watched[key]
        hook = bind_weakly(self.record)
        for p in parameters:
            if id(p) not in self._watched and not p.is_inference():
                self._watched[id(p)] = p
                # So that claim() below makes this object the parameter's owner.
                self._owned_elsewhere.add(id(p))
                # PyTorch accepts a hook only while the parameter requires a gradient.
                with set_attribute(p, "requires_grad", True):
                    self._handles[id(p)] = p.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
        self.claim()

    def claim(self) -> None:
        """Become the owner of all watched parameters, including those that another optimizer owns.

        If optimizers share a parameter, only its owner, the one that was used last, is told that
        its gradient is ready.
        """
        while self._owned_elsewhere:
            key = self._owned_elsewhere.pop()
            if (other := _owners.get(key)) is not None:
                other._owned_elsewhere.add(key)
            _owners[key] = self

    def report_to(self, events: BackwardEvents, *, end: bool) -> None:
        """Report passes to an object while it exists; with ``end``, also when they have ended."""
        self._events = weakref.ref(events)
        self.reports_end = end
        if end:
            _report_finished_passes()  # subscribes to backward(), to run the end callbacks
            # backward() may be called from compiled code, which must not trace the strategy.
            self._end = torch.compiler.disable(bind_weakly(events.on_pass_end))  # type: ignore[no-untyped-call]

    def watch_ends(self) -> None:
        """Make :meth:`call_at_end` work from the next pass on."""
        _report_finished_passes()

    def watch_launches(self) -> None:
        """Set :attr:`launches`, for a replica whose hooks send by NCCL."""
        _report_finished_passes()
        self.launches = self.launches or LaunchWatch(self._comm)

    def call_at_end(self, callback: Callable[[], None], phase: int = _FLUSH) -> None:
        """Call one function after the running pass; it needs ``launches`` or ``reports_end``."""
        _end_callbacks.setdefault(self._program_thread, {})[phase, self._number] = callback

    def is_unused(self, parameter: torch.Tensor, ready: torch.Tensor) -> bool:
        """Return whether the running pass will certainly not reach a parameter.

        Args:
            parameter: The parameter.
            ready: One that it has reached. The autograd engine knows neither, if they are copies
                of FSDP's shards.
        """
        is_in_pass = _torch_compat.is_in_running_pass
        call = _running.get(self._program_thread)
        # If the graph lacks even ``ready``, or the pass is not followed, nothing can be concluded.
        if is_in_pass(parameter) or not is_in_pass(ready) or call is None or self._latest is None:
            return False
        # A nested pass, as in reentrant checkpointing, may reach parameters outside of the graph.
        if self._latest.is_opaque is None:
            self._latest.is_opaque = _torch_compat.may_start_inner_pass(call.roots)
        return not self._latest.is_opaque

    def record(self, parameter: torch.Tensor) -> None:
        """Record that a gradient was accumulated; this is the hook of each parameter.

        It reports the start of a pass at its first gradient, reports each gradient unless another
        optimizer owns the parameter, and schedules the end event once per pass.
        """
        is_other_thread = parameter.is_cpu and threading.get_ident() != self._program_thread
        if is_other_thread and self._comm.backend == "sim":  # its ranks share this module's state
            raise UnsupportedOperation(
                "on backend 'sim', the backward pass of a distributed optimizer or model cannot go "
                "through an operation of the communicator; use backend='sim-processes'"
            )
        backward = _tracker.current(self._program_thread)
        events = self._events()
        # An ordered set of the passes whose simulated time is still to be charged.
        self._reached[backward] = None
        if backward is not self._latest:
            self._carry_over_time(backward)
            if events is not None:
                events.on_pass_start(parameter)
            self._latest = backward
            self.gradients = 0
        self.gradients += 1
        if events is not None and id(parameter) not in self._owned_elsewhere:
            events.on_gradient_ready(parameter, backward)
            if self.reports_end and backward is not self._ending:
                self._ending = backward
                self.call_at_end(self._end, _END)

    def find_nodes(self) -> Iterator[int]:
        """Yield the numbers of the running pass's autograd nodes; it needs ``reports_end``."""
        if (backward := _running.get(self._program_thread)) is not None:
            yield from backward.find_node_numbers()

    def add(self) -> None:
        """Count a pass that was not run."""
        self._reached[self._carry_over_time(_Pass())] = None

    def announce_forward(self) -> None:
        """Tell a simulated clock that the forward part of a pass begins."""
        self._comm._clock.begin_forward(self._flops)

    def begin_next(self, until: float) -> None:
        """Advance a simulated clock by a share of the pass whose forward part is running."""
        self._next = self._next or _Pass()
        self._advance(self._next, until)

    def _carry_over_time(self, backward: _Pass) -> _Pass:
        """Transfer to a new backward pass the simulated time that its forward pass has used.

        :meth:`begin_next` advances the clock before the pass has an object, and that time must not
        be charged twice. Return ``backward``.
        """
        begun = self._next
        self._next = None
        if begun is not None:
            backward.share = begun.share
            backward.seconds = begun.seconds
        return backward

    @property
    def any(self) -> bool:
        """Whether there was a pass since the last call of :meth:`settle`."""
        return bool(self._reached)

    def settle(self, until: float = 1.0) -> None:
        """Advance the clock by the modeled time that remains of the passes since the last step.

        A simulated rank computes first, and is charged for the time here. The passes are forgotten
        once they are charged in full.

        Args:
            until: Share of the last pass that is to have passed; processes have it all behind them.
        """
        _tracker.forget()  # releases the frame of backward(), which keeps the loss alive
        passes = [*self._reached]
        if until == 1.0:
            self._reached.clear()
        for backward in passes:
            self._advance(backward, until if backward is passes[-1] else 1.0)

    def _advance(self, backward: _Pass, until: float) -> None:
        """Advance the clock until the fraction ``until`` of a pass's modeled time has elapsed."""
        clock = self._comm._clock
        # ``share`` is the fraction charged so far; ``seconds`` is None until a part was.
        if backward.share >= until:
            return
        if until == 1.0 and backward.seconds is None:
            # The work is already done; the empty block charges the time of one whole computation.
            with self._comm.computing(self._flops):
                pass
        # Only a simulated clock can advance by a part of a pass.
        elif not clock.virtual:
            return
        else:
            # The duration may be random, so draw it once for all parts.
            if backward.seconds is None:
                backward.seconds = clock.draw(self._flops)
            clock.elapse_share(backward.seconds, until - backward.share)
        backward.share = until
