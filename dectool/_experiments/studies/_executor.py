"""Runs the jobs of a study on a ``concurrent.futures`` executor of the caller's."""

from __future__ import annotations

import operator
import queue
import time
from collections.abc import Iterable
from typing import Any

from dectool.backends._jobs._workers import Job, Results
from dectool.errors import ArgumentTypeError

_POLL = 0.2
"""Time between two looks at futures without callbacks [s]."""


def on_executor(jobs: Iterable[Job], executor: Any) -> Results:
    """Yield the results of jobs as an executor of the caller's finishes them.

    Args:
        jobs: What to do; each is sent by itself, so plain pickle must support it.
        executor: Has ``submit(function, *args)``, which returns a future, as those of
            ``concurrent.futures``, mpi4py.futures, Dask, submitit and joblib's loky have.

    Raises:
        ArgumentTypeError: It has no such method.
    """
    if isinstance(executor, type) or not callable(getattr(executor, "submit", None)):
        raise ArgumentTypeError(
            f"executor is {executor!r}; expected an instance with submit(), such as "
            "concurrent.futures.ProcessPoolExecutor() or mpi4py.futures.MPIPoolExecutor()"
        )
    futures = [executor.submit(operator.call, job) for job in jobs]
    try:
        yield from _as_done(futures)
    finally:
        for future in futures:
            if not future.done():
                future.cancel()


def _as_done(futures: list[Any]) -> Results:
    done: queue.SimpleQueue[int] = queue.SimpleQueue()
    polled = {k for k, future in enumerate(futures) if not hasattr(future, "add_done_callback")}
    for number in set(range(len(futures))) - polled:
        futures[number].add_done_callback(lambda _, number=number: done.put(number))
    for _ in futures:
        while polled and done.empty():  # the jobs of submitit have no callbacks
            for number in [number for number in polled if futures[number].done()]:
                polled.remove(number)
                done.put(number)
            time.sleep(_POLL * done.empty())
        number = done.get()
        yield number, futures[number].result
