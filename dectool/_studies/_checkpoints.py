"""The checkpoint of each run of ``compare``, in the directories ``checkpoint`` and ``resume``."""

from __future__ import annotations

import functools
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, final

from dectool._io._lookup import exists, list_names
from dectool._solve.arguments._checkpoint import KeyedPath
from dectool._studies._earlier_runs import fingerprint_earlier
from dectool._user_code.hashing._fingerprint import Fingerprint, fingerprint
from dectool._user_code.hashing._hashing import Unkeyed
from dectool._utils._system import avoid_device_name
from dectool._utils._text import listing
from dectool.backends._jobs._manifest import find_used
from dectool.comparison import Run
from dectool.errors import DataError
from dectool.history import History
from dectool.problems._samplers import LEGACY

_DIRECTORIES = ("checkpoint", "resume")
_MAY_CHANGE = (
    *_DIRECTORIES, "checkpoint_every", "steps", "check",
    "backend", "device", "timeout", "env", "hosts", "launcher",
)  # fmt: skip
"""The options with which a run continues: its length, and where it runs."""
_OF_RECORDS = ("metrics", "stop", "record_every", "optimum")
"""The options that change what a run records, but none of its iterates."""


def with_files(options: Mapping[str, Any], files: Mapping[str, Path]) -> dict[str, Any]:
    """Return the options with a run's own files in place of the directories of checkpoints."""
    own = {**options, **files}
    own.pop("x0" if "resume" in files else "resume", None)
    resumes_own = "checkpoint" in files and options.get("resume") == options["checkpoint"]
    if resumes_own and "resume" not in files:
        own["resume"] = Unkeyed(files["checkpoint"])  # another process may write it until then
    return own


@final
class CheckpointFinder:
    """Finds the files of the runs of one comparison.

    A file's name has the fingerprint of all that determines its records. The file itself has the
    keys of the parts, so a run also finds it after a change of what is recorded.

    Args:
        derived: The options that follow from the length, and so do not count.

    Attributes:
        reasons: Why runs start anew although they have a checkpoint, each with its count.
    """

    def __init__(self, derived: Collection[str]) -> None:
        self._derived = derived
        self._hashes: dict[int, tuple[Any, str]] = {}
        self._read_header = functools.cache(_read_header)
        self.reasons: Counter[str] = Counter()

    def find_files(self, run: Run, solved: Any, options: Mapping[str, Any]) -> dict[str, Path]:
        """Return a run's file in the directory "checkpoint", and that in "resume" if it exists."""
        if options.keys().isdisjoint(_DIRECTORIES):
            return {}
        words = re.sub(r"[^A-Za-z0-9.=]+", "-", ", ".join([*run.key, f"seed={run.seed}"]))[:80]
        words = avoid_device_name(words)
        names = sorted(options.keys() - {*_MAY_CHANGE, *self._derived})
        deciding = {name: options[name] for name in names}
        file = f"{words}-{fingerprint((run.key, solved, deciding))[:16]}.npz"
        parts = {"name": repr((run.key, run.seed)), "algorithm": solved[0], "problem": solved[1]}
        parts |= {name: value for name, value in deciding.items() if name not in _OF_RECORDS}
        keys = {"run": self._hash(parts), "metrics": self._hash(options.get("metrics", {}))}
        own = {name: options[name] / file for name in _DIRECTORIES if name in options}
        if "resume" in own and not exists(own["resume"]):
            old = self._find_other(options["resume"], words, keys["run"])
            old = old or _find_earlier(run, solved, options, words)
            if old is None:
                self._explain(own.pop("resume").parent, words, keys["run"])
            else:  # under its old name, the file would be there twice
                is_replaced = own.get("checkpoint") == own["resume"]
                own["resume"] = old.rename(own["resume"]) if is_replaced else old
        keyed = {name: KeyedPath(path) for name, path in own.items()}
        for path in keyed.values():
            path.keys = keys
        return {**keyed}

    def _hash(self, parts: Mapping[str, Any]) -> dict[str, str]:
        for part in parts.values():
            if id(part) not in self._hashes:  # keeping the part keeps its id unique
                self._hashes[id(part)] = part, fingerprint(part)[:16]
        return {name: self._hashes[id(part)][1] for name, part in parts.items()}

    def _list_stored(self, folder: Path, words: str) -> list[tuple[int, Path, dict[str, str]]]:
        """Return the step, the path and the keys of each file with these words, latest first."""
        paths = [folder / name for name in list_names(folder, f"{words}-*.npz")]
        paths = [path for path in paths if re.fullmatch("[0-9a-f]+", path.stem[len(words) + 1 :])]
        headers = zip(paths, map(self._read_header, paths), strict=True)
        return sorted(((step, path, keys) for path, (step, keys) in headers), reverse=True)

    def _find_other(self, folder: Path, words: str, keys: dict[str, str]) -> Path | None:
        """Return a checkpoint of the same run that has recorded something else."""
        stored = self._list_stored(folder, words)
        return next((path for _, path, other in stored if other == keys), None)

    def _explain(self, folder: Path, words: str, keys: dict[str, str]) -> None:
        """Note why a run starts anew, if the folder has a checkpoint with its name."""
        found = [other for _, _, other in self._list_stored(folder, words)]
        differences = [
            sorted(name for name in keys | other if keys.get(name) != other.get(name))
            for other in found
            if other.get("name") == keys["name"]
        ]
        if differences:
            self.reasons[f"{listing(min(differences, key=len))} changed"] += 1
        elif {} in found:
            self.reasons["dectool 0.6 or earlier wrote it with other code or options"] += 1


def _read_header(path: Path) -> tuple[int, dict[str, str]]:
    """Return the step of a checkpoint, and the keys of its run if it has them."""
    try:
        history = History._read(path, with_values=False)
    except DataError:
        return -1, {"name": "damaged"}
    return history.step, history.about.get("keys", {}).get("run", {})


def _find_earlier(run: Run, solved: Any, options: Mapping[str, Any], words: str) -> Path | None:
    """Return a checkpoint of the run that version 0.4 or 0.5 has written."""
    if list_names(options["resume"], f"{words}-{'?' * 12}.npz"):
        for key in _list_earlier_keys(run, solved, options):
            old: Path = options["resume"] / f"{words}-{key[:12]}.npz"
            if exists(old) and _fits(old, solved, options):
                return old
    return None


def _list_earlier_keys(run: Run, solved: Any, options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the keys of versions 0.5 and 0.4, which cover only some options."""
    settings = [options.get(name) for name in ("topology", "x0", "batch_size", "seed")]
    settings += [options["among"]] if "among" in options else []
    if options.get("sampler", LEGACY) != LEGACY:  # names from version 0.4 include no sampler
        settings.append(options["sampler"])
    settings += [options["channel"]] if "channel" in options else []
    yield Fingerprint((run.key, solved, settings)).earlier_key
    yield fingerprint_earlier((run.key, solved, settings))


def _fits(file: Path, solved: Any, options: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint under an earlier key agrees with what that key leaves out."""

    def describe(text: str) -> str:
        return re.sub(r" at 0x\w+", "", text)

    with suppress(DataError):  # the run reports it
        history = History.load(file)
        for name in ("network", "compute"):
            if describe(history.about.get(name, "None")) != describe(repr(options[name])):
                return False
    return not find_used(solved).changes
