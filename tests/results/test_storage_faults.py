"""Each kind of stored file under an error at each call of the file system; ``-s`` counts them.

A kind saves a numbered version to a directory, and loads the number of the version that is there.
"""

import errno
import functools
import itertools
import os
import pickle
import shutil
import stat
import subprocess
import sys
import tempfile
import warnings
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, theory, topology
from dectool._io._atomic import written_whole
from dectool._io._run_directory import Command, RunDirectory
from dectool.errors import DataError, DectoolError
from tests.results.failing_disk import FailingDisk

torch = pytest.importorskip("torch")
from dectool import optim  # noqa: E402
from dectool.optim._checkpoint import _elastic_run, _storage  # noqa: E402
from dectool.optim._recovery._checkpointer import Checkpointer  # noqa: E402

DGD = algorithms.DGD(lr=0.02)
PROBLEM = problems.Quadratic.random(3, 2, seed=0)
OPTIONS = {"topology": topology.ring(3), "progress": False}
solve = functools.partial(dectool.solve, DGD, PROBLEM, **OPTIONS)
compare = functools.partial(dectool.compare, [DGD], PROBLEM, processes=1, **OPTIONS)


class History:
    def save(self, root, version):
        solve(steps=version).save(root / "file.npz")

    def load(self, root):
        return dectool.History.load(root / "file.npz").step


class SolveCheckpoint:
    def save(self, root, version):
        solve(steps=version, checkpoint=root, checkpoint_every=version)

    def load(self, root):
        history = solve(steps=4, resume=root, metrics={"new": lambda X: 1.0})
        return int(history["step"][np.isnan(history["new"])].max(initial=0))


class Comparison:
    def save(self, root, version):
        compare(steps=version).save(root / "file.json")

    def load(self, root):
        return dectool.Comparison.load(root / "file.json").runs[0].records["step"][-1]


def read_version(*_):
    """Return a value that tells stored runs from repeated ones, and that no study notices."""
    return float(os.environ.copy().get("STORED_VERSION", "0"))


class StudyRuns:
    """Version k has the runs of k seeds."""

    def run(self, root, seeds, *, is_saving):
        return compare(steps=1, seeds=seeds, directory=root, metrics={"val_loss": read_version})

    def save(self, root, version):
        with mock.patch.dict(os.environ, STORED_VERSION="1"):
            self.run(root, [*range(version)], is_saving=True)

    def load(self, root):
        runs = self.run(root, [0, 1, 2], is_saving=False)
        are_stored = [run.records["val_loss"][0] == 1 for run in runs]
        return [*are_stored, False].index(False)


class StudyCheckpoints(StudyRuns):
    def run(self, root, seeds, *, is_saving):
        files = {"checkpoint": root, "checkpoint_every": 1} if is_saving else {}
        metrics = {"val_loss": read_version}
        return compare(steps=1, seeds=seeds, resume=root, metrics=metrics, **files)


def train(comm, strategy):
    x = torch.nn.Parameter(torch.zeros(1))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), comm, strategy)
    x.sum().backward()
    optimizer.step()
    yield {"val_loss": read_version()}


class TimingLogs(StudyRuns):
    """A load times the stored runs on another network."""

    def run(self, root, seeds, *, is_saving):
        network = sim.AlphaBeta(bandwidth=1e3 if is_saving else 1e4)
        options = {"n": 2, "compute": sim.Constant(0.5), "processes": 1, "progress": False}
        return dectool.compare(
            ["ddp"], train, networks=[network], seeds=seeds, directory=root, **options
        )


class TrainingCheckpoint:
    def build(self, comm, version):
        model = torch.nn.Linear(1, 1)
        torch.nn.init.constant_(model.weight, version)
        torch.nn.init.constant_(model.bias.requires_grad_(False), version)
        sgd = torch.optim.SGD([model.weight], lr=0.1)
        return model, optim.DistributedOptimizer(sgd, comm, optim.AllReduce(), model)

    def save(self, root, version):
        dectool.run(lambda comm: optim.save(root, self.build(comm, version)[1]), 1)

    def load(self, root):
        def program(comm):
            model, optimizer = self.build(comm, 0)
            if optim.has_checkpoint(root, comm):
                optim.load(root, optimizer)
            assert model.weight.item() == model.bias.item()
            return model.weight.item()

        return dectool.run(program, 1).values[0]


