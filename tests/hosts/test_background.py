"""Operations that go on between hosts while the program computes."""

from __future__ import annotations

import time
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import compression, topology
from dectool.errors import ContractError, DeadlockError

pytestmark = pytest.mark.slow

LARGE = 300_000


def results(comm: Any) -> list[Any]:
    """Start operations of all kinds, leave them alone, and take the results in another order."""
    x = comm.rng("start").standard_normal(LARGE)
    graph = topology.exponential(comm.size)
    started = [
        comm.iallreduce(x),
        comm.iallreduce(x, compressor=compression.get("minmax8")),
        comm.ineighbor_allreduce(x, graph),
        comm.ibroadcast(x, 1),
        comm.iallgather(x[:5]),
        comm.ihierarchical_neighbor_allreduce(x, topology.complete(2)),
    ]
    return [request.wait() for request in reversed(started)]


def test_the_bits_and_the_traffic_are_those_of_the_simulator(cluster: dectool.Cluster) -> None:
    real = cluster.run(results)
    expected = dectool.run(results, n=4, ranks_per_node=2)
    for ours, theirs in zip(real.values, expected.values, strict=True):
        assert [a.tobytes() for a in ours] == [b.tobytes() for b in theirs]
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes)


def test_they_need_no_call_of_the_program(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> bool:
        request = comm.iallreduce(np.full(LARGE, float(comm.rank)))
        until = time.monotonic() + 60
        while not request._pending[0].complete and time.monotonic() < until:
            time.sleep(1e-3)  # the program computes
        return bool(request._pending[0].complete)

    assert all(cluster.run(program).values)


def test_an_error_is_raised_where_the_program_waits(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> str:
        request = comm.iallgather(np.zeros(3 + comm.rank % 2))
        with pytest.raises(ContractError) as raised:
            request.wait()
        return str(raised.value)

    assert all("shape" in text for text in cluster.run(program).values)


def test_an_error_that_nobody_waits_for_ends_the_run(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> None:
        comm.iallgather(np.zeros(3 + comm.rank % 2))

    with pytest.raises(ContractError):
        cluster.run(program)


def test_a_rank_that_returns_without_taking_part_is_named(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> None:
        if comm.rank != 3:
            comm.iallreduce(np.zeros(LARGE)).wait()

    with pytest.raises(DeadlockError, match="3 returned"):
        cluster.run(program)
    assert cluster.run(lambda comm: comm.allreduce(1.0, "sum")).values == [4.0] * 4


def test_large_averages_are_waited_for_in_any_order(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> list[bytes]:
        x, started = comm.rng("start").standard_normal(LARGE), []
        for _ in range(3):
            started.append(comm.ineighbor_allreduce(x))
            x += 1.0
        last = comm.neighbor_allreduce(x)
        return [last.tobytes(), *(request.wait().tobytes() for request in reversed(started))]

    assert cluster.run(program).values == dectool.run(program, n=4).values
