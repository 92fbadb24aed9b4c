"""The directory of a study's runs: their keys, their results, and whether those still hold."""

from __future__ import annotations

import json
import os
import re
import shutil
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, final

import numpy as np

from dectool._io._atomic import REFUSALS, suppress_refusal, write_text, written_whole
from dectool._io._lookup import ABSENT, create_directory, exists, list_names
from dectool._studies._versions import (
    OLD_RUNS,
    TOO_OLD,
    VERSION,
    is_old,
    keep_old_run,
    locate_old_run,
    read_version,
    reuses_old_runs,
)
from dectool._user_code._file_searches import SEPARATOR
from dectool._user_code._files import has_changed, is_deleted_data, is_readable
from dectool._user_code.hashing._fingerprint import Fingerprint, fingerprint, hash_variable
from dectool._user_code.hashing._hashing import move_path
from dectool._utils._grouping import group_by
from dectool._utils._memory import available_bytes, memory_limit
from dectool._utils._origin import get_version
from dectool._utils._system import avoid_device_name, try_lock
from dectool._utils._warnings import advise, warn
from dectool.backends._jobs._manifest import find_used
from dectool.backends._jobs._mpi_runs import watch_runs
from dectool.comparison._run import (
    Run,
    StoredIterates,
    check_stored,
    from_json,
    label,
    peek_x,
    to_json,
)
from dectool.errors import ArgumentError, DataError

if TYPE_CHECKING:
    from dectool._studies._earlier_runs import EarlierRuns
    from dectool._studies._trial import Outcome, Trial

MARKER = ".dectool-runs"
"""Name of the file that marks, and locks, a directory of runs."""

MPI_SIZE = "mpi_size"
"""The entry of an outcome with the ranks of its run on MPI; tasks that load it share the study."""

UNCHECKED = "unchecked"
"""The entry of an outcome that says why "inputs" lacks some of the files that it has read."""

FOREIGN = "foreign"
"""The entry of an outcome with the parts in which the checkpoint that it has resumed differs."""

DOUBT = "other_code"
"""The entry of an outcome that says why it may not be that of its key; it is then not stored."""

_TRAINABLE = "trainable"
"""The entry of an outcome that says which tensors were frozen, which its key leaves out."""

_OPTIMA = "optima"
"""The entry of an outcome with the hash of the assigned optima, which its key leaves out too."""

_HIDDEN = "hidden"
"""The entry of an outcome with the hash of ``Fingerprint.hidden``, which its key leaves out too."""

CACHED = "cached"
"""The entry of an outcome with the hashes of the results that the user's caches had in its run."""

_KEPT = "kept"
"""The entry with the hashes of those that they had before the study."""

_GIVEN = "given"
"""The entry with the names of those among them that no stored run has computed, as JSON."""

_GIVEN_RESULTS = "given_results"
"""The entry of an outcome with ``Trial.given_results``."""

_FORMAT = 2
"""Has x in a file of its own; a result without such a file is saved in format 1."""
_INLINE = 256 << 10
"""Size up to which x is a part of result.json [byte]."""
_MEMORY_FRACTION = 0.25
"""Fraction of the free memory that a study's iterates may take; the program needs the rest."""
_KEY = 16
"""Digits of a key in the name of a directory."""
_EARLIER_KEY = 12
"""The same for versions 0.3 and 0.4."""


def _open_marker(root: Path) -> IO[bytes] | None:
    """Open the file to lock, if possible; a read-only disk still serves the stored runs."""
    try:
        return (root / MARKER).open("a+b")  # NFS needs both modes, for both kinds of lock
    except OSError as error:
        if error.errno not in REFUSALS:
            raise
    try:
        return (root / MARKER).open("rb")
    except OSError:
        return None


@contextmanager
def lock_directory(root: Path, *, is_shared: bool = False) -> Iterator[Path]:
    """Create a directory of runs, and keep out all other studies, or those that do not share."""
    create_directory(root)
    with _open_marker(root) or nullcontext() as marker:
        if marker is not None and not try_lock(marker.fileno(), is_shared=is_shared):
            raise ArgumentError(
                f"another study is running in {root.parent}; wait for it, or use another directory"
            )
        yield root


def find_place(root: Path, trial: Trial, known: dict[int, Fingerprint]) -> Path:
    """Return a run's directory, named by its label and the key of its code and settings.

    Paths in the key are relative to the working directory. ``known`` collects the fingerprints of
    what trials share, by id.
    """
    here = os.getcwd()
    known |= {id(part): Fingerprint(part, here) for part in trial.shared if id(part) not in known}
    key = Fingerprint(trial.job, here, parts=[known[id(part)] for part in trial.shared]).key[:_KEY]
    run_dir = root / f"{_name(trial.run, trial.detail)}-{key}"
    old = locate_old_run(run_dir)
    return old if reuses_old_runs() and exists(old) else run_dir


