"""Which GPU each rank gets under each launcher, on a device list that is read once."""

from __future__ import annotations

import ctypes
import json
import os
import pickle
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from dectool.backends._hosts import Host
from dectool.backends._jobs import _pickling
from dectool.backends.devices import _driver, _nccl, _nccl_settings, _selection
from dectool.backends.devices._device import DeviceInfo
from dectool.backends.devices._links import check_spread, transports
from dectool.backends.mpi.job import _command
from dectool.backends.mpi.job._variables import check_slurm_step, node_local_rank
from dectool.cli import _cluster_check
from dectool.cli._gpus import diagnose_installation
from dectool.errors import BackendError

BIN = Path(sys.executable).parent
GPU = DeviceInfo("00", "H100", 13000, 23000)

HEAD = """
import os, numpy as np, dectool
from dectool.testing.devices._checking import CheckingDevice as cuda

def report(comm):
    comm.allreduce(np.ones(3))
    bus = comm._operations.engine.devices.arrays.device.identity().bus
    found = comm.allgather(np.array([int(bus), len(cuda.initialize())]))
    if comm.rank == 0:
        print("GPUs", *found[:, 0], "of", found[0, 1])
"""
RUN = "dectool.run(report, n=2, backend='mpi')"
SET = "cuda.set_device(int(os.environ['LOCAL_RANK']))"
MPIEXEC = [BIN / "mpiexec", "--oversubscribe", "-n", "2", sys.executable]


def launched(command, body, tmp_path):
    pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")
    (tmp_path / "script.py").write_text(HEAD + body)
    if _command._vendor(str(BIN / "mpiexec")) == "MPICH":
        command = [word for word in command if word != "--oversubscribe"]
    env = _command.environment({"DECTOOL_DEVICE": "checking", "CUDA_VISIBLE_DEVICES": "4,5,6"})
    command = [*command, tmp_path / "script.py"]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=150)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "body", "seen"),
    [
        (MPIEXEC, RUN, 1),
        (MPIEXEC, f"cuda.initialize(); {RUN}", 3),
        (MPIEXEC, "report(dectool.init())", 3),
        (
            [BIN / "dectool", "run", "-n", "2", "--backend", "mpi"],
            f"{SET}; report(dectool.init())",
            3,
        ),
    ],
    ids=["program", "CUDA initialized first", "init", "set_device"],
)
def test_each_rank_gets_its_own_gpu(command, body, seen, tmp_path):
    done = launched(command, body, tmp_path)
    assert f"GPUs 4 5 of {seen}" in done.stdout, done.stderr


@pytest.mark.slow
def test_a_gpu_is_assigned_before_mpi_initializes_cuda(tmp_path):
    body = f"""
from dectool.communicator import when_imported
when_imported("mpi4py.MPI", lambda _: cuda.initialize())
{RUN}
"""
    assert "GPUs 4 5 of 1" in launched(MPIEXEC, body, tmp_path).stdout


@pytest.mark.slow
def test_ranks_on_one_gpu_beside_idle_ones_are_an_error(tmp_path):
    done = launched(MPIEXEC, "comm = dectool.init(); cuda.set_device(2); report(comm)", tmp_path)
    assert done.returncode
    assert "ranks 0, 1 share GPU 6, while only 1 of their node's 3 GPUs" in done.stderr


def test_more_ranks_than_gpus_may_share_them():
    check_spread([(0, GPU._replace(bus=bus, offered=2)) for bus in "0101"])
    with pytest.raises(BackendError, match="share GPU 0"):
        check_spread([(0, GPU._replace(bus=bus, offered=3)) for bus in "0101"])


@pytest.mark.slow
def test_mig_instances_are_separate_devices(cuda, monkeypatch):
    monkeypatch.setattr(_nccl, "version", lambda: 23000)
    everyone = []
    for name in ("MIG-a", "MIG-b"):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", name)
        everyone.append((0, cuda.identity()._replace(offered=2)))
    check_spread(everyone)
    assert transports(0, everyone) == {1: "staged"}


