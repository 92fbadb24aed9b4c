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
from dectool.backends.elastic import _store
from dectool.backends.elastic._options import confine_store, parse_join
from dectool.backends.mpi.job._libfabric import uses_wheel
from dectool.backends.mpi.job._torchrun import _check_address
from dectool.backends.mpi.job._transports import confine_transports
from dectool.backends.mpi.job._variables import mpiexec
from dectool.errors import ArgumentError, BackendError
from tests.backends.listeners import TABLE, list_launchers, list_listeners, report
from tests.integrations.launch import DECTOOL, ENV, call, written
from tests.mpi.test_srun import srun  # noqa: F401

linux = pytest.mark.skipif(sys.platform != "linux", reason="sockets are read from /proc")

wheel = pytest.mark.skipif(not uses_wheel(), reason="needs the mpich wheel")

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
    assert dectool.run(report, 2, backend=backend).values == [[], []]


@linux
@wheel
@pytest.mark.slow
@pytest.mark.parametrize(
    ("env", "of_rank"),
    [
        ({}, set()),
        ({"MPIR_CVAR_CH4_NETMOD": "ofi"}, {"127.0.0.1"}),
        ({"UCX_NET_DEVICES": "lo"}, {"127.0.0.1"}),
    ],
    ids=["UCX", "libfabric", "the user's interface"],
)
def test_a_cluster_on_one_machine_stays_off_the_network(env, of_rank):
    def program(comm, driver):
        return set(report(comm)), list_launchers(driver)

    with dectool.Cluster(2, env=env) as cluster:
        assert cluster.run(program, args=[os.getpid()]).values == [(of_rank, [])] * 2


@linux
@wheel
@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2], ids=["python", "mpiexec"])
def test_ranks_that_others_have_started_open_no_port(n, tmp_path):
    launcher = [mpiexec(), "-n", n] if n > 1 else []
    assert parse_reports(call(*launcher, sys.executable, written(tmp_path, REPORT))) == [[]] * n


@pytest.mark.parametrize(
    ("variables", "is_confined"),
    [
        ("MPI_LOCALNRANKS=2 PMI_SIZE=2", True),
        ("MPI_LOCALNRANKS=2 PMI_SIZE=4", False),
        ("OMPI_COMM_WORLD_LOCAL_SIZE=2 OMPI_COMM_WORLD_SIZE=2", True),
        ("OMPI_COMM_WORLD_LOCAL_SIZE=1 OMPI_COMM_WORLD_SIZE=2", False),
        ("SLURM_STEP_TASKS_PER_NODE=2 PMI_SIZE=2", True),
        ("SLURM_STEP_TASKS_PER_NODE=2(x2) PMI_SIZE=4", False),
        ("SLURM_STEP_TASKS_PER_NODE=2 PMI_SIZE=2 MPI_LOCALNRANKS=1", False),
        ("PMIX_RANK=0", False),
    ],
)
def test_only_a_job_on_one_machine_loses_tcp(variables, is_confined, monkeypatch):
    env = dict(word.split("=") for word in variables.split())
    monkeypatch.setattr(os, "environ", env)
    with confine_transports(is_wheel=False):
        names = {"UCX_TLS", "OMPI_MCA_btl", "NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"}
        assert names & env.keys() == (names if is_confined else set())
    assert not {"UCX_TLS", "OMPI_MCA_btl"} & env.keys()


def test_the_users_transports_are_kept(monkeypatch):
    own = {"UCX_TLS": "tcp", "OMPI_MCA_btl_tcp_if_include": "eth1", "NCCL_SOCKET_IFNAME": "eth1"}
    monkeypatch.setattr(os, "environ", {"MPI_LOCALNRANKS": "2", "PMI_SIZE": "2", **own})
    with confine_transports(is_wheel=True):
        assert own.items() <= os.environ.items()
        assert "OMPI_MCA_btl" not in os.environ


@linux
@pytest.mark.slow
def test_a_script_on_mpi(tmp_path):
    text = "\n    import torch; torch.distributed.init_process_group('gloo')" + REPORT
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, "--backend", "mpi")
    assert parse_reports(output) == look_up("script store")


