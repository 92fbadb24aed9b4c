"""With ``gather=False``, states stay on their ranks, which write the parts of a checkpoint."""

# ruff: noqa: F811

import errno
import os
import shutil
import threading
from dataclasses import dataclass

import numpy as np
import pytest
from scipy import sparse
from torch.utils.data import TensorDataset

import dectool
from dectool import History, algorithms, metrics, problems
from dectool._io import _checkpoint_parts
from dectool._solve.records._history_writer import HistoryWriter
from dectool.errors import AdviceWarning, DataError, UnsupportedOperation
from tests.mpi.test_tasks import job  # noqa: F401 (a fixture)
from tests.on_processes import Signaled, assert_as_simulated, check_change_of_timed_run, load_own
from tests.problems import models, rounds
from tests.problems.test_on_demand import N, create

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TRACKING = algorithms.DIGing(lr=0.02)
OPTIONS = {"steps": 12, "record_every": 2, "batch_size": 2}
OPTIONS |= {"metrics": {"mean": metrics.of_mean(lambda x: x[None])}}


def assert_as_gathered(found, expected):
    assert found.status == expected.status
    np.testing.assert_equal(found.local_state, expected.local_state)
    np.testing.assert_allclose(found.mean, expected.mean, rtol=1e-12, atol=1e-14)
    for name in expected.records.keys() - {"time", "worst_rank"}:
        np.testing.assert_allclose(found[name], expected[name], 1e-9, 1e-14, err_msg=name)


@pytest.mark.filterwarnings("ignore:.*diverged")
@pytest.mark.parametrize(
    ("lr", "options"),
    [
        (0.02, {}),
        (0.02, {"among": [0, 2], "metrics": {"all": lambda X: X}}),
        (0.02, {"stop": lambda record: record["step"] >= 6}),
        (1e200, {}),
    ],
)
@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_run_equals_one_that_gathers(cluster, lr, options, is_loaded):
    def create_problem(**given):
        return create(**given) if is_loaded else problems.Quadratic.random(N, 3, seed=1)

    options = OPTIONS | {"batch_size": None} | options
    method = algorithms.DIGing(lr=lr)
    expected = dectool.solve(method, create_problem(), **options)
    found = dectool.solve(method, create_problem(), backend=cluster, gather=False, **options)
    if expected.status == "diverged":
        assert (found.status, found.step) == ("diverged", expected.step)
        np.testing.assert_equal(found.local_state["x"], expected.x[0])
    else:
        assert_as_gathered(found, expected)
        assert_as_simulated(
            dectool.solve(method, create_problem(), backend=cluster, **options), expected
        )


@pytest.mark.parametrize("method", [algorithms.DGD(0.02), algorithms.ADPSGD(0.02)])
def test_a_timed_run_ends_with_the_state_of_its_last_record(cluster, method, tmp_path):
    options = {"duration": 0.3, "record_interval": 0.1, "compute": dectool.sim.Constant(0.01)}
    options |= {"metrics": {"all": lambda X: X}, "checkpoint": tmp_path / "run.npz"}
    history = dectool.solve(method, create(), backend=cluster, gather=False, **options)
    np.testing.assert_array_equal(history.local_state["x"], history["all"][-1, 0])
    np.testing.assert_allclose(history.mean, history["all"][-1].mean(axis=0), atol=1e-14)
    np.testing.assert_array_equal(dectool.History.load(tmp_path / "run.npz").mean, history.mean)


@pytest.mark.parametrize("gather", [False, True])
@pytest.mark.parametrize("interval", [0.012, 0.05])
def test_the_change_of_a_timed_run_refers_to_its_previous_record(cluster, gather, interval):
    check_change_of_timed_run(cluster, create(), interval, gather=gather)


def create_kinds():
    """Return a problem of each kind whose ranks evaluate it in their own way."""
    rng = np.random.default_rng(0)
    A = rng.normal(size=(36, 4))
    labels = rng.integers(3, size=36)
    logistic = problems.LogisticRegression(A, labels % 2, partition=models.PARTS, l2=0.1)
    model = models.create_model("batch norm")
    return {
        "logistic": logistic,
        "sparse": problems.LeastSquares(sparse.csr_array(A), A[:, 0] ** 2, partition=models.PARTS),
        "softmax": problems.SoftmaxRegression(A, labels, partition=models.PARTS, l2=0.1),
        "lasso": problems.Composite(logistic, problems.L1(0.05)),
        "penalty": logistic.with_penalty(0.1).with_noise(0.1),
        "network": models.create_problem(model),
        "test set": models.create_problem(model, test=(-models.INPUTS, models.LABELS)),
        "dataset": models.create_problem(model, TensorDataset(models.INPUTS, models.LABELS)),
    }


