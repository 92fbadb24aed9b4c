"""A ResNet-20 on 16 agents: ``solve`` against a loop over replicas with a ``DataLoader`` each.

    python -m benchmarks.simulation.resnet

Both train with BatchNorm and augmentation, and evaluate the averaged model as often. Each run has a
process of its own, and the rounds alternate.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import multiprocessing
import resource
import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader, Dataset, Subset

import dectool
from dectool import algorithms, problems, topology

AGENTS, BATCH, LR = 16, 32, 0.1
TRAIN, TEST = 8192, 1024
RECORDED = 2048
"""Training samples of a record's objective, as in ``problems.Network``."""


class Block(nn.Module):
    """The basic block of He et al. (2016), with a shortcut that has no parameters."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.stride, self.added = outputs // inputs, outputs - inputs
        self.residual = nn.Sequential(
            nn.Conv2d(inputs, outputs, 3, self.stride, 1, bias=False),
            nn.BatchNorm2d(outputs),
            nn.ReLU(),
            nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False),
            nn.BatchNorm2d(outputs),
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        kept = x[:, :, :: self.stride, :: self.stride]
        return torch.relu(self.residual(x) + nn.functional.pad(kept, (0, 0, 0, 0, 0, self.added)))


def resnet20() -> nn.Module:
    widths = [16] * 4 + [32] * 3 + [64] * 3
    return nn.Sequential(
        *(nn.Conv2d(3, 16, 3, 1, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()),
        *itertools.starmap(Block, itertools.pairwise(widths)),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)),
    )


class Augmented(Dataset[Any]):
    """Random images, with random shifts and flips."""

    def __init__(self, count: int, size: int) -> None:
        self.images = torch.randint(256, (count, 3, size, size), dtype=torch.uint8)
        self.targets = torch.randint(10, (count,))

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        down, right, flips = torch.randint(-4, 5, (3,)).tolist()
        image = self.images[index].roll((down, right), (1, 2)) / 255
        return image.flip(2) if flips > 0 else image, self.targets[index]


def train_with_solve(model: nn.Module, train: Any, test: Any, steps: int) -> None:
    problem = problems.Network(model, train, n=AGENTS, test=test)
    options: dict[str, Any] = {"batch_size": BATCH, "sampler": "epochs", "record_every": steps}
    ring = topology.ring(AGENTS)
    dectool.solve(algorithms.ATC(LR), problem, topology=ring, steps=steps, **options)


def train_with_loop(model: nn.Module, train: Any, test: Any, steps: int) -> None:
    W = torch.tensor(topology.ring(AGENTS).to_dense(), dtype=torch.float32)
    replicas = [copy.deepcopy(model) for _ in range(AGENTS)]
    optimizers = [torch.optim.SGD(replica.parameters(), LR) for replica in replicas]
    shards = (Subset(train, range(rank, TRAIN, AGENTS)) for rank in range(AGENTS))
    loaders = [DataLoader(shard, BATCH, shuffle=True) for shard in shards]
    batches = [itertools.chain.from_iterable(itertools.repeat(loader)) for loader in loaders]

    @torch.no_grad()
    def record() -> None:
        states = [replica.state_dict() for replica in replicas]
        model.load_state_dict({k: sum(s[k] for s in states) / AGENTS for k in states[0]})
        model.eval()
        for inputs, labels in DataLoader(Subset(train, range(RECORDED)), 128):
            nn.functional.cross_entropy(model(inputs), labels).item()
        for inputs, labels in zip(test[0].split(128), test[1].split(128), strict=True):
            (model(inputs).argmax(1) == labels).sum().item()

    record()
    for _ in range(steps):
        for replica, optimizer, own in zip(replicas, optimizers, batches, strict=True):
            inputs, labels = next(own)
            optimizer.zero_grad()
            nn.functional.cross_entropy(replica(inputs), labels).backward()
            optimizer.step()
        with torch.no_grad():
            X = W @ torch.stack([parameters_to_vector(one.parameters()) for one in replicas])
            for x, replica in zip(X, replicas, strict=True):
                vector_to_parameters(x, replica.parameters())
    record()


def measure(train: Callable[..., None], steps: int, size: int) -> tuple[float, float]:
    """Return the CPU time of a run [s], and the peak memory that it adds [MiB]."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    test = torch.rand(TEST, 3, size, size), torch.randint(10, (TEST,))
    arguments = resnet20(), Augmented(TRAIN, size), test, steps
    torch.optim.SGD(arguments[0].parameters())  # the first optimizer imports much of PyTorch
    start, before = time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    train(*arguments)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return time.process_time() - start, (peak - before) / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--size", type=int, default=32, help="width and height of the images")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    ratios = []
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        for _ in range(options.rounds):
            ours, loop = (
                pool.apply(measure, (train, options.steps, options.size))
                for train in (train_with_solve, train_with_loop)
            )
            print(f"solve: {ours[0]:.1f} s, {ours[1]:.0f} MiB", end="; ")
            print(f"loop: {loop[0]:.1f} s, {loop[1]:.0f} MiB", flush=True)
            ratios.append((ours[0] / loop[0], ours[1] / loop[1]))
    seconds, memory = map(statistics.median, zip(*ratios, strict=True))
    print(f"solve / loop: CPU time {seconds:.2f} (goal 1.0), peak memory {memory:.2f} (goal 2)")


if __name__ == "__main__":
    main()
