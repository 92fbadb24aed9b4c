"""Each backend listens on the ports that ``docs/security.md`` lists, and on no other interface."""

import ast
import os
import re
import socket
import subprocess
import sys
import textwrap
from contextlib import nullcontext
from pathlib import Path

import pytest

import dectool
from dectool._runtime._init import torchrun_variables
from dectool.backends import _interfaces
from dectool.backends.mpi.job._libfabric import uses_wheel
from dectool.backends.mpi.job._torchrun import _choose_interface
from tests.backends.listeners import TABLE, list_listeners, report
from tests.integrations.launch import DECTOOL, ENV, call, written
from tests.mpi.test_srun import srun  # noqa: F401

linux = pytest.mark.skipif(sys.platform != "linux", reason="sockets are read from /proc")

WITHOUT_TCP_IN_MPI = {"UCX_TLS": "sm,self", "OMPI_MCA_btl": "sm,self"}

REPORT = """
    import os, dectool
    from tests.backends.listeners import list_addresses
    comm = dectool.init()
    comm.barrier()
    os.write(1, f"listens: {comm.rank}, {list_addresses()}\\n".encode())
    comm.barrier()
"""


def look_up(*names, address="127.0.0.1"):
    """Return the addresses of the listening sockets of two ranks, according to the table."""
    rows = [TABLE[name] for name in names]
    first = sum(ports for process, ports in rows if process in ("rank 0", "each rank"))
    second = sum(ports for process, ports in rows if process == "each rank")
    return [[address] * first, [address] * second]


def parse_reports(output):
    return [
        addresses
        for _, addresses in sorted(map(ast.literal_eval, re.findall("listens: (.*)", output)))
    ]


def find_port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


def test_every_row_of_the_table_is_tested():
    tests = (
        Path(__file__).read_text() + (Path(__file__).parents[1] / "hosts/test_runs.py").read_text()
    )
    assert len(TABLE) == 6
    assert [name for name in TABLE if f'"{name}"' not in tests] == []


@linux
def test_the_master_port_is_held_until_a_store_listens_on_it():
    (variables,) = dectool.run(lambda comm: torchrun_variables(comm, reachable=True), 1).values
    address = variables["MASTER_ADDR"], int(variables["MASTER_PORT"])
    with socket.socket() as other, pytest.raises(OSError, match="already in use"):
        other.bind(address)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
    with socket.create_server(address):  # sets SO_REUSEADDR, as a TCPStore does
        socket.create_connection(address).close()


@linux
@pytest.mark.slow
@pytest.mark.parametrize("backend", ["sim-processes", "mpi", "elastic"])
def test_a_program_on_one_machine_opens_no_port(backend, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in WITHOUT_TCP_IN_MPI.items():
        monkeypatch.setenv(name, value)
    assert dectool.run(report, 2, backend=backend).values == [[], []]


@linux
@pytest.mark.slow
def test_a_script_on_mpi(tmp_path, monkeypatch):
    for name, value in WITHOUT_TCP_IN_MPI.items():
        monkeypatch.setitem(ENV, name, value)
    text = "\n    import torch; torch.distributed.init_process_group('gloo')" + REPORT
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, "--backend", "mpi")
    assert parse_reports(output) == look_up("script store")


@linux
@pytest.mark.nightly
def test_the_torch_transport():
    def program(comm):
        import torch

        comm.allreduce(torch.ones(1))
        return report(comm)

    env = {"DECTOOL_DEVICE": "gloo", "GLOO_SOCKET_IFNAME": "lo", **WITHOUT_TCP_IN_MPI}
    of_gloo = ["127.0.0.1"]
    expected = [addresses + of_gloo for addresses in look_up("transport store")]
    assert dectool.run(program, 2, backend="mpi", env=env).values == expected


@linux
@pytest.mark.slow
def test_tasks_of_srun(srun, monkeypatch):  # noqa: F811
    monkeypatch.setenv("PYTHONPATH", ENV["PYTHONPATH"])
    monkeypatch.setenv("UCX_TLS", "sm,self")
    with srun(textwrap.dedent(REPORT), nodes=[0, 0]) as tasks:
        output = "".join(task.communicate(timeout=120)[0] for task in tasks)
    assert parse_reports(output) == look_up("Slurm hub")


@linux
@pytest.mark.nightly
def test_ranks_from_variables(tmp_path):
    if not uses_wheel():
        pytest.skip("these variables need MPICH")
    env = {**ENV, **WITHOUT_TCP_IN_MPI, "WORLD_SIZE": "2"}
    env.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(find_port()))
    command = [sys.executable, written(tmp_path, REPORT)]
    ranks = [
        subprocess.Popen(command, env={**env, "RANK": rank}, stdout=subprocess.PIPE, text=True)
        for rank in "01"
    ]
    output = "".join(rank.communicate(timeout=120)[0] for rank in ranks)
    assert parse_reports(output) == look_up("launch store")


@pytest.mark.parametrize(
    ("variables", "is_open"),
    [
        ({}, False),
        ({"LOCAL_WORLD_SIZE": "4", "SLURM_STEP_NUM_NODES": "2"}, False),
        ({"SLURM_NNODES": "2"}, False),
        ({"LOCAL_WORLD_SIZE": "2"}, True),
        ({"NNODES": "2"}, True),
    ],
)
def test_localhost_is_widened_only_for_several_nodes(variables, is_open, monkeypatch):
    monkeypatch.setattr(os, "environ", {"WORLD_SIZE": "4", **variables})
    warns = pytest.warns(RuntimeWarning, match="port 29500 is open") if is_open else nullcontext()
    with warns:
        interface = _choose_interface("localhost", 29500)
    assert interface == (_interfaces.EVERY_INTERFACE if is_open else "127.0.0.1")


@linux
@pytest.mark.nightly
def test_an_elastic_run_that_others_can_join(tmp_path, monkeypatch):
    def program(comm, site):
        return report(comm), list_listeners(site)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DECTOOL_TOKEN", "a token for this test")
    before, port = list_listeners(), find_port()
    backend = dectool.Elastic(f"127.0.0.1:{port}")
    values = dectool.run(program, 2, backend=backend, args=[os.getpid()]).values
    assert [own for own, _ in values] == look_up("elastic links")
    opened = [listener for listener in values[0][1] if listener not in before]
    assert opened == [("127.0.0.1", port)] * TABLE["elastic store"][1]


@pytest.mark.parametrize(
    ("found_at", "expected"),
    [
        (["127.0.0.1", "127.0.1.1", None], "127.0.0.1"),
        (["127.0.0.1", "10.0.0.1", "10.0.0.1", None], "10.0.0.1"),
        (["10.0.0.1", "10.0.1.1"], "0.0.0.0"),
        (["203.0.113.1"], "0.0.0.0"),
    ],
    ids=["one node", "one network", "two networks", "NAT"],
)
def test_a_server_takes_the_interface_at_which_its_clients_find_it(found_at, expected, monkeypatch):
    monkeypatch.setattr(_interfaces, "is_local", lambda address: address.startswith("10."))
    assert _interfaces.choose_interface(found_at) == expected
    for address in filter(None, found_at):
        assert _interfaces.choose_route(expected, "host", address) == (
            address if expected == "0.0.0.0" else expected
        )
