"""Simulated bandwidth between two data centers needed for a given compute utilization.

A model with one billion parameters in 24 layers computes for 0.1 s per step, and
:class:`dectool.optim.AllReduce` sends its gradients in bfloat16, one bucket per layer. The results
are compared with those of S. Kale, A. Douillard & Y. Donchev, arXiv:2502.12996.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import optim, sim, topology

LAYERS, WIDTH = 24, 6455
"""24 square matrices with one billion elements in total."""

STEP, STEPS = 0.1, 3
"""Compute time per step [s], and number of simulated steps."""

PUBLISHED = {0.5: 86.8, 0.8: 152.6, 0.9: 184.2, 0.95: 222.3, 0.99: 569.0}
"""Bandwidth [Gbit/s] by compute utilization."""


def data_parallel(comm: Any) -> None:
    layers = [torch.nn.Linear(WIDTH, WIDTH, bias=False, device="meta") for _ in range(LAYERS)]
    model = torch.nn.Sequential(*layers)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    strategy = optim.AllReduce(compressor="cast:bfloat16", bucket_bytes=4 * WIDTH**2)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model=model, broadcast=False)
    for _ in range(STEPS):
        optimizer.rehearse()
        optimizer.step()


def utilization(gbits: float) -> float:
    """Return the fraction of time that two ranks spend computing."""
    result = dectool.run(
        data_parallel,
        topology=topology.complete(2),
        network=sim.AlphaBeta(latency=0.0, bandwidth=gbits * 1e9 / 8),
        compute=sim.Constant(STEP),
    )
    return STEPS * STEP / result.time


def needed(target: float) -> float:
    """Return the minimum bandwidth [Gbit/s] that reaches a compute utilization, within 1%."""
    low, high = 0.01, 10_000.0
    while high / low > 1.01:
        middle = (low * high) ** 0.5
        low, high = (low, middle) if utilization(middle) >= target else (middle, high)
    return high


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Find the bandwidth for each published utilization."""
    rows = []
    for target, published in PUBLISHED.items():
        case = f"AllReduce, {target:.0%} compute utilization"
        tell(case)
        rows.append(compare(f"{case}; published", needed(target), published))
    return rows, ["Simulated. The published values lie on a grid with a ratio of 1.2."]


if __name__ == "__main__":
    main("Bandwidth needed between two data centers", measure, unit="Gbit/s")
