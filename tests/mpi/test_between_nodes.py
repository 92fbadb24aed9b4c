"""Messages between nodes, as packets; here every rank is a node."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import dectool
from dectool import topology
from dectool.errors import ContractError
from dectool.testing import assert_same_bits
from tests.clusters import TIMEOUT
from tests.mpi.test_shared_memory import directed, rounds

pytestmark = pytest.mark.slow

UNEVEN = directed(
    [[0.5, 0.0, 0.0, 0.5], [0.7, 0.3, 0.0, 0.0], [0.0, 0.9, 0.1, 0.0], [0.0, 0.2, 0.8, 0.0]]
)


def apart(comm: Any) -> None:
    """Treat every other rank as one of another node."""
    if comm.backend == "mpi":
        engine = comm._operations.engine
        engine.shared_buffers.near = frozenset({comm.rank})
        engine.shared_buffers.node = {}
        engine.rendezvous = None
    comm.barrier()


def far_rounds(comm: Any, seed: int) -> list[Any]:
    apart(comm)
    return rounds(comm, seed, 14, 300_001)


def large(comm: Any) -> list[Any]:
    apart(comm)
    kept = []
    for k, dtype in enumerate(("float64", "float32", "complex64", "float16", "int64")):
        x = np.random.default_rng([k, comm.rank]).normal(size=700_003 + k)
        x = (100 * x).astype(dtype)
        if dtype != "int64":
            kept.append(comm.neighbor_allreduce(x, UNEVEN))
        kept.append(comm.sendrecv(x, (comm.rank + 1) % 4, (comm.rank - 1) % 4)[::1000])
        kept.append(comm.broadcast(x)[::1000])
    return kept


@pytest.mark.parametrize(
    ("program", "args"), [(large, ()), *((far_rounds, (seed,)) for seed in range(4))]
)
def test_pieces_have_the_bits_of_sim(program: Any, args: Any, cluster: dectool.Cluster) -> None:
    expected = dectool.run(program, n=4, backend="sim", args=args)
    got = cluster.run(program, n=4, args=args, timeout=20.0)
    for rank in range(4):
        assert_same_bits(got.values[rank], expected.values[rank], f"rank {rank}")
    assert (got.messages, got.bytes) == (expected.messages, expected.bytes)


def reductions(comm: Any) -> list[Any]:
    apart(comm)
    kept = []
    for algorithm in ("ring", "rabenseifner", "recursive_doubling", "tree"):
        for dtype, op in (("float64", "mean"), ("float32", "max"), ("float16", "sum")):
            x = np.random.default_rng(comm.rank).normal(size=300_007).astype(dtype)
            kept.append(comm.allreduce(x, op, algorithm)[::100])
    kept.append(comm.allreduce(np.full(131_072, comm.rank, np.float32)))  # in parts of 64 KiB
    kept.append(comm.allgather(x)[:, ::100])
    return kept


@pytest.mark.parametrize("n", [2, 3, 5, 8])
def test_collectives_have_the_bits_of_sim(n: int, cluster: dectool.Cluster) -> None:
    expected = dectool.run(reductions, n=n, backend="sim")
    got = cluster.run(reductions, n=n, timeout=20.0)
    for rank, values in enumerate(got.values):
        assert_same_bits(values, expected.values[rank], f"rank {rank}")
    assert (got.messages, got.bytes) == (expected.messages, expected.bytes)


def test_other_messages_pass_while_a_large_one_leaves(cluster: dectool.Cluster) -> None:
    """All packets of a message must arrive before the next message to the same rank."""

    def program(comm: Any) -> list[float]:
        apart(comm)
        other = 1 - comm.rank
        requests, kept = [], []
        for k in range(3):
            requests.append(comm.iallreduce(np.full(1_000_003, float(k + comm.rank))))
            kept += [
                comm.sendrecv(np.full(200_000, 7.0 * k), other, other).max(),
                comm.sendrecv(k, other, other),
            ]
        return [*kept, *(float(request.wait().max()) for request in requests)]

    got = cluster.run(program, n=2, timeout=10.0).values
    assert got == [[0.0, 0, 7.0, 1, 14.0, 2, 0.5, 1.5, 2.5]] * 2


@pytest.mark.sample(1)
@pytest.mark.parametrize("other", ["shape", "dtype"])
def test_disagreement_is_an_error_on_both_ranks(cluster: dectool.Cluster, other: str) -> None:
    def program(comm: Any) -> tuple[str, float]:
        apart(comm)
        x = np.ones(200_000)
        wrong = {"shape": np.ones(150_000), "dtype": x.astype(np.float32)}[other]
        said = ""
        try:
            comm.neighbor_allreduce(wrong if comm.rank else x, topology.ring(2))
        except ContractError as error:
            said = str(error)
        return said, float(comm.neighbor_allreduce(np.full(99_999, 3.0), topology.ring(2)).max())

    for said, value in cluster.run(program, n=2, timeout=TIMEOUT).values:
        assert "passed different arrays" in said
        assert value == 3.0
