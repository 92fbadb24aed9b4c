"""CPU time of each operation of the communicator in a step of ``solve``, against NumPy.

Each rank has 20 variables, on a ring. The rival moves or adds the same numbers for all ranks in
one array. The time of an empty step is included.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, interleaved, main
from dectool import compression, topology
from dectool.algorithms import Algorithm, State

D = 20
NODE = 5
"""Ranks per node of the hierarchical average."""
HALF = compression.Cast("float16")

CALLS: dict[str, Callable[[Any, Any], Any]] = {
    "nothing": lambda comm, s: None,
    "neighbor_allreduce": lambda comm, s: comm.neighbor_allreduce(s.x),
    "neighbor_allreduce of a tuple": lambda comm, s: comm.neighbor_allreduce((s.x, s.x)),
    "ineighbor_allreduce": lambda comm, s: comm.ineighbor_allreduce(s.x).wait(),
    "neighbor_allgather": lambda comm, s: comm.neighbor_allgather(s.x),
    "neighbor_alltoall": lambda comm, s: comm.neighbor_alltoall(s.edges),
    "mix": lambda comm, s: comm.mix(s.edges),
    "laplacian": lambda comm, s: comm.laplacian(s.x),
    "hierarchical_neighbor_allreduce": lambda comm, s: comm.hierarchical_neighbor_allreduce(
        s.x, s.nodes()
    ),
    "compress": lambda comm, s: comm.compress(s.x, HALF),
    "allreduce": lambda comm, s: comm.allreduce(s.x),
    "iallreduce": lambda comm, s: comm.iallreduce(s.x).wait(),
    "allreduce of 10,000 numbers": lambda comm, s: comm.allreduce(s.large),
    "broadcast": lambda comm, s: comm.broadcast(s.x),
    "allgather": lambda comm, s: comm.allgather(s.x),
    "alltoall": lambda comm, s: comm.alltoall(s.blocks),
    "reduce_scatter": lambda comm, s: comm.reduce_scatter(s.blocks),
    "barrier": lambda comm, s: comm.barrier(),
    "pair_gossip": lambda comm, s: comm.pair_gossip(s.x, comm.rank ^ 1),
    "send and recv": lambda comm, s: (comm.send(s.x, comm.rank ^ 1), comm.recv(comm.rank ^ 1)),
    "sendrecv": lambda comm, s: comm.sendrecv(s.x, comm.rank ^ 1, comm.rank ^ 1),
    "exchange": lambda comm, s: comm.exchange({comm.rank ^ 1: s.x}, [comm.rank ^ 1]),
}


def list_rivals(n: int) -> dict[str, Callable[[], Any]]:
    X, large, blocks = np.ones((n, D)), np.ones((n, 10_000)), np.ones((n, n, D))
    W = topology.ring(n).W
    W_nodes = topology.ring(n // NODE).W
    sources = W.indices[W.indices != np.arange(n).repeat(3)]
    edges, back = X[sources], np.argsort(sources)
    partners = np.arange(n) ^ 1
    return {
        **dict.fromkeys(("neighbor_allreduce", "ineighbor_allreduce"), lambda: W @ X),
        "neighbor_allreduce of a tuple": lambda: (W @ X, W @ X),
        "neighbor_allgather": lambda: X[sources],
        "neighbor_alltoall": lambda: edges[back],
        "mix": lambda: edges.reshape(n, 2, D).sum(axis=1) / 3,
        "laplacian": lambda: 3 * (X - W @ X),
        "hierarchical_neighbor_allreduce": lambda: np.repeat(
            W_nodes @ X.reshape(-1, NODE, D).mean(axis=1), NODE, axis=0
        ),
        "compress": lambda: X.astype(np.float16),
        **dict.fromkeys(("allreduce", "iallreduce"), lambda: X.mean(axis=0)),
        "allreduce of 10,000 numbers": lambda: large.mean(axis=0),
        "broadcast": lambda: X[0].copy(),
        "allgather": X.copy,
        "alltoall": lambda: blocks.swapaxes(0, 1).copy(),
        "reduce_scatter": lambda: blocks.mean(axis=0),
        "pair_gossip": lambda: (X + X[partners]) / 2,
        **dict.fromkeys(("send and recv", "sendrecv", "exchange"), lambda: X[partners]),
    }


@dataclass(frozen=True)
class Call(Algorithm):
    """Makes one call in each step, and keeps its state."""

    call: Callable[[Any, Any], Any]
    fields: tuple[str, ...]
    nodes: topology.Topology

    def init(self, comm, x, grad):
        create = {
            "edges": lambda: comm.neighbor_allgather(x),
            "large": lambda: np.tile(x, 10_000 // D),
            "blocks": lambda: np.tile(x, (comm.size, 1)),
        }
        return State(x=x, **{name: create[name]() for name in self.fields if name in create})

    def step(self, comm, s, grad):
        self.call(comm, s.replace(nodes=lambda: self.nodes) if "nodes" in self.fields else s)
        return s


def time_step(name: str, n: int, steps: int) -> float:
    """Return the CPU time of a step, between the second and the last record [s]."""
    call = CALLS[name]
    marks: list[float] = []
    dectool.solve(
        Call(call, call.__code__.co_names, topology.ring(n // NODE)),
        topology=topology.ring(n),
        x0=np.ones(D),
        steps=5 * steps,
        record_every=steps,
        ranks_per_node=NODE if name.startswith("hierarchical") else None,
        on_record=lambda _: marks.append(time.process_time()),
    )
    return float(np.median(np.diff(marks[1:-1]))) / steps


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    rows = []
    for n in (50, 500):
        rivals = list_rivals(n)
        for name in CALLS:
            tell(case := f"{name}, {n} ranks")
            steps = int(np.clip(0.1 / time_step(name, n, 1), 1, 500))
            rival = None
            if name in rivals:
                time_rival = partial(interleaved, repetitions=3, calls=min(steps, 50))
                rival = 1e6 * time_rival({name: rivals[name]})[name]
            rows.append(compare(case, 1e6 * time_step(name, n, steps), rival))
    return rows, []


if __name__ == "__main__":
    main("Operations of the communicator", measure, unit="µs per step")
