"""Makes the locks, pipes and proxies that the workers of ``spawn`` share wait by ``_waits``.

The barriers, events, conditions, queues and values of :mod:`multiprocessing` are built on these
three. Other objects, such as the queues of a ``DataLoader``, keep their real waits.
"""

from __future__ import annotations

import functools
import math
import os
import select
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing import connection, managers, process, queues, sharedctypes, synchronize
from multiprocessing.reduction import ForkingPickler
from queue import Empty, Full
from typing import Any, final

from dectool._training._script_patches import SHARED_WAITS
from dectool.integrations.script import _waits
from dectool.integrations.script._user_lines import is_scripts
from dectool.integrations.script.clock import _clock

KINDS = (
    *(synchronize.SemLock, synchronize.Condition, synchronize.Event, synchronize.Barrier),
    *(queues.Queue, queues.SimpleQueue, sharedctypes.SynchronizedBase),
    *(connection.Connection, managers.BaseProxy),
)
"""The classes of the objects that processes share."""

_EVENT = vars(managers)["EventProxy"]
_LOCK = vars(managers)["AcquirerProxy"]
_QUEUES = ("Queue", "JoinableQueue")
"""The names of a manager's queues, whose proxies have no class of their own."""
_FLUSH = 1.0
"""Real time that a queue's thread gets to begin sending an item [s]."""
_CHILD = 2.0
"""Real time for which a child process may run before the other ranks do [s]."""

_shared: weakref.WeakSet[Any] = weakref.WeakSet()
"""The connections, queues and conditions among them that other ranks have too."""
_senders: weakref.WeakKeyDictionary[Any, threading.Thread] = weakref.WeakKeyDictionary()
"""By ``SimpleQueue``, the thread that sends this process's latest item."""
_worker: int | None = None
"""The ID of this process, while it runs a worker whose waits need ``_waits``."""


@contextmanager
def sharing(objects: Sequence[Any]) -> Iterator[None]:
    """Let instances of ``KINDS`` act in the block as in a process of its own."""
    global _worker
    for value in objects:
        if isinstance(value, synchronize.SemLock):
            _wrap_semaphore(value)
        elif not isinstance(value, managers.BaseProxy):
            _shared.add(value)
    for value in objects:
        if isinstance(value, (synchronize.Condition, sharedctypes.SynchronizedBase)):
            lock = vars(value)["_lock"]  # they have copied its methods
            vars(value).update(acquire=lock.acquire, release=lock.release)
    if objects and (_clock.active is not None or not _waits.job.join):
        _worker = os.getpid()
    try:
        yield
        for value in objects:
            if isinstance(value, queues.Queue):
                _flush(value)
    finally:
        _worker = None


def _is_in_worker() -> bool:
    return _worker is not None and _worker == os.getpid()


def _is_shared(value: object) -> bool:
    return _is_in_worker() and value in _shared


# -- locks ---------------------------------------------------------------------------------------


def _wrap_semaphore(lock: Any) -> None:
    if not isinstance(lock._semlock, _Semaphore):
        lock._semlock = _Semaphore(lock._semlock)
        lock._make_methods()


@final
class _Semaphore:
    """Stands in for the native semaphore of a lock, whose class cannot be changed."""

    def __init__(self, native: Any) -> None:
        self._native = native

    def __getattr__(self, name: str) -> Any:
        return getattr(self._native, name)

    def acquire(self, block: bool = True, timeout: float | None = None) -> bool:
        if not _is_in_worker():
            return bool(self._native.acquire(block, timeout))
        attempt = functools.partial(self._native.acquire, True)
        return _waits.wait(self, attempt, timeout if block else 0.0, is_flag=True)

    def release(self) -> None:
        if _is_in_worker():
            _waits.hand_over(self._native.release)
        else:
            self._native.release()

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *error: object) -> None:
        self.release()


def _wait_for(
    call: Callable[..., Any], condition: Any, predicate: Any, timeout: float | None = None
) -> Any:
    """Do ``Condition.wait_for``, which would measure the timeout in real time."""
    if timeout is None or _clock.active is None or not _is_shared(condition):
        return call(condition, predicate, timeout)
    read = _clock.active.peek if _clock.active.is_programs_thread() else time.monotonic
    deadline = read() + timeout
    while not (result := predicate()):
        if not condition.wait(deadline - read()):
            return predicate()
    return result


# -- pipes and queues ----------------------------------------------------------------------------


def _is_ready(descriptor: int, event: int, seconds: float) -> bool:
    """Return whether a pipe can be read or written within a time [s], or has been closed."""
    poller = select.poll()
    poller.register(descriptor, event)
    return bool(poller.poll(1000 * seconds))


