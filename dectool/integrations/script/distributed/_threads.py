"""Serves the calls of ``torch.distributed`` that a script makes in its other threads.

A rank's communicator belongs to one thread, and so does its simulated clock. So each group has a
second communicator for all other threads, whose messages pass through the job's store. They take
no simulated time, are not counted, and never match a call of the main thread.
"""

from __future__ import annotations

import pickle
import sys
import threading
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Self, cast, final

from dectool._utils._unpickling import unpickle
from dectool.communicator import ByMessages, Channel, Clock, Communicator, Message, Pending
from dectool.errors import DeadlockError, UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _store
from dectool.integrations.script.distributed._dry_calls import is_alone

_POLLS = 1e-3, 0.02
"""Shortest and longest time between two looks at the store [s]."""

_PATIENCE = 30.0
"""Real time after which a thread warns that it is still waiting [s]."""

_RULE = (
    "a call in another thread matches only calls in other threads, so every rank of the group must "
    "make it outside its main thread"
)

_initializers: set[threading.Thread] = set()
_callers: set[threading.Thread] = set()
"""The helpers that have communicated, and may still be running."""


def note_initialization() -> None:
    """Let the thread that creates the world use the rank's communicator, as the main one does."""
    _initializers.add(threading.current_thread())


def is_helper() -> bool:
    """Return whether the calling thread is one that the script has started beside its training.

    Such *helper* threads, like that of ``async_save``, use a separate communicator. The main thread
    and threads that have called ``init_process_group`` are not helpers.
    """
    thread = threading.current_thread()
    if thread is threading.main_thread() or thread in _initializers:
        return False
    # On a GPU, a backward pass runs in a thread of autograd, while the main thread waits for it.
    # Python shows that as a _DummyThread, and it is no helper. A simulation (with an active clock)
    # has no such thread.
    return type(thread).__name__ != "_DummyThread" or _clock.active is not None


def describe_caller() -> str:
    """Return the rank, the thread and the script's line, for a message."""
    name = threading.current_thread().name
    return f"thread {name!r} of rank {_state.current().comm.rank} ({calling_line()})"


def finish_helpers() -> None:
    """Wait for the work that Python would wait for at exit, such as that of ``async_save``.

    Called when the script has ended, since its other threads may still communicate. They cannot be
    joined, as the idle threads of a pool end only at exit; so they are polled until none is busy.
    """
    idle_polls = 0
    # A pool's thread appears idle for a moment between two tasks, so two polls must agree. Without
    # initializers, the script has never created a process group.
    while _initializers and idle_polls < 2:
        threads = [t for t in threading.enumerate() if not (t.daemon or t in _initializers)]
        if threads in ([], [threading.main_thread()]):
            return
        idle_polls = 0 if any(map(_may_communicate, threads)) else idle_polls + 1
        with _clock.pause_timing():
            threading.Event().wait(_POLLS[1])


def _may_communicate(thread: threading.Thread) -> bool:
    """Return whether a thread may still call ``torch.distributed``, and so must be waited for.

    A thread of a ``concurrent.futures`` pool may while it runs a task. Any other thread is assumed
    to if it has communicated before.
    """
    frame = sys._current_frames().get(thread.ident or 0)
    for depth, (caller, _) in enumerate(traceback.walk_stack(frame) if frame else ()):
        if caller.f_code.co_name == "_worker" and "concurrent" in caller.f_code.co_filename:
            # An idle thread waits in the pool's loop itself, with no Python frame above it.
            return depth > 0
    return thread in _callers


@final
@dataclass(eq=False, slots=True)
class _Receipt(Pending):
    """The message under a key of the store, or the result of background work."""

    key: str
    source: int
    content: list[Any]


@final
class _NoClock(Clock):
    """The clock of messages that take no time."""

    def now(self) -> float:
        return 0.0

    def elapse(self, seconds: float) -> None:
        """Do nothing: this clock stands still."""

    def compute(self, flops: float | None) -> None:
        """Do nothing: this clock stands still."""

    @property
    def bytes_sent(self) -> int:
        return 0

    def observe(self, step: int, value: Any) -> None:
        """Do nothing: no trace is kept."""


