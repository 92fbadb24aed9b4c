"""Peak memory and CPU time of simulated ranks whose models are large next to their data.

Memory is what a run adds to the peak of its process, in models per rank. The runs record every
round, and so do the loops. ``python benchmarks/simulation/_large_models.py RUN RANKS WIDTH ROUNDS``
makes one.
"""

from __future__ import annotations

import copy
import json
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import dectool
from dectool import algorithms, problems, topology

if TYPE_CHECKING:
    from benchmarks._harness.tables import Row

BATCH = 32
SAMPLED = 10
"""Clients that train in a round of federated averaging."""


def _train(model: nn.Module, optimizer: Any, batches: Any) -> None:
    for inputs, labels in batches:
        optimizer.zero_grad()
        torch.autograd.backward(cross_entropy(model(inputs), labels))
        optimizer.step()


class _Gossip(algorithms.TorchAlgorithm):
    def configure_optimizer(self, model: Any) -> Any:
        return torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)

    def train_round(self, comm: Any, local: Any) -> None:
        _train(local.model, local.optimizer, local.epoch())
        local.model.load_state_dict(comm.neighbor_allreduce(local.model.state_dict()))


def _sample_clients(n: int, rng: np.random.Generator) -> list[int]:
    clients: list[int] = (1 + rng.choice(n - 1, SAMPLED, replace=False)).tolist()
    return clients


class _FedAvg(algorithms.TorchAlgorithm):
    measured_rank = 0

    def train_round(self, comm: Any, local: Any) -> None:
        clients = _sample_clients(comm.size, comm.rng("clients", shared=True))
        if comm.rank == 0:
            x = parameters_to_vector(local.model.parameters()).detach()
            for client in clients:
                comm.send(x, client)
            total = sum(comm.recv(client) for client in clients)
            vector_to_parameters(total / SAMPLED, local.model.parameters())
        elif comm.rank in clients:
            vector_to_parameters(comm.recv(0), local.model.parameters())
            _train(local.model, torch.optim.SGD(local.model.parameters(), 0.01), local.epoch())
            comm.send(parameters_to_vector(local.model.parameters()).detach(), 0)


def _evaluate(model: nn.Module, x: torch.Tensor, data: Any) -> None:
    vector_to_parameters(x, model.parameters())
    with torch.no_grad():
        cross_entropy(model(data[0]), data[1])


def _loop_gossip(model: nn.Module, data: Any, n: int, rounds: int) -> None:
    replicas = [copy.deepcopy(model) for _ in range(n)]
    optimizers = [_Gossip().configure_optimizer(replica) for replica in replicas]
    shards = [*zip(data[0].chunk(n), data[1].chunk(n), strict=True)]
    _evaluate(model, parameters_to_vector(model.parameters()).detach(), data)
    for _ in range(rounds):
        for replica, optimizer, shard in zip(replicas, optimizers, shards, strict=True):
            _train(replica, optimizer, [shard])
        sent = [parameters_to_vector(replica.parameters()).detach() for replica in replicas]
        for i, replica in enumerate(replicas):
            mixed = (sent[i - 1] + sent[i] + sent[(i + 1) % n]) / 3
            vector_to_parameters(mixed, replica.parameters())
        _evaluate(model, sum(sent[1:], sent[0]) / n, data)


def _loop_fedavg(model: nn.Module, data: Any, n: int, rounds: int) -> None:
    shards = [*zip(data[0].chunk(n), data[1].chunk(n), strict=True)]
    x = parameters_to_vector(model.parameters()).detach()
    _evaluate(model, x, data)
    rng = np.random.default_rng(0)
    for _ in range(rounds):
        total = torch.zeros_like(x)
        for client in _sample_clients(n, rng):
            vector_to_parameters(x.clone(), model.parameters())
            _train(model, torch.optim.SGD(model.parameters(), 0.01), [shards[client]])
            total += parameters_to_vector(model.parameters()).detach()
        x = total / SAMPLED
        _evaluate(model, x, data)


_ALGORITHMS = {"gossip": _Gossip(), "fedavg": _FedAvg(), "dgd": algorithms.DGD(0.01)}
_LOOPS = {"gossip-loop": _loop_gossip, "fedavg-loop": _loop_fedavg}


def _run(name: str, n: int, width: int, rounds: int) -> tuple[float, float, int]:
    """Return the CPU time of a run [s], the peak memory of the process, and a model's [byte]."""
    model = nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10))
    data = torch.rand(n * BATCH, width), torch.randint(10, (n * BATCH,))
    start = time.process_time()
    if name in _LOOPS:
        _LOOPS[name](model, data, n, rounds)
    else:
        problem = problems.Network(model, data, n=n)
        options = {"topology": topology.ring(n), "steps": rounds, "batch_size": BATCH}
        dectool.solve(_ALGORITHMS[name], problem, **options)  # type: ignore[arg-type]
    peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return time.process_time() - start, peak, sum(4 * p.numel() for p in model.parameters())


def _spawn(*arguments: Any) -> dict[str, float]:
    output = subprocess.check_output([sys.executable, __file__, *map(str, arguments)])
    result: dict[str, float] = json.loads(output)
    return result


def measure(report: Callable[[str], None]) -> list[Row]:
    """Return the rows of this part of the benchmark."""
    from benchmarks._harness.tables import compare

    rows = []
    cases = [("gossip", 16, 8), ("fedavg", 100, 5), ("dgd", 16, 7)]
    for name, n, most in cases:
        for rounds in (3, 50):
            report(case := f"{name}, {n} ranks of 4 MB, {rounds} rounds, models per rank")
            rows.append(compare(case, _spawn(name, n, 1000, rounds)["models"], at_most=most))
    report(case := "gossip, 100 ranks of 11 MB, 3 rounds, peak of the process [MiB]")
    rows.append(compare(case, _spawn("gossip", 100, 1660, 3)["peak"] / 2**20))
    for name, n, width, most in [("gossip", 16, 1000, 1.2), ("fedavg", 1000, 80, None)]:
        report(case := f"{name}, {n} ranks of width {width}, 20 rounds, CPU time")
        pairs = [
            [_spawn(run, n, width, 20)["seconds"] for run in (name, f"{name}-loop")]
            for _ in range(2)
        ]
        rows.append(compare(case, *np.min(pairs, axis=0).tolist(), ratio_at_most=most))
    return rows


def _print_run(name: str, n: int, width: int, rounds: int) -> None:
    torch.manual_seed(0)
    torch.set_num_threads(1)
    _, before, _ = _run(name, SAMPLED + 1, 4, 2)  # imports and starts everything
    seconds, peak, size = _run(name, n, width, rounds)
    print(json.dumps({"seconds": seconds, "peak": peak, "models": (peak - before) / size / n}))


if __name__ == "__main__":
    _print_run(sys.argv[1], *map(int, sys.argv[2:]))
