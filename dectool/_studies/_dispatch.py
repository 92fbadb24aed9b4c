"""Sends the jobs of a study to other processes, which must run the caller's code."""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, final

from dectool._runtime._simulation_lock import one_thread
from dectool._studies._executor import check_executor, find_folder, on_executor, reraise
from dectool._studies._payloads import Payload, PayloadFiles
from dectool._studies._run_locks import has_other_code
from dectool._studies._storage import DOUBT
from dectool._user_code._mutable_parts import list_state
from dectool._user_code._variables import Changes, Variables
from dectool._user_code.hashing._fingerprint import Variable
from dectool._utils._warnings import warn
from dectool.backends._jobs._changed_variables import add_cached_results
from dectool.backends._jobs._manifest import Manifest, create_manifest, find_used, name_variables
from dectool.backends._jobs._pickling import dumps, pack_code, unpack_code
from dectool.backends._jobs._worker_messages import Job, Part
from dectool.backends._jobs._workers import (
    ResidentWorker,
    Results,
    WorkerPool,
    can_send,
    find_changes,
)
from dectool.errors import ArgumentError

_submitted: dict[str, tuple[int, Sequence[Job]]] = {}
"""The process that has given some jobs to an executor, and the jobs, by their manifest's token."""

_idle: queue.LifoQueue[ResidentWorker] = queue.LifoQueue()
"""The processes that run the jobs for the threads of an executor's worker."""


class _OtherCodeError(Exception):
    """A worker has declined a job; the arguments are the variables that differ there."""


@final
class Dispatcher:
    """Runs one batch of jobs elsewhere.

    Args:
        jobs: Functions that return an outcome.
        parts: What the jobs consist of, by the name of its argument, for error messages.
        sends_caches: Whether the workers get the results of the user's cached functions.
    """

    def __init__(
        self, jobs: Sequence[Job], parts: Mapping[str, Any], *, sends_caches: bool
    ) -> None:
        self._jobs = jobs
        self._parts = parts
        self._sends_caches = sends_caches
        self._manifest = create_manifest(find_used(jobs))
        self._changes: Changes | None = None

    def run_on_workers(self, workers: WorkerPool, count: int) -> Results:
        """Yield the results from ``count`` workers on this machine.

        Workers whose variables differ get the caller's values. If that does not help, the
        remaining jobs run in this process.
        """
        # A script needs a process of its own, so its worker cannot decline.
        run = _run_with_warning if workers.is_single_use else _run_or_decline
        variables = Variables(self._jobs)
        if workers.is_single_use:
            self._changes = workers.find_changes(self._jobs, with_caches=False)
        else:
            # The manifest does not have the state of a logger and the like.
            owners = {location for location, value in variables.values.items() if list_state(value)}
            state = {location for location in variables.values if location[:-1] in owners}
            self._changes = variables.select(
                {*filter(variables.can_send, variables.edited | state)}
            )
        remaining = list(range(len(self._jobs)))
        while remaining:
            self._add_caches(variables)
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
            if differences and not self._add_changes(variables, differences):
                warn(
                    f"{name_variables(differences)} differs from what its file defines, and cannot "
                    "be sent to other processes, so the study runs in this one. After an edit, "
                    "reload the module; or pass processes=1"
                )
                yield from ((number, self._jobs[number]) for number in remaining)
                return

    def _add_changes(self, variables: Variables, roots: Sequence[Variable]) -> bool:
        """Send the values of some variables from now on; return whether any of them is new."""
        assert self._changes is not None
        variables.add(roots)
        sent = self._changes.values.keys()
        declined = [location for location in variables.values if location[:2] in roots]
        new = set(filter(variables.can_send, declined))
        self._changes = variables.select(sent | new)
        return not new <= sent

    def _add_caches(self, variables: Variables) -> None:
        assert self._changes is not None
        if self._sends_caches:
            self._changes = add_cached_results(variables, self._changes)

    def run_on_executor(self, executor: Any, root: Path | None) -> Results:
        """Yield the results from an executor, where a value such as a device may rightly differ.

        ``root`` is the directory of the runs, if any.
        """
        check_executor(executor)
        self._changes = find_changes(self._jobs, with_caches=False)
        self._add_caches(Variables(self._jobs))

        def create_call(number: int, payload: Payload | None = None) -> Job:
            payload = payload or Payload(self._pack([self._jobs[number]]))
            return partial(_run_sent, self._manifest, number, payload)

        files = PayloadFiles(find_folder(executor) or root, self._pack)
        # Dask draws random numbers even if its workers are threads of this process.
        if not type(executor).__module__.startswith("distributed."):
            _submitted[self._manifest.token] = os.getpid(), self._jobs
        try:
            shared = files.write(self._jobs)
            calls = (create_call(number, shared.get(number)) for number in range(len(self._jobs)))
            yield from on_executor(calls, executor, create_call)
        finally:
            _submitted.pop(self._manifest.token, None)
            files.close()

    def _pack(self, value: Any) -> bytes:
        """Return the pickle of some jobs; name the argument that cannot be sent."""
        try:
            return pack_code(value, self._changes)
        except Exception as error:
            names = (name for name, part in self._parts.items() if not can_send(part, dumps))
            raise ArgumentError(
                f"{next(names, 'an argument')} cannot be sent to another process ({error}); create "
                "its unpicklable attributes lazily, or pass processes=1"
            ) from error


# -- in the process of a worker --------------------------------------------------------------------


def _run_or_decline(manifest: Manifest, job: Callable[[], Any]) -> Any:
    if differences := manifest.find_differences():
        raise _OtherCodeError(*differences)
    return job()


def _run_with_warning(manifest: Manifest, job: Callable[[], Any]) -> Any:
    differences = manifest.find_differences()
    if not differences:
        return job()
    warning = (
        f"the workers have another {name_variables(differences)} than this process, so their "
        "results may differ, and are not stored. Give them the same files, and restart them; "
        "compute a value that is meant to differ inside a function"
    )
    with has_other_code.set(True):
        return {**job(), DOUBT: warning}


def _run_sent(manifest: Manifest, number: int, payload: Payload) -> Any:
    """Return the outcome of a job on an executor, or ``None`` if its payload is out of reach."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    caller, jobs = _submitted.get(manifest.token, (0, ()))
    # In a thread of the caller, unpickling would replace the caller's own definitions.
    if jobs and (is_main_thread or caller == os.getpid()):
        with one_thread():
            return jobs[number]()
    if not is_main_thread:
        return _run_in_own_process(partial(_run_sent, manifest, number, payload))
    if (packed := payload.read()) is None:
        return None
    manifest.unload_stale_modules()
    job = unpack_code(packed, "executor")[payload.position]
    del packed
    return _run_with_warning(manifest, job)


def _run_in_own_process(job: Job) -> Any:
    """Run a job where no other thread, such as Dask's heartbeat, uses the global generators."""
    try:
        worker = _idle.get_nowait()
    except queue.Empty:
        worker = ResidentWorker("the study")
    try:
        return worker.call(job)
    finally:
        _idle.put(worker)
