"""Makes every clock of Python show a simulated rank's time, and ``time.sleep`` advance it.

The time that a script sees never decreases. Only the program's thread moves it; other threads read
it, and a child process continues from it at the speed of real time.
"""

from __future__ import annotations

import ctypes
import datetime
import functools
import gc
import os
import sys
import threading
import time
import timeit
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from types import FrameType, SimpleNamespace
from typing import TYPE_CHECKING, Any, cast, final

from dectool._training._script_patches import CLOCKS
from dectool._training.processes._stopwatch import Stopwatch
from dectool.communicator import _stop
from dectool.errors import ArgumentError
from dectool.integrations.script._user_lines import package
from dectool.integrations.script.clock import _readings

if TYPE_CHECKING:
    from dectool._training.processes._clock import RemoteClock

_REAL_TIME = frozenset(
    {
        *("asyncio", "concurrent", "multiprocessing", "queue", "selectors", "socket", "ssl"),
        *("subprocess", "threading", "urllib3", "httpcore", "anyio", "psutil", "uuid", "dectool"),
    }
)
"""Packages that wait for the operating system, whose timeouts must stay real."""

_CALENDAR = {"localtime": 0, "gmtime": 0, "ctime": 0, "asctime": 0, "strftime": 1}
"""Functions whose argument at this position defaults to the current time."""

_real: dict[str, Any] = dict(vars(time))

_TICK = 1e-6
"""Time between two readings, at least; scripts divide by differences [s]."""

_TICKS_PER_LOOP = 1000
"""Number of readings without other progress after which the script counts as waiting."""

_MAX_REAL_SLEEP = 0.05
"""Real time that a repeated sleep gives to the script's threads and child processes [s]."""


@final
class ScriptClock:
    """The time that the script of a simulated rank sees.

    Args:
        clock: The rank's clock.

    Attributes:
        slept: Time slept in this process, if it is a child of the rank [s].
    """

    def __init__(self, clock: RemoteClock) -> None:
        """Follow a simulated rank's clock; only the calling thread moves it."""
        self.clock = clock
        self.stopwatch = clock.stopwatch
        self.slept = 0.0
        self._thread: int | None = threading.get_ident()  # None once it is detached
        self._shown = 0.0  # the latest reading [s]; later ones are never below it
        self._extra = 0.0  # the ticks that readings have added, which only the script sees [s]
        self._ticks = 0  # consecutive readings at the same simulated time
        self._ticked_at = 0.0  # that time [s]
        # The last sleep: the caller's code and instruction, and clock.latest after it. An equal
        # triple at the next sleep shows a polling loop.
        self._sleep: tuple[object, ...] | None = None
        # The real perf_counter() when it began to run in real time, or None before that.
        self._detached_at: float | None = None

    def detach(self) -> None:
        """Continue at the speed of real time, in a child process or after the script."""
        self._shown = self.peek()
        self._thread = None
        self._detached_at = _real["perf_counter"]()

    def is_programs_thread(self) -> bool:
        """Return whether the calling thread is the one that moves the clock."""
        return threading.get_ident() == self._thread

    def peek(self) -> float:
        """Return the time since the start [s], without moving the clock."""
        if self._detached_at is not None:
            return float(self._shown + _real["perf_counter"]() - self._detached_at)
        return max(self._shown, self.clock.estimate() + self._extra)

    def settle(self) -> None:
        """Add the time of the pending backward passes to the simulated clock.

        That time is normally set aside, so that the optimizer can overlap it with communication. It
        must be charged before the script can observe the clock.
        """
        with suppress(ArgumentError):  # the model needs the FLOP count, which the optimizer has
            self.stopwatch.settle(self.clock.modeled)

    def read(self) -> float:
        """Return the simulated time since the start [s], for a script that reads a clock.

        Each reading on the script's thread adds ``_TICK``, so that two readings always differ. The
        ticks accumulate in ``_extra``, which only the script sees.
        """
        if _readings.active is not None:
            _readings.active.note_reading()
        if not self.is_programs_thread():
            return self.peek()
        self.settle()
        now = self.clock.peek()
        self._ticks = self._ticks + 1 if now == self._ticked_at else 1
        self._ticked_at = now
        self._extra += _TICK
        # So many readings without other progress are a busy wait. Move their ticks to the
        # simulator's clock, so that the other ranks see time pass.
        if self._ticks == _TICKS_PER_LOOP:
            self._extra -= _TICKS_PER_LOOP * _TICK
            self.stopwatch.owed += _TICKS_PER_LOOP * _TICK
        self._shown = self.peek()
        return self._shown

    def sleep(self, seconds: float, caller: FrameType | None = None) -> None:
        """Replace ``time.sleep``: advance the simulated clock, and let the other ranks run.

        Other threads and child processes really sleep. ``caller`` is the frame that sleeps, or
        ``None`` for dectool's own polling.
        """
        if not self.is_programs_thread() or not 0 <= seconds < 1e10:
            _real["sleep"](seconds)  # which also refuses invalid values
            if threading.current_thread() is threading.main_thread():
                # A DataLoader worker reports this as part of the time of its batch.
                self.slept += seconds
            return
        self.settle()
        place = (caller.f_code, caller.f_lasti) if caller else (None, 0)
        if _readings.active is not None:
            _readings.active.note_sleep(*place)
        # The same line sleeps again with no simulated event in between, so the script may be
        # polling for a thread or a child process. Those need real time to finish.
        if caller and self._sleep == (*place, self.clock.latest) and _has_helpers():
            # That real time is not work of the rank.
            with self.stopwatch.paused():
                _real["sleep"](min(seconds, _MAX_REAL_SLEEP))
        self.stopwatch.owed += seconds
        self.clock.catch_up()
        self._sleep = (*place, self.clock.latest)


