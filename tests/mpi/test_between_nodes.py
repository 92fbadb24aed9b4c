"""Messages between nodes: as packets and on streams; here every rank is a node."""

from __future__ import annotations

import re
from typing import Any
from unittest import mock

import numpy as np
import pytest

import dectool
from dectool import topology
from dectool.backends.bulk._frames import COUNT
from dectool.backends.mpi.messages import _streams
from dectool.errors import ContractError, DeadlockError
from dectool.testing import assert_same_bits
from tests.clusters import TIMEOUT
from tests.mpi.test_shared_memory import directed, rounds

pytestmark = pytest.mark.slow

UNEVEN = directed(
    [[0.5, 0.0, 0.0, 0.5], [0.7, 0.3, 0.0, 0.0], [0.0, 0.9, 0.1, 0.0], [0.0, 0.2, 0.8, 0.0]]
)


PATHS = pytest.mark.parametrize("path", ["packets", "streams"])


def apart(comm: Any, path: str = "packets") -> None:
    """Treat every other rank as one of another node.

    With "mixed", ranks 2 k and 2 k + 1 have no streams to each other. With "firewall", nothing
    listens at the ranks' ports.
    """
    if comm.backend == "mpi":
        engine = comm._operations.engine
        engine.shared_buffers.near = frozenset({comm.rank})
        engine.shared_buffers.node = {}
        engine.rendezvous = None
        comm.barrier()
        if path != "packets":
            near = {comm.rank, comm.rank ^ (path == "mixed")}
            with mock.patch.dict("os.environ", DECTOOL_STREAMS="auto"):
                engine.use_streams(_streams.open_streams(engine.comm, near, engine._tell))
        if path == "firewall":
            engine.streams._streams.listener.close()
    else:
        comm.barrier()
    comm.barrier()


def count_frames(comm: Any) -> int:
    streams = comm._operations.engine.streams if comm.backend == "mpi" else None
    return 0 if streams is None else streams.count_frames()


def far_rounds(comm: Any, path: str, seed: int) -> list[Any]:
    apart(comm, path)
    return rounds(comm, seed, 14, 300_001)


def large(comm: Any, path: str) -> list[Any]:
    apart(comm, path)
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
    ("program", "args"),
    [
        *((large, (path,)) for path in ("packets", "streams")),
        *((far_rounds, ("packets", seed)) for seed in range(4)),
        *((far_rounds, ("streams", seed)) for seed in range(2)),
    ],
)
def test_pieces_have_the_bits_of_sim(program: Any, args: Any, cluster: dectool.Cluster) -> None:
    expected = dectool.run(program, n=4, backend="sim", args=args)
    got = cluster.run(program, n=4, args=args, timeout=20.0)
    for rank in range(4):
        assert_same_bits(got.values[rank], expected.values[rank], f"rank {rank}")
    assert (got.messages, got.bytes) == (expected.messages, expected.bytes)


def reductions(comm: Any, path: str) -> tuple[list[Any], int]:
    apart(comm, path)
    kept = []
    for algorithm in ("ring", "rabenseifner", "recursive_doubling", "tree"):
        for dtype, op in (("float64", "mean"), ("float32", "max"), ("float16", "sum")):
            x = np.random.default_rng(comm.rank).normal(size=300_007).astype(dtype)
            kept.append(comm.allreduce(x, op, algorithm)[::100])
    kept.append(comm.allreduce(np.full(131_072, comm.rank, np.float32)))  # in parts of 64 KiB
    kept.append(comm.allgather(x)[:, ::100])
    return kept, count_frames(comm)


@pytest.mark.parametrize(
    ("n", "path"),
    [
        *((n, path) for n in (2, 3, 8) for path in ("packets", "streams")),
        (5, "mixed"),
        (2, "firewall"),
    ],
)
def test_collectives_have_the_bits_of_sim(n: int, path: str, cluster: dectool.Cluster) -> None:
    expected = dectool.run(reductions, n=n, backend="sim", args=(path,))
    got = cluster.run(reductions, n=n, args=(path,), timeout=20.0)
    for rank, (values, frames) in enumerate(got.values):
        assert_same_bits(values, expected.values[rank][0], f"rank {rank}")
        assert (frames > 0) == (path in ("streams", "mixed"))
    assert (got.messages, got.bytes) == (expected.messages, expected.bytes)


@pytest.mark.nightly
@PATHS
def test_other_messages_pass_while_a_large_one_leaves(cluster: dectool.Cluster, path: str) -> None:
    """All packets of a message must arrive before the next message to the same rank."""

    def program(comm: Any) -> list[float]:
        apart(comm, path)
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


