"""Pickles the jobs for an executor, so that the data that they share are serialized once."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, final

from dectool.backends._jobs._pickling import pickler_class
from dectool.backends._jobs._worker_messages import Job

_LARGE = 256 << 10
"""Size from which a pickle is worth sharing [byte]."""
_JOBS_PER_FILE = 500
"""Limits the time in which a worker unpickles the jobs of others."""
_MAX_OPTIONS = 64
"""Length up to which a dictionary counts as the options of a job, and not as data."""


class Payload(NamedTuple):
    """One job of a pickled list.

    Attributes:
        source: The pickle, or its file.
        position: The index of the job in the list.
        digest: The SHA-256 of a file, so that a worker unpickles only what the driver has written.
    """

    source: bytes | Path
    position: int = 0
    digest: bytes = b""

    def read(self) -> bytes | None:
        """Return the pickle, or ``None`` if this process does not see its file."""
        if isinstance(self.source, bytes):
            return self.source
        with suppress(OSError):
            packed = self.source.read_bytes()
            if hashlib.sha256(packed).digest() == self.digest:
                return packed
        return None


@final
class PayloadFiles:
    """The temporary files of large jobs.

    Args:
        folder: Where the workers are most likely to see them; default: the temporary directory.
        pack: Pickles a list of jobs.
    """

    def __init__(self, folder: Path | None, pack: Callable[[Any], bytes]) -> None:
        self._folder = folder
        self._pack = pack
        self._paths: list[Path] = []

    def write(self, jobs: Sequence[Job]) -> dict[int, Payload]:
        """Return the payloads, by number, of those jobs that share large data with others."""
        payloads: dict[int, Payload] = {}
        for group in _group_by_data(jobs):
            if len(group) == 1 or len(self._pack([jobs[group[0]]])) < _LARGE:
                continue
            for start in range(0, len(group), _JOBS_PER_FILE):
                numbers = group[start : start + _JOBS_PER_FILE]
                packed = self._pack([jobs[number] for number in numbers])
                digest = hashlib.sha256(packed).digest()
                with suppress(OSError):  # each job then carries its data
                    path = self._create_file(packed)
                    payloads |= {n: Payload(path, k, digest) for k, n in enumerate(numbers)}
        return payloads

    def _create_file(self, content: bytes) -> Path:
        if self._folder is not None:
            self._folder.mkdir(parents=True, exist_ok=True)
        descriptor, name = tempfile.mkstemp(".pickle", "dectool-jobs-", self._folder)
        self._paths.append(Path(name))
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
        return Path(name)

    def close(self) -> None:
        """Remove the files."""
        for path in self._paths:
            with suppress(OSError):
                path.unlink()


@final
class _ByteCounter:
    """A file that only counts what is written to it."""

    size = 0

    def write(self, data: Any) -> None:
        self.size += memoryview(data).nbytes


def _group_by_data(jobs: Sequence[Job]) -> list[list[int]]:
    """Group the numbers of jobs by their large arguments, so that none loads another's problem."""
    counter = _ByteCounter()
    pickler = pickler_class()(counter)  # its memo lets shared data count only once
    is_large: dict[int, bool] = {}
    groups: dict[frozenset[int], list[int]] = {}
    for number, job in enumerate(jobs):
        arguments = {id(value): value for value in _list_arguments(job)}
        for key, value in arguments.items():
            if key not in is_large:
                counter.size = 0
                with suppress(Exception):  # packing the job names the argument
                    pickler.dump(value)
                is_large[key] = counter.size >= _LARGE
        large = frozenset(key for key in arguments if is_large[key])
        groups.setdefault(large, []).append(number)
    return list(groups.values())


def _list_arguments(value: Any) -> Iterator[Any]:
    """Yield the functions and the arguments of nested calls."""
    if type(value) is partial:
        parts = [value.func, *value.args, value.keywords]
    elif type(value) is dict and len(value) <= _MAX_OPTIONS:
        parts = list(value.values())
    else:
        yield value
        return
    for part in parts:
        yield from _list_arguments(part)