class ClusterFile:
    def save(self, root, version):
        sim.Fabric(nodes=version, nic="1Gbps").save(root / "cluster.toml")

    def load(self, root):
        return sim.Fabric.load(root / "cluster.toml").nodes


class Curves:
    def save(self, root, version):
        optim.Curves({"step": np.ones((1, 1))}, str(version)).save(root / "file.npz")

    def load(self, root):
        return int(optim.Curves.load(root / "file.npz").name)


class ElasticRun:
    """The real search for a checkpoint and the real write, by a simulated rank on a mock site."""

    def start(self, root, action):
        site = mock.Mock(size=1, ranks=[0], directory=RunDirectory(root / "run"))
        site.command = Command("run", {})
        site.options = SimpleNamespace(every=1.0, resume="auto", name="run")
        site.find_announced.return_value = None
        site.inputs.list_edits.return_value = []

        def program(comm):
            member = mock.Mock(_operations=mock.Mock(site=site))
            workers = SimpleNamespace(world=comm, shard=None)
            checkpointer = Checkpointer(member, mock.Mock(rank=0), workers, averages=False)
            return action(checkpointer, checkpointer.find_start(0))

        try:
            return dectool.run(program, 1).values[0]
        finally:
            site.directory.unlock()

    def save(self, root, version):
        empty = {"run": {"setups": {}}, "others": {}, "optimizers": {}, "rng": None}
        flat = _storage.flatten({**empty, "registered": {"x": torch.tensor(version)}})
        part = _elastic_run.Part(0, 1, "AllReduce", version, "interval", [0])
        self.start(root, lambda writer, _: writer._write(writer.session.token, flat, part))

    def load(self, root):
        return self.start(root, lambda _, start: start.step and start.state["objects"]["x"].item())


@functools.cache
def certify(version):
    pytest.importorskip("clarabel", reason="needs the extra opt")
    return theory.certify(algorithms.ATC(version / 100), rho=0.5, mu=1, L=10)


class Proof:
    """A saved proof is a script, which Python reads and dectool does not."""

    def save(self, root, version):
        certify(version).save(root / "proof.py")

    def load(self, root):
        text = (root / "proof.py").read_text()
        assert text.endswith("CERTIFICATES))\n")
        return next(version for version in (1, 2, 3) if f"lr={version / 100}" in text)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


KINDS = [
    History,
    SolveCheckpoint,
    Comparison,
    StudyRuns,
    slow(StudyCheckpoints),
    slow(TimingLogs),
    TrainingCheckpoint,
    ClusterFile,
    Curves,
    ElasticRun,
    slow(Proof),
]


