"""The error of a solve that runs out of memory."""

from __future__ import annotations

import gc
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dectool._solve.arguments._device import DeviceError
from dectool._utils._memory import ALWAYS_FITS, memory_limit
from dectool._utils._text import format_size
from dectool.problems import Problem


class OutOfMemoryError(DeviceError, MemoryError):
    """Like a full GPU, it is a fact of the machine, which a study does not store."""


def check_fits(needed: int, what: str) -> None:
    """Raise a ``MemoryError`` before ``needed`` bytes are allocated, if they cannot fit."""
    if needed > ALWAYS_FITS and needed > memory_limit():
        raise MemoryError(f"{what} would take {format_size(needed)}")


@contextmanager
def explain_memory_errors(problem: Any, batch_size: Any) -> Iterator[None]:
    """Replace a ``MemoryError`` of the block by one that names the arguments which take memory."""
    try:
        yield
    except OutOfMemoryError:
        raise
    except MemoryError as error:
        # Otherwise the failed run holds its arrays, and a smaller one fails too.
        traceback.clear_frames(error.__traceback__)
        gc.collect()
        sizes = "this topology and x0"
        fixes = "fewer ranks or variables, or spread the ranks over hosts with backend='mpi'"
        if isinstance(problem, Problem):
            sizes = f"n={problem.size:,} ranks with {problem.dim:,} variables each"
        if batch_size is not None:
            sizes += f" and batch_size={batch_size}"
            fixes = f"a smaller batch_size, {fixes}"
        raise OutOfMemoryError(
            f"a run of {sizes} is out of memory, of which this process has "
            f"{memory_limit() / 1e9:,.1f} GB. Each rank holds its state, and a result of allgather "
            f"has all ranks' values; use {fixes}. {error}".strip()
        ) from error
