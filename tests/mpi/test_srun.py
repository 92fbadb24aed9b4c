"""Tasks that have the variables of ``srun`` and no PMI; ``tests/hosts`` has a real Slurm."""

from __future__ import annotations

import os
import resource
import signal
import stat
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager

import pytest

from dectool.backends.bulk._connection import Address, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.mpi.job import _hub_address, _libfabric, _srun
from dectool.backends.mpi.job._hub import Hub, HubClient, Invitation
from tests.clusters import TIMEOUT

TRAIN = """
import os, dectool
comm = dectool.init()
mean = comm.allreduce(float(comm.rank))
os.write(1, f"rank {comm.rank} of {comm.size} on node {comm.node_rank}: {mean}\\n".encode())
"""

INVITATION = Invitation("127.0.0.1", 1, "name", "00")


@pytest.fixture
def srun(tmp_path):
    """A context manager of the tasks of a step, given their code and the node of each."""
    if not _libfabric.uses_wheel():
        pytest.skip("only the MPICH wheel is served")

    @contextmanager
    def start(code, nodes, absent=()):
        env = {**os.environ, "XDG_CACHE_HOME": os.devnull, "UCX_NET_DEVICES": "lo"}
        # As one machine they listen on the loopback interface.
        env.update(SLURM_STEP_NUM_NODES="1", SLURM_STEP_NUM_TASKS=str(len(nodes)))
        env.update(SLURM_JOB_ID=str(tmp_path), SLURM_STEP_ID="0", TMPDIR=str(tmp_path))
        env.update(PMIX_RANK="0", PMIX_NAMESPACE="slurm", PMIX_SERVER_URI2="unusable")
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with ExitStack() as stack:
            tasks = []
            for rank, node in enumerate(nodes):
                if rank not in absent:
                    own = {**env, "SLURM_PROCID": str(rank), "SLURM_NODEID": str(node)}
                    command = [sys.executable, "-c", code]
                    task = subprocess.Popen(command, env=own, cwd=tmp_path, text=True, **pipes)
                    stack.callback(stack.enter_context(task).kill)
                    tasks.append(task)
            yield tasks

    return start


@pytest.mark.slow
def test_tasks_become_ranks_on_their_nodes_and_leave_no_file(srun, tmp_path):
    with srun(TRAIN, nodes=[7, 7, 3, 3]) as tasks:
        outputs = [task.communicate(timeout=120) for task in tasks]
        assert [task.returncode for task in tasks] == [0] * 4, outputs
    expected = [f"rank {rank} of 4 on node {rank // 2}: 1.5\n" for rank in range(4)]
    assert outputs == [(line, "") for line in expected]
    assert not list(tmp_path.glob(".dectool-*"))


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("failure", ["1 / 0", "os.kill(os.getpid(), 9)", "os._exit(0)"])
def test_a_failed_rank_ends_the_others(srun, rank, failure):
    code = f"{TRAIN}\nif comm.rank == {rank}: {failure}\nimport time; time.sleep(600)"
    with srun(code, nodes=[0, 1]) as tasks:
        assert tasks[1 - rank].wait(120) == -signal.SIGKILL
        tasks[rank].wait(120)


@pytest.mark.slow
def test_after_sigterm_a_rank_may_save_longer_than_another(srun):
    code = f"""{TRAIN}
import signal, time
signal.signal(signal.SIGTERM, lambda *_: None)
comm.barrier()
for pid in open(f"/proc/self/task/{{os.getpid()}}/children").read().split():
    if "python" in os.readlink(f"/proc/{{pid}}/exe"):
        os.kill(int(pid), signal.SIGTERM)  # as Slurm does to every process of a step
comm.barrier()
time.sleep(2 * comm.rank)
os.write(1, b"saved")
os._exit(0)
"""
    with srun(code, nodes=[0, 1]) as tasks:
        assert all(task.communicate(timeout=120)[0].endswith("saved") for task in tasks)


