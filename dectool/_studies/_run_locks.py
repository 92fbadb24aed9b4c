"""Lets processes share the solves of one directory: each claims a run, makes it and stores it.

A claim is a lock, and only saves work. The atomic rename of ``result.json`` stores a run, and a
valid result is never deleted, so two processes may safely make the same run.
"""

from __future__ import annotations

import filecmp
import os
import secrets
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import final

from dectool._io._locks import FileLock
from dectool._runtime._launcher_tasks import count_tasks, may_be_task
from dectool._studies._storage import (
    DOUBT,
    FOREIGN,
    MARKER,
    MPI_SIZE,
    Reader,
    describe_unkeyed,
    drop_unreadable,
    find_iterates,
    run_job,
    save,
)
from dectool._studies._trial import Outcome, Trial
from dectool._user_code._files import digest
from dectool._user_code.hashing._hashing import move_path
from dectool.comparison._run import StoredIterates

BUSY = "busy"
"""The only entry of the outcome of a run that another process is making."""

LOADED = "loaded"
"""The entry of an outcome that another process has made."""

POLL_INTERVAL = 0.5
"""Time between two looks at the runs of other processes, at first [s]."""
_LONGEST_POLL = 30.0

_MAX_LOCKS = 128
"""Locks that a job holds at a time, each of which is an open file; macOS allows 256 of those."""

has_other_code = ContextVar("has_other_code", default=False)
"""Whether the current job runs with other variables than its driver has."""

_doubted: set[str] = set()
"""The batches of which this process has made a doubtful run, which may affect its later runs."""


@final
@dataclass(frozen=True)
class Slot:
    """Where one run is stored, in a form that any process can use.

    Attributes:
        place: The directory of the run.
        unkeyed: The result of ``describe_unkeyed`` in the driver.
        reader: The driver's, which knows its working directory.
        batch: A random name for the runs that are planned together.
    """

    place: Path
    unkeyed: Outcome
    reader: Reader
    batch: str

    def load(self) -> Outcome | None:
        """Return the stored outcome, if there is a valid one."""
        with suppress(OSError):  # the save reports a disk that keeps failing
            stored = self.reader.load(self.place, unkeyed=self.unkeyed)
            if not isinstance(stored, str):
                return stored
        return None

    def store(self, outcome: Outcome) -> Outcome:
        """Store an outcome, unless another process was faster; return the one that counts."""
        if DOUBT in outcome:
            _doubted.add(self.batch)
        if self.batch in _doubted or has_other_code.get() or FOREIGN in outcome:
            return outcome
        outdated = find_iterates(self.place)  # first, since a valid result may arrive at any time
        stored = self.load()
        if stored is not None and drop_unreadable(stored).get("inputs") == stored.get("inputs"):
            return stored
        entries = {name: value for name, value in outcome.items() if name != LOADED}
        stored = save(self.place, {**entries, **self.unkeyed}, self.reader.origin)
        if outdated is not None and outdated != find_iterates(self.place):
            with suppress(OSError):
                outdated.unlink()
        return stored


def create_slots(trials: Sequence[Trial], places: Sequence[Path | None]) -> list[Slot | None]:
    """Return the slot of each stored trial; call it before the jobs, which may freeze a model."""
    reader = Reader()
    batch = secrets.token_hex(8)
    return [
        Slot(place, describe_unkeyed(trial), reader, batch) if place else None
        for trial, place in zip(trials, places, strict=True)
    ]


def list_pauses() -> Iterator[float]:
    """Yield the times between looks at other processes [s]: a twentieth of the wait so far."""
    waited = 0.0
    while True:
        yield (pause := min(max(POLL_INTERVAL, waited / 20), _LONGEST_POLL))
        waited += pause


@final
class Claims:
    """The runs that one job is making."""

    def __init__(self) -> None:
        self._locks: dict[Path, FileLock] = {}

    def take(self, slot: Slot, *, only_new: bool = False) -> Outcome | None:
        """Claim a run and return ``None``, or return a ``BUSY`` or ``LOADED`` outcome.

        With ``only_new``, a run is busy even if the process that began it is dead. The first pass
        over a study sets it, and so divides the runs even where locks do not work.
        """
        place = slot.place
        if place in self._locks:
            return None
        stored = slot.load()
        if stored is None and len(self._locks) < _MAX_LOCKS:
            lock = FileLock(place.with_name(f".{place.name}.lock"))
            if not lock.acquire(only_new=only_new):
                return {BUSY: True}
            self._locks[place] = lock
            stored = slot.load()  # its holder may have finished in between
        if stored is None:
            return None
        self.release(slot)
        return {**stored, LOADED: True}

    def release(self, slot: Slot) -> None:
        """Give up the claim of a run, if any."""
        if lock := self._locks.pop(slot.place, None):
            lock.release()

    def abandon(self) -> None:
        """Leave the lock files as a killed process does, so that others try these runs last."""
        while self._locks:
            self._locks.popitem()[1]._close()

    def close(self) -> None:
        """Give up all claims."""
        while self._locks:
            self._locks.popitem()[1].release()