@pytest.fixture(autouse=True)
def no_disk_flushes(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


def fail_with(code):
    return mock.Mock(side_effect=OSError(code, os.strerror(code)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "is_outage"),
    [
        (errno.EIO, False),
        (errno.ESTALE, True),
        (errno.EDQUOT, False),
        (errno.EPERM, False),
        (errno.EBADF, False),  # which pathlib hides in every version of Python
    ],
)
@pytest.mark.parametrize("action", ["save", "load"])
@pytest.mark.parametrize("kind", KINDS)
def test_an_error_at_any_call_is_named_and_loses_nothing(
    kind, action, code, is_outage, tmp_path, caplog
):
    files = kind()
    (good := tmp_path / "good").mkdir()
    last = 2 if action == "save" else 3
    for version in range(1, last + 1):
        files.save(good, version)
    for index in itertools.count():
        root = shutil.copytree(good, tmp_path / str(index))
        disk = FailingDisk(root, index, code, is_outage=is_outage)
        caplog.clear()
        loaded = raised = None
        with warnings.catch_warnings(record=True) as caught, disk.mounted():
            warnings.simplefilter("always")
            try:
                loaded = files.save(root, 3) if action == "save" else files.load(root)
            except (OSError, DectoolError) as error:
                raised = str(error)
        message = raised or " ".join([caplog.text, *(str(warning.message) for warning in caught)])
        where = f"call {index}, {disk.failed_call}"
        stored = files.load(root)
        assert stored in (last, 3), where
        assert loaded in (None, 3), where
        if raised or stored != 3:
            assert os.strerror(code) in message, where
        if disk.failed_call is None:
            break
    assert index >= 2
    print(f"\n{kind.__name__}, {action}, {errno.errorcode[code]}: {index} injections")


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_file_system_with_only_plain_writes_stores_everything(kind, tmp_path, monkeypatch):
    monkeypatch.setattr("os.chmod", fail_with(errno.EPERM))
    monkeypatch.setattr("os.fsync", fail_with(errno.EINVAL))
    for name in ("os.replace", "os.rename", "fcntl.flock", "fcntl.lockf"):
        monkeypatch.setattr(name, fail_with(errno.ENOSYS))
    for version in (1, 2):
        kind().save(tmp_path, version)
    assert kind().load(tmp_path) == 2
    assert not [*tmp_path.rglob("*.draft*")]


def write(path, text):
    with written_whole(path) as draft:
        draft.write_text(text)


@pytest.mark.parametrize("is_outage", [False, True])
def test_a_failed_copy_keeps_the_earlier_content(is_outage, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "replace", fail_with(errno.EBUSY))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    path = tmp_path / "disk" / "file"
    path.parent.mkdir()
    for index in itertools.count():
        path.write_text("old")
        disk = FailingDisk(path.parent, index, errno.EIO, is_outage=is_outage)
        expected = "new"
        notes = []
        try:
            with disk.mounted():
                write(path, "new")
        except OSError as error:
            expected = "old"
            notes = getattr(error, "__notes__", [])
        assert is_outage or not notes
        assert Path(notes[0].partition(" is in ")[2] if notes else path).read_text() == expected
        if disk.failed_call is None:
            break


def test_a_link_and_a_mode_are_kept(tmp_path):
    target = tmp_path / ("x" * 255)
    (link := tmp_path / "link").symlink_to(target)
    (plain := tmp_path / "plain").touch()
    write(link, "first")
    assert target.stat().st_mode == plain.stat().st_mode
    target.chmod(0o640)
    write(link, "second")
    assert (target.read_text(), stat.S_IMODE(target.stat().st_mode)) == ("second", 0o640)


def test_a_pipe_is_written_and_not_replaced(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)) as reader:
        write(pipe, "text")
        assert reader.read() == "text"


def test_a_file_in_a_protected_directory_is_written(tmp_path, monkeypatch):
    def create(path, flags, *args, real=os.open, **options):
        if flags & os.O_CREAT and Path(path).parent == tmp_path:
            raise PermissionError(errno.EACCES, "protected")
        return real(path, flags, *args, **options)

    (tmp_path / "file").touch()
    monkeypatch.setattr(os, "open", create)
    monkeypatch.setattr(os, "replace", fail_with(errno.EACCES))
    write(tmp_path / "file", "text")
    assert (tmp_path / "file").read_text() == "text"
    with pytest.raises(PermissionError, match=r"protected: .*other'"):
        write(tmp_path / "other", "text")


IN_A_STUDY = """
import sys
from dectool import sim
from dectool.integrations.script._workspace import FileWatch

FileWatch(sys.argv[1], [])
sim.Fabric(nodes=2, nic="1Gbps").save(sys.argv[1] + "/files/cluster.toml")
"""


