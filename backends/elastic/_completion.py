"""Whether a run is complete, and which commands it has run.

Invariant: a command counts as done only if a worker has entered with it the generation that has
completed the run. Sites may have different commands, such as for their own paths to the data.

Keys: "finished", with that generation; "G command FINGERPRINT".
"""

from __future__ import annotations

import time
from contextlib import suppress

from dectool.backends.elastic._errors import AlreadyDoneError, RunFinishedError
from dectool.backends.elastic._store import Keys
from dectool.errors import BackendError


def _name_command(generation: int, fingerprint: str) -> str:
    return f"{generation} command {fingerprint}"


def record_command(keys: Keys, generation: int, fingerprint: str) -> None:
    """Record the command of a worker if it has one, in one attempt."""
    if fingerprint:
        with suppress(BackendError):
            keys.setdefault(_name_command(generation, fingerprint), True, 0.0)


def record_completion(keys: Keys, generation: int) -> None:
    """Record that the run is complete, in one attempt; raises like :meth:`Keys.setdefault`."""
    keys.setdefault("finished", {"generation": generation}, 0.0)


def check_incomplete(keys: Keys, fingerprint: str, seconds: float = 0.0) -> None:
    """Raise if the run is complete, or its members record that within some time [s].

    Raises:
        AlreadyDoneError: It is complete, and has run the command with this fingerprint.
        RunFinishedError: It is complete, and has not.
    """
    deadline = time.monotonic() + seconds
    while not (completion := keys.get("finished")):
        if time.monotonic() >= deadline:
            return
        time.sleep(0.05)
    text = f"the run at {keys.location} has already finished"
    if not fingerprint or completion is True:  # 0.4.0 records no generation and no commands
        raise RunFinishedError(f"{text}; join under a new name")
    if keys.get(_name_command(completion["generation"], fingerprint)):
        raise AlreadyDoneError(f"{text} with the same command, so nothing is run or written")
    raise RunFinishedError(f"{text} with another file or other arguments; join under a new name")
