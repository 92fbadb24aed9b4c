"""The time and peak memory of a training step on GPUs under each strategy, against PyTorch's DDP.

Each visible GPU has a rank. With one GPU no message is sent, so the figures show only what a
strategy costs its own host and GPU. The data are random. Every way trains a model of its own, and
they take turns in each round. A ratio is the median over the rounds, of the slowest rank.

    python -m benchmarks.gpu.training [--models LSTM] [--rounds 9] [--json FILE]
"""

from __future__ import annotations

import argparse
import gc
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

import dectool
from benchmarks._harness.tables import Row, compare, main
from benchmarks._harness.training_loops import DDP, Transformer, resnet
from dectool import optim, topology
from dectool._runtime._init import torchrun_variables

STEPS = 4
"""Steps in a turn, which is one round of DiLoCo."""

BASELINES = {"DDP": DDP(25), "DDP with the PowerSGD hook": DDP(25, "PowerSGD")}

STRATEGIES = {
    "AllReduce": (optim.AllReduce(), "DDP", 1.0),
    "AWC": (optim.AWC(), "DDP", 1.0),
    "DiLoCo": (optim.DiLoCo(STEPS), "DDP", 1.0),
    "AllReduce with minmax8": (optim.AllReduce(compressor="minmax8"), "DDP", 1.1),
    "ATC with minmax8": (optim.ATC("minmax8"), "DDP", 1.1),
    "PowerSGD": (optim.PowerSGD(rank=2), "DDP with the PowerSGD hook", 0.5),
}
"""Each strategy, its baseline, and the goal for the ratio of their times."""


class Recipe(NamedTuple):
    """A model, its optimizer and a batch; ``mixed`` selects autocast to bfloat16."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    inputs: torch.Tensor
    labels: torch.Tensor
    mixed: bool


class WordLSTM(nn.Module):
    """The large language model of Zaremba et al. (2014), with 66 million parameters."""

    def __init__(self, words: int = 10_000, width: int = 1500) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, width)
        self.lstm = nn.LSTM(width, width, num_layers=2, batch_first=True)
        self.head = nn.Linear(width, words)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        states, _ = self.lstm(self.embedding(text))
        scores: torch.Tensor = self.head(states).flatten(0, 1)
        return scores


def _resnet() -> Recipe:
    """The stages of ResNet-50, on 64 images at the resolution that its stem passes on."""
    model: Any = resnet(256)
    model.to(memory_format=torch.channels_last)
    images = torch.randn(64, 3, 112, 112).contiguous(memory_format=torch.channels_last)
    sgd = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    return Recipe(model, sgd, images, torch.randint(10, (64,)), mixed=True)


def _transformer() -> Recipe:
    """The width, depth and vocabulary of GPT-2, on 8 sequences of 1,024 tokens."""
    model = Transformer(words=50_304, width=768, layers=12)
    text = torch.randint(50_304, (8, 1024))
    adamw = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    return Recipe(model, adamw, text, text.flatten(), mixed=True)


def _lstm() -> Recipe:
    """The LSTM on 20 sequences of 35 words."""
    model = WordLSTM()
    model.lstm.flatten_parameters()
    text = torch.randint(10_000, (20, 35))
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    return Recipe(model, sgd, text, text.flatten(), mixed=False)


RECIPES = {"ResNet": _resnet, "transformer": _transformer, "LSTM": _lstm}


def build_turn(comm: Any, way: Any, recipe: Recipe) -> Callable[[], None]:
    """Return a function that takes ``STEPS`` steps under a strategy or a :class:`DDP`."""
    model, optimizer, inputs, labels, mixed = recipe
    if isinstance(way, DDP):
        model = way.wrap(model)
    else:
        optimizer = optim.DistributedOptimizer(optimizer, comm, way, model, sync="backward")

    def take_turn() -> None:
        for _ in range(STEPS):
            with torch.autocast(inputs.device.type, torch.bfloat16, enabled=mixed):
                loss = nn.functional.cross_entropy(model(inputs), labels)
            torch.autograd.backward(loss)
            optimizer.step()
            optimizer.zero_grad()

    return take_turn


def time_turn(comm: Any, take_turn: Callable[[], None]) -> float:
    """Return the time of a step on the slowest rank [ms]."""
    torch.cuda.synchronize()
    comm.barrier()
    start = time.perf_counter()
    take_turn()
    torch.cuda.synchronize()
    return float(1e3 * comm.allreduce(time.perf_counter() - start, "max") / STEPS)


def compare_ways(comm: Any, name: str, rounds: int) -> list[Row]:
    """Return the rows of one model."""
    ways = BASELINES | {way: strategy for way, (strategy, _, _) in STRATEGIES.items()}
    turns = {}
    peaks = {}
    for way, wrapper in ways.items():
        gc.collect()
        others = torch.cuda.memory_allocated()
        torch.manual_seed(comm.rank)
        with torch.device("cuda"):
            recipe = RECIPES[name]()
        turns[way] = build_turn(comm, wrapper, recipe)
        # In this turn, DDP rebuilds its buckets, and the PowerSGD hook starts to compress.
        turns[way]()
        torch.cuda.reset_peak_memory_stats()
        turns[way]()
        peaks[way] = (torch.cuda.max_memory_allocated() - others) / 2**20
    times = np.array([[time_turn(comm, turn) for turn in turns.values()] for _ in range(rounds)])
    milliseconds = dict(zip(ways, times.T, strict=True))
    rows = []
    for way, (_, baseline, goal) in STRATEGIES.items():
        case = f"{name}, {way}; {baseline}"
        theirs = float(np.median(milliseconds[baseline]))
        ratio = float(np.median(milliseconds[way] / milliseconds[baseline]))
        rows.append(compare(f"{case}, ms", ratio * theirs, theirs, ratio_at_most=goal))
        rows.append(compare(f"{case}, MiB", peaks[way], peaks[baseline]))
    return rows


def _program(comm: Any, names: Sequence[str], rounds: int) -> list[Row]:
    os.environ.update(torchrun_variables(comm, reachable=True))
    torch.distributed.init_process_group("nccl")
    rows = [row for name in names for row in compare_ways(comm, name, rounds)]
    torch.distributed.destroy_process_group()
    return rows


def measure(
    options: argparse.Namespace, report: Callable[[str], None]
) -> tuple[list[Row], list[str]]:
    """Measure on all visible GPUs."""
    if not torch.cuda.is_available():
        raise SystemExit("not measured: this needs a GPU, and PyTorch with CUDA")
    n = torch.cuda.device_count()
    report(f"training on {n} GPUs")
    args = options.models, options.rounds
    result = dectool.run(_program, backend="mpi", topology=topology.ring(n), args=args)
    versions = f"dectool {dectool.__version__}, torch {torch.__version__}"
    return result.values[0], [f"{n} x {torch.cuda.get_device_name()}; {versions}"]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--models", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--rounds", type=int, default=9)
    run = partial(measure, parser.parse_known_args()[0])
    main("Training on GPUs", run, unit="the units of each line", with_notes=True, parser=parser)
