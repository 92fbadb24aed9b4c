"""Runs the jobs of a study on a ``concurrent.futures`` executor of the caller's."""

from __future__ import annotations

import itertools
import queue
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, final

from dectool._runtime._simulation_lock import other_threads
from dectool.backends._jobs._worker_messages import Job
from dectool.backends._jobs._workers import Results
from dectool.errors import ArgumentTypeError

_POLL = 0.2
"""Shortest time between two looks at futures without callbacks [s]."""
_POLLS_PER_SECOND = 200
"""Limits the load on a cluster's file system, where submitit looks for each result."""
_ARRAY_SIZE = 1000
"""Jobs in one job array; Slurm's default MaxArraySize is 1001."""


class _Raised(NamedTuple):
    """A job's exception, which is returned, since submitit keeps only the text of a raised one."""

    error: Exception
    trace: str


class WorkerTraceback(Exception):  # noqa: N818
    """Shows where an exception was raised in a worker."""


def check_executor(executor: Any) -> None:
    """Raise an ``ArgumentTypeError`` unless an executor has ``submit(function, *args)``."""
    if isinstance(executor, type) or not callable(getattr(executor, "submit", None)):
        raise ArgumentTypeError(
            f"executor is {executor!r}; expected an instance with submit(), such as "
            "concurrent.futures.ProcessPoolExecutor() or mpi4py.futures.MPIPoolExecutor()"
        )


def find_folder(executor: Any) -> Path | None:
    """Return the folder that submitit shares with its jobs; ``None`` for another executor."""
    folder = getattr(executor, "folder", None)
    if not isinstance(folder, Path):
        return None
    # A part such as %j differs for each job.
    return Path(*itertools.takewhile(lambda part: "%" not in part, folder.absolute().parts))


def on_executor(jobs: Iterable[Job], executor: Any, resend: Callable[[int], Job]) -> Results:
    """Yield the results of jobs as an executor of the caller's finishes them.

    A failure of the executor, such as a job that timed out, was cancelled or was killed, comes
    after all other results, so that the caller keeps those.

    Args:
        jobs: What to do; each is sent by itself, so plain pickle must support it.
        executor: Its ``submit`` returns a future, as in ``concurrent.futures``, mpi4py.futures,
            Dask, submitit and joblib's loky.
        resend: Takes the number of a job that has returned ``None``, and returns its replacement.

    Raises:
        Exception: The first one of ``submit``, after the results of the jobs that it has accepted.
    """
    futures = _Futures(executor)
    lost: list[tuple[int, Job]] = []
    try:
        for number, future in futures.run(jobs):
            try:
                # A job of submitit has a result for each of its tasks.
                values = future.results() if hasattr(future, "results") else [future.result()]
            except Exception as error:
                lost.append((number, partial(reraise, error)))
                continue
            value = next((value for value in values if isinstance(value, _Raised)), values[0])
            if value is None:
                futures.submit(number, resend(number))
            else:
                yield number, partial(_unwrap, value)
        yield from lost
        if refusals := futures.refusals:
            total = len(refusals) + futures.accepted
            refusals[0].add_note(f"the executor refused {len(refusals)} of {total} jobs")
            raise refusals[0]
    finally:
        futures.cancel()


def reraise(error: Exception) -> None:
    """Raise an exception, as the result of a job."""
    raise error


def _call(job: Job) -> Any:
    try:
        return job()
    except Exception as error:
        return _Raised(error, traceback.format_exc())


def _unwrap(value: Any) -> Any:
    if not isinstance(value, _Raised):
        return value
    if value.error.__traceback__ is None:  # pickle has dropped it
        raise value.error from WorkerTraceback(f"\n{value.trace}")
    raise value.error


@final
class _Futures:
    """The jobs that an executor has accepted, until their results are taken."""

    def __init__(self, executor: Any) -> None:
        self._executor = executor
        self._futures: dict[int, Any] = {}
        self._polled: set[int] = set()  # the jobs of submitit have no callbacks
        self._done: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._next_poll = 0.0
        self.refusals: list[Exception] = []
        self.accepted = 0

    def run(self, jobs: Iterable[Job]) -> Iterator[tuple[int, Any]]:
        """Submit jobs, and yield the number and the future of each as it ends."""
        for number, job in self._submit_arrays(enumerate(jobs)):
            self.submit(number, job)
            while not self._done.empty():  # an exception spares the remaining submissions
                yield self._pop_done()
        while self._futures:
            yield self._pop_done()

    def _submit_arrays(self, waiting: Iterator[tuple[int, Job]]) -> Iterator[tuple[int, Job]]:
        """Submit numbered jobs as job arrays, if the executor has those; return the rest."""
        size = _ARRAY_SIZE if hasattr(type(self._executor), "map_array") else 1
        while size > 1 and (array := dict(itertools.islice(waiting, size))):
            try:
                futures = self._executor.map_array(_call, list(array.values()))
            except Exception:  # the site may allow only smaller arrays, or fewer queued jobs
                size = len(array) // 2
                waiting = itertools.chain(array.items(), waiting)
                continue
            for number, future in zip(array, futures, strict=True):
                self._add(number, future)
        return waiting

    def submit(self, number: int, job: Job) -> None:
        """Submit one job, or note why the executor refuses it."""
        try:
            future = self._executor.submit(_call, job)
        except Exception as error:
            self.refusals.append(error)
        else:
            self._add(number, future)

    def _add(self, number: int, future: Any) -> None:
        self._futures[number] = future
        self.accepted += 1
        if hasattr(future, "add_done_callback"):
            future.add_done_callback(lambda _: self._done.put(number))
        else:
            self._polled.add(number)

    def _pop_done(self) -> tuple[int, Any]:
        """Wait for a job to end, and return its number and its future."""
        while self._polled and self._done.empty():
            with other_threads():
                time.sleep(max(0.0, self._next_poll - time.monotonic()))
            for number in [number for number in self._polled if self._futures[number].done()]:
                self._polled.remove(number)
                self._done.put(number)
            self._next_poll = time.monotonic() + max(_POLL, len(self._polled) / _POLLS_PER_SECOND)
        with other_threads():
            number = self._done.get()
        return number, self._futures.pop(number)

    def cancel(self) -> None:
        """Cancel the jobs that have not ended."""
        for future in self._futures.values():
            if not future.done():
                future.cancel()
