"""A training step of four hosts on slow links, against PyTorch's DDP.

Hosts are network namespaces of this machine, with one process each. An MLP of 10 million
parameters trains with each strategy in turn, in the same processes; steps of rounds are averages
over a whole round, and alternate with as many steps without communication. Eager DiLoCo sends
while it computes, so its rounds follow each other, between rounds without communication.

The baseline is DDP with float32 gradients, buckets of 4 MB and ``gradient_as_bucket_view=True``.
``AWC`` sends to one neighbor per step, on the one-peer exponential graph.

    python -m benchmarks.training.slow_links [--batch 64]
"""

from __future__ import annotations

import argparse
import itertools
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import dectool
from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import Row, compare, installed, main
from benchmarks._harness.training_loops import DDP, images, mlp, step_with
from dectool import optim, topology

HOSTS, BATCH, LARGE, EVERY = 4, 64, 192, 20
"""LARGE: batch size for DiLoCo, whose rounds take seconds to send anyway."""

RATES = {"1 Gbit/s": (125e6, 5, 1.2), "100 Mbit/s": (12.5e6, 3, 3.0)}
"""Rate of a link [byte/s], measured rounds, and least throughput of AWC over that of DDP."""

WAYS = {
    "AWC, 8 bits": (optim.AWC("minmax8"), 1, BATCH),
    "AWC, 16 bits": (optim.AWC("cast:bfloat16"), 1, BATCH),
    "AWC": (optim.AWC(), 1, BATCH),
    "DDP, 16 bits": (DDP(hook="fp16"), 1, BATCH),
    "DiLoCo, every 20 steps": (optim.DiLoCo(EVERY), EVERY, LARGE),
}
"""Strategy, steps of a round, and batch size."""


def program(comm: Any, address: str, rounds: int, size: int) -> dict[str, float]:
    """Return the median time of a step of each way with this batch size [s]."""
    import torch

    torch.set_num_threads(1)
    torch.distributed.init_process_group(
        "gloo", init_method=f"tcp://{address}:29511", rank=comm.rank, world_size=comm.size
    )
    ways: dict[str, tuple[Any, int]] = {
        "alone": (None, EVERY if size == LARGE else 1),
        "DDP": (DDP(), 1),
        **{name: (way, every) for name, (way, every, own) in WAYS.items() if own == size},
    }
    steps = {name: step_with(way, comm, mlp) for name, (way, _) in ways.items()}
    batch = images(size)
    found: dict[str, list[float]] = {name: [] for name in ways}
    for turn in range(-1, rounds):
        spent = dict.fromkeys(ways, 0.0)
        for step, (name, (_, every)) in itertools.product(range(EVERY), ways.items()):
            if step < every:
                comm.barrier()
                start = time.perf_counter()
                steps[name](*batch)
                spent[name] += comm.allreduce(time.perf_counter() - start, "max") / every
        if turn >= 0:
            for name, seconds in spent.items():
                found[name].append(seconds)
    torch.distributed.destroy_process_group()
    if size == LARGE:
        found |= overlapping(comm, steps["alone"], batch)
    return {name: median(seconds) for name, seconds in found.items()}


def overlapping(comm: Any, alone: Callable[..., None], batch: Any) -> dict[str, list[float]]:
    """Return the mean time of a step in rounds of eager DiLoCo, and in those around them [s]."""
    import torch

    # After three rounds on one batch, steps compute with subnormal numbers, and take up to five
    # times as long on an Intel CPU, which would pass for a cost of communication.
    torch.set_flush_denormal(True)

    def rounds(step: Callable[..., None], count: int) -> list[float]:
        found = []
        for _ in range(count):
            start = time.perf_counter()
            for _ in range(EVERY):
                step(*batch)
            found.append(comm.allreduce(time.perf_counter() - start, "max") / EVERY)
        return found

    eager = step_with(optim.EagerDiLoCo(EVERY), comm, mlp)
    before, during, after = rounds(alone, 2), rounds(eager, 5), rounds(alone, 3)
    # Nothing is under way in its first round, and its last message is in the first one after it.
    return {"eager": during[1:], "around eager": before + after[1:]}


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure all rates."""
    reason = why_no_lab() if installed("mpi4py") else "mpi4py is not installed"
    if reason is not None:
        return [], [f"not measured: {reason}"]
    rows = []
    sizes = PARSER.parse_args().batch
    for size, (link, (rate, rounds, least)) in itertools.product(sizes, RATES.items()):
        label = f"{link}, batch {size}"
        tell(label)
        with Lab(HOSTS, rate=rate, mtu=9000) as lab:
            found = dectool.run(
                program,
                backend="mpi",
                topology=topology.one_peer_exponential(HOSTS),
                args=(lab.addresses[0], rounds, size),
                hosts=lab.addresses,
                launcher=lab.launcher,
                env={**lab.variables, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"},
            ).values[0]
        ms = {name: 1e3 * seconds for name, seconds in found.items()}
        for name in filter(ms.__contains__, WAYS):
            case, ddp, alone = f"{label}: {name}", ms["DDP"], ms["alone"]
            most = 1 / least if "8 bits" in name else None
            rows.append(compare(f"{case}; DDP", ms[name], ddp, ratio_at_most=most))
            most = 1.1 if "DiLoCo" in name and rate > 1e8 else None
            rows.append(compare(f"{case}; alone", ms[name], alone, ratio_at_most=most))
        if size == LARGE:
            case = f"{label}: eager DiLoCo, every {EVERY} steps; alone"
            rows.append(compare(case, ms["eager"], ms["around eager"]))
    return rows, [
        f"{HOSTS} hosts with one process each on the cores of this machine; each sends to one "
        "neighbor, DDP to all.",
        "alone: the same step without communication, on all hosts at once.",
    ]


PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("--batch", type=int, nargs="+", choices=[BATCH, LARGE], default=[BATCH, LARGE])

if __name__ == "__main__":
    main("A training step of four hosts", measure, unit="ms", parser=PARSER)
