"""The text of reports on waiting ranks and deadlocks."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from dectool._utils._text import listing
from dectool.communicator import Channel, describe_channel, source_line
from dectool.communicator._wait_report import ANY_RANK, describe_wait_for_any

PACKAGE_DIR = Path(__file__).resolve().parents[1]
_MAX_LINES = 16


class Awaited(Protocol):
    """A message that has not arrived; ``source`` is a rank of the whole run."""

    source: int
    channel: Channel


def waiting(rank: int, missing: Sequence[Awaited], ended: Sequence[int]) -> str:
    """Return a line that names the peers, the operation and the source line that a rank waits at.

    Args:
        rank: The waiting rank.
        missing: Receipts of missing messages; empty if the rank's program has returned.
        ended: The sources of these messages whose programs have returned.
    """
    if not missing:
        return f"rank {rank} has returned and is waiting for the other ranks"
    sources = listing([str(source) for source in sorted({r.source for r in missing})], most=8)
    gone = f" (of these, {listing(list(map(str, ended)), most=8)} returned)" if ended else ""
    wait = f"{describe_channel(missing[0].channel)} for rank {sources}{gone}"
    if missing[0].source == ANY_RANK:
        wait = describe_wait_for_any(missing[0].channel)
    return f"rank {rank} waits in {wait}, at {source_line(sys._getframe(1), PACKAGE_DIR)}"


def deadlock(lines: Sequence[str], size: int) -> str:
    """Return the message of a :class:`~dectool.errors.DeadlockError`.

    Args:
        lines: One line for each rank that reported; a second one gives the cause, if it is known.
        size: Number of ranks.
    """
    # Each entry is a rank's line, optionally followed by a newline and the cause.
    parts = [line.partition("\n") for line in lines]
    shown = [f"  {line}" for line, _, _ in parts[:_MAX_LINES]]
    # Ranks may know the cause only in part; the longest text names the most ranks.
    cause = max((cause for _, _, cause in parts), key=len, default="")
    if len(lines) > _MAX_LINES:
        shown.append(f"  ... and {len(lines) - _MAX_LINES} more")
    waits = sum(" waits in " in line for line in lines)
    return "\n".join(
        [
            f"deadlock: {waits} of {size} ranks are waiting for messages that have not arrived",
            *shown,
            cause
            or "Every receive needs a matching send: the same operation, tag and order on both "
            "ranks. If a rank is just busy computing, pass a larger timeout= to run",
        ]
    )
