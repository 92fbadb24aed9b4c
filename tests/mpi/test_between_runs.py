"""Life of a job around a program: start, return values, end."""

from __future__ import annotations

import atexit
import builtins
import os
import resource
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

import dectool
from dectool import topology
from dectool.backends.mpi.messages import _objects

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

MIB = 1 << 20


def leaves_work(comm: Any, folder: Path) -> None:
    """Leave a file open, a thread that still writes, and a function for the end."""
    kept = open(folder / f"open {comm.rank}", "w")  # noqa: SIM115
    builtins.kept = kept  # type: ignore[attr-defined]
    kept.write("whole")
    atexit.register(lambda: (folder / f"exit {comm.rank}").write_text("whole"))
    atexit.register(print, "goodbye")

    def later() -> None:
        time.sleep(0.3)
        (folder / f"thread {comm.rank}").write_text("whole")

    threading.Thread(target=later).start()


@pytest.mark.parametrize("fails", [False, True], ids=["returns", "fails"])
def test_ranks_leave_as_python_programs_leave(
    fails: bool, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    def program(comm: Any) -> None:
        leaves_work(comm, tmp_path)
        if fails:
            raise ValueError("on purpose")

    try:
        dectool.run(program, 2, backend="mpi")
    except ValueError:
        assert fails
    found = {file.name: file.read_text() for file in tmp_path.iterdir()}
    assert found == {f"{kind} {k}": "whole" for kind in ("open", "exit", "thread") for k in (0, 1)}
    assert sorted(capfd.readouterr().out.splitlines()) == ["[0] goodbye", "[1] goodbye"]


def fails_in_a_window(comm: Any, who: int) -> None:
    with comm.window(np.zeros(3), name="w") as window:
        if comm.rank == who:
            raise ValueError("on purpose")
        window.put()
        comm.barrier()


def next_communicator(comm: Any) -> int:
    """Return the number that MPI gives the next communicator: the lowest that is free."""
    from mpi4py import MPI

    made = MPI.COMM_WORLD.Dup()
    number: int = made.py2f()
    made.Free()
    return number


def test_runs_that_fail_free_their_communicators() -> None:
    """MPICH has 2,048 of them."""
    numbers = set()
    with dectool.Cluster(3) as cluster:
        for run in range(24):
            with pytest.raises(ValueError, match="on purpose"):
                cluster.run(fails_in_a_window, args=[run % 3], topology=topology.complete(3))
            numbers.add(tuple(cluster.run(next_communicator).values))
    assert len(numbers) <= 4


@pytest.fixture
def small_pieces(cluster: dectool.Cluster) -> Iterator[None]:
    """Have ranks send 1,000 bytes at once, or two pieces would need 256 MiB."""

    def choose(comm: Any, size: int) -> None:
        _objects.PIECE = size

    cluster.run(choose, args=[1000])
    yield
    cluster.run(choose, args=[_objects.PIECE])


@pytest.mark.usefixtures("small_pieces")
def test_jobs_and_values_go_in_pieces(cluster: dectool.Cluster) -> None:
    given = np.random.default_rng(3).standard_normal(30_000)
    values = cluster.run(lambda comm, x: (comm.rank + 1) * x[: 9999 * comm.rank], args=[given])
    for rank, value in enumerate(values.values):
        np.testing.assert_array_equal(value, (rank + 1) * given[: 9999 * rank])


def test_no_piece_is_larger_than_messages_may_be(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_objects, "PIECE", 10)
    monkeypatch.setitem(sys.modules, "mpi4py", Mock())  # its import would start MPI here
    for size, sizes in ((0, []), (9, [9]), (10, [10]), (25, [10, 10, 5])):
        data = bytes(range(size))
        comm = Mock(bcast=lambda size: size)
        _objects.broadcast(comm, data)
        pieces = [call.args[0][0] for call in comm.Bcast.call_args_list]
        assert [len(piece) for piece in pieces] == sizes
        assert b"".join(pieces) == data


def test_ranks_that_are_bound_have_the_cores_of_all_together() -> None:
    """Each sees one core, and there are as many as ranks: nobody waits for another's."""

    def program(comm: Any, cores: list[int]) -> Any:
        os.sched_setaffinity(0, {cores[comm.rank % len(cores)]})

    def crowded(comm: Any) -> tuple[int, bool]:
        return len(os.sched_getaffinity(0)), comm._operations.engine.shared_buffers.crowded

    cores = sorted(os.sched_getaffinity(0))[:2]
    with dectool.Cluster(3) as cluster:
        cluster.run(program, args=[cores])
        assert cluster.run(crowded, len(cores)).values == [(1, False)] * len(cores)
        assert cluster.run(crowded, 3).values == [(1, True)] * 3


def test_a_job_is_not_copied_for_each_rank() -> None:
    """On rank 0, which sends it to 7 others."""

    def peak(comm: Any, *given: Any) -> int:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024

    with dectool.Cluster(8) as cluster:
        before = cluster.run(peak).values[0]
        after = cluster.run(peak, args=[np.ones(4 * MIB)]).values[0]
    assert after - before < 6 * 32 * MIB
