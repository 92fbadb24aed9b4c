"""Lines for the log of a batch job."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

_JOB_IDS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID")


def is_batch_job() -> bool:
    """Return whether this process belongs to a job of Slurm, PBS or LSF."""
    return any(name in os.environ for name in _JOB_IDS)


def log_line(text: str) -> None:
    """Write a line to stderr in one piece, since other tasks may share the log."""
    with suppress(OSError, ValueError):  # a signal may have ended the reader of a pipe
        print(f"dectool: {text}\n", end="", file=sys.stderr, flush=True)