def _name(run: Run, detail: str) -> str:
    name = re.sub(r"[^A-Za-z0-9.=]+", "-", f"{detail} {label(run)}").strip("-.")[:80]
    return avoid_device_name(name)


def name_run(run: Run, run_dir: Path | None) -> Run:
    """Return a run with the name of its directory, if it has one."""
    return run if run_dir is None else replace(run, directory=_name_directory(run_dir))


def _name_directory(run_dir: Path) -> str:
    """Return the path of a run's directory within that of its study."""
    folder = f"runs/{OLD_RUNS}" if run_dir.parent.name == OLD_RUNS else "runs"
    return f"{folder}/{run_dir.name}"


def start_job(job: Callable[[Path | None], Outcome], run_dir: Path | None) -> Outcome:
    """Return the outcome of a job that writes files, into an empty directory."""
    if run_dir is not None:
        try:
            keep_old_run(run_dir)
            # What an interrupted attempt has left, such as a checkpoint, must not be resumed from.
            shutil.rmtree(run_dir, ignore_errors=True)
            run_dir.mkdir(parents=True)
        except OSError:  # the study goes on, and the save reports a disk that still fails
            run_dir = None
    return run_job(job, run_dir)


def run_job(job: Callable[[Path | None], Outcome], run_dir: Path | None) -> Outcome:
    """Return the outcome of a job, and note whether it used MPI."""
    sizes: list[int] = []
    with watch_runs(lambda settings: sizes.append(settings.size)):
        outcome = job(run_dir)
    return {**outcome, MPI_SIZE: sizes[0]} if sizes else outcome


def hash_optima(code: object) -> str:
    """Return the hash of the optima and optimal values that were assigned to problems in a job."""
    return fingerprint(find_used(code).assigned)[:_KEY]


def describe_unkeyed(trial: Trial, *, searches_job: bool = True) -> Outcome:
    """Return the entries by which a stored outcome is repeated although its key is the same."""
    kept, given = trial.cached
    entries = {_OPTIMA: trial.optima, _KEPT: kept, _GIVEN: json.dumps(given) if given else ""}
    entries[_GIVEN_RESULTS] = trial.given_results
    if searches_job:
        used = find_used(trial.job)
        # The key of a problem covers its layers.
        entries[_TRAINABLE] = "" if trial.group else used.trainable
        if used.hidden:
            # The first part covers the globals of functions, and the second nested objects.
            entries[_HIDDEN] = fingerprint((used.hidden, hash_variable(used.hidden)))[:_KEY]
    return {name: value for name, value in entries.items() if value}


def save(run_dir: Path, outcome: Outcome, origin: str = "") -> Outcome:
    """Store the outcome of a run in its directory, and return it without a large x in memory.

    If that fails, it warns and returns the outcome as it is, so the study keeps it. An outcome that
    its key has not produced is not stored. ``origin`` is the working directory of the key.
    """
    if FOREIGN in outcome:
        return outcome
    outcome = {VERSION: get_version(), **drop_unreadable(outcome)}
    content = {
        "results": 1,  # without it, versions up to 0.11 would overwrite the run
        "origin": origin or os.getcwd(),
        "is_verified": True,  # the process that ran it had the code of its key
    }
    try:
        if not is_old(outcome[VERSION]):  # else it is the old run itself, under its present key
            keep_old_run(run_dir)
        create_directory(run_dir)
        x = _store_iterates(run_dir, outcome.get("x"))
        entry = {"x": {"file": x.path.name, "dtype": x.dtype}} if x else {}
        content |= {"format": _FORMAT if x else 1, "outcome": to_json({**outcome, **entry})}
        write_text(run_dir / "result.json", json.dumps(content))
    except OSError as error:
        warn(f"a run is not stored, so a later study will repeat it: {error}")
        return outcome
    return {**outcome, "x": x} if x else outcome


def drop_unreadable(outcome: Outcome) -> Outcome:
    """Return the outcome of a solve without the inputs that only another host can read."""
    if UNCHECKED not in outcome:
        return outcome
    inputs = {
        path: known for path, known in outcome["inputs"].items() if not known or is_readable(path)
    }
    if hidden := [path for path in outcome["inputs"].keys() - inputs if SEPARATOR not in path]:
        # That host's folders have other names than ours.
        inputs = {path: known for path, known in inputs.items() if SEPARATOR not in path}
        return {**outcome, "inputs": inputs, UNCHECKED: f"this process cannot read {min(hidden)}"}
    return {**outcome, "inputs": inputs}


