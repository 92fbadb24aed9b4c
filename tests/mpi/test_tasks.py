"""Scripts in the tasks of a launcher: studies that they share or keep, and tasks that exit."""

import json
import subprocess
import sys
import textwrap
from contextlib import ExitStack

import pytest

from dectool._studies._storage import lock_directory
from dectool.backends.mpi.job import _libfabric, _variables

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")

PRELUDE = """
import json, os, sys, time
from pathlib import Path
import dectool
from dectool import algorithms, problems, topology

NAMES = ("PMI_RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID", "RANK")
RANK = int(next(os.environ[name] for name in NAMES if name in os.environ))
HOME = os.getcwd()

def tell(value):
    with open(f"{HOME}/told-{RANK}", "a") as file:
        print(json.dumps(value), file=file)

def solve(seed=0, backend="mpi"):
    problem = problems.Averaging([[0.0], [seed + 1.0]])
    return dectool.solve(algorithms.DGD(lr=0.1), problem, steps=3, backend=backend)

def experiment(method, seed, backend="mpi"):
    tell(["called", backend, seed])
    return solve(seed, backend)

def study(function=experiment, **options):
    runs = dectool.study(function, [algorithms.DGD], **options)
    tell([[run.seed, run.status, run.directory, str(run.records)] for run in runs])
"""


@pytest.fixture
def job(tmp_path):
    """Runs code in two tasks; returns the exit status, the errors, and what each task has told."""

    def run(code, launcher="mpiexec"):
        (tmp_path / "job.py").write_text(PRELUDE + textwrap.dedent(code))
        env = _variables.environment({"DECTOOL_CORES": "2"})
        command = [sys.executable, "job.py"]
        if launcher == "srun":  # without a process manager
            if not _libfabric.uses_wheel():
                pytest.skip("only the MPICH wheel is served")
            env.update(SLURM_STEP_NUM_NODES="1", SLURM_STEP_NUM_TASKS="2", SLURM_STEP_ID="0")
            env.update(SLURM_JOB_ID=str(tmp_path), TMPDIR=str(tmp_path), UCX_NET_DEVICES="lo")
            starts = [(command, {**env, "SLURM_PROCID": rank}) for rank in "01"]
        else:
            starts = [([_variables.mpiexec(), "-n", "2", *command], env)]
        with ExitStack() as stack:
            errors = stack.enter_context((tmp_path / "errors").open("w"))
            options = {"cwd": tmp_path, "stdin": subprocess.DEVNULL, "stderr": errors}
            tasks = [subprocess.Popen(words, env=own, **options) for words, own in starts]
            for task in tasks:
                stack.callback(stack.enter_context(task).terminate)
            status = max(abs(task.wait(120)) for task in tasks)
        told = []
        for rank in range(2):
            (file := tmp_path / f"told-{rank}").touch()
            told.append([json.loads(line) for line in file.read_text().splitlines()])
            file.unlink()
        return status, (tmp_path / "errors").read_text(), told

    return run


