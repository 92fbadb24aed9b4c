"""Processes that call a study on one directory divide its runs, and lose none of them."""

import errno
import itertools
import os
import pickle
import random
import shutil
import subprocess
import sys
import time
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, chdir
from functools import partial
from multiprocessing import get_context
from types import SimpleNamespace

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, topology
from dectool._io._locks import FileLock
from dectool._solve.arguments import _checkpoint_lock
from dectool._studies import _batch, _executor, _payloads, _run_locks, _storage


def experiment(method, seed):
    problem = problems.Quadratic.random(4, 2, seed=seed)
    return dectool.solve(method(0.01), problem, steps=3)


def study(**options):
    return dectool.study(experiment, [algorithms.DGD], **{"seeds": 6, **options})


def compare(count=6, **options):
    grid = {
        "topologies": [topology.ring(4)],
        "sweep": {"lr": [0.01 / (k + 1) for k in range(count)]},
    }
    problem = problems.Quadratic.random(4, 2, seed=0)
    return dectool.compare([algorithms.DGD(0.01)], problem, steps=3, **grid, **options)


def read(runs):
    return [run.records["distance"].tolist() for run in runs]


def list_results(directory):
    return {path: path.stat().st_ino for path in directory.rglob("result.json")}


def create_lock(place):
    return FileLock(place.with_name(f".{place.name}.lock"))


class Immediate:
    """Runs each job as it is submitted, and keeps its pickle."""

    def __init__(self):
        self.sent = []

    def submit(self, function, job):
        self.sent.append(pickle.dumps(job))
        future = Future()
        future.set_result(function(job))
        return future


@pytest.mark.parametrize("call", [study, compare])
@pytest.mark.parametrize("has_executor", [False, True])
@pytest.mark.parametrize("busy", [0, 3])
@pytest.mark.parametrize("fate", ["stores", "dies"])
def test_a_run_of_another_process_is_awaited(tmp_path, monkeypatch, call, has_executor, busy, fate):
    expected = call(directory=tmp_path / "other", processes=1)
    name = expected.runs[busy].directory
    place = tmp_path / "own" / name
    place.parent.mkdir(parents=True)
    lock = create_lock(place)
    assert lock.acquire()
    seen = []

    def wait(_):
        seen.append(len(list_results(place.parent)))
        if fate == "stores":
            (tmp_path / "other" / name).rename(place)
        lock._close()

    monkeypatch.setattr(_batch, "time", SimpleNamespace(sleep=wait))
    theirs = list_results(tmp_path / "other" / name)
    where = {"executor": Immediate()} if has_executor else {"processes": 1}
    assert read(call(directory=tmp_path / "own", **where)) == read(expected)
    assert seen == [5]
    assert ([*list_results(place).values()] == [*theirs.values()]) == (fate == "stores")


def test_a_joint_run_may_have_more_members_than_locks(tmp_path):
    count = _run_locks._MAX_LOCKS + 5
    assert read(compare(count, directory=tmp_path, processes=1)) == read(
        compare(count, processes=1)
    )
    assert len(list_results(tmp_path)) == count
    assert not [*tmp_path.glob("runs/*.lock")]


def test_a_study_lists_its_directory_once(tmp_path, monkeypatch):
    listed = []
    monkeypatch.setattr(_storage, "list_names", lambda root: listed.append(root) or [])
    study(directory=tmp_path, processes=1)
    assert len(listed) == 1


def test_the_first_valid_result_stays_and_an_invalid_one_is_replaced_whole(tmp_path):
    def store(value, optima):
        slot = _run_locks.Slot(tmp_path, {"optima": optima}, _storage.Reader(), "batch")
        return slot.store({"x": np.full((2, 20_000), value)})["x"].load()[0, 0]

    assert [store(1.0, "old"), store(2.0, "old"), store(3.0, "new")] == [1.0, 1.0, 3.0]
    assert len([*tmp_path.glob("x-*.npy")]) == 1


