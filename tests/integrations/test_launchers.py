"""dectool.init() under each launcher, and dectool run on scripts."""

import json
import os
import re
import signal
import subprocess
import sys
import time

import pytest
import torch

from dectool.backends.mpi.job import _torchrun
from dectool.backends.mpi.job._variables import mpiexec
from dectool.errors import BackendError
from tests.integrations.launch import (
    DECTOOL,
    ENV,
    SCRIPTS,
    call,
    forking_torchrun,
    torchrun,
    written,
)

pytestmark = pytest.mark.slow

MINE = """
    import os, sys
    import dectool
    comm = dectool.init(dectool.topology.complete)
    assert dectool.init() is comm and int(os.environ.get("RANK", 0)) == comm.rank
    if sys.argv[1] == "raise" and comm.rank == comm.size - 1:
        raise ValueError("on purpose")
    if sys.argv[1] == "exit" and comm.rank == comm.size - 1:
        sys.exit(3)
    os.write(1, f"mean {comm.neighbor_allreduce(2.0 * comm.rank + 1)}\\n".encode())
"""


def launched(launcher, script, argument):
    if launcher in ("sim", "mpi"):
        return [*DECTOOL, script, "-n", 2, "--backend", launcher, "--", argument]
    prefix = {"python": [], "mpiexec": [mpiexec(), "-n", 2]}.get(launcher)
    return [*(torchrun(2) if prefix is None else [*prefix, sys.executable]), script, argument]


@pytest.fixture
def mpich():
    if "HYDRA" not in call(mpiexec(), "--version"):
        pytest.skip("torchrun needs MPICH")


@pytest.mark.parametrize("launcher", ["python", "mpiexec", "torchrun", "sim", "mpi"])
def test_init_joins_the_launcher(launcher, tmp_path, request):
    if launcher == "torchrun":
        request.getfixturevalue("mpich")
    output = call(*launched(launcher, written(tmp_path, MINE), "train"))
    assert re.findall(r"mean (\S+)", output) == (["1.0"] if launcher == "python" else ["2.0"] * 2)


@pytest.mark.usefixtures("mpich")
def test_init_joins_torchrun_without_a_fork(tmp_path, monkeypatch):
    monkeypatch.setitem(ENV, "DECTOOL_START_METHOD", "spawn")
    script = written(tmp_path, "\n    import os; del os.fork" + MINE)
    assert re.findall(r"mean (\S+)", call(*launched("torchrun", script, "train"))) == ["2.0"] * 2


def survivors(script):
    """Return the processes that mention a script, after giving them time to end."""
    deadline = time.monotonic() + 20
    while True:
        listing = call("ps", "-ww", "-e", "-o", "pid=,args=")
        found = [line for line in listing.splitlines() if str(script) in line]
        if not found or time.monotonic() > deadline:
            return found
        time.sleep(0.1)


@pytest.mark.sample
@pytest.mark.parametrize("how", ["raise", "exit"])
@pytest.mark.parametrize("launcher", ["mpiexec", "sim", "mpi"])
def test_a_failing_rank_ends_the_job(launcher, how, tmp_path):
    script = written(tmp_path, MINE)
    output = call(*launched(launcher, script, how), succeeds=False)
    assert how == "exit" or 'raise ValueError("on purpose")' in output
    assert not survivors(script)


def test_init_under_torchrun_waits_only_as_long_as_its_timeout(tmp_path):
    source = """
        import os, signal, dectool
        signal.pause() if os.environ["RANK"] == "1" else dectool.init(timeout=1)
    """
    output = call(*torchrun(2), written(tmp_path, source), succeeds=False)
    assert "not all 2 workers called dectool.init() within timeout=1 s" in output


