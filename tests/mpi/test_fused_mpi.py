"""Buckets and containers on processes: transported bytes equal their declared sizes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import dectool
from dectool import compression, topology

pytestmark = pytest.mark.slow

GRAPH = topology.ring(4)


def counted(comm: Any, operation: Any) -> tuple[int, int]:
    """Return the bytes that MPI was given beyond headers, and those that the communicator says."""
    from dectool.backends.mpi.messages import _wire

    sent: list[int] = []
    original = comm._operations.engine.sends.send

    def send(data: Any, dest: int, tag: int) -> None:
        header = 8 + int.from_bytes(data[:8].tobytes(), "little")
        assert _wire.decode(data)[0].inline
        sent.append(data.size - header)
        original(data, dest, tag)

    before = comm.bytes_sent
    comm._operations.engine.sends.send = send
    operation(comm)
    comm._operations.engine.sends.send = original
    return sum(sent), comm.bytes_sent - before


def bucket(comm: Any) -> Any:
    return comm.ineighbor_allgather(comm.buckets([np.ones(3), np.ones(5)])[0]).wait()


def container(comm: Any) -> Any:
    return comm.ineighbor_allgather([np.ones(3), np.ones(5)]).wait()


def per_tensor(comm: Any) -> Any:
    c = compression.PerTensor(compression.TopK(1))
    return comm.neighbor_allreduce([np.ones(3), np.ones(5), np.ones(2, "f4")], compressor=c)


def rows(comm: Any) -> Any:
    return comm.neighbor_alltoall(np.ones((2, 40)), compressor=compression.ScaledSign())


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("operation", "nbytes"),
    [(bucket, 64 + 40), (container, 64), (per_tensor, 9 + 9 + 5), (rows, 8 + 5)],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_bytes_at_the_transport(operation: Any, nbytes: int, cluster: dectool.Cluster) -> None:
    args = (operation,)
    for found, said in cluster.run(counted, n=4, args=args, topology=GRAPH).values:
        assert found == said == 2 * nbytes


def test_parameters_in_buckets_are_averaged_between_processes(cluster: dectool.Cluster) -> None:
    torch = pytest.importorskip("torch")

    def program(comm: Any) -> Any:
        layer = torch.nn.Linear(3, 2)
        buckets = comm.buckets(list(layer.parameters()))
        for parameter, view in zip(layer.parameters(), buckets.views, strict=True):
            parameter.data = view
        with torch.no_grad():
            layer.weight.fill_(float(comm.rank))
        buckets.copy_from(comm.allreduce(buckets))
        return layer.weight.detach().numpy()

    for weight in cluster.run(program, n=4).values:
        assert weight.tolist() == [[1.5] * 3] * 2


def in_place(comm: Any, dtype: str, size: int) -> bool:
    """Tell whether averages have the same bits in new memory, in other buckets and in x itself."""
    x = comm.buckets([np.random.default_rng(comm.rank).standard_normal(size).astype(dtype)])
    # The first average of a channel goes by MPI, the others through shared memory.
    expected = [comm.neighbor_allreduce(x)[0].flat.tobytes() for _ in range(3)][-1]
    other = comm.neighbor_allreduce(x, out=x.copy())[0].flat.tobytes()
    return expected == other == comm.neighbor_allreduce(x, out=x)[0].flat.tobytes()


@pytest.mark.parametrize("graph", [topology.ring(4), topology.complete(4), topology.star(4)])
def test_averages_in_place(graph: topology.Topology, cluster: dectool.Cluster) -> None:
    for dtype, size in (("f4", 1), ("f8", 5000), ("f4", 700_001), ("f2", 100_000)):
        found = cluster.run(in_place, n=4, args=(dtype, size), topology=graph).values
        assert found == [True] * 4