def _await_pipe(pipe: Any, event: int, timeout: float | None = None) -> bool:
    return _waits.wait(pipe, functools.partial(_is_ready, pipe.fileno(), event), timeout)


def _receive(call: Callable[..., Any], pipe: Any, size: int) -> Any:
    if not _is_shared(pipe):
        return call(pipe, size)

    def read(descriptor: int, count: int) -> bytes:
        _await_pipe(pipe, select.POLLIN)
        return os.read(descriptor, count)

    return call(pipe, size, read)


def _send(call: Callable[..., Any], pipe: Any, data: Any) -> Any:
    if not _is_shared(pipe):
        return call(pipe, data)

    def write(descriptor: int, rest: memoryview) -> int:
        _await_pipe(pipe, select.POLLOUT)
        written = 0
        # A pipe that is ready promises to take only this much without blocking.
        while written < len(rest) and _is_ready(descriptor, select.POLLOUT, 0.0):
            written += os.write(descriptor, rest[written : written + select.PIPE_BUF])
        return written

    return call(pipe, memoryview(data), write)


def _wait_for_any(
    call: Callable[..., Any], object_list: Iterable[Any], timeout: float | None = None
) -> Any:
    """Do ``connection.wait``, on which ``poll`` is built."""
    objects = [*object_list]
    pipes = (pipe for pipe in objects if isinstance(pipe, connection.Connection))
    if (shared := next(filter(_is_shared, pipes), None)) is None:
        return call(objects, timeout)
    ready: list[Any] = []

    def attempt(seconds: float) -> bool:
        ready.extend(call(objects, seconds))
        return bool(ready)

    _waits.wait(shared, attempt, timeout)
    return ready


def _get(
    call: Callable[..., Any], queue: Any, block: bool = True, timeout: float | None = None
) -> Any:
    """Do ``Queue.get``, which would subtract real time from the timeout."""
    is_timed = block and timeout is not None and _is_shared(queue) and not queue._closed
    if is_timed and not _await_pipe(queue._reader, select.POLLIN, timeout):
        raise Empty
    return call(queue, block, timeout)


def _put(call: Callable[..., Any], queue: Any, *args: Any, **named: Any) -> None:
    """Do ``Queue.put``, so that the item arrives at this simulated time."""
    call(queue, *args, **named)
    if _is_shared(queue) and _clock.active is not None:
        _flush(queue, only_first=True)


def _flush(queue: Any, *, only_first: bool = False) -> None:
    """Let a queue's thread send its items, or just one; with a full pipe, that takes a reader."""
    deadline = time.monotonic() + _FLUSH
    with _clock.pause_timing():
        while queue._thread and queue._thread.is_alive() and time.monotonic() < deadline:
            is_sent = not queue._buffer and queue._notempty._waiters
            if is_sent or (only_first and _has_data(queue._reader)):
                return
            time.sleep(1e-4)


def _has_data(pipe: Any) -> bool:
    try:
        return _is_ready(pipe.fileno(), select.POLLIN, 0.0)
    except OSError:  # the queue has been closed
        return True


def _put_simple(call: Callable[..., Any], queue: Any, obj: object) -> None:
    """Do ``SimpleQueue.put``; with ``join=False``, its reader may come only after the workers."""
    if _waits.job.join or not _is_shared(queue):
        call(queue, obj)
        return
    data = bytes(ForkingPickler.dumps(obj))
    # The script may close or drop the queue before the item is read.
    pipe = connection.Connection(os.dup(descriptor := queue._writer.fileno()))
    lock = queue._wlock
    earlier = _senders.get(queue)

    def send() -> None:
        if earlier is not None:
            earlier.join()
        with pipe, lock:
            pipe.send_bytes(data)

    _waits.take_turn()
    _senders[queue] = sender = threading.Thread(target=send, daemon=True)
    deadline = time.monotonic() + _FLUSH
    with _clock.pause_timing():
        sender.start()
        while sender.is_alive() and time.monotonic() < deadline:
            if not _is_ready(descriptor, select.POLLOUT, 0.0):
                break
            time.sleep(1e-4)


def _await_end(runner: Any, timeout: float | None) -> None:
    """Wait for a thread or a process that may need other ranks."""

    def attempt(seconds: float) -> bool:
        time.sleep(seconds)
        return not runner.is_alive()

    _waits.wait(runner, attempt, timeout)


def _join_thread(call: Callable[..., Any], queue: Any) -> None:
    if _is_shared(queue) and queue._closed and queue._thread and not queue._joincancelled:
        _await_end(queue._thread, None)
    call(queue)


