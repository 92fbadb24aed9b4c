"""The CPU time of ``dectool run`` against one plain process, and what a second core saves.

python -m benchmarks.script_cores
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks._table import Row, compare, main

EXAMPLE = Path(__file__).parents[1] / "examples" / "train_ddp.py"
REPETITIONS = 3

PLAIN = """
import sys, torch
from sklearn.datasets import load_digits

x, y = load_digits(return_X_y=True)
x, y = torch.tensor(x / 16).float(), torch.tensor(y)
model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
shard = torch.arange(400, len(x))
for _ in range(int(sys.argv[1])):
    batch = shard[torch.randint(len(shard), (32,))]
    torch.nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
    optimizer.step()
    optimizer.zero_grad()
"""
"""The steps of all ranks of the example, on one model and without communication."""

COMPUTE_BOUND = """
import os, torch, torch.distributed as dist

dist.init_process_group("gloo")
layers = [one for _ in range(4) for one in (torch.nn.Linear(256, 256), torch.nn.ReLU())]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters())
x, began = torch.randn(2048, 256), os.times().elapsed  # the clocks of `time` are simulated
for _ in range(50):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
if dist.get_rank() == 0:
    print("loop", os.times().elapsed - began)
"""


class Cost(NamedTuple):
    """The times of a command [s]: CPU time with its children, wall time, and that of its loop."""

    cpu: float
    wall: float
    loop: float


def time_python(arguments: list[object], cores: int) -> Cost:
    """Run Python with one thread per process."""
    env = {**os.environ, "OMP_NUM_THREADS": "1", "DECTOOL_CORES": str(cores)}
    began, before = time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    output = subprocess.check_output([sys.executable, *map(str, arguments)], env=env, text=True)
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    loop = sum(float(line[5:]) for line in output.splitlines() if line.startswith("loop "))
    return Cost(cpu, time.perf_counter() - began, loop)


def time_in_turn(*commands: tuple[list[object], int]) -> list[Cost]:
    """Return the median times of each command, which is given with its number of cores."""
    rounds = [[time_python(*command) for command in commands] for _ in range(REPETITIONS)]
    return [Cost(*map(median, zip(*costs, strict=True))) for costs in zip(*rounds, strict=True)]


def measure(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Return the rows of the table, and its notes."""
    rows, run = [], ["-m", "dectool", "run"]
    for ranks, steps in ((4, 150), (40, 30)):
        report(case := f"CPU time of {ranks} ranks, {steps} steps; one plain process")
        simulated = [*run, EXAMPLE, "-n", ranks, "--", "--steps", steps]
        ours, plain = time_in_turn((simulated, 2), (["-c", PLAIN, ranks * steps], 1))
        rows.append(compare(case, ours.cpu, plain.cpu, ratio_at_most=1.5))
    with tempfile.TemporaryDirectory() as directory:
        report(case := "wall time of 4 compute-bound ranks on two cores; on one")
        (script := Path(directory, "train.py")).write_text(COMPUTE_BOUND)
        command = [*run, script, "-n", 4]
        two, one = time_in_turn((command, 2), (command, 1))
    rows.append(compare(case, two.wall, one.wall, ratio_at_most=0.6))
    rows.append(compare("the same, its training loop only", two.loop, one.loop))
    return rows, [f"Medians of {REPETITIONS} runs of whole commands, imports included."]


if __name__ == "__main__":
    main("Simulated ranks of a script", measure, unit="seconds")
