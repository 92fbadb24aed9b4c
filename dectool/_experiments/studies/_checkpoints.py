"""The checkpoint of each run of ``compare``, in the directories ``checkpoint`` and ``resume``."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from dectool._experiments.studies._earlier_runs import fingerprint_earlier
from dectool._io._lookup import exists, list_names
from dectool._utils._system import avoid_device_name
from dectool.backends._jobs._fingerprint import Fingerprint, fingerprint
from dectool.backends._jobs._manifest import find_used
from dectool.comparison import Run
from dectool.errors import DataError
from dectool.history import History
from dectool.metrics import KNOWN
from dectool.problems._samplers import LEGACY

_DIRECTORIES = ("checkpoint", "resume")
_MAY_CHANGE = (
    *_DIRECTORIES, "checkpoint_every", "steps", "check",
    "backend", "device", "timeout", "env", "hosts", "launcher",
)  # fmt: skip
"""The options with which a run continues: its length, and where it runs."""


def with_files(options: Mapping[str, Any], files: Mapping[str, Path]) -> dict[str, Any]:
    """Return the options with a run's own files in place of the directories of checkpoints."""
    own = {**options, **files}
    own.pop("x0" if "resume" in files else "resume", None)
    return own


def find_files(
    run: Run, solved: Any, options: Mapping[str, Any], derived: Collection[str]
) -> dict[str, Path]:
    """Return a run's file in the directory "checkpoint", and that in "resume" if it exists.

    The name has the fingerprint of all that determines the records, so that a changed run starts
    anew. The options in ``derived`` follow from the length, and so do not count.
    """
    if options.keys().isdisjoint(_DIRECTORIES):
        return {}
    words = re.sub(r"[^A-Za-z0-9.=]+", "-", ", ".join([*run.key, f"seed={run.seed}"]))[:80]
    words = avoid_device_name(words)
    deciding = {name: options[name] for name in sorted(options.keys() - {*_MAY_CHANGE, *derived})}
    file = f"{words}-{fingerprint((run.key, solved, deciding))[:16]}.npz"
    own = {name: options[name] / file for name in _DIRECTORIES if name in options}
    if "resume" not in own:
        return own
    if not exists(own["resume"]) and list_names(options["resume"], f"{words}-{'?' * 12}.npz"):
        for key in _list_earlier_keys(run, solved, options):
            old = options["resume"] / f"{words}-{key[:12]}.npz"
            if exists(old) and _fits(old, solved, options):
                # Under its old name, the file would also serve a later call with another metric.
                is_replaced = own.get("checkpoint") == own["resume"]
                own["resume"] = old.rename(own["resume"]) if is_replaced else old
                break
    if not exists(own["resume"]):
        del own["resume"]
    return own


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
        if (history.records.keys() ^ options.get("metrics", {}).keys()) - {*KNOWN}:
            return False
    return not find_used(solved).changes
