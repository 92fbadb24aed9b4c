"""ResNet-20 with its state on one GPU, against a PyTorch loop over an (n, d) tensor.

No GPU is used, so the counts are exact and the times are those of the host. It needs the
environment of ``make test-cuda``, and about 7 minutes:

    .venv-cuda/bin/python -m benchmarks.cuda_stub.offload [RANKS ...]

Copies and blocking calls are those of a whole step between two records. Launches and host time
leave out the gradients, and the spot check, which covers about ten steps of a run but would cover
all of these. The peak is that of the whole run, for ``solve`` with two records.
"""

from __future__ import annotations

import argparse
import gc
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import dectool
from benchmarks.cuda_stub.device_solve import start_ranks
from benchmarks.simulation.resnet import resnet20
from dectool import problems, topology
from dectool._vectorizer._spot_check import SpotCheck
from examples.solve_on_gpus import Tracking
from tests.cuda import step_costs
from tests.devices.offloading import ON_GPU, Choco, LocalSGD

LR, BATCH, PIXELS = 0.01, 2, 8
WARMUP, STEPS = 1, 3
METHODS = {"gradient tracking": Tracking(LR), "CHOCO, top 1%": Choco(LR), "local SGD": LocalSGD(LR)}

Meter = Callable[[Callable[..., Any]], Callable[..., Any]]


def create_task(n: int) -> tuple[torch.nn.Module, torch.Tensor, torch.Tensor]:
    torch.manual_seed(0)
    return resnet20(), torch.randn(BATCH * n, 3, PIXELS, PIXELS), torch.arange(BATCH * n) % 10


def run_solve(name: str, n: int, meter_gradient: Meter) -> None:
    model, *dataset = create_task(n)
    problem = problems.Network(model, tuple(dataset), n=n)
    options: dict[str, Any] = {"steps": STEPS, "record_every": STEPS, "batch_size": BATCH}
    with (
        patch.object(problems.Oracle, "__call__", meter_gradient(problems.Oracle.__call__)),
        patch.object(SpotCheck, "is_due", lambda self, k: False),
    ):
        dectool.solve(METHODS[name], problem, topology=topology.ring(n), **options, **ON_GPU)


def run_loop(name: str, n: int, meter_gradient: Meter) -> None:
    model, inputs, labels = (part.cuda() for part in create_task(n))
    W = torch.tensor(topology.ring(n).to_dense(), dtype=torch.float32).cuda()

    @meter_gradient
    def grad(X: torch.Tensor) -> torch.Tensor:
        G = torch.empty_like(X)
        for rank in range(n):
            vector_to_parameters(X[rank], model.parameters())
            batch = torch.randint(rank * BATCH, (rank + 1) * BATCH, (BATCH,), device=X.device)
            loss = cross_entropy(model(inputs[batch]), labels[batch])
            G[rank] = parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()]))
        return G

    def track(k: int, X: Any, Y: Any, G: Any) -> Any:
        X = W @ (X - LR * Y)
        new = grad(X)
        return X, W @ (Y + new - G), new

    def choco(k: int, X: Any, public: Any, mixed: Any) -> Any:
        X = X - LR * grad(X)
        change = X - public
        kept = change.abs().topk(X.shape[1] // 100, sorted=False).indices
        Q = torch.zeros_like(X).scatter_(1, kept, change.gather(1, kept))
        public = public + Q
        mixed = mixed + W @ Q
        return X + Choco.gamma * (mixed - public), public, mixed

    def local(k: int, X: Any) -> Any:
        X = X - LR * grad(X)
        return (X.mean(0).repeat(n, 1) if k % 2 else X,)

    state = (parameters_to_vector(model.parameters()).detach().repeat(n, 1),)
    step = dict(zip(METHODS, (track, choco, local), strict=True))[name]
    if step is track:
        state += (grad(state[0]),) * 2
    elif step is choco:
        state += torch.zeros_like(state[0]), torch.zeros_like(state[0])
    for k in range(STEPS):
        state = step_costs.metered(step)(k, *state)


def measure(comm: Any, run: Callable[[str, int, Meter], None], name: str, n: int) -> list[float]:
    """Return the numbers of a row of the table."""
    gradients = []

    def meter_gradient(grad: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            before = step_costs.read_costs()
            result = grad(*args)
            gradients.append(step_costs.read_costs() - before)
            return result

        return call

    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    with step_costs.meter_steps(WARMUP) as step:
        run(name, n, meter_gradient)
    means = np.mean(gradients[WARMUP - STEPS :], axis=0)
    gradient = dict(zip(step_costs.COSTS, means, strict=True))
    outside = [step[cost] - gradient[cost] for cost in ("launches", "host ms")]
    return [step["host bytes"], step["waits"], *outside, torch.cuda.max_memory_allocated() / 1e6]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ranks", nargs="*", type=int, default=[16, 64])
    sizes = parser.parse_args().ranks
    costs = "bytes copied", "blocking calls", "launches", "host ms", "peak MB"
    table = Table("method", "ranks", *costs, title="Per step: solve / loop", box=None)
    with start_ranks("torch", 1) as cluster:
        for name in METHODS:
            for n in sizes:
                ours = cluster.run(measure, args=(run_solve, name, n)).values[0]
                loop = cluster.run(measure, args=(run_loop, name, n)).values[0]
                cells = (f"{a:.4g} / {b:.4g}" for a, b in zip(ours, loop, strict=True))
                table.add_row(name, str(n), *cells)
    Console(width=120).print(table)


if __name__ == "__main__":
    main()
