"""Many simulated ranks on one GPU, with default options, against hand-written PyTorch.

    python -m benchmarks.gpu.simulation [--rounds 3] [WORKLOAD ...]

It needs a GPU, and about three minutes. The data are random. A step of ``solve`` is the difference
between a long and a short run, and a record that between runs with many records and with two. All
candidates of a workload take turns, and each time is the median of the rounds. The best graph is
the faster of two whole steps as CUDA graphs: a loop over models on eight streams, and ``vmap``.
"""

from __future__ import annotations

import argparse
import copy
import platform
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

import dectool
from benchmarks._harness.tables import Row, compare, interleaved, main
from benchmarks.gpu import _pytorch_loops as loops
from benchmarks.gpu._pytorch_loops import LR, MOMENTUM, compute_loss
from benchmarks.simulation.resnet import resnet20
from dectool import algorithms, problems, topology

SHORT = 2
"""Steps of the short run, which has the costs of the start."""
CLIENTS, COHORT, LOCAL_STEPS, LOCAL_BATCH = 1000, 50, 5, 10


@dataclass(frozen=True)
class Momentum(algorithms.Algorithm):
    """Momentum SGD with gossip, as a user writes it."""

    def init(self, comm: Any, x: Any, grad: Any) -> Any:
        return algorithms.State(x=x, m=np.zeros_like(x))

    def step(self, comm: Any, s: Any, grad: Any) -> Any:
        m = MOMENTUM * s.m + grad(s.x)
        return algorithms.State(x=comm.neighbor_allreduce(s.x - LR * m), m=m)


def _sample_client(comm: Any) -> Any:
    return comm.rng("clients", shared=True).choice(CLIENTS, comm.size, replace=False)[comm.rank]


@dataclass(frozen=True)
class FedAvg(algorithms.Algorithm):
    """FedAvg with a fixed number of local steps."""

    def init(self, comm: Any, x: Any, grad: Any) -> Any:
        return algorithms.State(x=x)

    def step(self, comm: Any, s: Any, grad: Any) -> Any:
        client = _sample_client(comm)
        x = s.x
        for _ in range(LOCAL_STEPS):
            x = x - LR * grad(x, grad.sample(client=client))
        return algorithms.State(x=comm.allreduce(x))


class TorchFedAvg(algorithms.TorchAlgorithm):
    """FedAvg with a local epoch."""

    def train_round(self, comm: Any, local: Any) -> None:
        optimizer = torch.optim.SGD(local.model.parameters(), LR)
        for inputs, targets in local.epoch(_sample_client(comm)):
            optimizer.zero_grad()
            torch.autograd.backward(compute_loss(local.model(inputs), targets))
            optimizer.step()
        local.model.load_state_dict(comm.allreduce(local.model.state_dict()))


class Decoder(nn.Module):
    """A block of a GPT, with heads of 64 features."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.project = nn.Linear(width, width)
        hidden = nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        self.mlp = nn.Sequential(nn.LayerNorm(width), *hidden)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.attend(x).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        heads = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.project(heads.transpose(1, 2).flatten(2))
        return x.add(self.mlp(x))


class GPT(nn.Module):
    """A language model of 4 million parameters, with tied embeddings."""

    def __init__(self, words: int = 4096, width: int = 256, length: int = 128) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.02 * torch.randn(words, width))
        self.positions = nn.Parameter(0.02 * torch.randn(length, width))
        self.blocks = nn.Sequential(*(Decoder(width) for _ in range(4)), nn.LayerNorm(width))

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        x = functional.embedding(text, self.tokens) + self.positions
        return functional.linear(self.blocks(x), self.tokens)


def create_mlp() -> nn.Module:
    """Return an MLP of 199,210 parameters."""
    hidden = nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(200, 10))


def create_cnn() -> nn.Module:
    """Return a CNN of 1.6 million parameters."""
    features = nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2)
    head = nn.Flatten(), nn.Linear(64 * 14 * 14, 128), nn.ReLU(), nn.Linear(128, 10)
    return nn.Sequential(*features, *head)


def draw_images(count: int, *shape: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return random inputs of a shape, with ten classes."""
    return torch.randn(count, *shape, device="cuda").cpu(), torch.randint(10, (count,))


def draw_text() -> tuple[torch.Tensor, torch.Tensor]:
    """Return random sequences, and their next tokens."""
    text = torch.randint(4096, (2048, 129))
    return text[:, :-1].clone(), text[:, 1:].clone()