@pytest.mark.slow
def test_a_save_in_a_study_leaves_the_users_file_alone(tmp_path):
    ClusterFile().save(tmp_path, 1)
    (mirror := tmp_path / "run" / "files").mkdir(parents=True)
    (mirror / "cluster.toml").symlink_to(tmp_path / "cluster.toml")
    subprocess.run([sys.executable, "-c", IN_A_STUDY, mirror.parent], check=True)
    assert (ClusterFile().load(tmp_path), ClusterFile().load(mirror)) == (1, 2)


def test_a_solve_removes_only_the_drafts_of_its_checkpoint(tmp_path):
    writers = [written_whole(tmp_path / name) for name in ("run[1].npz", "run[1].json")]
    drafts = [writer.__enter__() for writer in writers]
    solve(steps=1, checkpoint=tmp_path / "run[1].npz", checkpoint_every=1)
    assert [draft.exists() for draft in drafts] == [False, True]


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_solve_resumes_from_the_error_of_its_checkpoint(backend, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
    with pytest.raises(OSError, match=r"No space.*checkpoint\.npz") as caught:
        solve(steps=6, checkpoint=tmp_path, checkpoint_every=4, backend=backend)
    history = pickle.loads(pickle.dumps(caught.value)).history
    assert history.step == 4
    np.testing.assert_array_equal(solve(steps=6, resume=history).x, solve(steps=6).x)


def test_a_study_returns_the_runs_that_it_cannot_store(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
    with pytest.warns(RuntimeWarning, match="a run is not stored.*No space"):
        assert len(compare(steps=1, seeds=[0, 1], directory=tmp_path).runs) == 2


def test_a_complete_study_needs_no_writable_disk(tmp_path, monkeypatch):
    def open_read_only(path, mode="r", *args, real=Path.open, **options):
        return (real if "r" in mode else fail_with(errno.EROFS))(path, mode, *args, **options)

    StudyRuns().save(tmp_path, 3)
    monkeypatch.setattr(Path, "open", open_read_only)
    monkeypatch.setattr(os, "mkdir", fail_with(errno.EROFS))
    assert StudyRuns().load(tmp_path) == 3


@pytest.mark.parametrize(("capacity", "steps"), [(3, [4, 3]), (2, [4, 3]), (1, [1])])
def test_a_quota_costs_the_spare_checkpoint_but_never_the_last(
    capacity, steps, tmp_path, monkeypatch
):
    def check_quota(descriptor):
        if len([*tmp_path.rglob("*.safetensors")]) > capacity:
            raise OSError(errno.EDQUOT, "over quota")

    monkeypatch.setattr(os, "fsync", check_quota)
    for version in (1, 2, 3, 4):
        ElasticRun().save(tmp_path, version)
    stored = RunDirectory(tmp_path / "run").list_steps()
    assert [saved.step for saved in stored if saved.has_model] == steps


def test_an_unreadable_checkpoint_is_not_replaced_by_a_diverged_one(tmp_path):
    TrainingCheckpoint().save(tmp_path, 1)
    with (
        mock.patch("safetensors.safe_open", fail_with(errno.EIO)),
        pytest.raises(OSError, match="Input/output"),
    ):
        TrainingCheckpoint().save(tmp_path, float("nan"))
    assert TrainingCheckpoint().load(tmp_path) == 1


def test_an_unreadable_file_is_a_data_error_too(tmp_path):
    History().save(tmp_path, 1)
    disk = FailingDisk(tmp_path, 1, errno.EIO, is_outage=True)
    with disk.mounted(), pytest.raises(DataError) as caught:
        History().load(tmp_path)
    assert caught.value.errno == errno.EIO


def test_all_ranks_catch_the_unreadable_directory_of_one(tmp_path):
    def program(comm):
        with pytest.raises(DataError) as caught:
            optim.load(tmp_path / str(comm.rank), TrainingCheckpoint().build(comm, 0)[1])
        return caught.value.errno

    with FailingDisk(tmp_path / "1", 1, errno.EIO, is_outage=True).mounted():
        assert dectool.run(program, 2).values == [errno.EIO] * 2
