"""Sends the jobs of a study to other processes, which must run the caller's code."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any, final

from dectool._experiments.studies._executor import on_executor, reraise
from dectool._user_code._modules import prepare_to_send
from dectool._user_code.hashing._fingerprint import Variable
from dectool._utils._warnings import warn
from dectool.backends._jobs._manifest import Manifest, create_manifest, find_used, name_variables
from dectool.backends._jobs._pack import dumps, pack_code, unpack_code
from dectool.backends._jobs._workers import Job, Part, Results, WorkerPool
from dectool.errors import ArgumentError

DOUBT = "other_code"
"""The entry of an outcome that says why it may not be that of its key; it is then not stored."""

_submitted: dict[str, Sequence[Job]] = {}
"""The jobs that this process has given to executors, by the token of their manifest."""

_lock = threading.Lock()
"""Protects ``sys.modules`` in a worker of an executor, which may run jobs in several threads."""


class _OtherCodeError(Exception):
    """A worker has declined a job; the arguments are the variables that differ there."""


@final
class Dispatcher:
    """Runs one batch of jobs elsewhere.

    Args:
        jobs: Functions that return an outcome.
        parts: What the jobs consist of, by the name of its argument, for error messages.
    """

    def __init__(self, jobs: Sequence[Job], parts: Mapping[str, Any]) -> None:
        self._jobs = jobs
        self._parts = parts
        used = find_used(jobs)
        self._manifest = create_manifest(used)
        self._changes = dict(used.changes)

    def run_on_workers(self, workers: WorkerPool, count: int) -> Results:
        """Yield the results from ``count`` workers on this machine.

        Workers whose variables differ get the caller's values. If that does not help, the
        remaining jobs run in this process.
        """
        # A script needs a process of its own, so its worker cannot decline.
        run = _run_with_doubt if workers.is_single_use else _run_or_decline
        remaining = list(range(len(self._jobs)))
        while remaining:
            numbers = list(remaining)
            differences: Sequence[Variable] = ()
            jobs = [partial(run, self._manifest, self._jobs[number]) for number in numbers]
            with closing(workers.run(jobs, count, self._pack)) as results:
                for index, result in results:
                    if isinstance(result, Part):
                        yield numbers[index], result
                        continue
                    answer: Job
                    try:
                        answer = partial(dict, result())
                    except _OtherCodeError as error:
                        differences = error.args
                        continue
                    except Exception as error:
                        answer = partial(reraise, error)
                    remaining.remove(numbers[index])
                    yield numbers[index], answer
            if differences and not self._add_changes(differences):
                warn(
                    f"{name_variables(differences)} differs from what its file defines, and cannot "
                    "be sent to other processes, so the study runs in this one. After an edit, "
                    "reload the module; or pass processes=1"
                )
                yield from ((number, self._jobs[number]) for number in remaining)
                return

    def _add_changes(self, variables: Sequence[Variable]) -> bool:
        """Send the values of some variables from now on; return whether any of them is new."""
        count = len(self._changes)
        for module, name in variables:
            value = prepare_to_send(getattr(sys.modules[module], name), module)
            if _can_send(value):
                self._changes[module, name] = value
        return len(self._changes) > count

    def run_on_executor(self, executor: Any) -> Results:
        """Yield the results from an executor, where a value such as a device may rightly differ."""
        calls = (
            partial(_run_sent, self._manifest, number, self._pack(job))
            for number, job in enumerate(self._jobs)
        )
        _submitted[self._manifest.token] = self._jobs
        try:
            yield from on_executor(calls, executor)
        finally:
            del _submitted[self._manifest.token]

    def _pack(self, value: Any) -> bytes:
        """Return the pickle of some jobs; name the argument that cannot be sent."""
        try:
            return pack_code(value, self._changes)
        except Exception as error:
            names = (name for name, part in self._parts.items() if not _can_send(part))
            raise ArgumentError(
                f"{next(names, 'an argument')} cannot be sent to another process ({error}); create "
                "its unpicklable attributes lazily, or pass processes=1"
            ) from error


def _can_send(value: Any) -> bool:
    try:
        dumps(value)
    except Exception:
        return False
    return True


# -- in the process of a worker --------------------------------------------------------------------


def _run_or_decline(manifest: Manifest, job: Callable[[], Any]) -> Any:
    if differences := manifest.find_differences():
        raise _OtherCodeError(*differences)
    return job()


def _run_with_doubt(manifest: Manifest, job: Callable[[], Any]) -> Any:
    with _lock:
        differences = manifest.find_differences()
    if not differences:
        return job()
    doubt = (
        f"the workers have another {name_variables(differences)} than this process, so their "
        "results may differ, and are not stored. Give them the same files, and restart them; "
        "compute a value that is meant to differ inside a function"
    )
    return {**job(), DOUBT: doubt}


def _run_sent(manifest: Manifest, number: int, packed: bytes) -> Any:
    # In a thread of the caller, unpickling would replace the caller's own definitions.
    if manifest.token in _submitted:
        return _submitted[manifest.token][number]()
    with _lock:
        manifest.unload_stale_modules()
        job = unpack_code(packed, "executor")
    return _run_with_doubt(manifest, job)