def list_calls(told):
    return [entry[1:] for entry in told if entry[0] == "called"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("launcher", ["mpiexec", "srun"])
def test_tasks_share_a_study_whose_directory_only_rank_0_sees(job, tmp_path, launcher):
    code = "os.makedirs(f'in-{{RANK}}', exist_ok=True); os.chdir(f'in-{{RANK}}')\n"
    code += "study(seeds={}, directory='results')"
    # Rank 1 learns only by starting the first run that the study uses MPI.
    for seeds, first, second in [(2, [0, 1], [0, 1]), (3, [2], [0, 2]), (3, [], [0])]:
        status, errors, told = job(code.format(seeds), launcher)
        assert (status, errors) == (0, "")
        assert [[seed for _, seed in list_calls(own)] for own in told] == [first, second]
        assert told[0][-1] == told[1][-1]
        assert [run[:2] for run in told[0][-1]] == [[k, "completed"] for k in range(seeds)]
    assert len([*tmp_path.glob("in-0/results/runs/*/result.json")]) == 3
    assert not [*tmp_path.glob("in-1/*")]


def test_a_study_becomes_shared_at_its_first_run_on_mpi(job, tmp_path):
    status, errors, told = job("""
        options = {"seeds": 2, "across": {"backend": ["sim", "mpi"]}}
        study(**options, directory="results")
        tell("again")
        study(**options, directory="results")
        study(**options, processes=2)
    """)
    assert status == 0, errors  # a worker may report that it was interrupted
    results = [[entry for entry in own if isinstance(entry[0], list)] for own in told]
    assert results[0] == results[1]
    assert [[run[1] for run in runs] for runs in results[0]] == [["completed"] * 4] * 3
    assert told[0][told[0].index("again") + 1] == results[0][0]  # without a call between
    assert all((tmp_path / "results" / run[2] / "result.json").exists() for run in results[0][0])


def test_an_error_on_one_task_is_that_of_all(job, tmp_path):
    with lock_directory(tmp_path / "locked/runs"):
        status, errors, told = job("""
            def fails(method, seed):
                if RANK == 1 and seed == 1:
                    raise dectool.errors.DataError("no shard")
                if RANK == 1 and seed == 3:
                    raise KeyError("mine")
                return solve(seed)

            study(fails, seeds=3)
            for directory in ("results", "locked"):
                try:
                    study(fails, seeds=4, directory=directory)
                except Exception as error:
                    tell(str(error)[:13])
        """)
    assert (status, errors) == (0, "")
    assert told[0] == told[1]
    assert [run[1] for run in told[0][0]] == ["completed", "refused", "completed"]
    assert told[0][1:] == ["'mine'", "another study"]
    assert len([*tmp_path.rglob("result.json")]) == 2


def test_tasks_share_a_comparison_and_the_checkpoints_of_rank_0(job, tmp_path):
    status, errors, told = job("""
        os.mkdir(f"in-{RANK}"); os.chdir(f"in-{RANK}")
        for steps in (2, 4):
            runs = dectool.compare(
                [algorithms.DGD(lr=0.1)], problems.Averaging([[0.0], [1.0]]), seeds=[0, 1],
                topology=topology.ring(2), steps=steps, record_every=1, backend="mpi",
                directory="results", checkpoint="saved", resume="saved", checkpoint_every=2,
            )
            tell([run.records["time"].tolist() for run in runs])
    """)
    assert (status, errors) == (0, "")
    assert told[0] == told[1]
    short, long = told[0]
    assert [len(times) for times in long] == [5, 5]
    assert [times[:3] for times in long] == short  # measured times do not repeat by chance
    assert not [file for file in (tmp_path / "in-1").rglob("*") if file.is_file()]


@pytest.mark.parametrize("launcher", ["mpiexec", "srun"])
def test_a_simulated_study_is_the_own_of_its_task(job, tmp_path, launcher):
    code = """
        options = {"across": {"backend": ["sim"]}, "seeds": range(10 * RANK, 10 * RANK + 3)}
        study(**options, directory=f"results-{RANK}")
        if RANK == 1:
            study(**options, directory=f"results-{RANK}")
        assert "mpi4py.MPI" not in sys.modules
    """
    status, errors, told = job(code, launcher)
    assert (status, errors) == (0, "")
    for rank, seeds in enumerate([[0, 1, 2], [10, 11, 12]]):
        assert sorted(seed for _, seed in list_calls(told[rank])) == seeds
        assert [run[0] for run in told[rank][-1]] == seeds
        assert len([*tmp_path.glob(f"results-{rank}/runs/*/result.json")]) == 3


AFTER_RANK_1 = "while not Path('told-1').exists(): time.sleep(0.01)\ntime.sleep(0.5)"
EXITS = {
    "before the others start": (f"if RANK: tell(0); 1 / 0\n{AFTER_RANK_1}\nsolve()", "ZeroDiv"),
    "while the others start": ("if RANK: time.sleep(1); 1 / 0\nsolve()", "ZeroDiv"),
    "after importing mpi4py": ("from mpi4py import MPI\nif RANK: 1 / 0\nsolve()", "ZeroDiv"),
    "between": ("solve()\nif RANK: 1 / 0\nsolve()", "ZeroDiv"),
    "after": ("solve()\nif RANK: 1 / 0\ntime.sleep(600)", "ZeroDiv"),
    "by sys.exit": ("solve()\nif RANK: sys.exit(1)\nsolve()", "rank 1 has exited"),
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("when", EXITS)
def test_a_task_that_fails_outside_a_run_ends_the_job(job, when):
    code, text = EXITS[when]
    status, errors, _ = job(code)
    assert status != 0
    assert text in errors


@pytest.mark.parametrize(
    "code",
    [f"if RANK: tell(0); sys.exit()\n{AFTER_RANK_1}", "if RANK: time.sleep(2); sys.exit()"],
    ids=["before the others start", "while the others start"],
)
def test_a_task_that_exits_before_the_first_run_ends_the_job(job, code):
    status, errors, _ = job(f"{code}\nsolve()")
    assert status != 0
    if _libfabric.uses_wheel():  # other launchers have their own message
        assert "a task has exited before the first run" in errors


def test_tasks_that_never_start_mpi_outlive_one_that_fails(job):
    if not _libfabric.uses_wheel():
        pytest.skip("other launchers end a job at its first failure")
    status, _, told = job(f"if RANK: tell(0); 1 / 0\n{AFTER_RANK_1}\ntell('finished')")
    assert (status, told[0]) == (1, ["finished"])


def test_other_exits_do_not_end_the_job(job):
    status, errors, told = job("""
        if not os.fork():
            sys.stderr = open(os.devnull, "w")
            1 / 0
        os.wait()
        solve()
        try:
            1 / 0
        except ZeroDivisionError:
            solve()
        if RANK:
            sys.exit(0)
        time.sleep(0.5)
        from mpi4py import MPI
        MPI.Finalize()
        tell("finished")
    """)
    assert (status, errors, told[0]) == (0, "", ["finished"])
