"""Speed and memory of simulations on a ``Fabric``, against ``AlphaBeta``, in CPU time.

Both models run the same program with the same placement, so they carry the same messages. Ranks in
lockstep start and finish their messages together, which needs one update of the rates; with random
compute times every message needs two.
"""

from __future__ import annotations

import gc
import multiprocessing
import resource
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import sim, topology

PER_NODE = 8
ELEMENTS = 128
SCALE = 1e4
"""Each array of 1 KiB stands for 10 MB, so that messages overlap on the links."""
JITTER = sim.LogNormal(0.05, 0.1)

PATTERNS: dict[str, tuple[Any, int]] = {
    "ring": (topology.ring, 20),
    "one-peer exponential": (topology.one_peer_exponential, 30),
    "all-reduce": (None, 3),
    "static exponential": (topology.exponential, 3),
}
"""Topology and number of steps."""


def cluster(n: int) -> sim.Fabric:
    """Nodes of eight ranks behind one NIC."""
    nic, nvlink = sim.Link("25Gbps", latency="50us"), sim.Link(150e9)
    return sim.Fabric(n // PER_NODE, PER_NODE, nic=nic, intra_node=nvlink)


def simulate(pattern: str, n: int, network: sim.NetworkModel, compute: Any) -> tuple[int, float]:
    """Return the number of messages and the CPU-seconds of one run."""
    make, steps = PATTERNS[pattern]
    schedule = topology.as_schedule((make or topology.ring)(n))
    graphs = [schedule.at(k) for k in range(steps)]

    def program(comm: Any) -> None:
        x = np.ones(ELEMENTS)
        for graph in graphs:
            with comm.computing():
                comm.topology = graph
            x = comm.neighbor_allreduce(x) if make else comm.allreduce(x)

    scaled = network.scaled(SCALE)
    gc.collect()
    start = time.process_time()
    result = dectool.run(program, n, network=scaled, compute=compute, ranks_per_node=PER_NODE)
    return result.messages, time.process_time() - start


def footprint(n: int) -> tuple[float, float]:
    """Return the CPU-seconds of one run, and the peak memory of this process [MB]."""
    _, seconds = simulate("one-peer exponential", n, cluster(n), JITTER)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return seconds, peak * (1 if sys.platform == "darwin" else 1024) / 1e6


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    rows, notes = [], []
    for n in (128, 1_280):
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            seconds, memory = pool.apply(footprint, (n,))
        notes.append(
            f"{n:,} ranks, 30 one-peer steps with jitter: {seconds:.2f} CPU-s, {memory:.0f} MB peak"
        )
    n = 1_024
    plain, alpha_beta = cluster(n), sim.AlphaBeta(50e-6, 25e9 / 8)
    leaves = plain.replace(nodes_per_switch=16, oversubscription=4)
    cases = [(pattern, pattern, plain) for pattern in PATTERNS]
    cases.append(("one-peer exponential, 4:1 switches", "one-peer exponential", leaves))
    for timing, compute in (("lockstep", None), ("jitter", JITTER)):
        for name, pattern, fabric in cases:
            tell(f"{name}, {timing}")
            runs = [simulate(pattern, n, network, compute) for network in (fabric, alpha_beta) * 3]
            rates = [messages / seconds for messages, seconds in runs]
            ours, rival = median(rates[::2]), median(rates[1::2])
            rows.append(compare(f"{name}, {timing}", ours, rival, ratio_at_least=1 / 3))
    return rows, notes


if __name__ == "__main__":
    main("Fabric against AlphaBeta at 1,024 ranks", measure, unit="messages per CPU-second")
