"""Lets a worker of ``spawn`` wait for what another rank does outside of the communicator.

A real wait would keep the other simulated ranks from their turn. So the rank tries again after each
simulated instant, and its clock follows. A wait that nothing can end raises.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from dectool._runtime._init import TIMEOUT
from dectool.communicator import _stop
from dectool.errors import DeadlockError, UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _store

type Attempt = Callable[[float], object]
"""Waits for at most a real time [s], and returns whether it has succeeded."""

_TICK = 1e-6
"""Simulated time of an operation, without which a loop of them would stop the clock [s]."""
_TURN = 1e-4
"""Simulated time for which further operations need no round trip to the simulator [s]."""
_MOMENT = 0.002
"""Real time in which a queue's thread or a manager usually answers [s]."""
_PAUSE = 0.02
"""Real time of an attempt while no rank has anything to do [s]."""
_PATIENCE = 5.0
"""Real time without any progress after which a wait counts as endless [s]."""
_POLLS = 50
"""Number of failed tests of one object from which a worker may be waiting in a loop."""
_WAITING = "spawn/waiting"
"""The key of the number of real ranks that are in a long wait."""
_WAY_OUT = (
    "Here, spawn returns only after the workers, even with join=False; return large results "
    "through a queue, not a pipe, and do the parent's part before the call, or in a thread that "
    "starts before it"
)


class Job(NamedTuple):
    """What decides whether the waits of one call of ``spawn`` can end.

    Attributes:
        size: The number of workers.
        join: Whether the script has asked for the parent to wait.
        has_helpers: Whether the script may have other threads or processes, which run in real time.
        signals_later: Whether the parent seems to signal to the workers after the call.
    """

    size: int
    join: bool
    has_helpers: bool
    signals_later: bool


job = Job(0, join=True, has_helpers=False, signals_later=False)
"""The latest one."""

gave_up_at = ""
"""The rank and the line at which this worker of a job with ``join=False`` first waited in vain."""
missed_by = ""
"""The same for any worker, in the parent, from the return of ``spawn`` until its ``join``."""

_turn_at = -math.inf
_failures: dict[int, tuple[int, float, int]] = {}
"""By object, the failed tests in a row: their number, the real time [s] and bytes sent at first."""


def take_turn() -> None:
    """Let the simulated ranks that are behind this one act first."""
    clock = _clock.active
    if clock is not None and clock.is_programs_thread():
        clock.settle()
        clock.stopwatch.owed += _TICK
        if clock.clock.peek() - _turn_at >= _TURN:
            _give_way(clock)


def hand_over(release: Callable[[], None]) -> None:
    """Release a lock at this rank's time, and let a waiting rank have it first."""
    earlier = _turn_at
    take_turn()
    release()
    # Otherwise a loop that holds the lock at each of its turns would keep it forever.
    if _clock.active is not None and _clock.active.is_programs_thread() and _turn_at != earlier:
        _give_way(_clock.active, _TICK)


def _give_way(clock: _clock.ScriptClock, seconds: float = 0.0) -> None:
    """Advance the clock [s], and have the waiting ranks try again at the resulting time."""
    global _turn_at
    clock.sleep(seconds)
    clock.clock.give_way()
    _turn_at = clock.clock.peek()


def wait(
    subject: object, attempt: Attempt, timeout: float | None = None, *, is_flag: bool = False
) -> bool:
    """Return whether an attempt on a shared object has succeeded within a time [s].

    With ``is_flag``, the object is a lock or an event, whose mere test misses no message.

    Raises:
        UnsupportedOperation: It needs a parent that has passed ``join=False``.
        DeadlockError: Nothing can end the wait.
    """
    global gave_up_at
    timeout = math.inf if timeout is None else timeout
    if threading.current_thread() is not threading.main_thread():
        return _wait_in_thread(attempt, timeout)
    take_turn()
    if attempt(0.0) or (timeout > 0 and _wait_as_rank(attempt, timeout, _find_patience())):
        _failures.pop(id(subject), None)
        return True
    if (clock := _clock.active) is not None and timeout <= 0:
        clock.stopwatch.poll(clock.clock.peek(), idle=_TURN)
    if not (job.join or gave_up_at) and (timeout > 0 or not is_flag):
        gave_up_at = _name_place()
    if job.signals_later:
        _count_failure(id(subject), max(1, round(timeout / _PAUSE)))
    return False


def refuse_late_signal() -> None:
    """Raise if the parent signals to workers that have waited in vain, and ended since."""
    if missed_by and threading.current_thread() is threading.main_thread():
        raise UnsupportedOperation(
            f"the parent sends too late at {calling_line()}: {missed_by} in vain, and then ends. "
            f"{_WAY_OUT}"
        )


def wait_for_keys(keys: list[str]) -> None:
    """Wait until the job's store has some keys, however long the other ranks take."""
    store = _store.shared()

    def attempt(seconds: float) -> bool:
        time.sleep(seconds)
        return bool(store.check(keys))

    if not store.check(keys):
        _wait_as_rank(attempt, math.inf, math.inf)


