"""FedAvg with some of many clients, as shards of a ``Network``, against a plain loop.

Both train an MLP of 0.8 MB on the same batches, and must end with the same weights. The dataset
has 200,000 samples at every size, and a client passes over its shard until it has taken 10 steps.
Each run has its own process; its time includes the setup, and an evaluation before and after.
The last row is that of ``benchmarks.simulation._cohorts``.
"""

from __future__ import annotations

import copy
import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import dectool
from benchmarks._harness.tables import Row, compare, main
from benchmarks.simulation import _cohorts
from dectool import algorithms, problems
from dectool.communicator import generator

SAMPLES, SAMPLED, ROUNDS, LOCAL_STEPS, BATCH = 200_000, 10, 200, 10, 20


def _train(model: nn.Module, list_batches: Callable[[], Iterable[Any]]) -> None:
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    steps = 0
    while steps < LOCAL_STEPS:
        for inputs, labels in list_batches():
            optimizer.zero_grad()
            torch.autograd.backward(cross_entropy(model(inputs), labels))
            optimizer.step()
            steps += 1


def _sample(clients: int) -> Any:
    """Return the clients of each round."""
    rng = np.random.default_rng(0)
    return np.array([rng.choice(clients, SAMPLED, replace=False) for _ in range(ROUNDS)])


@dataclass(frozen=True)
class _FedAvg(algorithms.TorchAlgorithm):
    sampled: Any

    def train_round(self, comm: Any, local: Any) -> None:
        client = self.sampled[local.round_index, comm.rank]
        _train(local.model, lambda: local.epoch(client))
        local.model.load_state_dict(comm.allreduce(local.model.state_dict()))
        if comm.rank == 0:
            local.memory.setdefault("ends", []).append(time.process_time())


def _solve(model: nn.Module, data: Any, shards: list[Any]) -> tuple[Any, Any]:
    problem = problems.Network(model, data, n=SAMPLED, clients=len(shards), partition=shards)
    history = dectool.solve(
        _FedAvg(_sample(len(shards))), problem, steps=ROUNDS, batch_size=BATCH, record_every=ROUNDS
    )
    return history.x[0], history.state["memory"][0]["ends"]


def _loop(model: nn.Module, data: Any, shards: list[Any]) -> tuple[Any, Any]:
    images, labels = data
    worker = copy.deepcopy(model)
    orders = [generator(0, rank, "local.epoch") for rank in range(SAMPLED)]

    def evaluate() -> None:
        with torch.no_grad():
            for inputs, targets in zip(images.split(4096), labels.split(4096), strict=True):
                cross_entropy(model(inputs), targets)

    evaluate()
    ends = []
    for sampled in _sample(len(shards)):
        total = {name: torch.zeros_like(value) for name, value in model.state_dict().items()}
        for client, rng in zip(sampled, orders, strict=True):

            def list_batches(shard: Any = shards[client], rng: Any = rng) -> Iterable[Any]:
                parts = torch.as_tensor(shard[rng.permutation(len(shard))]).split(BATCH)
                return ((images[part], labels[part]) for part in parts)

            worker.load_state_dict(model.state_dict())
            _train(worker, list_batches)
            for name, value in worker.state_dict().items():
                total[name] += value
        model.load_state_dict({name: value / SAMPLED for name, value in total.items()})
        ends.append(time.process_time())
    evaluate()
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy(), ends


def _run(name: str, clients: int) -> dict[str, Any]:
    """Return the CPU time of a run and of a round [s], its added memory [MiB], and some weights."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model = nn.Sequential(
        nn.Linear(784, 200), nn.Tanh(), nn.Linear(200, 200), nn.Tanh(), nn.Linear(200, 10)
    )
    data = torch.randn(SAMPLES, 784), torch.randint(10, (SAMPLES,))
    shards = np.split(np.random.default_rng(0).permutation(SAMPLES), clients)
    torch.optim.SGD(model.parameters())  # the first optimizer imports much of PyTorch
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    start = time.process_time()
    x, ends = {"solve": _solve, "loop": _loop}[name](model, data, shards)
    return {
        "run": time.process_time() - start,
        "round": float(np.median(np.diff(ends))),
        "memory": (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024,
        "x": x[::100].tolist(),
    }


def _spawn(name: str, clients: int) -> Any:
    command = [
        sys.executable,
        "-m",
        "benchmarks.simulation._sampled_clients",
        "--child",
        name,
        str(clients),
    ]
    return json.loads(subprocess.check_output(command))


def measure(report: Callable[[str], None]) -> list[Row]:
    """Return the rows of both sizes."""
    rows = []
    for clients in (1000, 100_000):
        report(case := f"{SAMPLED} of {clients:,} clients")
        pairs = [[_spawn("solve", clients), _spawn("loop", clients)] for _ in range(2)]
        np.testing.assert_allclose(*(run["x"] for run in pairs[0]), atol=1e-5)
        for key, title, factor, most in (
            ("run", "CPU time", 1, 1.5),
            ("round", "CPU time of 1,000 rounds", 1000, 1.5),
            ("memory", "memory beside the dataset", 1, None),
        ):
            best = np.min([[factor * run[key] for run in pair] for pair in pairs], axis=0)
            rows.append(compare(f"{case}, {title}", *best.tolist(), ratio_at_most=most))
    return [*rows, *_cohorts.measure(report)]


if __name__ == "__main__" and "--child" in sys.argv:
    print(json.dumps(_run(sys.argv[2], int(sys.argv[3]))))
elif __name__ == "__main__":
    main("Sampled clients", lambda report: (measure(report), []), unit="s or MiB")
