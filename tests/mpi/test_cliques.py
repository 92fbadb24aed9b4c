"""Averages in the arrays of a clique, with the bits and the counts of the simulator."""

import contextlib
import hashlib
import os
import time
import weakref
from unittest import mock

import numpy as np
import pytest
from scipy.linalg import block_diag

import dectool
from dectool import fusion, topology
from dectool.backends.mpi.memory import _shareable
from dectool.backends.mpi.operations import _cliques
from dectool.errors import ContractError

pytestmark = pytest.mark.slow

SIZE, STEPS = _cliques.LARGE // 4 + 5, 4
PAIR = topology.complete(2)


def bucket_of(comm, shape=SIZE):
    values = comm.rng("values").random(shape, np.float32)
    (bucket,) = fusion.Buckets([values], None, align=1)._in(comm._operations.room_to_average)
    bucket.write(values.ravel())
    return bucket


def mix(comm, bucket, W):
    if not comm._operations.average_in_place(bucket.opened(0), bucket.layout, W):
        comm.neighbor_allreduce(bucket, W, out=bucket)


def mixed(comm, graphs, fails=None):
    """Return a digest of all iterates, the bytes sent, and the number of averages in a clique."""
    x, seen = bucket_of(comm), hashlib.sha1()
    with contextlib.ExitStack() as stack:
        products = mock.Mock(wraps=_cliques.product_in_place)
        if comm.backend == "mpi":
            stack.enter_context(mock.patch.object(_cliques, "product_in_place", products))
            if fails and comm.rank == 1:
                stack.enter_context(mock.patch.object(_shareable, fails, side_effect=OSError))
        for k in range(STEPS):
            if k % comm.size == comm.rank:
                time.sleep(0.01)
            x.flat[:] *= 1 + comm.rank
            mix(comm, x, graphs[k % len(graphs)])
            seen.update(x.flat[::-1].copy())  # the end first, which the last rank writes last
    return (seen.digest(), comm._clock.bytes_sent), products.call_count


def compared(cluster, graphs, fails=None):
    how = {"n": graphs[0].size, "args": (graphs, fails)}
    sim, mpi = dectool.run(mixed, backend="sim", **how), cluster.run(mixed, **how)
    assert [one for one, _ in mpi.values] == [one for one, _ in sim.values]
    return [count for _, count in mpi.values]


def of(*blocks):
    return topology.from_matrix(block_diag(*blocks), require_connected=False)


HALVES = np.full((2, 2), 0.5)
CASES = {
    "pair": ([PAIR], [4, 4]),
    "unequal rows": ([of([[0.7, 0.3], [0.1, 0.9]])], [4, 4]),
    "three": ([topology.complete(3)], [4, 4, 4]),
    "changing partners": ([of(HALVES, 1), of(1, HALVES)], [2, 4, 2]),
    "in turn with a path": ([of(HALVES, 1), topology.path(3)], [2, 2, 0]),
    "a third listens": ([of([[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0.5, 0.5]])], [0, 0, 0]),
    "one lacks a self-weight": ([of([[0.5, 0.5], [1, 0]])], [0, 0]),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("case", CASES)
def test_cliques_and_no_others_average_in_their_arrays(cluster, case):
    graphs, counts = CASES[case]
    assert compared(cluster, graphs) == counts


@pytest.mark.parametrize("fails", ["SharedMemory", "attach"])
def test_all_send_messages_if_one_cannot_share_memory(cluster, fails):
    assert compared(cluster, [topology.complete(3)], fails) == [0, 0, 0]


def other_shape(comm):
    mix(comm, bucket_of(comm, (SIZE, 1) if comm.rank else (1, SIZE)), PAIR)


def other_call(comm):
    x = bucket_of(comm)
    for _ in range(3):
        comm.neighbor_allreduce(x, out=x)
    if comm.rank:
        comm.neighbor_allreduce(x, out=x)
    mix(comm, x, PAIR)


@pytest.mark.parametrize("program", [other_shape, other_call])
def test_ranks_that_disagree_get_an_error(cluster, program):
    with pytest.raises(ContractError, match=f"(?s)in-neighbor.*{SIZE}"):
        cluster.run(program, n=2)


def forks(comm):
    x = bucket_of(comm)
    view = x.flat
    view[:] = comm.rank
    mix(comm, x, PAIR)
    go, tell = os.pipe()
    child = os.fork() if comm.rank else None
    if child == 0:
        os.read(go, 1)
        kept = (view == 0.5).all()
        view[:] = -1
        os._exit(0 if kept else 1)
    view += 2 * comm.rank
    mix(comm, x, PAIR)
    os.write(tell, b"!")
    status = os.waitpid(child, 0)[1] if child else 0
    os.close(go)
    os.close(tell)
    return status, np.unique(view).tolist()


def test_a_forked_child_has_the_values_of_that_moment_to_itself(cluster):
    assert list(cluster.run(forks, n=2).values) == [(0, [1.5])] * 2


def test_shared_pages_last_as_long_as_a_view():
    view = _shareable.shareable_like(np.empty(1000))
    view[:] = 3
    pages, view = weakref.ref(view.base), view[1:]
    place = pages().share()
    np.frombuffer(_shareable.attach(place))[1] = 4
    assert view[:2].tolist() == [4, 3]
    del view
    assert pages() is None
    with pytest.raises(OSError, match="/proc"):
        _shareable.attach(place)