@final
class _StoreOperations(ByMessages):
    """Operations whose messages are values of the job's store; the receiver deletes them.

    Args:
        rank: This rank in the group.
        members: The ranks of the group in the world.
        name: Tells the group from all others of the job.
        timeout: Real time after which a wait raises [s].
    """

    backend: ClassVar[str] = "store"

    def __init__(self, rank: int, members: Sequence[int], name: str, timeout: float) -> None:
        """Create the transport of a script's background threads, through the key-value store."""
        super().__init__(rank, len(members), _NoClock(0, rank), local_size=1)
        self._world_ranks = members
        self._prefix = f"threads/{name}"
        self._timeout = timeout
        # The number of messages so far, by ("sent" or "expected", route). It is part of each key,
        # so that the k-th receive on a route matches the k-th send.
        self._numbers = Counter[tuple[str, str]]()

    def _next_key(self, role: str, source: int, dest: int, channel: Channel) -> str:
        route = f"{self._prefix}/{source}/{dest}/{'/'.join(map(str, channel))}"
        self._numbers[role, route] += 1
        return f"{route}/{self._numbers[role, route]}"

    def post(self, message: Message, dest: int, channel: Channel) -> None:
        key = self._next_key("sent", self.me, self.world(dest), channel)
        _store.shared().set(key, pickle.dumps(message))

    def expect(self, source: int, channel: Channel) -> Pending:
        key = self._next_key("expected", self.world(source), self.me, channel)
        return _Receipt(key, self._world_ranks[self.world(source)], [])

    def background(self, work: Callable[[Self], Any]) -> Pending:
        """Run an operation at once, since the calling thread is in the background already."""
        return _Receipt("", self.me, [work(self.twin()[0])])

    def _find_missing(self, pending: Sequence[Pending]) -> int | None:
        """Fetch the messages that have arrived; return the sender of the first missing one, if any.

        A fetched message moves from the store into its receipt's ``content``.
        """
        store = _store.shared()
        for receipt in cast("Sequence[_Receipt]", pending):
            if not receipt.content:
                if not store.check([receipt.key]):
                    return receipt.source
                receipt.content.append(unpickle(store.get(receipt.key), "communicator"))
                store.delete_key(receipt.key)
        return None

    def ready(self, pending: Sequence[Pending]) -> bool:
        """Return whether all messages have arrived; raise if a missing one's sender is lost."""
        if (source := self._find_missing(pending)) is None:
            return True
        rank = _state.current()
        if _clock.active is not None:
            # The simulator must let the other ranks run, or the message would never be sent.
            _clock.active.clock.note_waiting_thread()
        elif source in rank.comm.gone:
            raise UnsupportedOperation(
                f"{describe_caller()} waits for rank {source}, which is lost; only calls in the "
                "main thread go on among the survivors, so make this one there"
            )
        return False

    def wait(self, pending: Sequence[Pending]) -> list[Any]:
        """Poll the store until all messages have arrived, and return them.

        It warns once after ``_PATIENCE`` seconds of real time, and raises a ``DeadlockError`` after
        the group's timeout.
        """
        start = time.monotonic()
        has_warned = False
        while not self.ready(pending):
            waited = time.monotonic() - start
            must_report = waited > self._timeout or (waited > _PATIENCE and not has_warned)
            if must_report and (source := self._find_missing(pending)) is not None:
                text = f"{describe_caller()} has waited {waited:.1f} s for rank {source}; {_RULE}"
                if waited > self._timeout:
                    raise DeadlockError(text)
                has_warned = True
                warnings.warn(text, RuntimeWarning, stacklevel=1)
            # The pause grows with the wait. In a simulation it stays short, since each poll lets
            # the blocked simulator take only one step.
            longest_pause = _POLLS[1] if _clock.active is None else 2 * _POLLS[0]
            time.sleep(min(max(_POLLS[0], waited / 10), longest_pause))
        return [cast(_Receipt, receipt).content[0] for receipt in pending]


def create_communicator(
    rank: int, members: Sequence[int], name: str, timeout: float
) -> Communicator:
    """Return a group's communicator for helpers, with the arguments of its operations."""
    return Communicator(_StoreOperations(rank, members, name, timeout))


def admit_helper(operation: str) -> None:
    """Note that the calling thread communicates.

    It is called before each operation of a thread other than the main one. The thread is remembered
    so that :func:`finish_helpers` waits for it. Messages of such threads are matched by counting
    them, so all ranks must have made the same calls.

    Raises:
        UnsupportedOperation: Ranks may miss calls, after which they would number them differently.
    """
    rank = _state.current()
    # `survives` says that the run continues after losses, and `is_alone` that this rank is
    # replaying the script to catch up.
    if rank.options.simulated and rank.comm._operations.survives:
        reason = "in a simulation that loses ranks or messages"
    elif not rank.options.simulated and (rank.comm.restarts or is_alone(rank.comm)):
        reason = "on a rank that has restarted or joined late"
    else:
        if (thread := threading.current_thread()) not in _callers:
            _callers.difference_update([ended for ended in [*_callers] if not ended.is_alive()])
            _callers.add(thread)
        return
    raise UnsupportedOperation(
        f"{describe_caller()} called {operation}, but {reason} only the main thread can "
        "communicate; make the call there, as dcp.save does in place of dcp.async_save"
    )
