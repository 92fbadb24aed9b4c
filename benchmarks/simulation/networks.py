"""Gradients of 64 copies of a network on the stacked backend, against one copy with all samples.

Both do the same arithmetic, but the copies read and write 64 times as many parameters. The second
baseline takes the same gradients in a loop over the copies, each by PyTorch's own ``backward``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.nn import functional

import dectool
from benchmarks._harness.tables import Row, compare, interleaved, main
from dectool import problems, topology

RANKS, BATCH, SAMPLES = 64, 32, 19_200


def perceptron() -> torch.nn.Module:
    """Return the network of the budget, 784-128-10."""
    return torch.nn.Sequential(
        torch.nn.Flatten(), torch.nn.Linear(784, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10)
    )


def convolutional() -> torch.nn.Module:
    """Return two small layers of convolutions and one of scores."""
    return torch.nn.Sequential(
        torch.nn.Conv2d(1, 8, 5, stride=2),
        torch.nn.ReLU(),
        torch.nn.Conv2d(8, 16, 3, stride=2),
        torch.nn.ReLU(),
        torch.nn.Flatten(),
        torch.nn.Linear(400, 10),
    )


MODELS: dict[str, tuple[Callable[[], torch.nn.Module], float | None]] = {
    "784-128-10": (perceptron, 1.6),
    "two convolutions": (convolutional, None),
}


def gradients(make: Callable[[], torch.nn.Module]) -> dict[str, float]:
    """Time a stochastic gradient of all ranks, and those of the rivals, of one thread each [s]."""
    torch.manual_seed(0)
    inputs, labels = torch.randn(SAMPLES, 1, 28, 28), torch.randint(10, (SAMPLES,))
    model = make()
    problem = problems.Network(model, (inputs, labels), n=RANKS, partition="contiguous")
    X = problem.initial(problem.ranks)
    chosen = np.random.default_rng(0).integers(0, SAMPLES // RANKS, (RANKS, BATCH))
    found: dict[str, float] = {}

    def slope(some: Any) -> Any:
        model.zero_grad()
        functional.cross_entropy(model(inputs[some]), labels[some]).backward()
        return [parameter.grad for parameter in model.parameters()]

    def program(comm: Any) -> None:
        def ours() -> Any:
            return problem.sample_grad(X, comm.rank, comm.rng("minibatch", 0), BATCH)

        first = problem.sample_grad(X[0], 0, np.random.default_rng(0), BATCH)
        drawn = np.random.default_rng(0).integers(0, SAMPLES // RANKS, size=BATCH)
        if not np.allclose(first, torch.cat([g.reshape(-1) for g in slope(drawn)]), atol=1e-6):
            raise AssertionError("the gradients differ: the comparison would mean nothing")
        ours()  # the second call records the operations
        candidates: dict[str, Callable[[], object]] = {
            "ours": ours,
            "joined": lambda: slope(chosen.reshape(-1)),
            "loop": lambda: [slope(some) for some in chosen],
        }
        found.update(interleaved(candidates, repetitions=25, timer=time.process_time))

    dectool.run(program, backend="stacked", topology=topology.ring(RANKS))
    return found


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure all models."""
    torch.set_num_threads(1)
    rows = []
    for name, (make, most) in MODELS.items():
        tell(name)
        ms = {way: 1e3 * seconds for way, seconds in gradients(make).items()}
        case = f"{name}, {RANKS} copies, batch {BATCH}"
        joined = f"{case}; one copy, batch {RANKS * BATCH}"
        rows.append(compare(joined, ms["ours"], ms["joined"], ratio_at_most=most))
        rows.append(compare(f"{case}; a loop over the copies", ms["ours"], ms["loop"]))
    return rows, ["One gradient of all ranks, its minibatches included, by one thread."]


if __name__ == "__main__":
    main("Networks on the stacked backend", measure, unit="CPU-ms")