@pytest.mark.slow
@pytest.mark.parametrize("absent", [0, 1])
def test_a_missing_task_is_reported_after_the_timeout(srun, absent):
    with srun("import dectool; dectool.init(timeout=1)", [0, 0], [absent]) as (task,):
        _, errors = task.communicate(timeout=120)
    assert "not all 2 tasks of srun have joined within timeout=1 s" in errors
    assert task.returncode != 0


def test_another_mpi_keeps_the_process_manager_of_its_site(monkeypatch):
    step = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "1", "PMIX_RANK": "1"}
    monkeypatch.setattr(os, "environ", step | {"MPI4PY_LIBMPI": "/opt/site/libmpi.so"})
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    before = dict(os.environ)
    _srun.bootstrap(60.0)
    assert os.environ == before


def test_only_this_user_reads_or_supplies_an_invitation(tmp_path, monkeypatch):
    files = [tmp_path / "not a folder/step", tmp_path / "step"]
    files[0].parent.touch()
    with _hub_address.publish_in_files(files, INVITATION):
        assert stat.S_IMODE(files[1].stat().st_mode) == 0o600
        assert _hub_address.await_in_files(files, time.monotonic() + 60) == INVITATION
        monkeypatch.setattr(os, "geteuid", lambda: files[1].stat().st_uid + 1)
        with pytest.raises(TimeoutError):
            _hub_address.await_in_files(files, time.monotonic() + 0.05)
    assert not files[1].exists()


def test_a_hub_gathers_for_members_with_its_secret():
    hub = Hub("127.0.0.1", 2)
    with pytest.raises(ConnectionError):
        HubClient(hub.invitation._replace(secret="00" * 32), 0)
    results = {}

    def take_part(rank):
        member = HubClient(hub.invitation, rank)
        results[rank] = member.allgather(rank), member.allgather({"to": rank}, is_last=True)
        member.close()

    threads = [threading.Thread(target=take_part, args=[rank]) for rank in range(2)]
    for thread in threads:
        thread.start()
    hub.close()
    for thread in threads:
        thread.join()
    assert results == dict.fromkeys(range(2), ([0, 1], [{"to": 0}, {"to": 1}]))


LIMITED_HUB = """
import resource, sys
from dectool.backends.mpi.job import _hub, _srun
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, int(sys.argv[1])))
try:
    hub = _hub.Hub("127.0.0.1", 1024)
except OSError as error:
    sys.exit(_srun._explain(error, 1024, 1.0))
print(hub.invitation, flush=True)
hub.close()
"""


@pytest.mark.slow
def test_a_hub_serves_1024_tasks_under_a_soft_limit_of_1024_files():
    with ExitStack() as stack:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (4096, limits[1]))
        command = [sys.executable, "-c", LIMITED_HUB, "4096"]
        hub = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(hub.kill)
        host, port, name, secret = Invitation.parse(hub.stdout.readline())
        credentials = Credentials(bytes.fromhex(secret), encrypts=False)
        for service in ("watch", "gather"):
            # All tasks connect before any has authenticated itself.
            tasks = [
                stack.enter_context(closing(dial(Address(host, port, name), TIMEOUT, TIMEOUT)))
                for _ in range(1024)
            ]
            for rank, task in enumerate(tasks):
                task.deadline = time.monotonic() + TIMEOUT
                task.greet(credentials, name, {"service": service, "rank": rank})
        for rank, task in enumerate(tasks):
            task.write_json([rank, True])
        assert all(task.read_json() == list(range(1024)) for task in tasks)
        assert hub.wait() == 0


@pytest.mark.slow
def test_a_hard_limit_that_is_too_low_for_the_hub_is_explained():
    command = [sys.executable, "-c", LIMITED_HUB, "2000"]
    errors = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT).stderr
    assert "needs 2240 open files for 1024 tasks, but its limit is 2000" in errors
    assert "ulimit -Hn" in errors
