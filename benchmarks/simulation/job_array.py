"""Measures what sharing a study costs per run, with 1,000 and with 10,000 runs of ten steps.

Two processes call the study on one directory. Their CPU time is compared with that of a plain loop
over the experiment, before and after. Arguments replace the numbers of runs.
"""

from __future__ import annotations

import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import dectool
from dectool import algorithms, problems

PROCESSES = 2


def experiment(method: Any, seed: int) -> dectool.History:
    """Make one short run."""
    problem = problems.Quadratic.random(8, 3, seed=seed)
    return dectool.solve(method(0.01), problem, steps=10, progress=False)


def time_loop(count: int = 200) -> float:
    """Return the CPU time of a run without a study [s]."""
    start = time.process_time()
    for seed in range(count):
        experiment(algorithms.DGD, seed)
    return (time.process_time() - start) / count


def time_study(count: int, directory: str) -> float:
    """Return this process's CPU time in a shared study [s]."""
    start = time.process_time()
    options: dict[str, Any] = {"directory": directory, "processes": 1, "progress": False}
    dectool.study(experiment, [algorithms.DGD], seeds=count, **options)
    return time.process_time() - start


def main() -> None:
    """Print the CPU time per run for each size."""
    time_loop(1)
    for count in map(int, sys.argv[1:] or ["1000", "10000"]):
        before = time_loop()
        with tempfile.TemporaryDirectory() as directory, ProcessPoolExecutor(PROCESSES) as pool:
            shared = sum(pool.map(time_study, [count] * PROCESSES, [directory] * PROCESSES)) / count
        loop = (before + time_loop()) / 2
        print(f"{count:,} runs: {1e3 * shared:.1f} ms each, {shared / loop:.2f} times the loop's")


if __name__ == "__main__":
    main()
