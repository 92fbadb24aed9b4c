"""The loss at which DiLoCo settles in short rounds, by outer settings and number of workers.

The task is that of ``benchmarks.elastic.chaos``, in the simulator and without faults. A mean over
fewer workers is noisier, and the outer step multiplies that noise by up to lr / (1 - momentum).

    python -m benchmarks.training.outer_noise
"""

from __future__ import annotations

from typing import Any

import torch

import dectool
from benchmarks._harness.tables import compare, show
from benchmarks.elastic._sites import EVERY, STRATEGIES, WIDE, Student
from dectool import optim

STEPS = 2430
"""As many as in ten minutes of ``benchmarks.elastic.chaos``."""


def train(comm: dectool.Communicator, strategy: optim.Strategy) -> float:
    """Return the held-out loss at the end."""
    student = Student(0, comm.rank, None, width=WIDE)
    optimizer = optim.DistributedOptimizer(student.sgd, comm, strategy, student.model)
    for step in range(STEPS):
        loss: Any = student.compute_loss(step)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return student.compute_loss(None).item()


def main() -> None:
    torch.set_num_threads(1)
    strategies = {"defaults": optim.DiLoCo(every=EVERY), "those of chaos": STRATEGIES["DiLoCo"]}
    rows = [
        compare(f"{name}, {n} workers", dectool.run(train, n, args=(strategy,)).values[0])
        for name, strategy in strategies.items()
        for n in (5, 4, 3)
    ]
    show(f"held-out loss after {STEPS} steps", rows)


if __name__ == "__main__":
    main()
