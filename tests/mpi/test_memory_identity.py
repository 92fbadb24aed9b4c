"""Identity of shared memory: a process maps the segment that was meant, even if numbers recur."""

from __future__ import annotations

import itertools
import os
import time
from typing import Any

import numpy as np
import pytest

import dectool
from dectool.backends.mpi.memory._shared_buffers import native
from dectool.backends.mpi.memory._shared_memory import SharedMemory, attach
from tests.clusters import TIMEOUT
from tests.mpi.test_shared_memory import same_as_sim

pytestmark = [
    pytest.mark.skipif(native is None, reason="the C extension was not built"),
    pytest.mark.slow,
]


def test_a_descriptor_that_is_used_again_is_other_memory() -> None:
    gone = SharedMemory(4096)
    place = gone.place
    del gone
    here = SharedMemory(4096)
    assert here.place[:3] == place[:3], "the test needs the numbers to be the same"
    with pytest.raises(OSError, match="not the expected shared memory segment"):
        attach(place)
    attach(here.place)[:3] = b"abc"
    assert here.map[:3] == b"abc"


def test_a_descriptor_that_is_no_memory_any_more_is_not_opened() -> None:
    gone = SharedMemory(4096)
    place = gone.place
    del gone
    read, write = os.pipe()
    try:
        assert place.descriptor in (read, write)
        with pytest.raises(OSError, match="is not a shared memory"):
            attach(place)
    finally:
        os.close(read)
        os.close(write)


def one_way(comm: Any, value: float, dest: int, size: int = 100) -> float:
    """Hand a value from rank 0 to one other; the third rank averages with itself."""
    heard: dict[int, float] = {0: 1.0} if comm.rank == dest else {}
    given = {"self_weight": 0.0 if heard else 1.0, "src_weights": heard}
    to = [dest] if comm.rank == 0 else []
    return float(comm.neighbor_allreduce(np.full(size, value), dst_weights=to, **given)[-1])


@pytest.mark.parametrize("late", [0.0, 0.2])
def test_two_communicators_do_not_meet_in_one_memory(cluster: dectool.Cluster, late: float) -> None:
    """Memory is replaced while its address is under way, and that of another group takes its place.

    A late rank that believed the address would read what is for the other group.
    """

    def program(comm: Any, late: float) -> list[float]:
        group = comm.split(0)
        values = itertools.count(1.0)
        got = []
        if comm.rank == 2 and comm.backend == "mpi":
            time.sleep(late)
        for who, dest, size in (
            (comm, 2, 100), (group, 1, 100), (comm, 2, 100), (comm, 2, 20_000), (group, 1, 100),
        ):  # fmt: skip
            got.append(one_way(who, next(values), dest, size))
        if comm.rank == 0 and comm.backend == "mpi":
            time.sleep(2 * late)
        got += [one_way(group, next(values), 2), one_way(comm, next(values), 2)]
        got += [one_way(group, next(values), 2), one_way(comm, next(values), 2)]
        return [np.array(got)]

    same_as_sim(cluster, program, 3, late)


def test_ranks_in_namespaces_of_their_own_go_by_message(cluster: dectool.Cluster) -> None:
    """There the number of another rank's process is one's own, say: nobody reads his own memory."""

    def program(comm: Any) -> tuple[bool, list[float]]:
        from dectool.backends.mpi.memory import _shared_memory
        from dectool.backends.mpi.memory._rendezvous import open_rendezvous

        other = int(comm.allgather(np.array(os.getpid()))[1 - comm.rank])
        held = [os.open(os.devnull, os.O_RDONLY)]
        while held[-1] < 200:  # from here on, both ranks' descriptors have the same numbers
            held.append(os.open(os.devnull, os.O_RDONLY))
        numbers = _shared_memory.os.getpid
        _shared_memory.os.getpid = lambda: other
        try:
            rendezvous = open_rendezvous(comm._operations.engine.comm, range(comm.size))
            x = np.array([1.0 * comm.rank])
            values = [float(comm.neighbor_allreduce(x + k)[0]) for k in range(9)]
            with comm.window(np.zeros(1), name="apart") as window:
                window.put(np.array([comm.rank + 10.0]))
                window.fence()
                values.append(float(window.slot(1 - comm.rank)[0]))
        finally:
            _shared_memory.os.getpid = numbers
            for descriptor in held:
                os.close(descriptor)
        return rendezvous is None, values

    graph = dectool.topology.ring(2)
    got = cluster.run(program, n=2, topology=graph, timeout=TIMEOUT).values
    averages = [k + 0.5 for k in range(9)]
    assert got == [(True, [*averages, 11.0]), (True, [*averages, 10.0])]
