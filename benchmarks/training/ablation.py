"""Overlap, tensor fusion and hierarchy switched off in turn: measured and simulated step times.

Two hosts with two ranks each train the ResNet of ``benchmarks.training.step_times`` with 8-bit
gradients. The simulator gets the link rate and the time of a step without communication, and runs
meta tensors.

    python -m benchmarks.training.ablation
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

import dectool
from benchmarks._harness.emulated_hosts import why_no_lab
from benchmarks._harness.tables import Row, compare, main
from benchmarks._harness.training_loops import in_turn, on_hosts, pictures, resnet, step_with
from dectool import optim, sim

HOSTS, RANKS, RATE, BATCH, ROUNDS = 2, 2, 25e6, 8, 9

ALL = optim.AllReduce(compressor="minmax8")
WAYS = {
    "all three": ALL,
    "no overlap": replace(ALL, overlap=False),
    "no fusion": replace(ALL, bucket_bytes=1),
    "no hierarchy": replace(ALL, algorithm="flat"),
}


def measured(comm: Any) -> dict[str, float]:
    steps = {name: step_with(way, comm, resnet) for name, way in {"alone": None, **WAYS}.items()}
    return in_turn(comm, steps, pictures(BATCH), ROUNDS, warm_up=2)


def simulated(comm: Any, strategy: optim.Strategy) -> float:
    with torch.device("meta"):
        model, (x, _) = resnet(), pictures(BATCH)
    sgd, flops = torch.optim.SGD(model.parameters()), optim.count_flops(model, x)
    optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model, flops=flops, sync="backward")
    for _ in range(2):
        comm.barrier()
        start = comm.now()
        optimizer.rehearse()
        optimizer.step()
    return float(comm.now() - start)


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure all ways, then simulate them."""
    if (reason := why_no_lab()) is not None:
        return [], [f"not measured: {reason}"]
    seconds = on_hosts(measured, HOSTS, RANKS, RATE)
    fabric = sim.Fabric(nodes=HOSTS, ranks_per_node=RANKS, nic=sim.Link(RATE))
    how: dict[str, Any] = {"network": fabric, "compute": sim.Constant(seconds["alone"])}
    rows = [compare("no communication", 1e3 * seconds["alone"])]
    for name, strategy in WAYS.items():
        tell(name)
        predicted = max(dectool.run(simulated, args=(strategy,), **how).values)
        rows.append(compare(f"{name}: measured; simulated", 1e3 * seconds[name], 1e3 * predicted))
    return rows, ["The simulator is given no time for compression, sums or calls."]


if __name__ == "__main__":
    main("A training step of 2 x 2 ranks at 200 Mbit/s", measure, unit="ms")
