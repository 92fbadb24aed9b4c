"""The error of a solve that runs out of memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dectool._experiments.solving.arguments._device import DeviceError
from dectool._utils._memory import memory_limit
from dectool.problems import Problem


class OutOfMemoryError(DeviceError, MemoryError):
    """Like a full GPU, it is a fact of the machine, which a study does not store."""


@contextmanager
def explain_memory_errors(problem: Any, batch_size: Any) -> Iterator[None]:
    """Replace a ``MemoryError`` of the block by one that names the arguments which take memory."""
    try:
        yield
    except MemoryError as error:
        if isinstance(error, OutOfMemoryError) or not isinstance(problem, Problem):
            raise
        sizes = f"n={problem.size:,} ranks with {problem.dim:,} variables each"
        fixes = "fewer ranks or a smaller model, or spread the ranks over hosts with backend='mpi'"
        if batch_size is not None:
            sizes += f" and batch_size={batch_size}"
            fixes = f"a smaller batch_size, {fixes}"
        raise OutOfMemoryError(
            f"a run of {sizes} is out of memory, of which this process has "
            f"{memory_limit() / 1e9:,.1f} GB; use {fixes}. {error}".strip()
        ) from error
