"""Receives from any rank on MPI processes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import dectool
from dectool.errors import DeadlockError

pytestmark = pytest.mark.slow


def test_messages_of_any_size_come_in_order_of_arrival(cluster: dectool.Cluster) -> None:
    turns = [(2, 1), (1, 600_000), (1, 2), (2, 600_000), (1, 0)]

    def program(comm: Any) -> Any:
        comm.neighbor_allreduce(np.ones(4))  # opens shared buffers
        group = comm.split(0, key=-comm.rank)
        for source, size in turns:
            if group.rank == source:
                group.send(np.ones(size), 0)
                group.send(np.ones(1), 0, tag=1)
            elif group.rank == 0:
                group.recv(source, tag=1)
            comm.barrier()
        assert comm.recv_any(timeout=0) is None
        return [(j, x.sum()) for j, x in iter(lambda: group.recv_any(timeout=0), None)]

    assert cluster.run(program, 3).values == [[], [], turns]


def test_a_wait_with_a_timeout_is_no_deadlock(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> Any:
        return None if comm.rank else comm.recv_any(timeout=0.4)

    assert cluster.run(program, 2).values == [None, None]


def test_a_timeout_leaves_out_pauses_of_the_clock(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> Any:
        callbacks = comm._operations.engine.meanwhile

        def pause() -> Any:
            callbacks.remove(pause)
            with comm._clock.paused():
                comm.elapse(0.1)
            return ()

        callbacks.append(pause)
        until = comm.now() + 0.05
        comm.recv_any(timeout=0.05)
        return pause not in callbacks and comm.now() >= until

    assert cluster.run(program, 1).values == [True]


def test_waiting_for_ranks_that_have_returned_is_a_deadlock(cluster: dectool.Cluster) -> None:
    with pytest.raises(DeadlockError, match=r"rank 0 waits in recv_any\(tag=3\) for any rank, at"):
        cluster.run(lambda comm: comm.rank or comm.recv_any(3), 3)


def test_a_rank_that_polls_learns_of_a_failure(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> None:
        while comm.rank == 0:
            comm.recv_any(timeout=0)
        raise ZeroDivisionError("in a worker")

    with pytest.raises(ZeroDivisionError, match="in a worker"):
        cluster.run(program, 2)
