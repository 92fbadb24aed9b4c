"""Return of large values from processes: through shared memory, or else through pipes."""

from __future__ import annotations

import numpy as np
import pytest

import dectool
from dectool.backends._jobs._pickling import dumps, unpack_values
from dectool.backends.mpi.job import _processes, _shared_result

pytestmark = pytest.mark.slow


def large(comm):
    return {"rank": comm.rank, "x": np.arange(300_000.0) + comm.rank}


def checked(result):
    for rank, value in enumerate(result.values):
        assert value["rank"] == rank
        np.testing.assert_array_equal(value["x"], np.arange(300_000.0) + rank)
        value["x"] += 1.0  # it is the caller's own


@pytest.mark.parametrize("way", ["memory", "pipes"])
def test_large_values_come_home(monkeypatch, way):
    found = []

    def looking(place):
        found.append(map_result(place) if way == "memory" else None)
        return found[-1]

    map_result = _shared_result.map_result
    monkeypatch.setattr(_processes, "map_result", looking)
    with dectool.Cluster(2) as cluster:
        for _ in range(3):
            checked(cluster.run(large))
        assert cluster.run(lambda comm: comm.rank).values == [0, 1]
    assert len(found) == 3
    assert all((one is not None) == (way == "memory") for one in found)


def test_what_lies_elsewhere_is_not_taken_for_it():
    with _shared_result.share_result(b"content") as place:
        assert bytes(_shared_result.map_result(place)) == b"content"
        assert _shared_result.map_result(place[:-1] + bytes([place[-1] ^ 1])) is None
    assert _shared_result.map_result(place) is None


def test_without_such_memory_there_is_no_place(monkeypatch):
    def refuse(size):
        raise OSError("there is no memory without a name")

    monkeypatch.setattr(_shared_result, "SharedMemory", refuse)
    with _shared_result.share_result(b"content") as place:
        assert place is None


def test_bytes_go_as_values_come():
    packed = [dumps(np.arange(3.0) + rank) for rank in range(4)]
    values = unpack_values(packed)
    assert [value[0] for value in values] == [0.0, 1.0, 2.0, 3.0]
    assert packed == []