def time_workload(
    solve: Callable[..., Any],
    steps: int,
    baselines: dict[str, tuple[loops.Step, int]],
    rounds: int,
    records: int = 0,
) -> dict[str, float]:
    """Return the times [ms] of a "step", a "record", the "start" and the baselines, and the "peak".

    Args:
        solve: ``dectool.solve`` with all arguments but the steps and the records.
        steps: Those by which the long run exceeds the short one.
        baselines: Functions, each with its number of calls in a round.
        rounds: Number of rounds.
        records: Number of further records in a third run, a divisor of ``steps``.
    """
    peak = 0

    def run(count: int, every: int) -> None:
        nonlocal peak
        before = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        solve(steps=count, record_every=every, device="cuda", progress=False)
        peak = max(peak, torch.cuda.max_memory_allocated() - before)

    def repeat(step: loops.Step, calls: int) -> None:
        for _ in range(calls):
            step()
        torch.cuda.synchronize()

    long = SHORT + steps
    candidates: dict[str, Any] = {
        "short": partial(run, SHORT, SHORT),
        "long": partial(run, long, long),
    }
    if records:
        candidates["recorded"] = partial(run, long, steps // records)
    candidates |= {name: partial(repeat, *baseline) for name, baseline in baselines.items()}
    spent = {name: 1e3 * t for name, t in interleaved(candidates, repetitions=rounds).items()}
    times = {name: spent[name] / calls for name, (_, calls) in baselines.items()}
    if records:
        times["record"] = (spent["recorded"] - spent["long"]) / records
    step = (spent["long"] - spent["short"]) / steps
    return times | {"step": step, "start": spent["short"], "peak": peak / 2**20}


def list_costs(name: str, times: dict[str, float]) -> list[Row]:
    """Return the rows that have no baseline."""
    start = compare(f"{name}: a whole run of {SHORT} steps", times["start"])
    return [start, compare(f"{name}: peak memory, MiB", times["peak"])]


def measure_gossip(
    name: str, model: nn.Module, data: Any, n: int, batch: int, steps: int, rounds: int
) -> list[Row]:
    """Return the rows of momentum SGD on a ring of n ranks."""
    problem = problems.Network(model, data, compute_loss, n=n)
    graph = topology.ring(n)
    solve = partial(dectool.solve, Momentum(), problem, topology=graph, batch_size=batch)
    task = copy.deepcopy(model).cuda(), [part.cuda() for part in data]
    baselines = {
        "loop": (loops.loop_over_models(*task, n, batch), 2),
        "streams": (loops.as_graph(loops.loop_over_models(*task, n, batch, streams=8)), 10),
        "vmap": (loops.as_graph(loops.vmap_over_models(*task, n, batch)), 10),
        "evaluation": (loops.evaluate_in_batches(*task), 2),
    }
    times = time_workload(solve, steps, baselines, rounds, records=min(25, steps // 10))
    best = min(times["streams"], times["vmap"])
    return [
        compare(f"{name}: a step; a loop", times["step"], times["loop"], ratio_at_most=0.25),
        compare(f"{name}: a step; the best graph", times["step"], best, ratio_at_most=2),
        compare(f"{name}: a record", times["record"], times["evaluation"], ratio_at_most=2),
        *list_costs(name, times),
    ]


def measure_fedavg(algorithm: Any, steps: int, goal: float, rounds: int) -> list[Row]:
    """Return the rows of FedAvg."""
    model = create_cnn()
    data = draw_images(CLIENTS * LOCAL_STEPS * LOCAL_BATCH, 3, 32, 32)
    problem = problems.Network(model, data, n=COHORT, clients=CLIENTS)
    solve = partial(dectool.solve, algorithm, problem, batch_size=LOCAL_BATCH)
    task = copy.deepcopy(model).cuda(), [part.cuda() for part in data]
    loop = loops.loop_over_clients(*task, CLIENTS, COHORT, LOCAL_BATCH)
    times = time_workload(solve, steps, {"loop": (loop, 1)}, rounds)
    name = f"FedAvg, {type(algorithm).__base__.__name__}"  # type: ignore[union-attr]
    row = compare(f"{name}: a round; a loop", times["step"], times["loop"], ratio_at_most=goal)
    return [row, *list_costs(name, times)]


def measure_tracking(rounds: int, n: int = 1000, m: int = 200, d: int = 1000) -> list[Row]:
    """Return the rows of gradient tracking for logistic regression, with shards of m x d."""
    A = torch.randn(n, m, d, dtype=torch.float64, device="cuda") / d**0.5
    b = torch.randn(n, m, 1, dtype=torch.float64, device="cuda").sign()
    table = A.flatten(0, 1).cpu().numpy(), b.flatten().cpu().numpy()
    problem = problems.LogisticRegression(*table, n=n, l2=0.01)
    method = algorithms.DIGing(lr=0.1)
    solve = partial(dectool.solve, method, problem, topology=topology.ring(n), optimum=False)
    matrices = loops.track_in_matrix_form(A, b, lr=0.1, l2=0.01)
    times = time_workload(solve, 1000, {"matrices": (matrices, 100)}, rounds)
    name = f"tracking, {n:,} ranks"
    case = f"{name}: a step; the matrix form"
    row = compare(case, times["step"], times["matrices"], ratio_at_most=1.5)
    return [row, *list_costs(name, times)]


WORKLOADS: dict[str, Callable[[int], list[Row]]] = {
    "resnet": lambda rounds: measure_gossip(
        "ResNet-20, 16 ranks", resnet20(), draw_images(50_000, 3, 32, 32), 16, 32, 60, rounds
    ),
    "mlp": lambda rounds: measure_gossip(
        "MLP, 100 ranks", create_mlp(), draw_images(60_000, 784), 100, 32, 500, rounds
    ),
    "gpt": lambda rounds: measure_gossip("GPT, 8 ranks", GPT(), draw_text(), 8, 16, 50, rounds),
    "fedavg": partial(measure_fedavg, FedAvg(), 30, 0.1),
    "epochs": partial(measure_fedavg, TorchFedAvg(), 3, 1.3),
    "tracking": measure_tracking,
}

_PARSER = argparse.ArgumentParser(description=__doc__)
_PARSER.add_argument("workloads", nargs="*", choices=WORKLOADS, help="default: all")
_PARSER.add_argument("--rounds", type=int, default=3)


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure the workloads of the command line."""
    if not torch.cuda.is_available():
        raise SystemExit("not measured: this needs a GPU, and PyTorch with CUDA")
    options = _PARSER.parse_args()
    rows = []
    for name in options.workloads or WORKLOADS:
        tell(name)
        torch.manual_seed(0)
        rows += WORKLOADS[name](options.rounds)
    versions = f"dectool {dectool.__version__}, torch {torch.__version__}"
    return rows, [f"{torch.cuda.get_device_name()}; {versions}, Python {platform.python_version()}"]


if __name__ == "__main__":
    main("Many ranks on one GPU", measure, unit="ms", with_notes=True, parser=_PARSER)