def _has_helpers() -> bool:
    """Return whether this process has child processes, or threads besides a progress bar's."""
    if sum(not type(thread).__module__.startswith("tqdm") for thread in threading.enumerate()) > 1:
        return True
    try:
        # This neither blocks nor reaps a child; it raises if there is none.
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


active: ScriptClock | None = None
"""Set when a simulated script starts."""

_zeros: dict[str, float] = {}
"""What each clock showed when the simulation began [s]."""


def pause_timing() -> AbstractContextManager[None]:
    """Return a block that takes no simulated time."""
    return active.stopwatch.paused() if active and active.is_programs_thread() else nullcontext()


_LONGEST_POLL = 0.02
"""Longest real sleep of a wait [s]. A poll of the store on MPI takes rank 0's GIL."""


def wait_until(done: Callable[[], object], timeout: float) -> bool:
    """Poll on the script's clock; return whether ``done()`` became true within a time [s]."""
    waited = 0.0
    while not done():
        _stop.check()
        if waited >= timeout:
            return False
        # Each interval is 2% of the wait so far, which bounds the delay and the number of polls.
        waited += (seconds := max(2e-5, waited / 50))
        if active is None:
            time.sleep(min(seconds, _LONGEST_POLL))
            # Count only the time that was really slept.
            waited -= max(0.0, seconds - _LONGEST_POLL)
        else:
            active.sleep(seconds)
    return True


@final
class _ClockFunction:
    """Replaces a built-in function; like it, this does not become a method of a class."""

    def __init__(self, real: Callable[..., object], virtual: Callable[..., object]) -> None:
        functools.update_wrapper(self, real)
        self._real = real
        self._virtual = virtual

    def __call__(self, *args: object) -> object:
        """Call the simulated function, or the real one if the caller needs real timeouts."""
        # No simulated script is running in this process.
        if active is None:
            return self._real(*args)
        try:
            caller = sys._getframe(1)
        except ValueError:  # it is the target of a thread
            return self._real(*args)
        if package(caller) in _REAL_TIME:
            return self._real(*args)
        return self._virtual(active, caller, *args)

    def __reduce__(self) -> str:
        return str(self._real.__name__)


def _create_reader(name: str) -> Callable[..., object]:
    """Return the simulated form of a function of ``time`` that reads a clock.

    It returns the clock's real value at the start of the simulation, plus the simulated time.
    ``_zeros`` has these values; for ``clock_gettime`` the key includes the clock's id.
    """
    base = name.removesuffix("_ns")

    def read(clock: ScriptClock, caller: FrameType, *args: object) -> object:
        zero = _zeros.get(f"{base}{args}" if args else base)
        if zero is None:  # a clock of CPU time
            return _real[name](*args)
        return zero + clock.read() if name == base else int(zero * 1e9) + int(clock.read() * 1e9)

    return read


def _create_converter(name: str, position: int) -> Callable[..., object]:
    """Return the simulated form of a function of ``time``, such as ``localtime`` or ``strftime``.

    Their argument at ``position`` defaults to the current time, which must be the simulated one. A
    call with an explicit time, or with too few arguments, goes to the real function.
    """

    def convert(clock: ScriptClock, caller: FrameType, *args: object) -> object:
        if len(args) < position or args[position:] not in ((), (None,)):
            return _real[name](*args)
        now = _zeros["time"] + clock.read()
        structured = name in ("asctime", "strftime")
        return _real[name](*args[:position], _real["localtime"](now) if structured else now)

    return convert