def _join_process(call: Callable[..., Any], child: Any, timeout: float | None = None) -> None:
    """Do ``Process.join`` for a child that may have got shared objects."""
    limit = math.inf if timeout is None else timeout
    if not (_is_in_worker() and limit > _CHILD and is_scripts(sys._getframe(2))):
        call(child, timeout)
        return
    call(child, _CHILD)
    if child.is_alive():
        _await_end(child, limit - _CHILD)


# -- managers ------------------------------------------------------------------------------------


def _call_proxy(
    call: Callable[..., Any], proxy: Any, methodname: str, args: Any = (), kwds: Any = None
) -> Any:
    """Call a method of a manager's object; a manager would measure timeouts in real time."""
    remote = functools.partial(call, proxy)
    kwds = kwds or {}
    if not _is_in_worker():
        if methodname in ("put", "put_nowait") or (
            isinstance(proxy, _EVENT) and methodname == "set"
        ):
            _waits.refuse_late_signal()
        return remote(methodname, args, kwds)
    if isinstance(proxy, _EVENT) and methodname in ("wait", "is_set"):
        limit = args[0] if args else 0.0
        return _waits.wait(proxy, lambda seconds: remote("wait", (seconds,)), limit, is_flag=True)
    if isinstance(proxy, _LOCK) and methodname == "acquire":
        limit = _find_timeout(*args)
        limit = None if limit == -1 else limit  # as for the locks of threads
        return _waits.wait(
            proxy, lambda seconds: remote("acquire", (True, seconds)), limit, is_flag=True
        )
    if proxy._token.typeid in _QUEUES and methodname in ("get", "put"):
        return _use_queue(proxy, remote, methodname, args, dict(kwds))
    if proxy._token.typeid in _QUEUES and methodname == "empty":
        return not _waits.wait(proxy, lambda _: not remote("empty"), 0.0)
    if isinstance(proxy, _LOCK) and methodname == "release":
        return _waits.hand_over(lambda: remote(methodname))
    _waits.take_turn()
    if methodname not in ("wait", "join"):
        return remote(methodname, args, kwds)
    # A barrier or a condition cannot be tested, so the wait is for the manager's answer.
    if not hasattr(proxy._tls, "connection"):
        proxy._connect()
    _shared.add(pipe := proxy._tls.connection)
    try:
        with _waits.expecting_answer(any(value is not None for value in args)):
            return remote(methodname, args, kwds)
    finally:
        _shared.discard(pipe)


def _find_timeout(block: bool = True, timeout: float | None = None) -> float | None:
    return timeout if block else 0.0


def _use_queue(
    proxy: Any, remote: Callable[..., Any], method: str, args: Any, named: dict[str, Any]
) -> Any:
    """Do ``get`` or ``put`` on a manager's queue."""
    if "item" in named:
        args = (named.pop("item"),)
    items = args[:1] if method == "put" else ()
    results = []

    def attempt(seconds: float) -> bool:
        try:
            results.append(remote(method, (*items, True, seconds)))
        except Empty, Full:
            return False
        return True

    if not _waits.wait(proxy, attempt, _find_timeout(*args[len(items) :], **named)):
        raise Full if items else Empty
    return results[0]


def _signal(call: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Do a call by which the parent may address its workers, unless a library makes it."""
    if _waits.missed_by and is_scripts(sys._getframe(2)):
        _waits.refuse_late_signal()
    return call(*args, **named)


def _replace(owner: object, name: str, route: Callable[..., Any]) -> None:
    call = getattr(owner, name)

    @SHARED_WAITS.replace(owner, name)
    def routed(*args: Any, **named: Any) -> Any:
        return route(call, *args, **named)


def install() -> None:
    """Replace the methods that wait; they act as the originals outside of :func:`sharing`."""
    _replace(synchronize.Condition, "wait_for", _wait_for)
    _replace(connection.Connection, "_recv", _receive)
    _replace(connection.Connection, "_send", _send)
    _replace(connection, "wait", _wait_for_any)
    _replace(queues.Queue, "get", _get)
    _replace(queues.Queue, "put", _put)
    _replace(queues.JoinableQueue, "put", _put)
    _replace(queues.SimpleQueue, "put", _put_simple)
    _replace(queues.Queue, "join_thread", _join_thread)
    _replace(process.BaseProcess, "join", _join_process)
    _replace(managers.BaseProxy, "_callmethod", _call_proxy)
    for kind in (queues.Queue, queues.JoinableQueue, queues.SimpleQueue):
        _replace(kind, "put", _signal)
    _replace(queues.Queue, "put_nowait", _signal)
    _replace(connection.Connection, "send", _signal)
    _replace(connection.Connection, "send_bytes", _signal)
    _replace(synchronize.Event, "set", _signal)