@pytest.mark.slow
def test_the_driver_tells_whether_cuda_is_initialized(tmp_path, monkeypatch):
    source = "int n; int cuInit(){n = 4;} int cuDeviceGetCount(int *c){*c = n; return n ? 0 : 3;}"
    library = tmp_path / "libdriver.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=source.encode())
    monkeypatch.setattr(_driver, "LIBRARY", str(library))
    assert _driver.device_count() is None  # not loaded
    driver = ctypes.CDLL(str(library))
    assert _driver.device_count() is None
    driver.cuInit()
    assert _driver.device_count() == 4


def test_nccl_gets_defaults_that_the_user_can_override(monkeypatch, tmp_path):
    environment = {"DECTOOL_DEVICE": "checking", "HOME": str(tmp_path)}
    monkeypatch.setattr(os, "environ", environment)
    _selection.assign_gpu(0)
    assert environment.get("NCCL_NCHANNELS_PER_NET_PEER") == "4"
    assert environment["NCCL_LAUNCH_ORDER_IMPLICIT"] == "1"
    assert sum(name.startswith("NCCL_") for name in environment) == 2
    assert [_nccl_settings.orders_launches(one) for one in (22501, 22602)] == [False, True]
    environment["NCCL_LAUNCH_ORDER_IMPLICIT"] = "0"
    _selection.assign_gpu(0)
    assert not _nccl_settings.orders_launches(22602)