def _timestamp() -> float:
    return float(_real["time"]() if active is None else _zeros["time"] + active.read())


def _patch_datetime() -> None:
    """Make ``datetime.now``, ``utcnow`` and ``today`` show the simulated time.

    The built-in classes themselves are changed, since a subclass would break pickle and C
    extensions.
    """

    def now(cls: type[datetime.datetime], tz: datetime.tzinfo | None = None) -> datetime.datetime:
        return cls.fromtimestamp(_timestamp(), tz)

    def utcnow(cls: type[datetime.datetime]) -> datetime.datetime:
        return now(cls, datetime.UTC).replace(tzinfo=None)

    def today(cls: type[datetime.date]) -> datetime.date:
        return now(cls) if issubclass(cls, datetime.datetime) else cls.fromtimestamp(_timestamp())

    for kind, methods in ((datetime.datetime, (now, utcnow)), (datetime.date, (today,))):
        CLOCKS.check(*(method.__name__ for method in methods))
        # A built-in class refuses setattr. This is the dict behind its read-only proxy.
        (attributes,) = gc.get_referents(vars(kind))
        attributes.update({method.__name__: classmethod(method) for method in methods})
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))  # clears the method cache


def read_zeros() -> dict[str, float]:
    """Return what each clock showed when the simulation began [s]; the first call begins it."""
    if not _zeros:
        _zeros.update({name: _real[name]() for name in ("time", "monotonic", "perf_counter")})
        for name in ("REALTIME", "MONOTONIC", "MONOTONIC_RAW", "BOOTTIME"):
            if (number := _real.get(f"CLOCK_{name}")) is not None:
                # The key is the name and the tuple of arguments, as _create_reader looks it up.
                _zeros[f"clock_gettime{(number,)}"] = _real["clock_gettime"](number)
    return _zeros


def install(zeros: Mapping[str, float]) -> None:
    """Replace the clocks, also in imported modules; they stay real until :func:`start`.

    Args:
        zeros: The simulator's :func:`read_zeros`, so that the clocks of all ranks agree.
    """
    _zeros.update(zeros)
    virtual = {name: _create_converter(name, at) for name, at in _CALENDAR.items()}
    virtual["sleep"] = lambda clock, caller, seconds: clock.sleep(seconds, caller)
    for name in ("time", "monotonic", "perf_counter", "clock_gettime"):
        virtual |= {name: _create_reader(name), f"{name}_ns": _create_reader(f"{name}_ns")}
    CLOCKS.check(*virtual)
    replaced = {
        id(_real[name]): _ClockFunction(_real[name], replacement)
        for name, replacement in virtual.items()
    }
    # Search all modules, to also replace the names bound by `from time import ...`.
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in _REAL_TIME and type(module) is type(time):
            names = vars(module)
            names.update({k: replaced[id(v)] for k, v in names.items() if id(v) in replaced})
    # Their default timer was bound when they were defined.
    for function in (timeit.timeit, timeit.repeat, timeit.Timer.__init__):
        function.__defaults__ = tuple(replaced.get(id(v), v) for v in function.__defaults__ or ())
    _patch_datetime()


def start(clock: RemoteClock, *, measured: bool) -> None:
    """Make the clocks follow that of a rank, and begin to charge its work."""
    global active
    active = ScriptClock(clock)
    # A forked child cannot talk to the simulator, so its clock runs in real time.
    os.register_at_fork(after_in_child=active.detach)
    clock.stopwatch.start(measured=measured)


def start_in_child(now: float) -> None:
    """Start the clock of a child that is a new interpreter at the rank's time ``now`` [s].

    As in a forked child, it then runs at the speed of real time. The child has no connection to the
    simulator, so a stub stands in for the rank's clock.
    """
    fixed = SimpleNamespace(stopwatch=Stopwatch(), estimate=lambda: now)
    start(cast("RemoteClock", fixed), measured=False)
    assert active is not None
    active.detach()


def stop() -> None:
    """Charge the remaining work; exit handlers and the report then run in real time."""
    if active is not None:
        active.settle()
        # Called for its side effect: it adds the work that is still owed to the clock.
        active.clock.now()
        active.stopwatch.measured = False
        active.detach()
