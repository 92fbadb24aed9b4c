"""Channels, and a case for every way of sending, for the tests of ``solve(channel=...)``."""

from __future__ import annotations

import random
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

import dectool
from dectool import compression, problems, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.metrics import COLUMNS
from tests.solving import same_records

N = 4
GRAPH = topology.complete(N)
PAIR = topology.complete(2)
X = np.arange(1.0, 2 * N + 1).reshape(N, 2) ** 2
HALF = compression.get("fp16")  # exact for the honest values, which are small integers
TIMED = {
    "network": sim.AlphaBeta(latency=0.3, bandwidth=1e3),
    "compute": sim.LogNormal(1.0, 0.7),
}


def identity(x, source, dest, step):
    return x


def biased(x, source, dest, step):
    x += 1000.0 * (source + 1) + 100.0 * dest + step + 2.0**-20  # not a float16
    return x


def noisy(x, source, dest, step, rng):
    return x + 1e-3 * rng.normal(size=x.shape)


def noisy_by_numpy(x, source, dest, step):
    return x + 1e-3 * np.random.normal(size=x.shape)  # noqa: NPY002


def noisy_by_random(x, source, dest, step):
    return x + 1e-3 * random.random()


@dataclass(frozen=True)
class Calls(Algorithm):
    """Keeps x, and stores the result of a function of the communicator and x."""

    operation: Any

    uses_gradient = False

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=s.x, got=self.operation(comm, s.x))


def call(operation, channel, **options):
    options = {"topology": GRAPH, "steps": 2, "backend": "sim", "ranks_per_node": 2, **options}
    return dectool.solve(Calls(operation), problems.Averaging(X), channel=channel, **options)


def others(i):
    return [j for j in range(N) if j != i]


def rows(x, count):
    return np.tile(x, (count, 1))


def receive_from_any(comm, x):
    comm.send(x, comm.rank ^ 1, tag=5)
    return comm.recv_any(tag=5)[1]


def send_and_receive(comm, x):
    comm.send(x, comm.rank ^ 1)
    return comm.recv(comm.rank ^ 1)


def in_buckets(comm, x):
    buckets = comm.buckets([x[:1], x[1:]])
    return np.concatenate(comm.neighbor_allreduce(buckets, out=buckets)[0].views)


def on_window(write, read=lambda window, i: window.slot(i ^ 1), **options):
    def operation(comm, x):
        with comm.window(x, "w", zero_init=True, **options) as window:
            write(window, comm.rank, x)
            window.fence()
            return read(window, comm.rank)

    return operation


# What rank i gets, if row j of R is what it receives when rank j sends its x.
def mean(R, i):
    return R.mean(axis=0)


def partner(R, i):
    return R[i ^ 1]


def pair(R, i):
    return (R[i] + R[i ^ 1]) / 2


def neighbors(R, i):
    return R[others(i)]


def differences(R, i):
    return (R[i] - R).sum(axis=0)


def everyone(R, i):
    return R


def root(R, i):
    return R[2]


def own_plus_partner(R, i):
    return R[i] + R[i ^ 1]


WITH_TWO_FORMS = {
    "neighbor_allreduce": (lambda i, x: (x,), mean),
    "neighbor_allgather": (lambda i, x: (x,), neighbors),
    "neighbor_alltoall": (lambda i, x: (rows(x, N - 1),), neighbors),
    "pair_gossip": (lambda i, x: (x, i ^ 1), pair),
    "hierarchical_neighbor_allreduce": (lambda i, x: (x, PAIR), mean),
    "allreduce": (lambda i, x: (x,), mean),
    "broadcast": (lambda i, x: (x, 2), root),
    "allgather": (lambda i, x: (x,), everyone),
    "alltoall": (lambda i, x: (rows(x, N),), everyone),
    "reduce_scatter": (lambda i, x: (rows(x, N),), mean),
    "sendrecv": (lambda i, x: (x, i ^ 1, i ^ 1), partner),
}


def by_name(name, **options):
    arguments, expected = WITH_TWO_FORMS[name.removeprefix("i")]

    def operation(comm, x):
        result = getattr(comm, name)(*arguments(comm.rank, x), **options)
        return result if name in WITH_TWO_FORMS else result.wait()

    return operation, expected


OPERATIONS = {
    **{form: by_name(form) for name in WITH_TWO_FORMS for form in (name, f"i{name}")},
    **{f"{name}, compressed": by_name(name, compressor=HALF) for name in [*WITH_TWO_FORMS][:7]},
    "iallreduce, compressed": by_name("iallreduce", compressor=HALF, algorithm="flat"),
    "allreduce, max": (lambda c, x: c.allreduce(x, "max"), lambda R, i: R.max(axis=0)),
    "compress": (lambda c, x: c.neighbor_allreduce(c.compress(x, HALF)), mean),
    "laplacian": (lambda c, x: c.laplacian(x), differences),
    "laplacian, compressed": (lambda c, x: c.laplacian(x, compressor=HALF), differences),
    "buckets": (in_buckets, mean),
    "send, recv, isend, irecv": (send_and_receive, partner),
    "recv_any": (receive_from_any, partner),
    "sendrecv, to itself": (lambda c, x: c.sendrecv(x, c.rank, c.rank), lambda R, i: R[i]),
    "exchange, iexchange": (
        lambda c, x: c.exchange({c.rank ^ 1: {"a": x}}, [c.rank ^ 1])[c.rank ^ 1]["a"],
        partner,
    ),
    "node": (lambda c, x: c.node.allreduce(x), pair),
    "peers_across_nodes": (
        lambda c, x: c.peers_across_nodes.allgather(x),
        lambda R, i: R[i % 2 :: 2],
    ),
    "split": (lambda c, x: c.split(c.rank // 2).neighbor_allreduce(x, PAIR), pair),
    "subgroup": (lambda c, x: c.subgroup("back", [3, 2, 1, 0]).broadcast(x, 1), root),
    "window, put, iput": (on_window(lambda w, i, x: w.put()), partner),
    "put, compressed": (on_window(lambda w, i, x: w.put(), compressor=HALF), partner),
    "get, iget": (on_window(lambda w, i, x: w.get()), partner),
    "accumulate, iaccumulate": (
        on_window(lambda w, i, x: w.accumulate(2 * x, dst_weights={i ^ 1: 0.5})),
        partner,
    ),
    "add, iadd": (
        on_window(lambda w, i, x: w.add(x, [i ^ 1]), lambda w, i: w.value),
        own_plus_partner,
    ),
}


def all_operations(comm, x, without=()):
    return {name: OPERATIONS[name][0](comm, x) for name in OPERATIONS if name not in without}


def noisy_by_both(x, source, dest, step, rng):
    return noisy_by_numpy(noisy(x, source, dest, step, rng), source, dest, step)


def assert_as_simulated(backend, without=()) -> None:
    operations = partial(all_operations, without=without)
    real = call(operations, noisy_by_both, backend=backend)
    simulated = call(operations, noisy_by_both)
    for name, value in simulated.state["got"].items():
        assert real.state["got"][name].tobytes() == value.tobytes(), name
    same_records(real, simulated, [name for name in COLUMNS if name != "time"])
