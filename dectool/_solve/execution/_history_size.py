"""The check, at the start of a run on MPI, that its processes can hold its history at the end."""

from __future__ import annotations

import os
from typing import Any, final

import numpy as np

from dectool._device_arrays._placement import is_device_array, leave_device
from dectool._solve.arguments._memory import OutOfMemoryError
from dectool._solve.records._shard_meter import create_side_communicator
from dectool._utils._memory import ALWAYS_FITS, find_node_limit, find_process_room, resident_bytes
from dectool._utils._text import format_size
from dectool._utils._warnings import advise
from dectool.algorithms._states import is_flat, list_leaves
from dectool.communicator import Communicator

_OF_FIRST = 4 / 3
"""Rank 0 also holds the reports of one field while it stacks them."""


@final
class HistorySize:
    """Compares the states of all ranks with the memory of this rank's process and node.

    Args:
        comm: The rank's communicator.
        on_all_ranks: Whether each rank gets the history, as the tasks of a launcher do.
        is_synchronous: Whether the ranks can add up their sizes between two steps.
    """

    def __init__(self, comm: Communicator, *, on_all_ranks: bool, is_synchronous: bool) -> None:
        self._comm = create_side_communicator(comm, "sizes")
        self._is_synchronous = is_synchronous
        operations: Any = self._comm._operations
        self._tasks = len(operations.engine.shared_buffers.near)
        self._copies = self._tasks if on_all_ranks else 1
        self._gets_history = on_all_ranks or not comm.rank
        self._has_advised = False
        self.is_large = True

    def check(self, own: int, iterate: int) -> None:
        """Check a state of ``own`` bytes, whose x has ``iterate``; collective if synchronous.

        Raises:
            OutOfMemoryError: The history cannot fit.
        """
        comm = self._comm
        least = own + (comm.size - 1) * iterate
        likely = comm.size * own
        if self._is_synchronous:
            clock: Any = comm._clock
            with clock.paused(), clock.uncounted(), leave_device():
                least = likely = int(comm.allreduce(np.array([own], np.int64), "sum")[0])
        self.is_large = likely > ALWAYS_FITS
        if not (self.is_large and self._gets_history):
            return
        # The steps' own arrays are free by the end.
        process = find_process_room() + 2 * own
        node = find_node_limit()
        need = self._copies * _OF_FIRST * likely + self._tasks * resident_bytes(os.getpid())
        if least > process:
            limit = f"the limit of this process (ulimit) leaves {format_size(process)}"
            raise OutOfMemoryError(self._explain(least, need, f"but {limit}"))
        if self._copies * least > node:
            limit = f"the job has {format_size(node)} of memory on this node"
            raise OutOfMemoryError(self._explain(least, need, f"but {limit}"))
        is_close = _OF_FIRST * likely > process or need > min(node, _read_slurm_limit())
        if is_close and not (comm.rank or self._has_advised):
            self._has_advised = True
            advise(self._explain(likely, need, "so the run may be out of memory after its steps"))

    def _explain(self, history: int, need: float, verdict: str) -> str:
        holders = "on rank 0" if self._copies == 1 else f"in each of a node's {self._copies} tasks"
        return (
            f"the history has the states of all {self._comm.size} ranks, which need "
            f"{format_size(history)} of memory {holders}, {verdict}. Pass gather=False to leave "
            f"each state on its rank, or request more memory, as with --mem={-int(-need // 2**30)}G"
        )


def count_bytes(value: Any) -> int:
    """Return the size of the arrays in nested containers [byte]."""
    leaves = [] if is_flat(value) else list_leaves(value)
    arrays = [leaf for leaf in leaves if isinstance(leaf, np.ndarray) or is_device_array(leaf)]
    return sum(array.size * array.dtype.itemsize for array in arrays)


def _read_slurm_limit() -> float:
    """Return the memory that a Slurm job has requested on a node [byte]; it may not be enforced."""
    per_node, per_cpu, cpus = (
        int(text) if (text := os.environ.get(f"SLURM_{name}", "")).isdecimal() else 0
        for name in ("MEM_PER_NODE", "MEM_PER_CPU", "CPUS_ON_NODE")
    )
    return 2**20 * (per_node or per_cpu * cpus) or float("inf")
