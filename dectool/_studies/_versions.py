"""Which stored runs are too old to be reused, and where their files are kept.

A key does not change with the version, so a run with a result that has since been corrected would
otherwise be returned as it is. See tests/released/README.md.
"""

from __future__ import annotations

import json
import os
import re
import secrets
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from dectool._io._lookup import ABSENT, create_directory, exists
from dectool._utils._warnings import Advice

OLDEST_VALID = "0.14.0"
"""The latest version that has corrected a result; runs of earlier ones are computed again."""

VERSION = "version"
"""The entry of an outcome with the version of dectool that has computed it, from 0.10 on."""

RESUMED = "resumed_version"
"""The entry with the oldest version whose history it has resumed, if that is another one."""

OLD_RUNS = "old"
"""The directory, among those of the runs, with the old runs that have been computed again."""

TOO_OLD = Advice(
    f"runs that were stored before dectool {OLDEST_VALID} are computed again, since results have "
    "been corrected; their files are kept, and DECTOOL_REUSE_OLD_RUNS=1 returns them as they are"
)
"""The reason why an old run is not loaded."""

RESUMES_OLD = Advice(
    f"a run has resumed a history from before dectool {OLDEST_VALID}, whose steps lack the "
    "corrections in the changelog. To repeat it from step 0, delete its checkpoint and stored run"
)


def parse_release(version: str) -> list[int]:
    """Return the numbers of a release; a version in development has its release's corrections."""
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def is_old(version: str) -> bool:
    """Return whether a version lacks a correction; "" stands for one before 0.10."""
    return parse_release(version) < parse_release(OLDEST_VALID)


def read_version(outcome: Mapping[str, Any]) -> str:
    """Return the version that has computed a stored outcome, or "" for one before 0.10."""
    return str(outcome.get(VERSION, ""))


def reuses_old_runs() -> bool:
    """Return whether the user has asked for old runs as they are."""
    return os.environ.get("DECTOOL_REUSE_OLD_RUNS") == "1"


def locate_old_run(place: Path) -> Path:
    """Return where :func:`keep_old_run` puts the directory of a run."""
    return place.parent / OLD_RUNS / place.name


def keep_old_run(place: Path) -> None:
    """Move the directory of a run out of the way of a new one, if an old version has stored it.

    Raises:
        OSError: It cannot be moved, so nothing may be written to it.
    """
    # The run is missing or damaged, or another process has just moved it.
    with suppress(*ABSENT, AttributeError, ValueError, KeyError, TypeError):
        outcome = json.loads((place / "result.json").read_bytes())["outcome"]
        if is_old(read_version(outcome)):
            target = locate_old_run(place)
            create_directory(target.parent)
            if exists(target):
                target = target.with_name(f"{target.name}.{secrets.token_hex(4)}")
            place.rename(target)
