"""Cost of the BlueFog layer: a neighbor average of 1 MiB, against the communicator's own call."""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median

import torch

import dectool
from benchmarks._table import Row, compare, main
from dectool.communicator import _ambient

CALLS, REPETITIONS = 20, 150


def program(comm: dectool.Communicator) -> list[float]:
    """Return the median time per call through the layer, and directly [s]; they take turns."""
    import dectool.compat.bluefog.torch as bf

    _ambient.script = _ambient.ScriptRank(comm)
    bf.init()
    x = torch.rand(1 << 18)
    seconds: dict[Callable[..., object], list[float]] = {}
    for _ in range(REPETITIONS):
        for call in (bf.neighbor_allreduce, comm.neighbor_allreduce):
            comm.barrier()
            start = time.perf_counter()
            for _ in range(CALLS):
                call(x)
            comm.barrier()
            seconds.setdefault(call, []).append((time.perf_counter() - start) / CALLS)
    return [median(times) for times in seconds.values()]


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure on 2 and 4 processes."""
    rows = []
    for n in (2, 4):
        tell(case := f"bf.neighbor_allreduce, {n} ranks; comm.neighbor_allreduce")
        layer, direct = dectool.run(program, n=n, backend="mpi").values[0]
        rows.append(compare(case, 1e6 * layer, 1e6 * direct, ratio_at_most=1.1))
    return rows, ["float32, on the exponential graph."]


if __name__ == "__main__":
    main("BlueFog layer", measure, unit="µs")
