"""Time of simulating one step of BERT-large on 128 ranks, without data, with four strategies."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import optim, sim, topology

RANKS, MOST = 128, 60.0
NETWORK = sim.AlphaBeta(latency=1e-4, bandwidth=1.25e9)
STRATEGIES = (optim.AllReduce(), optim.AWC(), optim.ATC(), optim.DiLoCo(every=1))


def bert() -> torch.nn.Module:
    layer = torch.nn.TransformerEncoderLayer(1024, 16, 4096, 0.0, batch_first=True, device="meta")
    return torch.nn.Sequential(
        torch.nn.Embedding(30522, 1024, device="meta"),
        torch.nn.TransformerEncoder(layer, 24, enable_nested_tensor=False),
    )


def program(comm: Any, strategy: Any, flops: int) -> None:
    model = bert()
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = optim.DistributedOptimizer(
        sgd, comm, strategy, model=model, broadcast=False, flops=flops
    )
    optimizer.rehearse()
    optimizer.step()


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure all strategies."""
    start = time.process_time()
    flops = optim.count_flops(bert(), torch.empty(8, 128, dtype=torch.int64))
    notes = []
    for strategy in STRATEGIES:
        tell(strategy.name)
        result = dectool.run(
            program,
            topology=topology.one_peer_exponential(RANKS),
            network=NETWORK,
            compute=sim.FlopRate(1e13),
            args=(strategy, flops),
        )
        notes.append(f"{strategy.name}: a step takes {result.time:.2f} s of virtual time")
    spent = time.process_time() - start
    return [compare("one step of four strategies", spent, at_most=MOST)], notes


if __name__ == "__main__":
    main("BERT-large on 128 simulated ranks", measure, unit="s of one core")
