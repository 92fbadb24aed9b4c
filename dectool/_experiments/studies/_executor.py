"""Runs the jobs of a study on a ``concurrent.futures`` executor of the caller's."""

from __future__ import annotations

import queue
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from dectool.backends._jobs._workers import Job, Results
from dectool.errors import ArgumentTypeError

_POLL = 0.2
"""Time between two looks at futures without callbacks [s]."""
_OF_THE_JOB = "_dectool_of_the_job"
"""Marks an exception that a job has raised, since an executor may raise the same types."""


def on_executor(jobs: Iterable[Job], executor: Any) -> Results:
    """Yield the results of jobs as an executor of the caller's finishes them.

    A failure of the executor, such as a job that timed out, was cancelled or was killed, comes
    after all other results, so that the caller keeps those.

    Args:
        jobs: What to do; each is sent by itself, so plain pickle must support it.
        executor: Has ``submit(function, *args)``, which returns a future, as those of
            ``concurrent.futures``, mpi4py.futures, Dask, submitit and joblib's loky have.

    Raises:
        ArgumentTypeError: It has no such method.
        Exception: The first one of ``submit``, after the results of the jobs that it has accepted.
    """
    if isinstance(executor, type) or not callable(getattr(executor, "submit", None)):
        raise ArgumentTypeError(
            f"executor is {executor!r}; expected an instance with submit(), such as "
            "concurrent.futures.ProcessPoolExecutor() or mpi4py.futures.MPIPoolExecutor()"
        )
    futures: dict[int, Any] = {}
    refusals: list[Exception] = []
    lost: list[tuple[int, Job]] = []
    try:
        for number, job in enumerate(jobs):
            try:
                futures[number] = executor.submit(_call, job)
            except Exception as error:
                refusals.append(error)
        accepted = len(futures)
        for number in _as_done(futures):
            future = futures.pop(number)  # it holds the result, which may be large
            try:
                # A job of submitit has a result for each of its tasks.
                value = future.results()[0] if hasattr(future, "results") else future.result()
            except Exception as error:
                if vars(error).pop(_OF_THE_JOB, False):
                    yield number, partial(reraise, error)
                else:
                    lost.append((number, partial(reraise, error)))
            else:
                yield number, partial(dict, value)
        yield from lost
        if refusals:
            count = len(refusals)
            refusals[0].add_note(f"the executor refused {count} of {count + accepted} jobs")
            raise refusals[0]
    finally:
        for future in futures.values():
            if not future.done():
                future.cancel()


def reraise(error: Exception) -> None:
    """Raise an exception, as the result of a job."""
    raise error


def _call(job: Job) -> Any:
    try:
        return job()
    except Exception as error:
        vars(error)[_OF_THE_JOB] = True
        raise


def _as_done(futures: Mapping[int, Any]) -> Iterator[int]:
    done: queue.SimpleQueue[int] = queue.SimpleQueue()
    polled = {k for k, future in futures.items() if not hasattr(future, "add_done_callback")}
    for number in sorted(futures.keys() - polled):
        futures[number].add_done_callback(lambda _, number=number: done.put(number))
    for _ in range(len(futures)):
        while polled and done.empty():  # the jobs of submitit have no callbacks
            for number in [number for number in polled if futures[number].done()]:
                polled.remove(number)
                done.put(number)
            time.sleep(_POLL * done.empty())
        yield done.get()
