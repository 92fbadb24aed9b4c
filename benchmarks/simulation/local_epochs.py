"""Local epochs of a CNN as a ``TorchAlgorithm``, against a plain loop over replicas.

Both train with AdamW on unequal shards of random 28 x 28 images, average on a ring, and evaluate
the mean model before and after. Each run has its own process, and its time includes the setup.
That is the part ``cnn``; the modules ``_sampled_clients`` and ``_large_models`` have the others.

    python -m benchmarks.simulation.local_epochs [cnn] [sampled_clients] [large_models]
"""

from __future__ import annotations

import argparse
import copy
import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import dectool
from benchmarks._harness.tables import Row, compare, main
from benchmarks.simulation import _large_models, _sampled_clients
from dectool import algorithms, problems, topology

SAMPLES, BATCH, ROUNDS = 10_000, 32, 4


def _train_epoch(model: nn.Module, optimizer: Any, batches: Iterable[Any]) -> dict[str, Any]:
    for inputs, labels in batches:
        optimizer.zero_grad()
        torch.autograd.backward(cross_entropy(model(inputs), labels))
        optimizer.step()
    return {name: value for name, value in model.state_dict().items() if value.is_floating_point()}


class _DFedAvg(algorithms.TorchAlgorithm):
    def configure_optimizer(self, model: Any) -> Any:
        return torch.optim.AdamW(model.parameters())

    def train_round(self, comm: Any, local: Any) -> None:
        shared = _train_epoch(local.model, local.optimizer, local.epoch())
        local.model.load_state_dict(comm.neighbor_allreduce(shared), strict=False)


def _solve(model: nn.Module, data: Any, shards: list[Any]) -> None:
    problem = problems.Network(model, data, partition=shards)
    ring = topology.ring(len(shards))
    dectool.solve(
        _DFedAvg(), problem, topology=ring, steps=ROUNDS, batch_size=BATCH, record_every=ROUNDS
    )


def _average(states: list[Any]) -> dict[str, Any]:
    return {name: sum(state[name] for state in states) / len(states) for name in states[0]}


def _loop(model: nn.Module, data: Any, shards: list[Any]) -> None:
    images, labels = data
    n = len(shards)
    replicas = [copy.deepcopy(model) for _ in shards]
    optimizers = [torch.optim.AdamW(replica.parameters()) for replica in replicas]

    def evaluate() -> None:
        model.eval().load_state_dict(_average([replica.state_dict() for replica in replicas]))
        with torch.no_grad():
            for inputs, targets in zip(images.split(128), labels.split(128), strict=True):
                cross_entropy(model(inputs), targets)

    evaluate()
    for _ in range(ROUNDS):
        sent = []
        for replica, optimizer, shard in zip(replicas, optimizers, shards, strict=True):
            parts = torch.split(torch.as_tensor(shard)[torch.randperm(len(shard))], BATCH)
            sent.append(_train_epoch(replica, optimizer, ((images[p], labels[p]) for p in parts)))
        mixed = [_average([sent[i - 1], sent[i], sent[(i + 1) % n]]) for i in range(n)]
        for replica in replicas:
            replica.load_state_dict(mixed.pop(0), strict=False)
    evaluate()


def _run(name: str, n: int) -> tuple[float, float]:
    """Return the CPU time of a run [s], and the peak memory of the process [MiB]."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model = nn.Sequential(
        *(nn.Conv2d(1, 16, 5), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 5), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10)),
    )
    data = torch.rand(SAMPLES, 1, 28, 28), torch.randint(10, (SAMPLES,))
    shares = np.cumsum(np.linspace(0.5, 1.5, n)) / n
    shards = np.split(np.arange(SAMPLES), (SAMPLES * shares[:-1]).astype(int))
    start = time.process_time()
    {"solve": _solve, "loop": _loop}[name](model, data, shards)
    return time.process_time() - start, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def _spawn(name: str, n: int) -> Any:
    command = [sys.executable, "-m", "benchmarks.simulation.local_epochs", "--child", name, str(n)]
    return json.loads(subprocess.check_output(command))


def _measure_cnn(report: Callable[[str], None]) -> list[Row]:
    rows = []
    for n in (16, 100):
        report(f"{n} ranks")
        pairs = [[_spawn("solve", n), _spawn("loop", n)] for _ in range(2)]
        seconds, memory = np.min(pairs, axis=0).T.tolist()
        rows.append(compare(f"{n} ranks, CPU time", *seconds, ratio_at_most=1.2))
        rows.append(compare(f"{n} ranks, peak memory", *memory, ratio_at_most=1.5))
    return rows


PARTS = {
    "cnn": _measure_cnn,
    "sampled_clients": _sampled_clients.measure,
    "large_models": _large_models.measure,
}
PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("parts", nargs="*", choices=PARTS, help="default: all")


def _measure(report: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    parts = PARSER.parse_args().parts or PARTS
    return [row for part in parts for row in PARTS[part](report)], []


if __name__ == "__main__" and "--child" in sys.argv:
    print(json.dumps(_run(sys.argv[2], int(sys.argv[3]))))
elif __name__ == "__main__":
    main("Local epochs", _measure, unit="s, MiB, or models per rank", parser=PARSER)
