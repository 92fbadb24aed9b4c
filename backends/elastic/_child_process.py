"""What a launcher knows of a worker that it has started."""

from __future__ import annotations

import signal
import time
from dataclasses import dataclass, field
from multiprocessing.connection import Connection

from dectool.backends._jobs._failure import Failure
from dectool.backends._jobs._records import StepRecord
from dectool.backends.elastic._child import Ending, RankResult
from dectool.backends.elastic._departure import RemainingRun


@dataclass(eq=False)
class ChildProcess:
    """A worker, as its launcher sees it.

    Attributes:
        ending: How it has ended; ``None`` while it runs, and if it dies without a message.
        outcome: The result or the failure that came with that message.
        records: What it has observed, by step, until the other ranks have too.
        is_observed: Whether observations wait for it.
        is_stopped: Whether it was told that the observer has ended the run.
        kill_at: When it is killed, once it has raised.
        remainder: What it has left behind then, if the others can go on.
    """

    rank: int
    connection: Connection
    records: dict[int, StepRecord]
    is_observed: bool
    is_stopped: bool = False
    handle: int = 0
    ending: Ending | None = None
    outcome: RankResult | Failure | None = None
    began: float = field(default_factory=time.monotonic)
    kill_at: float | None = None
    remainder: RemainingRun | None = None


def describe_exit(code: int) -> str:
    """Return how a process has ended, given its exit code or its negated signal."""
    if code >= 0:
        return f"has exited with status {code}"
    names = {member.value: member.name for member in signal.Signals}
    return f"was killed by {names.get(-code, f'signal {-code}')}"