def test_the_ranks_measure_each_kind_of_problem_as_one_process_does(cluster):
    for kind, problem in create_kinds().items():
        method = algorithms.NIDS(0.05) if kind == "lasso" else algorithms.DGD(0.05)
        expected = dectool.solve(method, problem, steps=3)
        found = dectool.solve(method, problem, steps=3, backend=cluster, gather=False)
        for name in expected.records.keys() - {"time", "worst_rank"}:
            np.testing.assert_allclose(
                found[name], expected[name], 1e-9, 1e-12, err_msg=kind + name
            )


def saving(file, **options):
    return OPTIONS | {"checkpoint": file, "resume": file, "checkpoint_every": 4} | options


def list_parts(file):
    return sorted(os.listdir(f"{file}.parts")) if os.path.exists(f"{file}.parts") else []


@pytest.mark.parametrize("gathers", [(False, False), (False, True), (True, False)])
def test_a_run_resumes_with_either_value(cluster, gathers, tmp_path):
    file = tmp_path / "run.npz"
    expected = dectool.solve(TRACKING, create(), **OPTIONS)
    first, second = ({"backend": cluster, "gather": gather} for gather in gathers)
    stop = {"stop": lambda record: record["step"] >= 6, "check": False}
    dectool.solve(TRACKING, create(load_own), **saving(file, **first, **stop))
    assert dectool.History.load(file).step == 6
    for _ in range(2):  # the second has no step left
        found = dectool.solve(TRACKING, create(load_own), **saving(file, **second, check=False))
        assert_as_gathered(found, expected)
        assert_as_simulated(dectool.History.load(file), expected)
        assert len(list_parts(file)) == (0 if second["gather"] else N)


def test_a_run_that_stops_at_its_start_has_a_checkpoint(cluster, tmp_path):
    own = saving(tmp_path / "run.npz", backend=cluster, gather=False, stop=lambda record: True)
    found = dectool.solve(TRACKING, create(), **own)
    stored = dectool.History.load(tmp_path / "run.npz")
    assert (stored.status, stored.step) == ("stopped", 0)
    np.testing.assert_equal(stored.local_state, found.local_state)


def test_a_signal_saves_between_two_records(cluster, tmp_path):
    options = {"steps": 60, "record_every": 50, "batch_size": 2, "x0": np.arange(3.0)}
    file = tmp_path / "run.npz"
    own = {"checkpoint": file, "resume": file, "backend": cluster, "gather": False, **options}
    with pytest.raises(dectool.errors.BackendError, match="got a signal"):
        dectool.solve(Signaled((7,), 1), create(), **own)
    assert 7 < dectool.History.load(file).step < 50
    expected = dectool.solve(Signaled(), create(), backend="sim", **options)
    assert_as_simulated(
        dectool.solve(Signaled(), create(), **options | {"x0": None}, resume=file), expected
    )
    assert_as_gathered(dectool.solve(Signaled(), create(), **own), expected)


def test_backups_and_saved_files_outlive_later_checkpoints(cluster, tmp_path):
    file = tmp_path / "run.npz"
    own = saving(file, backend=cluster, gather=False)

    def interrupt(record):
        if record["step"] == 10:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError) as caught:
        dectool.solve(TRACKING, create(), on_record=interrupt, **own | {"steps": 10_000})
    np.testing.assert_array_equal(caught.value.history.mean, caught.value.history["mean"][-1, 0])
    before = dectool.History.load(file)
    before.save(tmp_path / "saved.npz")
    shutil.copy(file, tmp_path / "alone.npz")
    with pytest.warns(RuntimeWarning, match="moves that file to"):
        dectool.solve(TRACKING, create(), **own | {"resume": None, "steps": 4})
    for name in ("saved.npz", f"run.step-{before.step}.npz"):
        np.testing.assert_equal(dectool.History.load(tmp_path / name).state, before.state)
    with pytest.raises(DataError, match=r"needs the folder alone\.npz\.parts"):
        dectool.solve(TRACKING, create(), steps=20, resume=tmp_path / "alone.npz")


@dataclass(frozen=True)
class FillsTheDisk(algorithms.DIGing):
    """From step 6 on, the last rank cannot write while a file exists."""

    flag: str = ""

    def step(self, comm, s, grad):
        if grad.step == 6 and comm.rank == N - 1 and os.path.exists(self.flag):
            savez = np.savez

            def fail(*args, **options):
                np.savez = savez
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

            np.savez = fail
        return super().step(comm, s, grad)


