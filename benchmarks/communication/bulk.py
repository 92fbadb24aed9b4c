"""The cost of a large mean between hosts, beside Gloo's all-reduce in the same processes.

CPU time is that of a rank's process per GB that it sends; it receives as many. Copies are its peak
resident memory beyond the input, in multiples of the array; they include dectool's result, while
Gloo overwrites the input and does not divide. Links have no limit. Needs root.

    python -m benchmarks.communication.bulk
    python -m benchmarks.communication.bulk --small    # without the arrays of 400 MB
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import Row, compare, main
from benchmarks._harness.training_loops import on_hosts, timed, with_gloo
from benchmarks.elastic._sites import on_sites

BACKENDS: dict[str, dict[str, Any] | None] = {
    "MPI": None,
    "elastic, encrypt=False": {"encrypt": False},
    "elastic, TLS": {"encrypt": True},
}


def read_memory(field: str) -> int:
    return 1024 * int(Path("/proc/self/status").read_text().split(field)[1].split()[0])


def program(comm: Any, sizes: Sequence[int]) -> list[tuple[float, float, float]]:
    """Return for each size [MB] our and Gloo's CPU time [s/GB], and our copies."""
    found = []
    for size in sizes:
        x, theirs = np.ones(size * 250_000, np.float32), torch.zeros(size * 250_000)
        ways = {
            "ours": partial(comm.allreduce, x),
            "Gloo": partial(torch.distributed.all_reduce, theirs),
        }
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = read_memory("VmRSS:")
        times = timed(comm, ways, (), max(3, 400 // size), 1)
        copies = comm.allreduce((read_memory("VmHWM:") - before) / x.nbytes, "max")
        sent = 2 * (comm.size - 1) / comm.size * size / 1e3
        found.append((times["ours"][1] / sent, times["Gloo"][1] / sent, float(copies)))
    return found


def run(n: int, options: dict[str, Any] | None, sizes: Sequence[int]) -> Any:
    if options is None:
        return on_hosts(program, n, 1, None, sizes)
    lab = Lab(n, mtu=9000)
    return on_sites(lab, lambda folder: (with_gloo, f"{folder}/store", program, sizes), **options)


def measure(tell: Callable[[str], None], sizes: Sequence[int]) -> tuple[list[Row], list[str]]:
    """Measure each backend on 2 and 4 hosts."""
    if (reason := why_no_lab()) is not None:
        return [], [f"Nothing was measured: {reason}"]
    rows = []
    for name, options in BACKENDS.items():
        goal = {"at_most": 3.0} if options and options["encrypt"] else {"ratio_at_most": 1.2}
        for n in (2, 4):
            tell(f"{name}, {n} hosts")
            for size, (ours, theirs, copies) in zip(sizes, run(n, options, sizes), strict=True):
                rows.append(compare(f"{name}, {n} x {size} MB: s/GB; Gloo", ours, theirs, **goal))
                rows.append(compare("    copies", copies, at_most=1.5))
    return rows, []


if __name__ == "__main__":
    chosen = (40,) if "--small" in sys.argv else (40, 400)
    sys.argv[:] = [word for word in sys.argv if word != "--small"]
    main("A large mean", partial(measure, sizes=chosen), unit="the unit of each row")