def test_two_processes_may_move_a_run_to_its_present_key(tmp_path):
    _storage.save(tmp_path / "old", {"status": "completed"})
    for _ in range(2):
        _storage._move(tmp_path / "old", tmp_path / "new", {"status": "completed"})
    assert _storage.Reader().load(tmp_path / "new")["status"] == "completed"


def test_a_log_has_a_line_for_each_run(capsys):
    study(seeds=2, processes=1, progress=True)
    assert [line[:9] for line in capsys.readouterr().err.splitlines()] == ["[1/2] DGD", "[2/2] DGD"]


# -- locks -----------------------------------------------------------------------------------------


def test_a_requeued_job_passes_only_its_own_earlier_lock(tmp_path, monkeypatch):
    locks = []

    def acquire(job, restarts):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_RESTART_COUNT", restarts)
        locks.append(FileLock(tmp_path / "lock"))
        return locks[-1].acquire()

    attempts = [("7", "0"), ("7", "0"), ("8", "1"), ("7", "1")]
    assert [acquire(*attempt) for attempt in attempts] == [True, False, False, True]
    locks[0].release()
    assert not acquire("7", "1")
    locks[3].release()
    assert os.listdir(tmp_path) == []


def test_without_locks_only_the_file_tells_of_a_holder(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", fail)
    first, second = (FileLock(tmp_path / "lock") for _ in range(2))
    assert first.acquire()
    assert not second.acquire(only_new=True)
    assert second.acquire()
    first.release()
    second.release()


@pytest.mark.parametrize("is_study", [True, False])
def test_the_processes_of_one_job_take_turns_with_a_checkpoint(
    tmp_path, monkeypatch, capsys, is_study
):
    def solve(method, seed):
        problem = problems.Averaging([[0.0], [1.0]])
        saves = {"checkpoint": tmp_path / "run.npz", "checkpoint_every": 2}
        return dectool.solve(method(0.1), problem, steps=2, **saves)

    lock = FileLock(_checkpoint_lock._name_lock(tmp_path / "run.npz"))
    assert lock.acquire()
    monkeypatch.setattr(_checkpoint_lock, "time", SimpleNamespace(sleep=lambda _: lock.release()))
    if is_study:
        (run,) = dectool.study(solve, [algorithms.DGD])
    else:
        monkeypatch.setenv("PMI_SIZE", "2")
        run = solve(algorithms.DGD, 0)
    assert run.status == "completed"
    assert "waiting for another run" in capsys.readouterr().err


def test_a_run_continues_the_checkpoint_of_the_process_that_it_has_awaited(tmp_path, monkeypatch):
    def run():
        saves = {"checkpoint": tmp_path, "resume": tmp_path, "checkpoint_every": 1}
        return compare(1, x0=np.ones(2), metrics={"clock": lambda _: time.time()}, **saves).runs[0]

    def finish(_):
        file.write_bytes(content)
        lock.release()

    first = run()
    (file,) = tmp_path.iterdir()
    content = file.read_bytes()
    file.unlink()
    lock = FileLock(_checkpoint_lock._name_lock(file))
    assert lock.acquire()
    monkeypatch.setattr(_checkpoint_lock, "time", SimpleNamespace(sleep=finish))
    assert run().records["clock"][1] == first.records["clock"][1]


# -- several processes -----------------------------------------------------------------------------

SCRIPT = """
import os, sys, time
import dectool
from dectool import algorithms, problems

def experiment(method, seed):
    history = dectool.solve(
        method(0.01), problems.Quadratic.random(2, 2, seed=seed), steps=3, backend=sys.argv[1]
    )
    variables = dict(os.environ)  # a copy, since a variable that a run reads is one of its inputs
    if os.environ.get("PMI_RANK", os.environ.get("PMIX_RANK", "0")) == "0":
        os.makedirs(f"solved/{os.getpid()}/{seed}")
        os.makedirs(f"ready/{variables['JOB']}", exist_ok=True)
    while not all(os.path.exists(f"ready/{job}") for job in range(int(sys.argv[2]))):
        time.sleep(0.05)
    if variables.get("DIES"):
        os.kill(os.getpid(), 9)
    return history

runs = dectool.study(experiment, [algorithms.DGD], seeds=8, directory="results", processes=1)
os.write(1, f"{[run.x.tolist() for run in runs]}\\n".encode())
"""


def run_together(folder, commands):
    (folder / "paper.py").write_text(SCRIPT)
    commands = [["env", f"JOB={job}", *command] for job, command in enumerate(commands)]
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "text": True}
        jobs = [subprocess.Popen(command, cwd=folder, **pipes) for command in commands]
        for job in jobs:
            stack.callback(stack.enter_context(job).terminate)
        return "".join(job.communicate(timeout=120)[0] for job in jobs).splitlines()


