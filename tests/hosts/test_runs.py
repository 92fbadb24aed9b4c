"""Runs on several hosts: the simulator's results, sent over the links between the hosts."""

from __future__ import annotations

import hashlib
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

import dectool
from benchmarks._harness.emulated_hosts import Lab
from dectool import topology
from dectool.cli._app import app
from tests.backends.listeners import list_listeners

pytestmark = pytest.mark.slow

STEPS = 3
SIZES = (1, 1000, 200_000)


def averages(comm: Any) -> list[str]:
    """Return a digest of each average, which says little over the link."""
    found = []
    for size in SIZES:
        x = comm.rng("start").standard_normal(size)
        for _ in range(STEPS):
            x = comm.neighbor_allreduce(x)
        found.append(hashlib.sha256(x.tobytes()).hexdigest())
    return found


@pytest.mark.sample
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.usefixtures("rights")
def test_the_bits_are_those_of_the_simulator(n: int) -> None:
    graph = topology.ring(2 * n)
    with Lab(n, rate=125e6) as lab:
        before = [lab.sent(host) for host in range(n)]
        result = dectool.run(
            averages,
            topology=graph,
            seed=7,
            backend="mpi",
            hosts=[f"{address}:2" for address in lab.addresses],
            launcher=lab.launcher,
            env=lab.variables,
        )
        sent = [lab.sent(host) - before[host] for host in range(n)]
        assert lab.processes() == []
    expected = dectool.run(averages, topology=graph, seed=7, backend="sim")
    assert list(result.values) == list(expected.values)
    assert (result.messages, result.bytes) == (expected.messages, expected.bytes)
    # Of the four messages that the two ranks of a host send in a step, two leave it.
    payload = 2 * STEPS * 8 * sum(SIZES)
    assert all(payload < bytes_sent < 1.3 * payload for bytes_sent in sent)


def test_ranks_know_their_hosts(cluster: dectool.Cluster, lab: Lab) -> None:
    def program(comm: Any) -> Any:
        place = (comm.node_rank, comm.num_nodes, comm.local_rank, comm.local_size)
        return socket.gethostname(), place

    first, second = lab.names
    assert list(cluster.run(program).values) == [
        (first, (0, 2, 0, 2)),
        (first, (0, 2, 1, 2)),
        (second, (1, 2, 0, 2)),
        (second, (1, 2, 1, 2)),
    ]


def test_output_comes_from_all_hosts(
    cluster: dectool.Cluster, lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    def program(comm: Any) -> None:
        for line in range(500):
            print(f"line {line} from {socket.gethostname()}")
        print("an error", file=sys.stderr)

    cluster.run(program)
    shown = capsys.readouterr()
    for rank in range(4):
        mine = [line for line in shown.out.splitlines() if line.startswith(f"[{rank}] ")]
        assert mine == [f"[{rank}] line {k} from {lab.names[rank // 2]}" for k in range(500)]
    assert sorted(shown.err.splitlines()) == [f"[{rank}] an error" for rank in range(4)]


def test_large_arguments_and_values_pass(cluster: dectool.Cluster) -> None:
    x = np.random.default_rng(0).standard_normal(1 << 20)

    def program(comm: Any, array: Any) -> Any:
        return array + comm.rank

    for rank, value in enumerate(cluster.run(program, args=(x,)).values):
        assert np.array_equal(value, x + rank)


def test_slots_say_where_ranks_run(lab: Lab) -> None:
    first, second = lab.addresses
    result = dectool.run(
        lambda comm: (socket.gethostname(), os.getcwd()),
        n=3,
        backend="mpi",
        hosts=[first, f"{second}:3"],
        launcher=[lab.launcher, "-o", "BatchMode=yes"],
        env=lab.variables,
    )
    expected = [lab.names[0], lab.names[1], lab.names[1]]
    assert list(result.values) == [(name, os.getcwd()) for name in expected]


def test_the_command_line(lab: Lab, tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text("import socket\n\ndef program(comm):\n    return socket.gethostname()\n")
    hosts = ",".join(lab.addresses)
    words = ["run", str(script), "--backend", "mpi", "--hosts", hosts, "--launcher", lab.launcher]
    done = subprocess.run(
        [sys.executable, "-m", "dectool", *words],
        capture_output=True,
        text=True,
        check=False,
        timeout=50,
        env={**os.environ, **lab.variables},
    )
    assert done.returncode == 0, done.stderr
    for name in lab.names:
        assert f"'{name}'" in done.stdout


def test_the_doctor_checks_two_hosts(lab, monkeypatch):
    for name, value in lab.variables.items():
        monkeypatch.setenv(name, value)
    hosts = ",".join(f"{address}:2" for address in lab.addresses)
    command = ["doctor", "--cluster", "--hosts", hosts, "--launcher", lab.launcher]
    result = CliRunner().invoke(app, command)
    print(result.output)
    assert result.exit_code == 0
    assert result.output.count("CPU; MPI network to 2, shared memory to 1") == 4
    assert result.output.count("correct;") == 4


def test_the_variable_of_streams_is_accepted_and_opens_no_port(cluster: dectool.Cluster) -> None:
    def program(comm: Any) -> tuple[float, list[int]]:
        from dectool.backends.bulk._connection import inherited

        del os.environ["DECTOOL_STREAMS"]
        received = comm.sendrecv(np.ones(1 << 15), comm.rank ^ 2, comm.rank ^ 2)
        # MPI's own sockets are not Python's.
        ports = {one.getsockname()[1] for one in [*inherited] if is_open_tcp(one)}
        return received.sum(), [port for _, port in list_listeners() if port in ports]

    def is_open_tcp(one: socket.socket) -> bool:
        return one.fileno() >= 0 and one.family == socket.AF_INET

    cluster.run(lambda comm: os.environ.update(DECTOOL_STREAMS="auto"))
    assert cluster.run(program).values == [(1 << 15, [])] * 4


def test_the_store_of_a_script_listens_where_the_other_host_finds_it(
    cluster: dectool.Cluster, lab: Lab
) -> None:
    def program(comm: Any) -> tuple[int, list[str]]:
        from dectool.integrations.script.distributed._store_server import open_store

        before = list_listeners()
        store = open_store(comm)
        store.add("count", 1 + comm.rank)
        comm.barrier()
        opened = [address for address, port in list_listeners() if (address, port) not in before]
        return store.add("count", 0), opened

    values = cluster.run(program).values
    assert values == [(10, [lab.addresses[0]]), (10, []), (10, []), (10, [])]