@linux
@pytest.mark.slow
def test_a_script_that_keeps_the_process_group_of_pytorch(tmp_path, monkeypatch):
    monkeypatch.setitem(ENV, "DECTOOL_DEVICE", "gloo")  # as on GPUs
    text = "\n    import torch; torch.distributed.init_process_group('gloo')" + REPORT
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, "--backend", "mpi")
    # Each rank has a port of Gloo, and rank 0 the store.
    assert parse_reports(output) == [["127.0.0.1"] * 2, ["127.0.0.1"]]


@linux
@pytest.mark.slow
def test_the_torch_transport():
    def program(comm):
        import torch

        comm.allreduce(torch.ones(1))
        return report(comm)

    env = {"DECTOOL_DEVICE": "gloo"}
    of_gloo = ["127.0.0.1"]
    expected = [addresses + of_gloo for addresses in look_up("transport store")]
    assert dectool.run(program, 2, backend="mpi", env=env).values == expected


@linux
@pytest.mark.slow
def test_tasks_of_srun(srun, monkeypatch):  # noqa: F811
    monkeypatch.setenv("PYTHONPATH", ENV["PYTHONPATH"])
    monkeypatch.setenv("UCX_TLS", "sm,self")  # the fixture selects an interface
    with srun(textwrap.dedent(REPORT), nodes=[0, 0]) as tasks:
        output = "".join(task.communicate(timeout=120)[0] for task in tasks)
    assert parse_reports(output) == look_up("Slurm hub")


@linux
@pytest.mark.slow
def test_ranks_from_variables(tmp_path):
    if not uses_wheel():
        pytest.skip("these variables need MPICH")
    env = {**ENV, "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    env.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(find_port()))
    command = [sys.executable, written(tmp_path, REPORT)]
    ranks = [
        subprocess.Popen(command, env={**env, "RANK": rank}, stdout=subprocess.PIPE, text=True)
        for rank in "01"
    ]
    output = "".join(rank.communicate(timeout=120)[0] for rank in ranks)
    assert parse_reports(output) == look_up("launch store")


@pytest.fixture
def debian(monkeypatch):
    """A host name that resolves to a loopback address."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *more: resolve(host.replace("deb", "127.0.1.1"), *more)
    )
    return "deb"


@pytest.mark.usefixtures("debian")
@pytest.mark.parametrize(
    ("host", "variables", "is_refused"),
    [
        ("localhost", {}, False),
        ("localhost", {"LOCAL_WORLD_SIZE": "4", "SLURM_STEP_NUM_NODES": "2"}, False),
        ("localhost", {"SLURM_NNODES": "2"}, False),
        ("localhost", {"LOCAL_WORLD_SIZE": "2"}, True),
        ("localhost", {"NNODES": "2"}, True),
        ("deb", {}, True),
        ("deb", {"LOCAL_WORLD_SIZE": "4"}, False),
        ("0.0.0.0", {"NNODES": "2"}, False),
    ],
)
def test_several_nodes_need_an_address_beyond_loopback(host, variables, is_refused, monkeypatch):
    monkeypatch.setattr(os, "environ", {"WORLD_SIZE": "4", **variables})
    with pytest.raises(BackendError, match="set MASTER_ADDR") if is_refused else nullcontext():
        _check_address(host)


def test_an_elastic_store_takes_all_interfaces_only_on_request(debian, monkeypatch):
    monkeypatch.setattr(_store, "_import_tcp_store", lambda: None)
    monkeypatch.setattr(_store, "serve_tcp_store", lambda interface, port: interface)
    location = parse_join(f"{debian}:29400")
    with pytest.raises(ArgumentError, match=r"'deb' resolves to a loopback .* set bind=ADDRESS"):
        _store.host_store(location)
    assert _store.host_store(confine_store(location)) == "127.0.1.1"
    assert _store.host_store(location._replace(interface="0.0.0.0")) == "0.0.0.0"
    assert _store.host_store(parse_join("0.0.0.0:29400")) == "0.0.0.0"


@linux
@pytest.mark.slow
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
