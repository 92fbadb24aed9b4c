"""Execution of a sweep's runs: here, in processes, or on any ``concurrent.futures`` executor."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import queue
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from multiprocessing import connection
from types import ModuleType
from typing import Any

from dectool._utils._cores import simulation_cores
from dectool.errors import ArgumentTypeError, BackendError

Job = Callable[[], Any]
Pack = Callable[[Any], bytes]
"""Pickles jobs; :func:`dumps`, with errors that name what cannot be sent."""
Results = Generator[tuple[int, Job], None, None]
"""The number of each job, and a function that returns its result or raises its exception."""

_POLL = 0.2
"""Time between two looks at futures without callbacks [s]."""


def here(jobs: list[Job]) -> Results:
    """Yield the jobs themselves, which run when their result is asked for."""
    yield from enumerate(jobs)


def in_processes(jobs: list[Job], workers: int, pack: Pack) -> Results:
    """Yield the results of jobs as processes of our own finish them.

    The processes end with this call, whatever ends it: an error or an interrupt does not wait for
    runs that have begun, and when the caller is killed they end by themselves. The result of a job
    whose process died is a ``BackendError``.

    Args:
        jobs: What to do.
        workers: Number of processes.
        pack: How to pickle the jobs.
    """
    from concurrent import futures

    before, packed = set(multiprocessing.active_children()), pack(jobs)
    context, waiting = multiprocessing.get_context("spawn"), deque(range(len(jobs)))
    pools, running = list[futures.Executor](), dict[Any, tuple[int, futures.Executor]]()

    share = max(1, simulation_cores() // workers)

    def submit(pool: futures.Executor | None) -> None:
        if pool is None:  # a pool of its own, since a process that dies breaks all jobs of its pool
            pool = futures.ProcessPoolExecutor(1, context, _prepare, (packed, share))
            pools.append(pool)
        number = waiting.popleft()
        with _without_main():
            running[pool.submit(_run, number)] = number, pool

    try:
        for _ in range(workers):
            submit(None)
        while running:
            future = futures.wait(running, return_when=futures.FIRST_COMPLETED).done.pop()
            number, pool = running.pop(future)
            died = isinstance(future.exception(), futures.BrokenExecutor)
            if waiting:
                submit(None if died else pool)
            yield number, _report_death if died else future.result
    finally:
        for process in set(multiprocessing.active_children()) - before if running else ():
            process.terminate()
        for pool in pools:
            pool.shutdown(cancel_futures=True)


def _report_death() -> None:
    raise BackendError(
        "a worker process of compare died unexpectedly, possibly out of memory; use fewer "
        "processes, or processes=1 to see the error"
    )


def on_executor(jobs: list[Job], executor: Any, pack: Pack) -> Results:
    """Yield the results of jobs as an executor of the caller's finishes them.

    Args:
        jobs: What to do; each is sent by itself.
        executor: Has ``submit(function, *args)``, which returns a future, as those of
            ``concurrent.futures``, mpi4py.futures, Dask, submitit and joblib's loky have.
        pack: How to pickle a job.

    Raises:
        ArgumentTypeError: It has no such method.
    """
    if isinstance(executor, type) or not callable(getattr(executor, "submit", None)):
        raise ArgumentTypeError(
            f"executor is {executor!r}; expected an instance with submit(), such as "
            "concurrent.futures.ProcessPoolExecutor() or mpi4py.futures.MPIPoolExecutor()"
        )
    futures = [executor.submit(_run_sent, pack(job)) for job in jobs]
    try:
        yield from _as_done(futures)
    finally:
        for future in futures:
            if not future.done():
                future.cancel()


def dumps(value: Any) -> bytes:
    """Return a pickle that has the code of scripts and notebooks in it."""
    import cloudpickle

    return bytes(cloudpickle.dumps(value))


def _as_done(futures: list[Any]) -> Results:
    done: queue.SimpleQueue[int] = queue.SimpleQueue()
    polled = {k for k, one in enumerate(futures) if not hasattr(one, "add_done_callback")}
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


@contextmanager
def _without_main() -> Iterator[None]:
    """Start processes that do not run the caller's script again, which a notebook has not."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


_JOBS: list[Job] = []


def _prepare(pickled: bytes, cores: int) -> None:
    """Take the jobs and a share of the cores; leave interrupts to the caller, and end with it."""
    os.environ["DECTOOL_CORES"] = str(cores)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = multiprocessing.parent_process()
    if parent is not None:
        threading.Thread(target=_end_with, args=(parent.sentinel,), daemon=True).start()
    _JOBS[:] = pickle.loads(pickled)


def _end_with(sentinel: int) -> None:
    connection.wait([sentinel])
    os._exit(1)


def _run(number: int) -> Any:
    return _JOBS[number]()


def _run_sent(pickled: bytes) -> Any:
    return pickle.loads(pickled)()