def solve_locally():
    instances = [problems.Quadratic.random(2, 2, seed=seed) for seed in range(8)]
    return str([dectool.solve(algorithms.DGD(0.01), one, steps=3).x.tolist() for one in instances])


@pytest.mark.slow
@pytest.mark.processes
def test_processes_divide_the_runs_and_take_over_a_killed_one(tmp_path):
    command = [sys.executable, "paper.py", "stacked", "3"]
    lines = run_together(tmp_path, [command, command, ["env", "DIES=1", *command]])
    assert lines == [solve_locally()] * 2
    assert len([*tmp_path.glob("solved/*/*")]) == 9


@pytest.mark.slow
@pytest.mark.processes
def test_mpi_jobs_divide_the_runs(tmp_path):
    from dectool.backends.mpi.job._variables import mpiexec

    command = [mpiexec(), "-n", "2", sys.executable, "paper.py", "mpi", "2"]
    assert run_together(tmp_path, [command] * 2) == [solve_locally()] * 4
    assert sorted(path.name for path in tmp_path.glob("solved/*/*")) == [*"01234567"]


# -- executors -------------------------------------------------------------------------------------


def test_a_job_stores_its_run_without_the_driver_and_only_once(tmp_path):
    executor = Immediate()
    expected = compare(2, directory=tmp_path, executor=executor)
    for run in expected:
        shutil.rmtree(tmp_path / run.directory)
    states = []
    for _ in range(2):
        for job in executor.sent:
            pickle.loads(job)()
        states.append(list_results(tmp_path))
    assert states[0] == states[1]
    assert read(compare(2, directory=tmp_path, executor=executor)) == read(expected)
    assert len(executor.sent) == 2


def test_the_driver_stores_the_runs_of_a_worker_on_another_file_system(tmp_path):
    class Elsewhere(Immediate):
        def submit(self, *task):
            (tmp_path / "study").rename(tmp_path / "hidden")
            future = super().submit(*task)
            assert not (tmp_path / "study").exists()
            (tmp_path / "hidden").rename(tmp_path / "study")
            return future

    assert read(study(directory=tmp_path / "study", executor=Elsewhere())) == read(
        study(processes=1)
    )
    assert len(list_results(tmp_path)) == 6


def test_a_worker_with_another_copy_of_a_file_stores_nothing(tmp_path, monkeypatch):
    class InOwnDirectory(Immediate):
        def submit(self, *task):
            with chdir(tmp_path / "worker"):
                return super().submit(*task)

    def reads(method, seed):
        return experiment(method, int(np.loadtxt("seed.txt")))

    for name in ("driver", "worker"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "seed.txt").write_text("1")
    monkeypatch.chdir(tmp_path / "driver")
    call = partial(dectool.study, reads, [algorithms.DGD], directory="results")
    first = call(executor=InOwnDirectory())
    (tmp_path / "driver/seed.txt").write_text("22")
    with pytest.warns(RuntimeWarning, match="which differs from"):
        call(executor=InOwnDirectory())
    assert read(call()) != read(first)