@contextmanager
def expecting_answer(is_certain: bool) -> Iterator[None]:
    """Let a block wait without a limit if its end ``is_certain``, as at a manager's timeout."""
    global job
    earlier = job
    job = job._replace(has_helpers=job.has_helpers or is_certain)
    try:
        yield
    finally:
        job = earlier


def _find_patience() -> float:
    """Return the real time [s] for which all ranks may wait before that counts as a deadlock."""
    if not job.has_helpers:
        return _PATIENCE
    return math.inf if job.join else TIMEOUT


def _wait_as_rank(attempt: Attempt, timeout: float, patience: float) -> bool:
    if (clock := _clock.active) is None or not clock.is_programs_thread():
        return _wait_as_real_rank(attempt, timeout, patience)
    clock.settle()
    with clock.stopwatch.paused(), clock.clock.taking_turn():
        _give_way(clock)
        deadline = clock.clock.peek() + timeout
        busy_at = time.monotonic()
        pause = _MOMENT
        while not (has_succeeded := bool(attempt(pause))):
            _stop.check()
            # Less than a tick is a rounding error.
            if (left := deadline - clock.clock.peek()) < _TICK:
                break
            began = time.monotonic() - pause
            is_idle = clock.clock.await_others(deadline)
            pause = _PAUSE if is_idle else 0.0
            if not is_idle:
                busy_at = time.monotonic()
            elif timeout < math.inf:
                # Only a thread or a child process can end the wait, and those need real time.
                _give_way(clock, min(left, time.monotonic() - began))
            elif time.monotonic() - busy_at > patience:
                raise _describe_deadlock()
        _give_way(clock)  # what the rank does next may end the waits of others
    return has_succeeded


def _wait_as_real_rank(attempt: Attempt, timeout: float, patience: float) -> bool:
    # With join=True, real ranks wait as the processes of PyTorch would.
    if job.join or timeout < math.inf:
        return _repeat(attempt, timeout)
    if _repeat(attempt, _PATIENCE / 5):
        return True
    with _counted_as_waiting() as count_waiting:
        busy_at = time.monotonic()
        while not _repeat(attempt, _PATIENCE / 25):
            if count_waiting() < job.size:
                busy_at = time.monotonic()
            elif time.monotonic() - busy_at > patience:
                raise _describe_deadlock()
    return True


@contextmanager
def _counted_as_waiting() -> Iterator[Callable[[], int]]:
    """Yield a function that returns how many workers of this parent are in such a block."""
    rank = _state.current()
    store = _store.shared()
    parent = 0 if job.size == rank.comm.size else rank.nodes.beside(rank.comm.rank)[0]
    key = f"{_WAITING}/{parent}"
    store.add(key, 1)
    try:
        yield lambda: store.add(key, 0)
    finally:
        store.add(key, -1)


def _repeat(attempt: Attempt, timeout: float) -> bool:
    """Return whether an attempt has succeeded within a real time [s]."""
    deadline = time.monotonic() + timeout
    while not attempt(max(0.0, min(_PAUSE, deadline - time.monotonic()))):
        _stop.check()
        if time.monotonic() >= deadline:
            return False
    return True


def _wait_in_thread(attempt: Attempt, timeout: float) -> bool:
    """Wait in real time; the other simulated ranks run if the program waits for a thread."""
    deadline = time.monotonic() + timeout
    pause = _PAUSE
    while not attempt(max(0.0, min(pause, deadline - time.monotonic()))):
        if time.monotonic() >= deadline:
            return False
        # A program that only computes for long must keep its place, since the thread may be idle.
        frame = sys._current_frames().get(threading.main_thread().ident or 0)
        pause = _PAUSE
        if _clock.active is not None and frame is not None and frame.f_globals is vars(threading):
            _clock.active.clock.note_waiting_thread()
            pause = _MOMENT  # each report lets the others run for only one instant
    return True


def _count_failure(key: int, tests: int) -> None:
    """Raise if a worker has done nothing for long but to test an object for the parent's signal."""
    comm = _state.current().comm
    count, since, sent = _failures.pop(key, None) or (0, time.monotonic(), comm.bytes_sent)
    if count < _POLLS or time.monotonic() - since < 2 * _find_patience():
        _failures[key] = count + tests, since, sent
    elif comm.bytes_sent == sent:
        raise _describe_deadlock()


def _name_place() -> str:
    return f"rank {_state.current().comm.rank} waits at {calling_line()}"


def _describe_deadlock() -> Exception:
    place = _name_place()
    if job.join:
        return DeadlockError(
            f"{place}, and all other workers of spawn wait too or have ended; check that each "
            "reaches its barriers, and that every queue and pipe has a reader and a writer"
        )
    return UnsupportedOperation(f"{place}, and no other worker ends that wait. {_WAY_OUT}")