def _store_iterates(run_dir: Path, x: object) -> StoredIterates | None:
    """Write a large x to a file, whose name changes if a repeated run gives other values."""
    if isinstance(x, StoredIterates):  # its directory may have been renamed
        return replace(x, path=run_dir / x.path.name)
    if not isinstance(x, np.ndarray) or x.nbytes <= _INLINE:
        return None
    path = run_dir / f"x-{zlib.crc32(np.ascontiguousarray(x).data):08x}.npy"
    with written_whole(path) as temporary, temporary.open("wb") as file:
        np.save(file, x, allow_pickle=False)
    return StoredIterates(path, str(x.dtype))


def find_iterates(run_dir: Path) -> Path | None:
    """Return the file of x that the result in a directory names, if any."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        content = json.loads((run_dir / "result.json").read_bytes())
        return run_dir / Path(content["outcome"]["x"]["file"]).name
    return None


def load_iterates(runs: Sequence[Run]) -> list[Run]:
    """Return the runs with all final iterates in memory; if these do not fit, warn instead."""
    stored = {k: x for k, x in enumerate(map(peek_x, runs)) if isinstance(x, StoredIterates)}
    loaded = list(runs)
    if not stored:
        return loaded
    size = 0
    for x in stored.values():
        with suppress(OSError):
            size += x.path.stat().st_size
    if size > _MEMORY_FRACTION * min(available_bytes(), memory_limit()):
        advise(
            f"the final iterates of this study take {size / 1e9:.3g} GB, more than "
            f"{_MEMORY_FRACTION:.0%} of the free memory, so each access to Run.x reads a new copy "
            "from the study's directory. Keep that directory, and assign x = run.x before you "
            "edit x or index it in a loop"
        )
        return loaded
    for k, x in stored.items():
        with suppress(DataError):  # an access to x reports it; the records are still of use
            loaded[k] = replace(runs[k], x=x.load())
    return loaded


@final
class Reader:
    """Loads stored runs; it reads each of their input files, and lists their directory, once."""

    def __init__(self) -> None:
        self.origin = os.getcwd()
        self._changed: dict[tuple[str, str], bool] = {}
        self._names: dict[Path, dict[str, list[str]]] = {}

    def _has_changed(self, path: str, known: str) -> bool:
        if (path, known) not in self._changed:
            self._changed[path, known] = has_changed(path, known)
        return self._changed[path, known]

    def _list_results(self, root: Path, name: str, digits: int = _KEY) -> Iterator[Path]:
        """Yield the results of the runs with a name, whatever their keys of some length."""
        if root not in self._names:
            self._names[root] = group_by(list_names(root), lambda entry: entry.rpartition("-")[0])
        entries = self._names[root].get(name, ())
        runs = [root / entry for entry in entries if len(entry.rpartition("-")[2]) == digits]
        return filter(exists, (run / "result.json" for run in runs))

    def _list_namesakes(self, run_dir: Path) -> Iterator[Path]:
        """Yield the results of other runs with the same label."""
        files = self._list_results(run_dir.parent, run_dir.name.rpartition("-")[0])
        return (file for file in files if file.parent != run_dir)

    def find(self, run_dir: Path, trial: Trial, earlier: EarlierRuns) -> Outcome | str | None:
        """Return a trial's outcome, why it cannot be used, or ``None`` if none is stored.

        A run under the key of an earlier version is moved to ``run_dir``, if it still holds.
        """
        if exists(run_dir / "result.json"):
            return self.load(run_dir, trial)
        if has_namesakes := any(self._list_namesakes(run_dir)):
            key = Fingerprint(trial.job, os.getcwd()).earlier_key[:_KEY]
            old = run_dir.with_name(run_dir.name[:-_KEY] + key)
            if exists(old / "result.json"):
                return _move(old, run_dir, self.load(old, trial))
        # Version 0.3 has no details in its names.
        names = dict.fromkeys([_name(trial.run, trial.detail), _name(trial.run, "")])
        stored = {
            file.parent.name[-_EARLIER_KEY:]: file.parent
            for name in names
            for file in self._list_results(run_dir.parent, name, _EARLIER_KEY)
        }
        if stored and (digits := earlier.match(trial.job, stored)) is not None:
            old = stored[digits]
            outcome = self.load(old, trial)
            outcome = outcome if isinstance(outcome, str) else earlier.update(trial, outcome)
            return _move(old, run_dir, outcome)
        if has_namesakes:
            return "the code, arguments or cluster have changed"
        if stored:
            return "dectool 0.3 or 0.4 had other code, arguments, defaults or another Python"
        return None

    def load(
        self,
        run_dir: Path,
        trial: Trial | None = None,
        *,
        unkeyed: Outcome | None = None,
    ) -> Outcome | str:
        """Return the outcome in a directory, or the reason why it cannot be used.

        ``unkeyed`` stands for the trial of a solve, in a process that lacks the driver's state. An
        error of the file system is raised, since repeating a run replaces it.
        """
        with suppress(*ABSENT, AttributeError, ValueError, KeyError, TypeError):
            content = json.loads((run_dir / "result.json").read_bytes())
            version = read_version(content["outcome"])
            if is_old(version) and not reuses_old_runs():
                return TOO_OLD
            here = self.origin
            origin = content.get("origin", here)
            inputs = content["outcome"].get("inputs", {})
            inputs = {move_path(path, origin, here): known for path, known in inputs.items()}
            for path, expected in inputs.items():
                # Data may be deleted once a run is stored; a script's files are its code too.
                is_gone = "logs" not in content["outcome"] and is_deleted_data(path, inputs)
                if not is_gone and self._has_changed(path, expected):
                    with suppress(ValueError):  # it is on another drive
                        path = os.path.relpath(path)
                    return f"{path} has changed"
            if trial and not content.get("is_verified"):
                for name in find_used(trial.job).changes:
                    return f"workers of dectool 0.5 and earlier ignored your {'.'.join(name)}"
            if unkeyed is not None and not content.get("is_verified"):
                return "only the driver can check a result of dectool 0.5 and earlier"
            if trial:  # a search of the job takes time
                needs_search = any(map(content["outcome"].get, (_TRAINABLE, _HIDDEN)))
                unkeyed = describe_unkeyed(trial, searches_job=needs_search)
            if unkeyed is not None and (reason := _compare_unkeyed(content["outcome"], unkeyed)):
                return reason
            if content["format"] in (1, _FORMAT):
                outcome: Outcome = from_json(content["outcome"])
                if content["format"] == _FORMAT:
                    x = StoredIterates(
                        run_dir / Path(outcome["x"]["file"]).name, outcome["x"]["dtype"]
                    )
                    if not exists(x.path):
                        return "the file of the final iterates is missing"
                    outcome = {**outcome, "x": x}
                check_stored(outcome)
                outcome = {**outcome, VERSION: version}
                return {**outcome, "inputs": inputs} if inputs else outcome
        return "the result is unreadable, or of a newer version"

    def load_namesakes(self, run_dir: Path, trial: Trial) -> Iterator[tuple[Outcome, str]]:
        """Yield the valid outcome and the directory of each run with the same label."""
        for file in sorted(self._list_namesakes(run_dir)):
            if isinstance(stored := self.load(file.parent, trial), Mapping):
                yield stored, _name_directory(file.parent)


def _compare_unkeyed(stored: Outcome, unkeyed: Outcome) -> str:
    """Return why a stored outcome does not fit a result of :func:`describe_unkeyed`, if so."""
    flags = stored.get(_TRAINABLE)
    if flags and flags != unkeyed.get(_TRAINABLE, flags):
        return "other parameters of a model are frozen"
    if _HIDDEN in stored and stored[_HIDDEN] != unkeyed.get(_HIDDEN):
        return "a ufunc, a matrix factorization, a pattern or a similar object has changed"
    optima = unkeyed.get(_OPTIMA, "")
    if stored.get(_OPTIMA, optima) != optima:
        return "another optimum or optimal_value is assigned to the problem"
    if stored.get(_GIVEN_RESULTS) != unkeyed.get(_GIVEN_RESULTS):
        return "a cached function holds other results"
    kept = unkeyed.get(_KEPT, {})
    given = json.loads(stored.get(_GIVEN, "[]"))
    for name, used in stored.get(CACHED, {}).items():
        # The function would compute a missing result again, but not one that the user has given it.
        if kept.get(name, None if name in given else used) != used:
            return f"the cache of {name.rsplit(' ', 2)[0]} has other results"
    return ""


def _move(old: Path, run_dir: Path, outcome: Outcome | str) -> Outcome | str:
    """Store a valid outcome under its present key instead of the old one; return it."""
    if isinstance(outcome, str):
        return outcome
    if exists(run_dir) and not exists(run_dir / "result.json"):
        shutil.rmtree(run_dir, ignore_errors=True)  # what an interrupted run has left
    with suppress_refusal():  # on a read-only disk, it keeps the old key
        try:
            old.rename(run_dir)
        except OSError:
            if not exists(run_dir / "result.json"):  # else another process was faster
                raise
        outcome = save(run_dir, outcome)
    return outcome
