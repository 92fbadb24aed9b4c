"""A run does not continue by itself with other input files or variables."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dectool._user_code import _files
from dectool._user_code._run_inputs import RunInputs


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (project := tmp_path / "project").mkdir()
    (project / "run").mkdir()
    monkeypatch.chdir(project)
    monkeypatch.setattr(_files, "_is_recent", lambda status: False)
    return project


def create(name, text):
    """Write a file that is older than any run."""
    Path(name).write_text(text)
    os.utime(name, (1, len(text)))


def start(code, rank=0, *, is_new=True):
    """Run some code as a rank that has entered the run."""
    inputs = RunInputs()
    inputs.record(Path("run").absolute(), rank, is_new=is_new)
    with inputs._files.watch():
        exec(code, {"__name__": "__main__", "Path": Path, "os": os})


def list_edits(rank=0, **options):
    return RunInputs().list_edits(Path("run"), rank, **options)


@pytest.mark.parametrize("name", ["settings.toml", "settings.py"])
def test_an_edit_counts_until_it_is_accepted(name):
    create(name, "a = 1")
    start(f"exec(Path({name!r}).read_text())")
    Path(name).touch()
    assert list_edits() == []
    for text in ("a = 20", "a = 300"):
        Path(name).write_text(text)
        assert list_edits() == [name]
        start("", is_new=False)
        assert list_edits() == []


def test_a_variable_counts_unless_it_describes_the_job(monkeypatch):
    start("os.getenv('DECAY'), os.getenv('SLURM_JOB_ID')")
    monkeypatch.setenv("DECAY", "0.1")
    monkeypatch.setenv("SLURM_JOB_ID", "2")
    assert list_edits() == ["$DECAY"]
    start("")
    assert list_edits() == []


def test_what_any_rank_writes_is_no_input():
    create("scores", "1")
    create("best.pt", "1")
    start("Path('scores').read_text(), Path('best.pt').read_text()", rank=1)
    start("Path('scores').write_text('22')", rank=0)
    create("best.pt", "22")
    assert (list_edits(1), list_edits(1, is_live=True)) == (["best.pt"], [])


def test_a_file_that_is_newer_than_the_run_is_no_input():
    start("")
    began = int(json.loads(Path("run/inputs-0").read_text())[1])
    create("last", "1")
    os.utime("last", ns=(began + 1, began + 1))
    start("Path('last').read_text()", is_new=False)
    create("last", "22")
    assert list_edits() == []


def test_a_copy_of_the_project_has_the_same_inputs(folder, monkeypatch):
    monkeypatch.setattr(_files, "_HASHED", 3)
    create("small", "1")
    create("large", "1234")
    start("Path('small').read_text(), Path('large').read_text()")
    monkeypatch.chdir(shutil.copytree(folder, folder.with_name("copy"), copy_function=shutil.copy))
    assert list_edits() == []
    create("small", "2")
    create("large", "12345")
    assert list_edits() == ["small", "large"]


def test_a_line_that_was_cut_short_is_passed_over():
    create("settings", "1")
    Path("run/inputs-0").write_text('\n["other", "ab')
    start("Path('settings').read_text()", is_new=False)
    create("settings", "22")
    assert list_edits() == ["settings"]


SCRIPT = """
import os, pathlib, torch, torch.distributed as dist
scale = float(pathlib.Path("scale").read_text())
starts = pathlib.Path("starts")
starts.write_text(starts.read_text() + "x")
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(6):
    assert step < 3 or os.path.exists("fixed")
    model(torch.ones(1) * scale).sum().backward()
    optimizer.step()
"""
FUNCTION = """
import os, pathlib, torch
from dectool import optim
SCALE = float(pathlib.Path("scale").read_text())
def program(comm):
    model = optim.DistributedDataParallel(torch.nn.Linear(1, 1), optim.AllReduce(), comm)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in comm.steps(6):
        assert step < 3 or os.path.exists("fixed")
        model(torch.ones(1) * SCALE).sum().backward()
        optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "options", "name"),
    [(SCRIPT, "--strategy allreduce", "scale"), (FUNCTION, "", "value of SCALE")],
    ids=["script", "function"],
)
def test_a_command_asks_after_an_edit_of_its_configuration(source, options, name):
    def run(answer=""):
        line = f"-m dectool run train.py -n 1 --backend elastic:max_restarts=0 {options} {answer}"
        done = subprocess.run([sys.executable, *line.split()], capture_output=True, check=False)
        return done.returncode, " ".join(done.stderr.decode().split())

    create("train.py", source)
    create("scale", "1")
    create("starts", "x")
    assert "saved step 3" in run()[1]
    create("scale", "20")
    create("fixed", "")
    code, errors = run()
    assert code
    assert f"stopped at step 3 with another {name}. Pass --resume" in errors
    code, errors = run("--resume")
    assert not code
    assert "resumes from step 3" in errors