def look_up(slot: Slot) -> Outcome | None:
    """Return what :meth:`Claims.take` would, without keeping the claim."""
    with closing(Claims()) as claims:
        return claims.take(slot)


def run_claimed(job: Callable[[Path | None], Outcome], slot: Slot, is_first_pass: bool) -> Outcome:
    """Make and store a run on the driver's machine, unless another process has or does."""
    with closing(Claims()) as claims:
        other = claims.take(slot, only_new=is_first_pass)
        try:
            return other or slot.store(run_job(job, slot.place))
        except Exception:
            if "SLURM_ARRAY_TASK_ID" in os.environ:  # or each later task would end in this run
                claims.abandon()
            raise


def run_remotely(job: Callable[[Path | None], Outcome], slot: Slot, is_first_pass: bool) -> Outcome:
    """Do the same on an executor; the outcome is complete, since the driver may not see the files.

    After the first pass it waits for another process, since a new job would have to queue again.
    """
    if not os.path.exists(slot.place.parent / MARKER):
        return run_job(job, slot.place)
    with closing(Claims()) as claims:
        # The tasks of a launcher must not decide differently, since the run may need them all.
        is_alone = count_tasks() == 1 or not would_join()
        pauses = list_pauses()
        while is_alone and (other := claims.take(slot)):
            if isinstance(x := other.get("x"), StoredIterates):
                return {**other, "x": x.load()}
            if is_first_pass or BUSY not in other:
                return other
            time.sleep(next(pauses))
        outcome = _compare_inputs(run_job(job, slot.place), slot.reader.origin)
        if not _is_further_task(outcome):
            slot.store(outcome)
        return outcome


def _compare_inputs(outcome: Outcome, origin: str) -> Outcome:
    """Add the files that a worker's relative paths name in the driver's working directory."""
    inputs = dict(outcome.get("inputs", {}))
    for path in list(inputs):
        twin = move_path(path, os.getcwd(), origin)
        if twin not in inputs and os.path.isfile(path) and os.path.isfile(twin):
            if not filecmp.cmp(path, twin):
                doubt = (
                    f"a worker has read {path}, which differs from {twin}, so the runs are not "
                    f"stored. Start the workers in {origin}"
                )
                return {**outcome, DOUBT: doubt}
            inputs[twin] = digest(twin)
    return {**outcome, "inputs": inputs} if inputs else outcome


def would_join(size: int | None = None) -> bool:
    """Return whether an MPI run, of a size if given, would use the tasks of a launcher."""
    if not may_be_task():
        return False
    from dectool.backends.mpi.job import _launch  # Windows cannot import it

    return _launch.would_join(size)


def _is_further_task(outcome: Outcome) -> bool:
    """Return whether this process has made a run as a rank other than 0."""
    if MPI_SIZE not in outcome or not would_join(outcome[MPI_SIZE]):
        return False
    from mpi4py import MPI

    return MPI.COMM_WORLD.rank > 0


def run_share(
    share: Mapping[int, tuple[Trial, Slot | None]], is_first_pass: bool
) -> Generator[tuple[int, Outcome]]:
    """Run trials of one group, and store each at once, so that an interrupt does not lose it."""
    group = next(iter(share.values()))[0].group
    assert group is not None
    jobs = {
        index: partial(trial.job, slot.place if slot else None)
        for index, (trial, slot) in share.items()
    }
    others: dict[int, Outcome] = {}

    def claim(index: int) -> bool:
        slot = share[index][1]
        if slot is not None and (other := claims.take(slot, only_new=is_first_pass)):
            others[index] = other
        return index not in others

    with closing(Claims()) as claims:
        for index, outcome in group.run(jobs, claim):
            if (slot := share[index][1]) is None:
                yield index, outcome
                continue
            stored = slot.store(outcome)
            claims.release(slot)
            yield index, stored
    yield from others.items()