def test_a_default_that_nccl_may_have_missed_is_not_trusted(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    monkeypatch.setitem(sys.modules, "torch.cuda", SimpleNamespace(is_initialized=lambda: True))
    _nccl_settings.set_defaults()
    assert not _nccl_settings.orders_launches(23000)


def test_an_elastic_worker_under_mpiexec_gets_its_gpu_and_the_defaults(monkeypatch, tmp_path):
    from dectool.backends.elastic._external_launcher import _read_rank

    environment = {"PMI_RANK": "5", "PMI_SIZE": "8", "MPI_LOCALRANKID": "1", "HOME": str(tmp_path)}
    monkeypatch.setattr(os, "environ", environment | {"DECTOOL_DEVICE": "checking"})
    assert (_read_rank(), os.environ["LOCAL_RANK"]) == ((5, 8), "1")
    _selection.select_gpu(1)
    assert _nccl_settings.orders_launches(23000)


def test_the_configuration_files_of_nccl_win_over_the_defaults(monkeypatch, tmp_path):
    own = "# NCCL_LAUNCH_ORDER_IMPLICIT=1\nNCCL_LAUNCH_ORDER_IMPLICIT=0\n"
    (tmp_path / ".nccl.conf").write_text(own)
    (tmp_path / "system").write_text("NCCL_NCHANNELS_PER_NET_PEER=8\nNCCL_LAUNCH_ORDER_IMPLICIT=1")
    monkeypatch.setattr(_nccl_settings, "SYSTEM_FILE", tmp_path / "system")
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    _nccl_settings.set_defaults()
    assert os.environ == {"HOME": str(tmp_path)}
    assert not _nccl_settings.orders_launches(23000)


def test_srun_tells_the_local_rank_where_mpi_sees_a_node_per_rank(monkeypatch):
    environment = {"PMI_RANK": "3", "SLURM_LOCALID": "3"}
    monkeypatch.setattr(os, "environ", environment)
    assert node_local_rank(0) == 3
    environment["MPI_LOCALNRANKS"] = "4"  # srun has started only the launcher
    assert node_local_rank(1) == 1


@pytest.mark.parametrize(
    ("network", "between_nodes", "fault"),
    [("Socket", True, True), ("Socket", False, False), ("Libfabric", True, False)],
)
def test_the_doctor_notices_tcp_beside_a_fabric(
    monkeypatch, tmp_path, network, between_nodes, fault
):
    (tmp_path / "libfabric.so.1").touch()
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    monkeypatch.setattr(_cluster_check._libfabric, "find_clash", lambda: None)
    faults = _cluster_check._diagnose_network(network, between_nodes=between_nodes)
    assert ("aws-ofi-nccl" in "".join(faults)) == fault


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_open_mpi_exports_by_name_all_variables_but_those_of_a_host(monkeypatch, is_scheduled):
    monkeypatch.setattr(_command, "mpiexec", lambda: "mpiexec")
    monkeypatch.setattr(_command, "_vendor", lambda launcher: "Open MPI")
    monkeypatch.setattr(_command, "allocation", lambda variables: is_scheduled or None)
    for name in ("NCCL_DEBUG", "API_TOKEN", "HOSTNAME", "SLURM_NODEID", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.setenv(name, "a-secret")
    words = _command.command(2, [Host("localhost", 2)], ["env"], {"TMPDIR": "a-secret"}).words
    assert {"NCCL_DEBUG", "API_TOKEN", "TMPDIR"} <= {*words}
    assert {"HOSTNAME", "SLURM_NODEID"}.isdisjoint(words)
    assert ("CUDA_VISIBLE_DEVICES" in words) != is_scheduled
    assert "a-secret" not in " ".join(words)


def test_ranks_with_gpus_unpickle_only_the_values_that_they_read(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    values = _pickling.values_on_demand(
        [pickle.dumps([1]), b"another rank's tensor", pickle.dumps(3)]
    )
    assert values[0] is values[0]
    assert (len(values), values[-1], values[::2]) == (3, 3, [[1], 3])
    with pytest.raises(BackendError, match="rank 1 cannot be unpickled"):
        list(values)


def test_a_slurm_step_without_pmi_is_an_error(monkeypatch):
    monkeypatch.setattr(os, "environ", {"SLURM_STEP_NUM_TASKS": "4"})
    for size in (None, 4):
        with pytest.raises(BackendError, match=r"srun started 4 tasks.*--mpi=pmi2"):
            check_slurm_step(size)
    check_slurm_step(2)  # a sweep, each of whose tasks starts a job
    os.environ["PMI_RANK"] = "0"
    check_slurm_step(4)


@pytest.mark.parametrize(
    ("installed", "words"),
    [
        (["nvidia-nccl-cu13", "cupy-cuda13x"], ""),
        (["nvidia_nccl_cu13", "nvidia-nccl-cu12"], "both installed"),
        (
            ["nvidia-nccl-cu13", "cupy-cuda12x"],
            "pip uninstall cupy-cuda12x, then pip install '.[cuda13]'",
        ),
    ],
)
def test_the_doctor_notices_mixed_cuda_versions(monkeypatch, installed, words):
    packages = [SimpleNamespace(name=name) for name in ("torch", *installed)]
    monkeypatch.setattr(metadata, "distributions", lambda: packages)
    monkeypatch.setattr(metadata, "requires", lambda name: ["nvidia-nccl-cu13==2.29.7"])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    faults = diagnose_installation()
    assert len(faults) == bool(words)
    assert words in "".join(faults)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["", "wrong"])
@pytest.mark.sample(1)
def test_the_doctor_checks_a_cluster(fault, tmp_path):
    body = f"""
import sys
from dectool.testing.devices import _checked_connection
from dectool.cli import _app, _cluster_check
_cluster_check._LARGEST = 0
if {bool(fault)}:
    _checked_connection._reduce = lambda rows, call: rows[0]
sys.argv[1:] = ["doctor", "--cluster", "--json"]
_app.main()
"""
    done = launched(MPIEXEC, body, tmp_path)
    report, _ = json.JSONDecoder().raw_decode(done.stdout)
    assert [(rank["gpu"][0], rank["transports"]) for rank in report["ranks"]] == [
        (bus, {"nccl": 1}) for bus in "45"
    ]
    wrong = [check["wrong_on_ranks"] for check in report["checks"].values()]
    assert wrong == [[0, 1] if fault else [], [], [], []] * 2
    assert list(report["checks"])[::4] == ["all-reduce, CuPy", "all-reduce, tensors"]
    assert ("DECTOOL_TRANSPORT=staged" in "".join(report["fixes"])) == bool(fault)
    assert bool(done.returncode) == bool(fault)
