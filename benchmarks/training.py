"""A training step of two processes, against the same step alone, PyTorch's DDP and decent-dp.

Each way to train has its own model, optimizer and gradients in the same two processes of one thread
each. The ways take single steps in turn, in a random order, so that disturbances affect all
alike. A step is forward, backward and optimizer, and lasts until the slower process is through.

decent-dp averages models as :class:`dectool.optim.AWC` does, in hooks of the backward pass. It is
measured if it is installed: ``pip install decent-dp``.

The lines of ``benchmarks.training_hosts`` follow in the same table.
"""

from __future__ import annotations

import itertools
import math
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch
from torch.nn import functional

import dectool
from benchmarks._table import Row, compare, installed, main
from dectool import optim, topology

PROCESSES = 2
ROUNDS, WARM = 96, 2
LONG_ENOUGH = 0.24
"""Least median time of a step alone [s]; a measurement below it is repeated with larger batches."""

TRIALS, MARGIN = 9, 1.03
"""Steps by which a batch size is judged, and the share of the least time that it aims for."""

STRATEGIES = {"ATC": optim.ATC(), "AWC": optim.AWC(), "AllReduce": optim.AllReduce()}
BUDGETS = {"ATC": 1.12, "AWC": 1.12, "AllReduce": 1.18}
"""Longest step, over the same step alone."""

AGAINST_DDP = {"ATC": 1.0, "AWC": 1 / 1.1, "AllReduce": 1.0}


class Transformer(torch.nn.Module):
    """Predicts the next of 1,000 words: five layers, 9.7 million parameters."""

    def __init__(self, words: int = 1000, width: int = 384, layers: int = 5) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(words, width)
        self.layers = torch.nn.ModuleList(
            torch.nn.TransformerEncoderLayer(width, 6, 4 * width, 0.0, batch_first=True)
            for _ in range(layers)
        )
        self.out = torch.nn.Linear(width, words)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        x = self.embedding(text)
        for layer in self.layers:
            x = layer(x)
        scores: torch.Tensor = self.out(x).flatten(0, 1)
        return scores


def perceptron() -> torch.nn.Module:
    """Four layers, 10 million parameters."""
    widths = (784, 2048, 2048, 2048, 10)
    layers: list[torch.nn.Module] = []
    for before, after in itertools.pairwise(widths):
        layers += [torch.nn.Linear(before, after), torch.nn.ReLU()]
    return torch.nn.Sequential(*layers[:-1])


def images(batch: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.randn(batch, 784), torch.randint(10, (batch,))


def text(batch: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.randint(1000, (batch, 16)), torch.randint(1000, (batch * 16,))


MODELS: dict[str, tuple[Callable[[], torch.nn.Module], Callable[[int], Any], int]] = {
    "perceptron": (perceptron, images, 32),
    "transformer": (Transformer, text, 4),
}


def step_with(
    way: Any, comm: Any, make: Callable[[], torch.nn.Module]
) -> Callable[[Any, Any], None]:
    """Return a function that takes a step of a model of its own.

    Args:
        way: A strategy, "DDP", "decent-dp", or ``None`` for a step without communication.
        comm: The communicator.
        make: Makes the model.
    """
    torch.manual_seed(0)
    model = make()
    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    if way == "decent-dp":
        return step_of_decent_dp(model, comm.size)
    if way == "DDP":
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif way is not None:
        optimizer = optim.DistributedOptimizer(optimizer, comm, way, model=model)

    def step(x: Any, y: Any) -> None:
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def step_of_decent_dp(model: torch.nn.Module, processes: int) -> Callable[[Any, Any], None]:
    from decent_dp.ddp import DecentralizedDataParallel

    def optimizer(parameters: list[tuple[str, torch.Tensor]]) -> torch.optim.Optimizer:
        return torch.optim.AdamW([one for _, one in parameters], lr=1e-3, fused=True)

    wrapped = DecentralizedDataParallel(model, optimizer, _local_world_size=processes)

    def step(x: Any, y: Any) -> None:  # its hooks take the optimizer's step
        functional.cross_entropy(wrapped(x), y).backward()

    return step


def program(comm: Any, name: str, store: str) -> tuple[int, dict[str, list[float]]]:
    """Return the batch size, and the times of each way's steps by round [s]."""
    torch.set_num_threads(1)
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{store}", rank=comm.rank, world_size=comm.size
    )
    make, draw, batch = MODELS[name]
    ways = {"alone": None, "DDP": "DDP", **STRATEGIES}
    if installed("decent_dp"):
        ways["decent-dp"] = "decent-dp"
    steps = {name: step_with(way, comm, make) for name, way in ways.items()}

    def seconds(way: str, x: Any, y: Any) -> float:
        comm.barrier()
        start = time.perf_counter()
        steps[way](x, y)
        return float(comm.allreduce(np.array([time.perf_counter() - start]), "max")[0])

    def in_turn(names: list[str], batch: int, rounds: int) -> dict[str, list[float]]:
        (x, y), order = draw(batch), np.random.default_rng(0)
        found: dict[str, list[float]] = {way: [] for way in names}
        for _ in range(WARM + rounds):
            order.shuffle(names)
            for way in names:
                found[way].append(seconds(way, x, y))
        return {way: times[WARM:] for way, times in found.items()}

    for names, rounds, least in (
        (["alone"], TRIALS, MARGIN * LONG_ENOUGH),
        ([*steps], ROUNDS, LONG_ENOUGH),
    ):
        found = in_turn(names, batch, rounds)
        while (alone := median(found["alone"])) < least:
            batch = math.ceil(batch * MARGIN * LONG_ENOUGH / alone)
            found = in_turn(names, batch, rounds)
    torch.distributed.destroy_process_group()
    return batch, found


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure all models."""
    rows = []
    for name in MODELS:
        tell(name)
        with tempfile.TemporaryDirectory() as folder:
            batch, found = dectool.run(
                program,
                n=PROCESSES,
                backend="mpi",
                topology=topology.complete(PROCESSES),
                args=(name, str(Path(folder) / "store")),
                env={"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"},
            ).values[0]
        medians = {way: 1e3 * median(seconds) for way, seconds in found.items()}
        case = f"{name}, batch {batch}: alone"
        rows.append(compare(case, medians["alone"], at_least=1e3 * LONG_ENOUGH))
        for rival in ("alone", "DDP"):
            for way in STRATEGIES:
                most = (BUDGETS if rival == "alone" else AGAINST_DDP)[way]
                case = f"{name}, batch {batch}: {way}; {rival}"
                rows.append(compare(case, medians[way], medians[rival], ratio_at_most=most))
        for way in sorted({"DDP", "decent-dp"} & set(medians)):
            case = f"{name}, batch {batch}: {way}; alone"
            rows.append(compare(case, medians[way], medians["alone"]))
    return rows, [
        "alone: the same step without communication, in both processes at once.",
        "DDP: PyTorch's DistributedDataParallel over gloo.",
        f"Fused AdamW, one thread a process; medians of {ROUNDS} steps of each way, taken in turn.",
    ]


def measure_with_hosts(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure on one node, then between hosts."""
    from benchmarks import training_hosts  # which takes its model from here

    (rows, notes), (more_rows, more_notes) = measure(tell), training_hosts.measure(tell)
    return rows + more_rows, notes + more_notes


if __name__ == "__main__":
    main("A training step of two processes, and of four hosts", measure_with_hosts, unit="ms")
