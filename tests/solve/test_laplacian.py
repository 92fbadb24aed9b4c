"""``comm.laplacian`` in runs: its values, its costs, and lost messages."""

import tracemalloc
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import compression, sim, topology
from dectool.algorithms import Algorithm, State
from dectool.errors import ArgumentTypeError, MessageLostError
from dectool.sim.stacked import _plan
from tests.solving import same_bits, same_records

N = 6
START = np.random.default_rng(0).normal(size=(N, 4))
GRID = topology.grid(2, 3)
FROM_ROOT = topology.from_matrix(
    [[1, 0, 0], [1, 0, 0], [0.25, 0.25, 0.5]], require_connected=False
)  # rank 0 hears nobody, and rank 1 has no self-loop
NO_EDGES = topology.from_matrix(np.eye(3), require_connected=False)
BACKENDS = pytest.mark.parametrize("backend", ["stacked", "sim"])


@dataclass(frozen=True)
class Consensus(Algorithm):
    pull: Any = lambda comm, x: comm.laplacian(x)

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=s.x - 0.125 * self.pull(comm, s.x))


def dense_laplacian(graph):
    adjacency = (graph.to_dense() != 0) & ~np.eye(graph.size, dtype=bool)
    return np.diag(adjacency.sum(axis=1)) - adjacency


def apply(X, graph, backend, call=lambda comm, x: comm.laplacian(x)):
    def program(comm):
        return call(comm, X[comm.rank])

    return np.array(dectool.run(program, topology=graph, backend=backend).values)


@BACKENDS
@pytest.mark.parametrize("graph", [GRID, FROM_ROOT, NO_EDGES], ids=["grid", "directed", "no edges"])
def test_it_multiplies_by_degrees_minus_adjacency(graph, backend):
    X = START[: graph.size]
    np.testing.assert_allclose(apply(X, graph, backend), dense_laplacian(graph) @ X, atol=1e-14)


@BACKENDS
def test_it_is_exact_near_consensus(backend):
    steps = np.arange(N, dtype=np.float32)[:, None] * np.float32([0, 2**-24])
    pull = apply(np.float32(0.7) + steps, topology.complete(N), backend)
    assert pull.dtype == np.float32
    np.testing.assert_array_equal(pull, dense_laplacian(topology.complete(N)) @ steps)


@BACKENDS
def test_containers_buckets_and_compressed_values(backend):
    half = compression.get("fp16")

    def call(comm, x):
        tree = comm.laplacian({"a": x, "b": [2 * x]})
        buckets = comm.laplacian(comm.buckets({"a": x, "b": 4 * x})).views
        compressed = comm.laplacian(x, compressor=half), comm.laplacian(comm.compress(x, half))
        return np.stack([tree["a"], tree["b"][0] / 2, buckets["b"] / 4, *compressed], axis=-2)

    L = dense_laplacian(GRID)
    rounded = START.astype(np.float16).astype(float)
    own_exact = L @ rounded + np.diag(L)[:, None] * (START - rounded)
    expected = np.stack([*[L @ START] * 3, own_exact, L @ rounded], axis=1)
    np.testing.assert_allclose(apply(START, GRID, backend, call), expected, atol=1e-14)


def test_integers_are_refused():
    with pytest.raises(ArgumentTypeError, match=r"laplacian: x is int64\[4\].*cast first"):
        apply(START.astype(np.int64), GRID, "stacked")


def test_a_step_is_vectorized_follows_the_schedule_and_costs_one_average():
    schedule = topology.periodic([GRID, topology.exponential(N), topology.star(N)])
    options = {"topology": schedule, "x0": START, "steps": 4, "network": sim.AlphaBeta(1e-3, 1e6)}
    history = dectool.solve(Consensus(), **options)
    assert history.about["execution"] == "batched"
    X = START
    for k in range(4):
        X = X - 0.125 * dense_laplacian(schedule.at(k)) @ X
    np.testing.assert_allclose(history.x, X, atol=1e-14)
    by_rank = dectool.solve(Consensus(), backend="sim", **options)
    same_bits(history, by_rank)
    same_records(history, by_rank)
    averaging = dectool.solve(Consensus(lambda comm, x: comm.neighbor_allreduce(x)), **options)
    same_records(history, averaging, ["communication_rounds", "bytes", "time"])


@pytest.mark.parametrize("missing", ["self", "renormalize"])
def test_the_term_of_a_crashed_neighbor_is_omitted(missing):
    def program(comm):
        comm.elapse(1.0)
        return comm.laplacian(START[comm.rank])

    options = {"topology": topology.ring(N), "backend": "sim", "faults": [sim.Crash(1, at=0.5)]}
    values = dectool.run(program, missing=missing, **options).values
    np.testing.assert_array_equal(values[0], START[0] - START[-1])
    with pytest.raises(MessageLostError, match="missing='self'"):
        dectool.run(program, **options)


def test_the_terms_of_lost_messages_are_omitted():
    def by_hand(comm, x):
        return (x - comm.neighbor_allgather(x)).sum(axis=0)

    options = {"topology": GRID, "x0": START, "steps": 4, "backend": "sim"}
    lossy = {**options, "faults": [sim.MessageLoss(0.3)], "missing": "self"}
    history = dectool.solve(Consensus(), **lossy)
    np.testing.assert_allclose(history.x, dectool.solve(Consensus(by_hand), **lossy).x, atol=1e-14)
    assert not np.allclose(history.x, dectool.solve(Consensus(), **options).x)


@pytest.mark.parametrize("dtype", ["float64", "float32", "float16", "complex64"])
@pytest.mark.parametrize("graph", [GRID, topology.star(9), FROM_ROOT, NO_EDGES])
@pytest.mark.parametrize("compressor", [None, compression.TopK(0.5)])
def test_tiles_keep_the_bits_of_the_simulator(graph, dtype, compressor, monkeypatch):
    monkeypatch.setattr(_plan, "_TILE_BYTES", 256)
    x = np.random.default_rng(0).normal(size=(graph.size, 37)).astype(dtype)
    x[:, 0], x[0, 0], x[1, 1] = -0.0, 0.0, np.inf

    def program(comm):
        return comm.laplacian(x[comm.rank], compressor=None if "c" in dtype else compressor)

    stacked, each = (dectool.run(program, topology=graph, backend=b) for b in ("stacked", "sim"))
    assert np.stack(stacked.values).tobytes() == np.stack(each.values).tobytes()
    assert (stacked.messages, stacked.bytes) == (each.messages, each.bytes)


@pytest.mark.parametrize("graph", [topology.torus(8, 8), topology.star(64)])
def test_it_holds_little_besides_its_result(graph):
    x = np.ones((64, 10_000))

    def program(comm):
        tracemalloc.start()
        comm.laplacian(x)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < 1.25 * x.nbytes

    dectool.run(program, topology=graph, backend="stacked")