def test_a_full_disk_of_one_rank_leaves_the_last_checkpoint(cluster, tmp_path):
    file = tmp_path / "run.npz"
    flag = tmp_path / "full"
    method = FillsTheDisk(0.02, flag=str(flag))
    expected = dectool.solve(method, create(), backend="sim", **OPTIONS)
    own = saving(file, backend=cluster, gather=False, check=False)
    flag.touch()
    with pytest.raises(OSError, match=rf"No space left.*step-8\.rank-{N - 1}"):
        dectool.solve(method, create(), **own)
    assert dectool.History.load(file).step == 4
    flag.unlink()
    dectool.solve(method, create(), **own)
    assert_as_simulated(dectool.History.load(file), expected)
    assert len(list_parts(file)) == N


def test_a_torch_algorithm_keeps_its_own_model(cluster, tmp_path):
    algorithm, model = rounds.generate(1)
    problem = models.create_problem(model)
    expected = models.solve(problem, algorithm)
    own = {"backend": cluster, "gather": False, "checkpoint": tmp_path, "resume": tmp_path}
    models.solve(problem, algorithm, steps=2, **own)
    found = models.solve(problem, algorithm, **own)
    np.testing.assert_equal(dectool.History.load(tmp_path / "checkpoint.npz").state, expected.state)
    for name in ("objective", "accuracy", "consensus_error"):
        np.testing.assert_allclose(found[name], expected[name], rtol=1e-9, atol=1e-14)
    states = [
        problem.local_model(state, 0).state_dict() for state in (found.local_state, expected.state)
    ]
    np.testing.assert_equal(*({k: v.numpy() for k, v in state.items()} for state in states))


TASK = """
        import numpy as np

        def run(**options):
            problem = problems.Quadratic.random(2, 3, seed=0).with_noise(0.1)
            return dectool.solve(algorithms.DIGing(lr=0.02), problem, steps=6, **options)

        expected = run()
        saving = {"checkpoint": "run.npz", "resume": "run.npz", "checkpoint_every": 2}
"""


def test_each_task_gets_its_own_state(job):
    code = """
        for options in ({}, {"gather": False, **saving}, {"gather": False, **saving}):
            history = run(backend="mpi", **options)
            rank = int(os.environ["PMI_RANK"])
            own = {name: rows[rank] for name, rows in expected.state.items()}
            np.testing.assert_equal(history.local_state, own)
            np.testing.assert_allclose(history.mean, expected.mean)
            tell(history.step)
    """
    status, errors, told = job(TASK + code)
    assert status == 0, errors
    assert told == [[6] * 3] * 2


KILL = """
        left = [{count}]

        def kill(event, args):
            is_file = event in ("open", "os.rename", "os.remove", "os.mkdir", "os.rmdir")
            if is_file and "run" in str(args[0]) and os.environ["PMI_RANK"] == "{rank}":
                left[0] -= os.path.exists("run.npz")
                if left[0] < 0:
                    os.kill(os.getpid(), 9)

        import sys
        sys.addaudithook(kill)
        run(backend="mpi", gather=False, **saving)
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize(("rank", "count"), [(k, c) for k in (0, 1) for c in range((22, 8)[k])])
def test_a_kill_at_any_file_operation_leaves_a_whole_checkpoint(job, rank, count, tmp_path):
    status, _, _ = job(TASK + KILL.format(rank=rank, count=count))
    assert status != 0
    assert dectool.History.load(tmp_path / "run.npz").step in (2, 4)
    code = """
        run(backend="mpi", gather=False, **saving)
        np.testing.assert_equal(dectool.History.load("run.npz").state, expected.state)
    """
    status, errors, _ = job(TASK + code)
    assert status == 0, errors
    assert len(list_parts(tmp_path / "run.npz")) == 2


HEAVY = """
        import numpy as np, warnings
        from dectool._solve.execution import _history_size
        _history_size.find_node_limit = lambda: {limit}

        class Grows(algorithms.Algorithm):
            def init(self, comm, x, grad):
                return algorithms.State(x=x, m=np.zeros(1))

            def step(self, comm, s, grad):
                tell(grad.step)
                return s.replace(m=np.zeros(1 << 22))

        def run(**options):
            start = np.zeros(1 << 21)
            ring = dectool.topology.ring(2)
            dectool.solve(Grows(), x0=start, topology=ring, steps=2, backend="mpi", **options)

        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                run()
            except MemoryError as error:
                tell(str(error))
        tell(" ".join(str(one.message) for one in caught if "memory" in str(one.message)))
        run(gather=False)
