"""FedAvg as an ``Algorithm``, whose cohort is one call of the model, against a PyTorch loop.

Both train an MLP of 0.8 MB on the same batches with one thread, and must end with the same weights.
The figure is the CPU time of a run without evaluations, after a first one has traced the pass.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import algorithms, problems

CLIENTS, COHORT, EACH, LOCAL_STEPS, BATCH, ROUNDS, LR = 1000, 50, 50, 5, 10, 12, 0.01


class _FedAvg(algorithms.Algorithm):
    """Its state has the positions of all samples so far, for the loop."""

    def init(self, comm: Any, x: Any, grad: Any) -> Any:
        return algorithms.State(x=x, drawn=np.zeros(0, int))

    def step(self, comm: Any, s: Any, grad: Any) -> Any:
        client = comm.rng("clients", shared=True).choice(CLIENTS, COHORT, replace=False)[comm.rank]
        x = s.x
        drawn = [s.drawn]
        for _ in range(LOCAL_STEPS):
            batch = grad.sample(client=client)
            x = x - LR * grad(x, batch)
            drawn.append(batch.indices)
        return s.replace(x=comm.allreduce(x), drawn=np.concatenate(drawn))


def _solve(problem: problems.Network, rounds: int) -> tuple[float, dectool.History]:
    """Return the CPU time [s] and the history of a run whose records evaluate nothing."""
    start = time.process_time()
    history = dectool.solve(
        _FedAvg(),
        problem,
        steps=rounds,
        batch_size=BATCH,
        record_every=rounds,
        metrics=dict.fromkeys(("objective", "accuracy"), lambda X: 0.0),
    )
    return time.process_time() - start, history


def _loop(model: nn.Module, data: Any, batches: Any) -> tuple[float, Any]:
    """Return the CPU time [s] and the weights, given batches (rounds, cohort, steps, size)."""
    images, labels = data
    server = copy.deepcopy(model)
    worker = copy.deepcopy(model)
    optimizer = torch.optim.SGD(worker.parameters(), LR)
    start = time.process_time()
    for of_round in batches:
        total = {name: torch.zeros_like(value) for name, value in server.state_dict().items()}
        for of_client in of_round:
            worker.load_state_dict(server.state_dict())
            for batch in of_client:
                optimizer.zero_grad()
                torch.autograd.backward(cross_entropy(worker(images[batch]), labels[batch]))
                optimizer.step()
            for name, value in worker.state_dict().items():
                total[name] += value
        server.load_state_dict({name: value / COHORT for name, value in total.items()})
    seconds = time.process_time() - start
    return seconds, nn.utils.parameters_to_vector(server.parameters()).detach().numpy()


def measure(report: Callable[[str], None]) -> list[Row]:
    """Return the row."""
    report(case := f"{COHORT} of {CLIENTS:,} clients as an Algorithm")
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model = nn.Sequential(
        nn.Linear(784, 200), nn.Tanh(), nn.Linear(200, 200), nn.Tanh(), nn.Linear(200, 10)
    )
    data = torch.randn(CLIENTS * EACH, 784), torch.randint(10, (CLIENTS * EACH,))
    test = data[0][:BATCH], data[1][:BATCH]
    problem = problems.Network(model, data, n=COHORT, clients=CLIENTS, test=test)
    _solve(problem, 2 * ROUNDS)  # long enough to trace the pass
    times = []
    for _ in range(3):
        seconds, history = _solve(problem, ROUNDS)
        drawn = history.state["drawn"].reshape(COHORT, ROUNDS, LOCAL_STEPS, BATCH).swapaxes(0, 1)
        rival, x = _loop(model, data, torch.as_tensor(np.concatenate(problem.shards)[drawn]))
        np.testing.assert_allclose(history.x[0], x, atol=1e-5)
        times.append([seconds, rival])
    best = np.min(times, axis=0).tolist()
    return [compare(f"{case}, CPU time of {ROUNDS} rounds", *best, ratio_at_most=0.5)]


if __name__ == "__main__":
    main("A cohort in one call", lambda report: (measure(report), []), unit="s")
