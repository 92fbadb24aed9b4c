"""Neighbor averages on one machine, against a minimal program in C.

``bare.c`` has no Python, no MPI, no checks, and readers that are never late, so it bounds what can
still be gained. It also shows how much of the memory limit in ``benchmarks.communication.mpi`` (a
copy by all ranks at once, scaled to the bytes that an average must read and write) a machine can
reach: a copy stays in the caches of one core, while exchanged data does not.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, main
from benchmarks.communication.mpi import WARM, calls_of
from dectool import topology

SOURCE = Path(__file__).with_name("bare.c")
RANKS = (2, 4)
WHOLE, RING = (1 << 19, 4), (1 << 17, 4)
SIZES = {1 << 20: WHOLE, 1 << 22: RING, 1 << 24: RING}
"""Chunks by array size [byte], as in ``_slots.h``: size of a chunk, and number in a ring."""

PASSES, BLOCKS = 7, 9
LONGEST = 60.0
"""Time [s] after which the program in C counts as stuck."""


def program(comm: Any, size: int, calls: int) -> float:
    """Return the median time of an average [s]."""
    x = np.full(size // 4, comm.rank, np.float32)
    seconds = []
    for _ in range(BLOCKS):
        value = x
        for _ in range(WARM):
            value = comm.neighbor_allreduce(value)
        comm.barrier()
        start = time.perf_counter()
        for _ in range(calls):
            value = comm.neighbor_allreduce(value)
        comm.barrier()
        seconds.append((time.perf_counter() - start) / calls)
    return median(seconds)


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure all cases, with ours and the C program in turn."""
    compiler = shutil.which("cc")
    if compiler is None:
        return [], ["not measured: there is no C compiler, cc"]
    found: dict[tuple[int, int], list[list[float]]] = {}
    with tempfile.TemporaryDirectory() as folder:
        bare = Path(folder, "bare")
        flags = ["-O3", "-march=native", "-ffp-contract=off"]
        subprocess.run([compiler, *flags, str(SOURCE), "-o", str(bare)], check=True)
        for turn in range(PASSES):
            for n in RANKS:
                with dectool.Cluster(n=n, backend="mpi") as cluster:
                    for size, (chunk, depth) in SIZES.items():
                        tell(f"pass {turn + 1} of {PASSES}: ring of {n}, {size >> 20} MiB")
                        calls = calls_of(size)
                        run = cluster.run(program, topology=topology.ring(n), args=(size, calls))
                        words = [str(word) for word in (bare, n, size, chunk, depth, calls)]
                        told = subprocess.run(
                            words, check=True, capture_output=True, text=True, timeout=LONGEST
                        )
                        seconds = [1e6 * run.values[0], *map(float, told.stdout.split())]
                        found.setdefault((n, size), []).append(seconds)
    rows = []
    for (n, size), passes in found.items():
        case = f"ring of {n}, {size >> 20} MiB"
        ours, in_c, copy = (median(times) for times in zip(*passes, strict=True))
        limit = (3 + min(2, n - 1)) / 2 * copy
        rows += [
            compare(f"{case}; in C", ours, in_c),
            compare(f"{case}, in C; memory", in_c, limit),
        ]
    return rows, [f"medians of {PASSES} passes, in each of which both are measured in turn"]


if __name__ == "__main__":
    main("Neighbor averages, ours and in bare C", measure, unit="microseconds")
