"""Puts the workers of a ``DataLoader`` on the simulated clock.

A worker also runs while other ranks have their turn, so the real wait for a batch says nothing.
Instead the worker reports how long each batch took, and the rank computes when it is ready: a
worker begins a batch once it has been requested and the previous one is done.
"""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Callable
from typing import Any, final

from dectool._training import _torch_compat
from dectool._training.processes._stopwatch import own_time
from dectool.communicator._loader_signals import replace_worker_loop, run_loader_worker
from dectool.communicator._timeline import Number, maximum
from dectool.integrations.script._child_processes import CallOnLoad
from dectool.integrations.script.clock import _clock, _readings

_durations: dict[tuple[int, int], tuple[float, float]] = {}
"""By worker process and batch, the time that it took and the part of it spent asleep [s]."""


def _note_duration(data: object, key: tuple[int, int], durations: tuple[float, float]) -> object:
    """Note the duration of a batch where it is unpickled, and return the plain batch."""
    _durations[key] = durations
    return data


def _read_times() -> tuple[float, float]:
    return own_time(), _clock.active.slept if _clock.active else 0.0


def _run_worker(
    kind: int, dataset: object, requests: Any, batches: Any, *args: object, **named: object
) -> None:
    """Run a ``DataLoader`` worker's loop, and measure the time from each request to its batch.

    ``requests`` and ``batches`` are its queues. The durations travel with the batch: unpickling it
    in the rank's process stores them in ``_durations``, and yields the plain batch.
    """
    get = requests.get
    put = batches.put
    began = _read_times()

    def timed_get(*args: object, **named: object) -> object:
        """Wait for the next request of a batch, and start the clock once it has come."""
        nonlocal began
        request = get(*args, **named)
        began = _read_times()
        return request

    def timed_put(item: tuple[object, object]) -> None:
        number, data = item
        if isinstance(number, int):  # a persistent worker also acknowledges each new pass
            durations = tuple(now - then for now, then in zip(_read_times(), began, strict=True))
            data = CallOnLoad(_note_duration, data, (os.getpid(), number), durations)
        put((number, data))

    requests.get = timed_get
    batches.put = timed_put
    run_loader_worker(kind, dataset, requests, batches, *args, **named)


@final
class _LoaderTimeline:
    """The simulated times of one pass over a loader.

    Attributes:
        requested: By batch, its worker process and the time of the request [s].
        free: By worker process, the time at which it finished its latest batch [s].
        takes_time: Whether a batch has; until then, each is ready when it is requested.
    """

    def __init__(self) -> None:
        self.requested: dict[int, tuple[int, Number]] = {}
        self.free: dict[int, Number] = {}
        self.takes_time = False

    def note_requests(self, outstanding: dict[int, int], now: Number) -> None:
        """Record the time of the requests that are new, given the worker of each batch."""
        for number, worker in outstanding.items():
            self.requested.setdefault(number, (worker, now))

    def ready_at(self, outstanding: dict[int, int], *, measured: bool) -> Number:
        """Return the simulated time [s] by which the newly received batches were ready.

        ``outstanding`` has the worker of each batch that is still pending. A worker starts a batch
        once it is requested and the previous one is done. Unless ``measured``, only its sleeps take
        time.
        """
        ready: Number = 0.0
        for number in sorted(self.requested.keys() - outstanding.keys()):
            worker, requested = self.requested.pop(number)
            took, slept = _durations.pop((worker, number), (0.0, 0.0))
            seconds = took if measured else slept
            self.takes_time |= seconds > 0.0
            self.free[worker] = maximum(requested, self.free.get(worker, 0.0)) + seconds
            ready = maximum(ready, self.free[worker])
        return ready


def _fetch(iterator: object, fetch: Callable[[], object], *, restart: bool) -> object:
    """Fetch a batch, and charge the simulated time until its worker had it ready.

    ``fetch`` is the iterator's original method, and ``restart`` says that it begins a new epoch.
    The real wait is not charged, since the workers also run while other ranks are being simulated.
    """
    clock = _clock.active
    if clock is None or not clock.is_programs_thread():
        return fetch()
    if restart:
        vars(iterator)["dectool_schedule"] = _LoaderTimeline()
    timeline = vars(iterator).setdefault("dectool_schedule", _LoaderTimeline())
    stopwatch = clock.stopwatch
    began = time.thread_time()
    clock.settle()
    with stopwatch.paused():
        data = fetch()
    # The timeline models when the workers finish the batches that were requested from them.
    outstanding = _torch_compat.outstanding_batches(iterator)
    ready = timeline.ready_at(outstanding, measured=stopwatch.times_host)
    # If no batch has taken time so far, none can have made the rank wait.
    if timeline.takes_time:
        if _readings.active is not None:
            _readings.active.note_loader()
        # The rank waits until the batch is ready; `owed` is time still to be added to its clock.
        stopwatch.owed += max(0.0, float(ready) - clock.clock.peek())
    if stopwatch.times_host:
        stopwatch.owed += time.thread_time() - began  # to unpickle the batch
    timeline.note_requests(outstanding, clock.clock.peek_deferred())
    return data


def install() -> None:
    """Time the workers of every loader."""
    reset, fetch = (functools.partial(_fetch, restart=first) for first in (True, False))
    replace_worker_loop(_run_worker)
    _torch_compat.wrap_loader_workers(reset, fetch)