def test_ctrl_c_ends_all_ranks_and_their_children(tmp_path):
    text = """
        import multiprocessing, threading, time
        multiprocessing.get_context("fork").Process(target=time.sleep, args=[100]).start()
        open(__file__ + ".started", "w").close()  # output waits for the rank's next message
        threading.Event().wait(100)  # a sleep would take no real time
    """
    script = written(tmp_path, text)
    with subprocess.Popen(
        [*DECTOOL, script],
        env=ENV,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as job:
        while not os.path.exists(f"{script}.started"):
            assert job.poll() is None
            time.sleep(0.05)
        os.kill(job.pid, signal.SIGINT)
        time.sleep(0.5)  # the script never comes to a place where it stops
        os.kill(job.pid, signal.SIGINT)
        assert job.wait(30) != 0
    assert not survivors(script)


@pytest.mark.usefixtures("mpich")
def test_a_killed_worker_restarts_and_ends_with_the_same_weights(tmp_path):
    for name, step in (("whole", -1), ("killed", 6)):
        call(*torchrun(2, "--max-restarts=1"), SCRIPTS / "elastic.py", tmp_path / name, step)
    for rank in range(2):
        whole, killed = (torch.load(tmp_path / name / f"{rank}.pt") for name in ("whole", "killed"))
        assert (whole[0], killed[0]) == (0, 4)
        assert whole[1] == killed[1]


def test_torch_distributed_gives_the_results_of_gloo_and_takes_virtual_time():
    script = SCRIPTS / "collectives.py"
    ours = call(*DECTOOL, script, "-n", 3, "--network", "alphabeta:latency=1,bandwidth=1e9")
    theirs = call(*forking_torchrun(3), script, preload=True)
    assert re.findall("results: .*", ours) == re.findall("results: .+", theirs)
    assert float(re.search(r"(\S+) s of waiting", ours)[1]) > 15


def test_the_report_has_the_closed_form_times_and_warns_of_equal_batches(tmp_path):
    text = """
        import time, torch
        torch.distributed.init_process_group("nccl")
        model = torch.nn.Linear(2, 1).to("cuda:0")
        model = torch.nn.parallel.DistributedDataParallel(model, device_ids=[0])
        optimizer, times = torch.optim.SGD(model.parameters()), []
        scaler = torch.amp.GradScaler("cpu")
        for step in range(4):
            overflow = float("inf") if (step, torch.distributed.get_rank()) == (1, 1) else 1.0
            scaler.scale(overflow * model(torch.ones(2, device="cuda")).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            times.append(time.time())
        assert model.module.weight.isfinite().all()
        assert abs(times[3] - times[0] - 8) < 0.01
    """
    options = ["--compute=constant:2", "--network=alphabeta:latency=1,bandwidth=1e12", "--json"]
    output = call(
        *DECTOOL,
        written(tmp_path, text),
        "-n2",
        "--strategy=local_sgd:2",
        "--cuda-is-cpu",
        *options,
    )
    report = json.JSONDecoder().raw_decode(output)[0]["values"][0]
    assert (report["steps"], report["consensus_distance"]) == (4, 0)
    assert report["exposed_seconds"] == pytest.approx(2 / 4)
    assert report["mean_step_seconds"] == pytest.approx(8 / 3)
    assert "all 2 ranks got the same first batch" in output


def test_a_script_has_its_arguments_and_its_unclosed_files_are_written(tmp_path):
    text = """
        import os, sys
        log = open(f"{sys.argv[1]}/{os.environ['LOCAL_RANK']}.log", "w")
        def main():
            log.write(os.environ["WORLD_SIZE"])
        if __name__ == "__main__":
            main()
    """
    call(*DECTOOL, written(tmp_path, text), "-n", 2, "--", tmp_path)
    assert [(tmp_path / f"{rank}.log").read_text() for rank in range(2)] == ["2", "2"]


def test_torchrun_with_open_mpi_says_what_to_use(monkeypatch):
    for name in ("TORCHELASTIC_RUN_ID", "TORCHELASTIC_MAX_RESTARTS"):
        monkeypatch.setenv(name, "0")
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    monkeypatch.setattr(_torchrun, "_library", lambda: "Open MPI v5.0.8, package: Open MPI")
    with pytest.raises(BackendError, match=r"uses Open MPI v5.0.8; start the script with mpiexec"):
        _torchrun.bootstrap(60.0)


def test_a_strategy_that_was_never_used_is_an_error(tmp_path):
    script = written(tmp_path, "print('nothing to train')")
    assert "--strategy had no effect" in call(*DECTOOL, script, "--strategy=awc", succeeds=False)


@pytest.mark.parametrize("backend", ["sim", "mpi"])
def test_a_program_gets_its_arguments(backend, tmp_path):
    script = written(tmp_path, "import sys\ndef program(comm): return sys.argv[1:]")
    output = call(*DECTOOL, script, "-n", 2, "--backend", backend, "--", "--lr", "0.1")
    assert output.count("['--lr', '0.1']") == 2
