"""An all-reduce on "stacked" adds in the order of its messages, without moving them."""

import tracemalloc

import numpy as np
import pytest

import dectool
from dectool import sim, topology
from dectool.communicator.operations._rounds import ALLREDUCE, ring
from dectool.sim.stacked import _sum_trees


@pytest.mark.parametrize(("n", "ranks_per_node"), [(1, 1), (2, 1), (7, 1), (8, 4), (9, 3)])
def test_tiles_keep_the_bits_times_and_counts_of_sim(n, ranks_per_node, monkeypatch):
    monkeypatch.setattr(_sum_trees, "_TILE_BYTES", 1)
    monkeypatch.setattr(_sum_trees, "_SHORTEST_TILE", 3)
    rng = np.random.default_rng(n)
    values = rng.normal(size=(n, 37))
    zeros = rng.choice([0.0, -0.0], (n, 5))
    cases = [(values, "mean"), (values.astype("float16"), "sum"), (zeros, "max")]

    def program(comm):
        names = [*ALLREDUCE, "hierarchical", "auto"]
        totals = [comm.allreduce(x[comm.rank], op, name) for x, op in cases for name in names]
        return np.concatenate(totals, axis=-1)

    options = {"ranks_per_node": ranks_per_node, "network": sim.AlphaBeta(1e-3, 1e6)}
    stacked, each = (
        dectool.run(program, topology=topology.complete(n), backend=backend, **options)
        for backend in ("stacked", "sim")
    )
    assert np.stack(stacked.values).tobytes() == np.stack(each.values).tobytes()
    assert (stacked.time, stacked.messages, stacked.bytes) == (each.time, each.messages, each.bytes)


def test_the_cache_is_limited_by_bytes(monkeypatch):
    monkeypatch.setattr(_sum_trees, "_cache", {})
    monkeypatch.setattr(_sum_trees, "_KEPT_BYTES", 100_000)
    tracemalloc.start()
    for n in (*range(30, 40), 100):
        total = _sum_trees.compute_rounds(ring, n, np.ones((n, n)), None, "sum", "float64")
        assert total.tolist() == [[n] * n]
    held = tracemalloc.get_traced_memory()[0]
    _sum_trees._cache.clear()
    freed = held - tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert 0 < freed <= 100_000
