"""Peak resident memory of every strategy, beyond plain training and the strategy's state.

Two processes train an MLP with SGD (or the optimizer that the strategy needs), each strategy in new
processes. Memory is counted in copies of the model, and the allocator returns freed arrays at once.

Pages of a neighbor's shared memory count too. Between hosts, each message of a window that is in
flight takes one more copy.

    python -m benchmarks.training.memory
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import optim

WIDTH = 1024
LAYERS = {"10M": 10, "100M": 96}
STEPS = 5

STRATEGIES: dict[str, tuple[optim.Strategy, float]] = {
    "AllReduce": (optim.AllReduce(), 0),
    "AllReduce, signs": (optim.AllReduce(compressor="sign"), 1.5),
    "PowerSGD": (optim.PowerSGD(), 1),
    "OneBitAdam": (optim.OneBitAdam(warmup=2), 3.5),
    "QAdam": (optim.QAdam(warmup=2), 2),
    "DeMo": (optim.DeMo(), 1),
    "AWC": (optim.AWC(), 0),
    "AWC, 8 bits": (optim.AWC("minmax8"), 2),
    "ATC": (optim.ATC(), 0),
    "CHOCO": (optim.CHOCO(), 2),
    "QuasiGlobalMomentum": (optim.QuasiGlobalMomentum(), 1),
    "GradientTracking": (optim.GradientTracking(), 2),
    "ExactDiffusion": (optim.ExactDiffusion(), 1),
    "SGP": (optim.SGP(), 1),
    "Hierarchical": (optim.Hierarchical(), 0),
    "SPARTA": (optim.SPARTA(), 0),
    "LocalSGD": (optim.LocalSGD(2), 0),
    "SlowMo": (optim.SlowMo(2), 2),
    "DiLoCo": (optim.DiLoCo(2), 2),
    "DiLoCo, 8 bits": (optim.DiLoCo(2, compressor="minmax8"), 3.5),
    "StreamingDiLoCo": (optim.StreamingDiLoCo(8), 2.5),
    "EagerDiLoCo": (optim.EagerDiLoCo(2), 4),
    "NoLoCo": (optim.NoLoCo(2), 2),
    "SparseLoCo": (optim.SparseLoCo(2), 2),
    "DecoupledDiLoCo": (optim.DecoupledDiLoCo(2), 2),
    "DecoupledDiLoCo, quorum": (optim.DecoupledDiLoCo(2, quorum=1), 4),
    "WindowAverage": (optim.WindowAverage(), 1),
    "ADPSGD": (optim.ADPSGD(), 1),
    "OverlapSGP": (optim.OverlapSGP(), 2),
    "AsynchronousLocalSGD": (optim.AsynchronousLocalSGD(2), 2),
    "PerNode(DiLoCo)": (optim.PerNode(optim.DiLoCo(2)), 2),
}
"""Each strategy, and the vectors besides x that its equations keep on the rank that has most.

That includes values in flight between steps, a neighbor's stale model, and a global model.
"""


def resident(field: str) -> int:
    """Return the current ("VmRSS") or peak ("VmHWM") resident memory of this process [byte]."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith(field))


def train(comm: Any, strategy: Any, width: int, layers: int) -> int:
    """Take some steps; return the size of the model [byte]."""
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers)))
    adam = isinstance(strategy, (optim.OneBitAdam, optim.QAdam))
    optimizer = (torch.optim.AdamW if adam else torch.optim.SGD)(model.parameters(), lr=1e-4)
    if strategy is not None:
        optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model, sync="backward")
    for _ in range(STEPS):
        model(torch.randn(2, width)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return sum(p.nbytes for p in model.parameters())


def program(comm: Any, strategy: Any, layers: int) -> float:
    """Return the growth of the peak, in models, after a tiny model has loaded all code."""
    train(comm, strategy, 64, 2)
    before = resident("VmRSS")
    nbytes = train(comm, strategy, WIDTH, layers)
    return (resident("VmHWM") - before) / nbytes


def peak(strategy: Any, layers: int) -> float:
    env = {"MALLOC_MMAP_THRESHOLD_": "131072", "OMP_NUM_THREADS": "1"}
    result = dectool.run(program, n=2, backend="mpi", args=(strategy, layers), env=env)
    return float(max(result.values))


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure all strategies at both sizes."""
    plain = {size: peak(None, layers) for size, layers in LAYERS.items()}
    rows = []
    for (name, (strategy, state)), size in itertools.product(STRATEGIES.items(), LAYERS):
        tell(f"{name}, {size}")
        extra = peak(strategy, LAYERS[size]) - plain[size] - state
        rows.append(compare(f"{name} (state {state:g}), {size}", round(extra, 2), at_most=3))
    return rows, [f"Plain SGD takes {one:.2f} copies at {size}." for size, one in plain.items()]


if __name__ == "__main__":
    main("Peak memory beyond plain training and state", measure, unit="model copies")
