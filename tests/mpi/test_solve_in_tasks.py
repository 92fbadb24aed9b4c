"""``solve`` in the tasks of a launcher: the checkpoint's lock, the job's log, and memory."""

# ruff: noqa: F811

import pytest

import dectool
from tests.mpi.test_tasks import job  # noqa: F401 (a fixture)
from tests.solve.test_checkpoint_in_jobs import held

pytestmark = pytest.mark.slow

RUN = """
        import signal

        class Signaled(algorithms.Algorithm):
            def init(self, comm, x, grad):
                return algorithms.State(x=x)

            def step(self, comm, s, grad):
                if grad.step == 20:
                    os.kill(os.getpid(), signal.SIGUSR1)
                comm.elapse(0.005)
                return algorithms.State(x=comm.neighbor_allreduce(s.x))

        def run(**options):
            problem = problems.Averaging([[0.0], [1.0]])
            return dectool.solve(Signaled(), problem, backend="mpi", **options)

        def saving(file):
            return {"checkpoint": file, "resume": file, "checkpoint_every": 100}
"""


@pytest.mark.parametrize("launcher", ["mpiexec", "srun"])
def test_all_tasks_learn_that_a_checkpoint_is_in_use(job, launcher, tmp_path):
    code = """
        try:
            run(steps=2, **saving("run.npz"))
        except dectool.errors.ArgumentError as error:
            tell("in use by another run" in str(error))
        for steps in (2, 4):
            tell(run(steps=steps, **saving("other.npz")).step)
    """
    with held(tmp_path / "run.npz"):
        status, errors, told = job(RUN + code, launcher)
    assert status == 0, errors
    assert told == [[True, 2, 4]] * 2
    assert not list(tmp_path.glob(".*.lock"))


def test_the_log_names_the_save_and_the_resume_once(job, tmp_path):
    file = tmp_path / "run.npz"
    code = RUN + "        run(steps=100, progress=True, **saving('run.npz'))"
    status, errors, _ = job(code)
    step = dectool.History.load(file).step
    assert status == 143
    assert errors.count(f"saved step {step} to {file} after a signal") == 1
    assert not list(tmp_path.glob(".*.lock"))
    status, errors, _ = job(code)
    assert status == 0, errors
    assert errors.count(f"resuming from step {step} of {file}") == 1
    assert errors.count("100/100 steps") == 1
    assert all(errors.splitlines())


@pytest.mark.parametrize("waits", [False, True])
def test_all_tasks_keep_the_records_of_a_timed_run_that_a_signal_ends(job, waits):
    code = f"""
        Signaled.waits = {waits}
        try:
            run(duration=100.0, record_interval=0.02)
        except SystemExit as error:
            tell(error.history["time"].tolist())
    """
    status, errors, told = job(RUN + code)
    assert (status, errors) == (0, "")
    assert told[0] == told[1]
    assert len(told[0][0]) > 1


def test_a_task_frees_the_run_before_it_receives_the_history(job):
    status, errors, told = job("""
        import gc, tracemalloc
        import numpy as np

        def run(dim):
            problem = problems.from_functions(
                lambda x, a: a[0] * x.sum(), lambda rank: np.ones(1), n=2, shape=dim,
                grad=lambda x, a: np.full_like(x, a[0]))
            method = algorithms.ATCGradientTracking(0.1)
            return dectool.solve(method, problem, steps=3, record_every=1, backend="mpi")

        run(3)  # imports
        gc.disable()
        tracemalloc.start()
        history = run(500_000)
        tell(tracemalloc.get_traced_memory()[0] / history.x[0].nbytes)
    """)
    assert status == 0, errors
    assert told[1][0] < 2 * 4 + 0.5  # x0 and a state of three models, for each task
