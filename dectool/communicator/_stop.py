"""The one way in which a rank stops early: a signal sets a flag, and the program acts on it later.

Invariant: a handler does nothing but set the flag. The launcher owns the only deadline.

The program is unwound at the end of an optimizer step, or outside of one where it would begin to
communicate. Ranks do not agree on that place, which would cost a collective in every step. A rank
that is ahead waits for a message that never comes, and its backend unwinds it there. So a rank that
unwinds must not communicate: its messages could be matched with another rank's next step.

Nothing can unwind a rank inside NCCL. So on GPUs, the backend provides an :class:`Agreement`, which
moves that place once a stop has been requested.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol, final

import greenlet

from dectool._utils._processes import flush_files
from dectool._utils._system import USER_SIGNALS, register_at_fork
from dectool.communicator._loader_signals import SIGNALS, shelter_children
from dectool.errors import DeadlockError, MessageLostError

WARNINGS = USER_SIGNALS
"""The signals with which job schedulers announce the end of a job."""

_received: int | None = None
_received_at = 0.0
_is_deferred = False
_is_unwinding = False
_program: object = None
"""The greenlet of the running program; background operations and threads are never unwound."""
_awaits_step = False
_open_steps = 0
_steps_passed = 0
_agreement: Agreement | None = None
_native_groups: NativeGroups | None = None
_forking = threading.local()


@final
class StopRequested(SystemExit):
    """Unwinds the program of a rank that was asked to stop, so that its ``finally`` blocks run."""


class Agreement(Protocol):
    """Finds a place at which all ranks can stop."""

    def may_stop(self, *, ends_step: bool) -> bool:
        """Pause the program until all ranks stop (``True``), or another needs it to continue."""


class NativeGroups(Protocol):
    """The NCCL process groups of a script, whose calls the backend does not see."""

    def exist(self) -> bool:
        """Return whether the script has any now."""

    def synchronize(self) -> None:
        """Wait until the GPU has completed their calls."""

    def keep_in_step(self) -> bool:
        """Return whether the ranks' strategy expects all to take the same number of steps."""


# -- signals ---------------------------------------------------------------------------------------


def install_handlers(*, interrupts: bool = False) -> None:
    """Let the signals that ask for a stop set the flag, unless the program handles them.

    The caller is the code that then runs the program. Outside the main thread, no handler is
    installed. The workers of its loaders outlive these signals.

    Args:
        interrupts: Whether SIGINT and SIGHUP count, since the launcher forwards them as they are.
    """
    global _program
    shelter_children()
    if threading.current_thread() is threading.main_thread():
        _program = greenlet.getcurrent()
        for number in (*SIGNALS, signal.SIGHUP) if interrupts else SIGNALS:
            if signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, _handle)
        if interrupts and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, _handle)


def remove_handlers() -> None:
    """Undo :func:`install_handlers`, and clear the flag."""
    for number in SIGNALS:
        if signal.getsignal(number) is _handle:
            signal.signal(number, signal.SIG_DFL)
    reset()


def list_own_handlers() -> dict[int, Callable[[int, Any], object]]:
    """Return the handlers that the program has installed for the signals that ask for a stop."""
    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    return {k: own for k, own in handlers.items() if callable(own) and own is not _handle}


def _handle(number: int, frame: object) -> None:
    # Otherwise a framework has called this from its own handler, and decides itself.
    if signal.getsignal(number) is _handle:
        request(number)


def request(number: int = signal.SIGTERM) -> None:
    """Set the flag, as a signal does; any thread may call it."""
    global _received, _received_at
    if _received is None:
        _received_at = time.monotonic()
        _received = number


def is_requested() -> bool:
    """Return whether the flag is set; any thread may ask."""
    return _received is not None


def get_request_time() -> float | None:
    """Return when the flag was set, by ``time.monotonic`` [s]; ``None`` if it is not."""
    return None if _received is None else _received_at


def reset() -> None:
    """Forget the request and the program, in a process that may run another."""
    global _received, _is_deferred, _is_unwinding, _program, _awaits_step
    _received = _program = None
    _is_deferred = _is_unwinding = _awaits_step = False