def test_a_refused_run_is_a_row_although_the_executor_drops_exceptions():
    def submit(function, job):
        value = pickle.loads(pickle.dumps(function(job)))
        return SimpleNamespace(done=lambda: True, results=lambda: [value])

    def on_directed(method, seed):
        problem = problems.Quadratic.random(8, 2)
        graph = topology.exponential(8) if seed else topology.ring(8)
        return dectool.solve(method(0.01), problem, topology=graph, steps=2)

    executor = SimpleNamespace(submit=submit)
    runs = dectool.study(on_directed, [algorithms.EXTRA], seeds=2, executor=executor)
    assert [run.status for run in runs] == ["completed", "refused"]


@pytest.mark.parametrize(
    ("limit", "sizes"), [(1001, [1000, 1000, 1]), (600, [500] * 4 + [1]), (0, [])]
)
def test_job_arrays_stay_within_the_limit(limit, sizes):
    arrays = []

    class WithArrays(Immediate):
        def map_array(self, function, jobs):
            if len(jobs) > limit:
                raise RuntimeError("Invalid job array specification")
            arrays.append(len(jobs))
            return [self.submit(function, job) for job in jobs]

    results = _executor.on_executor([k.__index__ for k in range(2001)], WithArrays(), None)
    assert {number: result() for number, result in results} == {k: k for k in range(2001)}
    assert arrays == sizes


def test_a_job_shares_a_file_only_with_those_that_have_its_data(tmp_path):
    datasets = [np.full(50_000, value) for value in (1.0, 2.0)]
    count = 2 * _payloads._JOBS_PER_FILE + 2
    jobs = [partial(np.sum, datasets[k % 2], initial=k) for k in range(count)]
    payloads = _payloads.PayloadFiles(tmp_path, pickle.dumps).write(jobs)
    assert [path.stat().st_size // datasets[0].nbytes for path in tmp_path.iterdir()] == [1] * 4
    for k in (0, 1, 500, count - 1):
        assert pickle.loads(payloads[k].read())[payloads[k].position]() == jobs[k]()
    payloads[0].source.write_bytes(payloads[1].read())
    assert payloads[0].read() is None


def run_beside_a_heartbeat(*task):
    """Run a task as a Dask worker does."""
    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(*task)
        while not future.done():
            random.random()
            time.sleep(0.001)
    return future.result()


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("sees_files", [True, False])
def test_a_threaded_worker_gives_the_local_numbers(tmp_path, sees_files):
    data = [float(k) for k in range(32_000)]  # its pickle is just large enough to go into a file
    sizes = []

    class Threaded(ProcessPoolExecutor):
        def submit(self, *task):
            sizes.append(len(pickle.dumps(task)))
            for path in [] if sees_files else tmp_path.glob("runs/*.pickle"):
                path.unlink()
            return super().submit(run_beside_a_heartbeat, *task)

    def draws(method, seed):
        time.sleep(0.02)
        problem = problems.Averaging([[value] for value in random.sample(data, 4)])
        return dectool.solve(method(0.1), problem, steps=2, metrics={"pid": lambda _: os.getpid()})

    with Threaded(1, mp_context=get_context("spawn")) as pool:
        runs = dectool.study(draws, [algorithms.DGD], seeds=3, executor=pool, directory=tmp_path)
    assert read(runs) == read(dectool.study(draws, [algorithms.DGD], seeds=3, processes=1))
    assert len({run.records["pid"][0] for run in runs}) == 1
    assert sum(size > len(data) for size in sizes) == (0 if sees_files else 3)
    assert not [*tmp_path.glob("runs/*.pickle")]


def test_a_process_that_waits_for_an_hour_looks_twice_a_minute():
    pauses = list(itertools.islice(_run_locks.list_pauses(), 300))
    assert pauses[:20] == [0.5] * 20
    assert sum(pauses) > 3600
    assert pauses[-1] == 30.0
