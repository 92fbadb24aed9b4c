"""Studies at a paper's size on a real Slurm, whose tasks, nodes, drivers and workers are killed."""

import subprocess
import sys
import time
from collections import Counter

import pytest

from tests.hosts.slurm import Slurm

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(1500)]

PAPER = """
import hashlib, os, random, socket, sys, time
import numpy as np
import dectool
from dectool import algorithms, problems

DATA = np.random.default_rng(0).normal(size=({rows}, 3))

def experiment(method, seed):
    calls = os.open("calls", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(calls, f"{{seed}} {{socket.gethostname()}}\\n".encode())
    os.close(calls)
    time.sleep({seconds} * ("SLURM_JOB_ID" in os.environ))
    b = DATA[random.sample(range(len(DATA)), 8)]
    return dectool.solve(method(0.1), problems.Quadratic(h=np.ones((8, 3)), b=b), steps=10)

if __name__ == "__main__":
    where = {{"processes": 1}}
    if sys.argv[1] != "local":
        where = {{"directory": "results", **{where}}}
    runs = dectool.study(experiment, [algorithms.DGD], seeds={count}, **where)
    arrays = [a for run in runs for a in (run.x, *(run.records[k] for k in sorted(run.records)))]
    content = b"".join(np.nan_to_num(a).tobytes() for a in arrays)
    print("result", hashlib.sha256(content).hexdigest())
"""
WITHOUT_LOCKS = """
import errno, fcntl
def refuse(*_):
    raise OSError(errno.ENOLCK, "No locks available")
fcntl.flock = fcntl.lockf = refuse
"""


def write_paper(slurm, count, where, *, setup="", rows=80, seconds=0):
    """Write the script, and return what it prints without a cluster."""
    script = PAPER.format(count=count, where=where, rows=rows, seconds=seconds)
    (slurm.home / "paper.py").write_text(setup + script)
    status, output = slurm.run("python paper.py local && : > calls", timeout=600)
    assert status == 0, output
    return output


def read_calls(slurm):
    return [line.split() for line in (slurm.home / "calls").read_text().splitlines()]


def list_stored(slurm):
    return [path.parent.name.split("-")[-2] for path in slurm.home.glob("results/*/*/result.json")]


def wait_until(condition):
    while not condition():
        time.sleep(0.1)


@pytest.mark.parametrize("setup", ["", WITHOUT_LOCKS], ids=["locks", "no locks"])
def test_an_array_survives_a_killed_task_and_a_killed_node(setup):
    with Slurm(cpus=2) as slurm:
        expected = write_paper(slurm, 1000, "where", setup=setup, seconds=0.02)
        job = slurm.run('sbatch --parsable --array=0-3 --wrap "python paper.py array"')[1].strip()
        wait_until(lambda: len(read_calls(slurm)) > 200)
        assert slurm.run(f"scancel --full --signal=KILL {job}_0") == (0, "")
        wait_until(lambda: len(read_calls(slurm)) > 400)
        slurm.crash("n2")
        slurm.boot("n2")
        _, log = slurm.wait(job)
        calls = read_calls(slurm)
    print(f"{len(calls)} calls for 1000 runs: {Counter(host for _, host in calls)}")
    assert log.count("result") == log.count(expected) == 3, log
    assert "Warning" not in log
    assert {host for _, host in calls} == {"n1", "n2"}
    assert len(calls) <= (1010 if setup else 1003)


def test_submitit_gets_one_array_and_one_copy_of_the_data():
    executor = "{'executor': submitit.AutoExecutor('logs', cluster='slurm')}"
    with Slurm(cpus=1, accounting=True) as slurm:
        expected = write_paper(slurm, 6, executor, setup="import submitit", rows=200_000)
        assert slurm.run("python paper.py submitit", timeout=600) == (0, expected)
        sent = list(slurm.home.glob("logs/*_submitted.pkl"))
        assert len({path.name.partition("_")[0] for path in sent}) == 1
        assert sum(path.stat().st_size for path in sent) < 200_000
        assert len(read_calls(slurm)) == len(sent) == 6


def test_a_pool_of_mpi4py_gives_the_local_numbers():
    setup = "from mpi4py.futures import MPIPoolExecutor"
    with Slurm() as slurm:
        executor = "{'executor': MPIPoolExecutor()}"
        expected = write_paper(slurm, 6, executor, setup=setup, rows=200_000)
        command = "salloc --quiet -N2 -n3 mpiexec -n 3 python -m mpi4py.futures paper.py pool"
        assert slurm.run(command) == (0, expected)
        assert len(read_calls(slurm)) == len(list_stored(slurm)) == 6


def test_dask_repeats_no_finished_run_after_its_driver_and_a_worker_are_killed(tmp_path):
    # Dask looks up an outside address by default, so only the test hosts can import it.
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--target", tmp_path]
    subprocess.run([*install, "distributed"], check=True)
    address = "tcp://10.9.0.9:8786"
    executor = f"{{'executor': distributed.Client('{address}', timeout=120).get_executor()}}"
    with Slurm(cpus=1) as slurm:
        slurm.env["PYTHONPATH"] = str(tmp_path)
        expected = write_paper(slurm, 40, executor, setup="import distributed", seconds=0.6)
        slurm.run("python -m dask scheduler --host 10.9.0.9 --no-dashboard &> scheduler.log &")
        for k in (1, 2):
            worker = (
                f"python -m dask worker {address} --host 10.9.0.{k} --nthreads 2 --no-dashboard"
            )
            slurm.run(f"sbatch --no-requeue --nodelist=n{k} --wrap '{worker}'")
        driver = slurm.run("python paper.py dask &> driver.log & echo $!")[1]
        wait_until(lambda: Counter(host for _, host in read_calls(slurm))["n2"] > 4)
        slurm.run(f"kill -KILL {driver}")
        slurm.run("scancel --full --signal=KILL --nodelist=n2")
        finished = list_stored(slurm)
        assert slurm.run("python paper.py dask", timeout=600) == (0, expected)
        calls = Counter(seed for seed, _ in read_calls(slurm))
        assert len(list_stored(slurm)) == 40
    print(f"{len(finished)} runs had finished; {calls.total()} calls for 40 runs")
    assert {calls[seed] for seed in finished} == {1}
    assert calls.total() <= 42  # the killed worker had two threads