def defer_to_checkpointer() -> None:
    """Leave it to the run's checkpointer to raise :class:`StopRequested`, after it has saved."""
    global _is_deferred
    _is_deferred = True


# -- agreement between ranks -----------------------------------------------------------------------


def set_agreement(agreement: Agreement | None) -> None:
    """Set what :func:`check` consults during a run, or ``None`` after the run."""
    global _agreement, _native_groups, _steps_passed
    _agreement = agreement
    _native_groups = None
    _steps_passed = 0


def add_native_groups(groups: NativeGroups) -> bool:
    """Let the run's agreement cover a script's process groups; return whether it has one."""
    global _native_groups
    _native_groups = groups
    return _agreement is not None


def get_native_groups() -> NativeGroups | None:
    """Return the script's process groups, if it has any now."""
    groups = _native_groups
    return groups if groups is not None and groups.exist() else None


def count_steps_passed() -> int:
    """Return the number of optimizer steps after which the program has continued."""
    return _steps_passed


# -- where the program stops -----------------------------------------------------------------------


def check() -> None:
    """Raise :class:`StopRequested` if the flag is set, unless a step is in progress."""
    if _received is not None:
        _stop_if_due(ends_step=False)


def _stop_if_due(*, ends_step: bool) -> None:
    if not is_due():
        return
    if _is_unwinding or _agreement is None or _agreement.may_stop(ends_step=ends_step):
        raise begin_unwinding()


def is_due() -> bool:
    """Return whether the flag is set, and the calling code may be unwound."""
    if _received is None or _is_deferred or greenlet.getcurrent() is not _program:
        return False
    return _is_unwinding or not (_awaits_step or _open_steps or _is_in_backward())


def _is_in_backward() -> bool:
    if "torch" not in sys.modules:
        return False
    from dectool._utils._torch_compat import graph_task_id

    return graph_task_id() != -1


def check_unwinding() -> None:
    """Raise :class:`StopRequested` again if the program has been given it."""
    if _is_unwinding:
        check()


def abandon_wait() -> None:
    """Raise :class:`StopRequested` if the flag is set, for a message that can never come."""
    if _received is not None and _program is not None and not _is_deferred:
        raise begin_unwinding() from None


def is_unwinding() -> bool:
    """Return whether the program has been given :class:`StopRequested`."""
    return _is_unwinding


def begin_unwinding() -> StopRequested:
    """Return the exception to raise in the program, which then cannot communicate any more."""
    global _is_unwinding
    request()
    _is_unwinding = True
    return StopRequested(128 + signal.SIGTERM)


def expect_step() -> None:
    """Let the program communicate until :func:`end_step`."""
    global _awaits_step
    _awaits_step = True


def end_step() -> None:
    """Note the end of an optimizer step, and stop there if the flag is set."""
    global _awaits_step, _steps_passed
    if not _open_steps:
        _awaits_step = False
        _stop_if_due(ends_step=True)
        _steps_passed += 1


@contextmanager
def whole_step() -> Iterator[None]:
    """Run a step that contains those of other optimizers, and then :func:`end_step`."""
    global _open_steps
    check_unwinding()
    _open_steps += 1
    try:
        yield
    finally:
        _open_steps -= 1
    end_step()


@contextmanager
def running_program() -> Iterator[None]:
    """Run a rank's program; however a stop ends it, :class:`StopRequested` leaves this block."""
    global _program
    if greenlet.getcurrent() is not _program:
        yield
        return
    try:
        yield
        check_unwinding()  # the program has caught it
    except DeadlockError, MessageLostError:
        abandon_wait()  # these follow from another rank's stop
        raise
    finally:
        _program = None
        if _received is not None:
            # The deadline may come while it waits for others. Besides, the garbage collector may
            # close a script's file before the buffer around it.
            flush_files()


# -- children of a rank ----------------------------------------------------------------------------


def _before_fork() -> None:
    """Hold SIGTERM back, since Python drops a signal that reaches a child before it has started."""
    _forking.mask = None
    if signal.getsignal(signal.SIGTERM) is _handle:
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _after_fork() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    """Let a child die of SIGTERM, by which ``multiprocessing`` terminates it."""
    reset()
    if _forking.mask is not None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _after_fork()


register_at_fork(
    before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child
)