def try_to_open(comm: Any, settings: list[str], found_at: str | None) -> tuple[bool, str]:
    """Return whether a rank gets streams and what it says, if its peers find it at an address."""
    said = list[str]()
    with (
        mock.patch.dict("os.environ", DECTOOL_STREAMS=settings[comm.rank]),
        mock.patch.object(_streams, "find_host", return_value=found_at),
    ):
        streams = _streams.open_streams(comm._operations.engine.comm, {comm.rank}, said.append)
    if streams is not None:
        streams.close()
    return streams is not None, "".join(said)


@pytest.mark.parametrize(
    ("settings", "found_at", "has_streams", "reason"),
    [
        (["", "0"], "127.0.0.1", False, ""),
        (["auto", "2"], "127.0.0.1", True, ""),
        (["auto", ""], "127.0.0.1", False, "unset or 0 on rank 1"),
        (["0", "2"], "127.0.0.1", False, "unset or 0 on rank 0"),
        (["auto", "auto"], None, False, "no other host resolves the name"),
        (["auto", "auto"], "203.0.113.1", False, "to 203.0.113.1, and not to one address"),
    ],
)
def test_streams_need_the_wish_and_an_address_of_every_rank(
    settings: list[str], found_at: str | None, has_streams: bool, reason: str, cluster: Any
) -> None:
    def program(comm: Any) -> tuple[bool, str]:
        with mock.patch("dectool.backends._interfaces.is_local", return_value=False):
            return try_to_open(comm, settings, found_at)

    (first, said), second = cluster.run(program, n=2, timeout=TIMEOUT).values
    assert (first, second) == (has_streams, (has_streams, ""))
    assert reason in said
    assert bool(said) == bool(reason)


def test_without_streams_one_collective_runs_and_no_socket_is_made(monkeypatch) -> None:
    monkeypatch.delenv("DECTOOL_STREAMS", raising=False)
    monkeypatch.setattr(_streams, "StreamServer", None)
    world = mock.Mock(size=2, rank=0, allgather=mock.Mock(side_effect=lambda own: [own, own]))
    assert _streams.open_streams(world, {0}, pytest.fail) is None
    assert len(world.method_calls) == 1


def stall(comm: Any, operation: str) -> None:
    """Let the streams to rank 1 connect, and then drop all frames, while rank 0 sends on them."""
    apart(comm, "streams")
    if comm.rank == 1:
        listener = comm._operations.engine.streams._streams.listener

        def ignore(connection: Any, hello: Any) -> None:
            connection.write(COUNT.pack(0))
            while True:
                connection.read(1 << 16)

        listener.services["stream"] = ignore
    comm.barrier()
    if operation == "allreduce":
        comm.allreduce(np.ones(1 << 17))
    else:
        comm.sendrecv(np.ones(1 << 17), 1 - comm.rank, 1 - comm.rank)
    comm.barrier()


@pytest.mark.timed
@pytest.mark.nightly
@pytest.mark.parametrize("operation", ["allreduce", "sendrecv"])
def test_a_report_names_stalled_streams(operation: str, cluster: dectool.Cluster) -> None:
    with pytest.raises(DeadlockError) as raised:
        cluster.run(stall, n=2, args=(operation,), timeout=1.0)
    _, first, second, _ = str(raised.value).splitlines()
    assert re.search(r"rank 0 .* TCP streams to rank 1 at 127.0.0.1:\d+.*DECTOOL_STREAMS=0", first)
    assert re.search(r"rank 1 .* TCP streams from rank 0 to 127.0.0.1:.*DECTOOL_STREAMS=0", second)


@pytest.mark.timed
@pytest.mark.nightly
def test_the_deadlock_of_a_program_is_not_blamed_on_streams(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> None:
        apart(comm, "streams")
        # Rank 0 holds back most of its transfer until rank 1 is in the same round.
        comm.barrier() if comm.rank else comm.allreduce(np.ones(1 << 21))

    with pytest.raises(DeadlockError, match="waits in allreduce") as raised:
        cluster.run(program, n=2, timeout=1.0)
    assert "TCP streams" not in str(raised.value)


@pytest.mark.sample(1)
@PATHS
@pytest.mark.parametrize("other", ["shape", "dtype"])
def test_disagreement_is_an_error_on_both_ranks(
    cluster: dectool.Cluster, other: str, path: str
) -> None:
    def program(comm: Any) -> tuple[str, float]:
        apart(comm, path)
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