"""


@pytest.mark.parametrize(("limit", "steps"), [(60 << 20, []), (150 << 20, [0])])
def test_a_history_that_cannot_fit_is_refused_before_the_second_step(job, limit, steps):
    status, errors, told = job(HEAVY.format(limit=limit))
    assert status == 0, errors
    *taken, error, _, first, second = told[0]
    assert (taken, first, second) == (steps, 0, 1)
    assert all(text in error for text in ("gather=False", "--mem=1G", "states of all 2 ranks"))


def test_a_history_that_barely_fits_gets_advice(job):
    status, errors, told = job(HEAVY.format(limit=210 << 20))
    assert status == 0, errors
    assert told[0][:2] == [0, 1]
    assert "may be out of memory" in told[0][2]


def save_parts(cluster, path, steps=4):
    options = {"backend": cluster, "gather": False, "checkpoint": path, "checkpoint_every": 2}
    return dectool.solve(TRACKING, problems.Quadratic.random(N, 3), steps=steps, **options)


def test_a_head_alone_has_the_records_and_the_mean(cluster, tmp_path):
    history = save_parts(cluster, tmp_path / "run.npz")
    alone = History.load(shutil.copy(tmp_path / "run.npz", tmp_path / "copy.npz"))
    for loaded in (alone, History.load(tmp_path / "run.npz", state=False)):
        np.testing.assert_equal(loaded.records, history.records)
        np.testing.assert_array_equal(loaded.mean, history.mean)
    with pytest.raises(UnsupportedOperation, match=r"copy\.npz\.parts is missing"):
        _ = alone.x
    with pytest.raises(DataError, match="is missing"):
        dectool.solve(TRACKING, problems.Quadratic.random(N, 3), steps=6, resume=alone)


def test_neither_a_save_nor_a_rename_loses_parts(cluster, tmp_path):
    path = tmp_path / "run.npz"
    history = save_parts(cluster, path)
    expected = History.load(path).x
    with pytest.warns(AdviceWarning, match="has not replaced"):
        history.save(path)
    path.rename(tmp_path / "first.npz")
    with pytest.warns(AdviceWarning, match=r"is now run\.npz\.parts\.old-1"):
        save_parts(cluster, path, steps=2)
    (tmp_path / "run.npz.parts.old-1").rename(tmp_path / "first.npz.parts")
    np.testing.assert_array_equal(History.load(tmp_path / "first.npz").x, expected)


def test_an_older_head_does_not_delete_later_parts(cluster, tmp_path):
    path = tmp_path / "run.npz"
    save_parts(cluster, path, steps=2)
    older = path.read_bytes()
    save_parts(cluster, path)
    parts = {*os.listdir(tmp_path / "run.npz.parts")}
    path.write_bytes(older)
    with pytest.warns(AdviceWarning, match=r"is now run\.npz\.parts\.old-1"):
        save_parts(cluster, path, steps=2)
    assert {*os.listdir(tmp_path / "run.npz.parts.old-1")} == parts


def test_a_head_waits_for_its_parts_and_is_not_written_without_them(cluster, tmp_path, monkeypatch):
    path = tmp_path / "run.npz"
    save_parts(cluster, path)
    head = History._read(path)
    writer = HistoryWriter(path, 0)
    head._parts = [*head._parts[:-1], head._parts[0].with_name("late.npz")]
    before = path.read_bytes()
    monkeypatch.setattr(_checkpoint_parts, "_PATIENCE", 0.0)
    with pytest.raises(OSError, match=r"rank 0 cannot see .*late\.npz"):
        writer.save(head)
    assert path.read_bytes() == before
    monkeypatch.undo()
    threading.Timer(0.2, head._parts[-1].touch).start()
    writer.save(head)
    assert History._read(path)._parts == head._parts


@pytest.mark.parametrize("gather", [True, False])
def test_a_timed_run_measures_only_its_records(cluster, gather, tmp_path):
    def loss(x, A):
        with (tmp_path / "passes").open("a") as file:
            file.write(".")
        return np.mean((A - x) ** 2) / 2

    def load(rank):
        return np.full((2, 1), float(rank))

    problem = problems.from_functions(loss, load, n=2, shape=1, grad=lambda x, A: x - A.mean(0))
    options = {"duration": 1.0, "record_interval": 0.25, "gather": gather, "check": False}
    history = dectool.solve(algorithms.DGD(0.1), problem, backend=cluster, **options)
    passes = len((tmp_path / "passes").read_text()) / 2
    assert passes <= len(history) + 5  # the checks of the problem evaluate it too
    expected = dectool.solve(algorithms.DGD(0.1), problem, steps=history.step, check=False)
    for name in ("objective", "consensus_error"):
        np.testing.assert_allclose(history[name], expected[name][history["step"]], atol=1e-12)
