"""The cost of a rejoin on the elastic backend: time against the run's age, and the donor's memory.

Two workers train with a registered EMA, and one is killed. Around the failure a batch takes 0.1 s
to load, so a worker that loaded the earlier batches again would never return. Needs Linux, and
takes five minutes.
"""

from __future__ import annotations

import copy
import os
import re
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import torch

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import optim

AGES, RUNS, LOAD, ROUND = (100, 100_000), 3, 0.1, 20
PARAMETERS, LAYERS = 100_000_000, 25


class Files(torch.utils.data.Dataset[torch.Tensor]):
    """Samples that are slow to read once ``is_slow`` is set."""

    is_slow = False

    def __len__(self) -> int:
        return 1000

    def __getitem__(self, index: int) -> torch.Tensor:
        time.sleep(LOAD * self.is_slow)
        return torch.full((4,), index / 1000)


def train(comm: dectool.Communicator, age: int) -> None:
    """Kill rank 1 ``RUNS`` times, from step ``age`` on."""
    model, files = torch.nn.Linear(4, 1), Files()
    ema, sgd = copy.deepcopy(model), torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = optim.DistributedOptimizer(sgd, comm, optim.LocalSGD(every=ROUND), model)
    optimizer.register(ema=ema)
    loader = optim.loader(files, comm, batch_size=1)
    batches = (batch for _ in range(age) for batch in loader)
    for step in comm.steps(age + 4 * ROUND * RUNS):
        files.is_slow = step >= age - ROUND
        model(next(batches)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        ema.weight.detach().lerp_(model.weight.detach(), 0.1)
        if (
            comm.rank == 1
            and step >= age
            and (step - age) % (4 * ROUND) == 0
            and not comm.rejoining
        ):
            os.kill(os.getpid(), signal.SIGKILL)


def _take_peak() -> float:
    """Return the peak resident memory since the last call [MB]."""
    found = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    Path("/proc/self/clear_refs").write_text("5")
    assert found is not None
    return int(found[1]) / 1e3


def train_large(comm: dectool.Communicator) -> tuple[float, float]:
    """Return the peak memory in three steps of training, and from then until rank 1 is back."""
    weights = [torch.nn.Parameter(torch.zeros(PARAMETERS // LAYERS)) for _ in range(LAYERS)]
    sgd = torch.optim.SGD(weights, lr=0.01, momentum=0.9)
    optimizer = optim.DistributedOptimizer(sgd, comm, optim.LocalSGD(every=1000))
    training = 0.0
    for step in comm.steps(30):
        if step in (1, 4):
            training = _take_peak()
        if (comm.rank, step, comm.restarts) == (1, 4, 0):
            os.kill(os.getpid(), signal.SIGKILL)
        for weight in weights:
            weight.square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(1.0 if comm.gone else 0.0)
    return training, _take_peak()


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Run each case once; the times are medians of its rejoins."""
    seconds = []
    with tempfile.TemporaryDirectory() as folder, dectool.Elastic(checkpoint_dir=folder) as backend:
        options: dict[str, Any] = {"n": 2, "backend": backend, "missing": "self", "timeout": 600}
        for age in AGES:
            tell(f"{age:,} steps")
            outages = dectool.run(train, args=(age,), **options).faults.outages
            seconds.append(median(one.stop - one.start for one in outages))
        tell("memory")
        training, serving = (result := dectool.run(train_large, **options)).values[0]
    assert result.values[1] is not None, "rank 1 has not rejoined"
    return [
        compare(
            f"rejoin after {AGES[1]:,} steps; after {AGES[0]} [s]",
            *seconds[::-1],
            ratio_at_most=1.2,
        ),
        compare("donor's peak memory; in training [MB]", serving, training, ratio_at_most=1.1),
    ], [f"The memory is that of {PARAMETERS:,} parameters, with SGD and momentum."]


if __name__ == "__main__":
    main("The cost of a rejoin", measure, unit="")
