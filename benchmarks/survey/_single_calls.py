"""Single calls of the communicator on a ring, without the setup of their run.

An *operation* is a step of ``solve`` that makes one call on 20 variables for each rank. Its rival
moves or adds the same numbers for all ranks in one array. The rows of ``"stacked"`` compare that
backend with the matrix products that it consists of.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import scipy.sparse as sp

import dectool
from benchmarks.survey._features import Feature, Pair, draw, time_calls
from dectool import compression, problems, topology
from dectool.algorithms import Algorithm, State

D = 20
NODE = 5
"""Ranks per node of the hierarchical average."""
HALF = compression.Cast("float16")

CALLS: dict[str, Callable[[Any, Any], Any]] = {
    "neighbor_allreduce of a tuple": lambda comm, s: comm.neighbor_allreduce((s.x, s.x)),
    "ineighbor_allreduce": lambda comm, s: comm.ineighbor_allreduce(s.x).wait(),
    "neighbor_allgather": lambda comm, s: comm.neighbor_allgather(s.x),
    "neighbor_alltoall": lambda comm, s: comm.neighbor_alltoall(s.edges),
    "mix": lambda comm, s: comm.mix(s.edges),
    "hierarchical_neighbor_allreduce": lambda comm, s: comm.hierarchical_neighbor_allreduce(
        s.x, s.nodes()
    ),
    "compress": lambda comm, s: comm.compress(s.x, HALF),
    "iallreduce": lambda comm, s: comm.iallreduce(s.x).wait(),
    "allgather": lambda comm, s: comm.allgather(s.x),
    "alltoall": lambda comm, s: comm.alltoall(s.blocks),
    "reduce_scatter": lambda comm, s: comm.reduce_scatter(s.blocks),
    "send and recv": lambda comm, s: (comm.send(s.x, comm.rank ^ 1), comm.recv(comm.rank ^ 1)),
    "sendrecv": lambda comm, s: comm.sendrecv(s.x, comm.rank ^ 1, comm.rank ^ 1),
    "exchange": lambda comm, s: comm.exchange({comm.rank ^ 1: s.x}, [comm.rank ^ 1]),
}


def list_rivals(n: int) -> dict[str, Callable[[], Any]]:
    X = np.ones((n, D))
    blocks = np.ones((n, n, D))
    W = topology.ring(n).W
    W_nodes = topology.ring(n // NODE).W
    sources = W.indices[W.indices != np.arange(n).repeat(3)]
    edges, back = X[sources], np.argsort(sources)
    partners = np.arange(n) ^ 1
    return {
        "ineighbor_allreduce": lambda: W @ X,
        "neighbor_allreduce of a tuple": lambda: (W @ X, W @ X),
        "neighbor_allgather": lambda: X[sources],
        "neighbor_alltoall": lambda: edges[back],
        "mix": lambda: edges.reshape(n, 2, D).sum(axis=1) / 3,
        "hierarchical_neighbor_allreduce": lambda: np.repeat(
            W_nodes @ X.reshape(-1, NODE, D).mean(axis=1), NODE, axis=0
        ),
        "compress": lambda: X.astype(np.float16),
        "iallreduce": lambda: X.mean(axis=0),
        "allgather": X.copy,
        "alltoall": lambda: blocks.swapaxes(0, 1).copy(),
        "reduce_scatter": lambda: blocks.mean(axis=0),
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
            "blocks": lambda: np.tile(x, (comm.size, 1)),
        }
        return State(x=x, **{name: create[name]() for name in self.fields if name in create})

    def step(self, comm, s, grad):
        self.call(comm, s.replace(nodes=lambda: self.nodes) if "nodes" in self.fields else s)
        return s


def time_step(call: Callable[[Any, Any], Any], n: int, steps: int) -> float:
    """Return the median time of a step, between the second and the last record [CPU-ms]."""
    fields = call.__code__.co_names
    marks: list[float] = []
    dectool.solve(
        Call(call, fields, topology.ring(n // NODE)),
        topology=topology.ring(n),
        x0=np.ones(D),
        steps=5 * steps,
        record_every=steps,
        ranks_per_node=NODE if "nodes" in fields else None,
        on_record=lambda _: marks.append(time.process_time()),
    )
    return 1e3 * float(np.median(np.diff(marks[1:-1]))) / steps


def operation(name: str, n: int) -> Pair:
    steps = int(np.clip(100 / time_step(CALLS[name], n, 1), 1, 500))
    rival = list_rivals(n)[name]

    def time_rival() -> float:
        rival()  # fills the caches
        return time_calls(rival, min(steps, 50))

    return Pair(partial(time_step, CALLS[name], n, steps), time_rival, is_timed=False)


def barrier(n: int) -> Pair:
    return Pair(
        partial(time_step, lambda comm, s: comm.barrier(), n, 500),
        partial(time_step, lambda comm, s: None, n, 500),
        is_timed=False,
    )


def in_stacked_program(
    ours: Callable[[Any], Any], rival: Callable[[], Any], ring: topology.Topology, calls: int
) -> Pair:
    """Calls of a function of the communicator, against those of a rival with the same result."""

    def time_ours() -> float:
        found = []

        def program(comm: Any) -> None:
            np.testing.assert_allclose(ours(comm), rival(), rtol=1e-12, atol=1e-13)
            found.append(time_calls(partial(ours, comm), calls))

        dectool.run(program, backend="stacked", topology=ring)
        return found[0]

    def time_rival() -> float:
        rival()  # fills the caches
        return time_calls(rival, calls)

    return Pair(time_ours, time_rival, is_timed=False)


def mixing(n: int, d: int) -> Pair:
    ring = topology.ring(n)
    W = sp.csr_array(ring.W)
    X = draw(n, d)
    calls = max(1, 2_000_000 // (n * d))
    return in_stacked_program(lambda comm: comm.neighbor_allreduce(X), lambda: W @ X, ring, calls)


def dpsgd(n: int, m: int, d: int) -> Pair:
    """A step of D-PSGD on logistic regression with m samples for each rank."""
    rng = np.random.default_rng(0)
    A = rng.normal(size=(n * m, d))
    y = np.where(A @ rng.normal(size=d) + rng.normal(size=len(A)) > 0, 1.0, -1.0)
    X = rng.normal(size=(n, d))
    problem = problems.LogisticRegression(A, y, n=n, l2=0.01)
    ring = topology.ring(n)
    W = sp.csr_array(ring.W)
    features = A.reshape(n, m, d)
    labels = y.reshape(n, m)

    def step(comm: Any) -> Any:
        return comm.neighbor_allreduce(X) - 0.1 * problem.grad(X, comm.rank)

    def step_in_numpy() -> Any:
        margins = labels * (features @ X[:, :, None])[:, :, 0]
        slopes = -labels / (1.0 + np.exp(margins)) / m
        gradient = (slopes[:, None, :] @ features)[:, 0, :] + 0.01 * X
        return W @ X - 0.1 * gradient

    return in_stacked_program(step, step_in_numpy, ring, 200)


RANKS = [(50,), (500,)]
SHAPES = [(1000, 10), (10_000, 10), (100_000, 10), (1_000_000, 10), (1000, 100), (100_000, 100)]
FEATURES = [
    *(Feature(f"operation: {name}", partial(operation, name), "{} ranks", RANKS) for name in CALLS),
    Feature("operation: barrier; an empty step", barrier, "{} ranks", RANKS),
    Feature("stacked: neighbor_allreduce", mixing, "{:,} ranks x {}", SHAPES, goal=1.2),
    Feature("stacked: a step of D-PSGD", dpsgd, "{} ranks x {} x {}", [(100, 50, 20)], goal=1.5),
]
