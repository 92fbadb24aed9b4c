"""Comparisons of a script: its losses, its output, and its files."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType

import numpy as np
import pytest

import dectool
from dectool import sim
from dectool._utils._processes import start_method
from dectool.errors import ArgumentError
from dectool.integrations.script import _workspace
from dectool.integrations.script.study._metrics import Metrics
from tests.integrations.launch import DECTOOL, ENV, call, written

pytest.importorskip("torch")

SCRIPT = """
import logging, os, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank, start = dist.get_rank(), float(open("data/start.txt").read())
assert not os.path.exists("out/new.pt"), "it would resume from another run"
torch.manual_seed(1337)
print(f"drawn {torch.rand(1).item()}")
net = torch.nn.Linear(1, 1024, bias=False)
torch.nn.init.constant_(net.weight, start)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer, scaler = torch.optim.SGD(model.parameters(), lr=512.0), torch.amp.GradScaler("cpu")
for step in range(1, 5):
    for micro in range(2):
        scaler.scale((model(torch.ones(1)) - 2 * rank).square().mean() / 4).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if rank == 0 and step % 2 == 0:
        logging.warning(f"val loss {(net.weight[0].item() - 1) ** 2}, more")
if rank == 0:
    torch.save(net.state_dict(), "out/old.pt")
    torch.save(net.state_dict(), "out/new.pt")
    print("appended", file=open("out/log.txt", "a"), flush=True)
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name, text in {"data/start.txt": "9", "out/old.pt": "mine", "out/log.txt": "x"}.items():
        (path := tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.chdir(tmp_path / "project")
    return written(tmp_path / "project", SCRIPT).parent


@pytest.mark.slow
def test_a_study_moves_with_its_project_and_says_why_it_repeats_a_run(project, monkeypatch, capsys):
    def study(**more):
        options = {"seeds": 1, "directory": "study", "processes": 1, "progress": True}
        dectool.compare(["ddp"], "script.py", n=1, **options, **more)
        return capsys.readouterr().err

    assert "repeated" not in study()
    monkeypatch.chdir(moved := project.rename(project.with_name("moved")))
    assert study() == "[1/1] 1 stored\n"
    (moved / "data/start.txt").write_text("7")
    assert "1 stored run is repeated: data/start.txt has changed" in study()


@pytest.mark.slow
def test_a_script_has_its_curves_and_its_own_files(project):
    def study(metric=(r"val loss (\S+)", r"drawn (\S+)"), seeds=2):
        link = {"network": sim.AlphaBeta(bandwidth=4096), "compute": sim.Constant(0.25)}
        options = {"seeds": seeds, "metric": metric, "directory": "study", "processes": 1}
        return dectool.compare(["localsgd:2"], "script.py", n=2, **link, **options)

    def dates():
        return [path.stat().st_mtime_ns for path in sorted(project.glob("study/*/*/result.json"))]

    first, second = study()
    records, nan = first.records, np.nan
    # Each step halves the distance to 0 or 2; a round ends with 1 s for 4,096 bytes per rank.
    x = np.array([[9, 9], [4.5, 5.5], [3, 3], [1.5, 2.5]])
    np.testing.assert_allclose(records["loss"], [nan, *((x - [0, 2]) ** 2).mean(1) / 2], rtol=1e-6)
    np.testing.assert_allclose(records["val_loss"], [nan, nan, 4, nan, 0.25], rtol=1e-6)
    np.testing.assert_allclose(records["time"], [0, 0.5, 2, 2.5, 4], atol=0.02)
    np.testing.assert_allclose(records["exposed"], [0, 0, 1, 1, 2], atol=0.02)
    np.testing.assert_allclose(records["bytes"], [0, 0, 8192, 8192, 16384], atol=100)
    assert records["drawn"][0] == pytest.approx(0.0783, abs=1e-4)  # that of seed 1337
    assert second.records["drawn"][0] != records["drawn"][0]

    assert {path.name: path.read_text() for path in project.glob("out/*")} == {
        "old.pt": "mine",
        "log.txt": "x",
    }
    files = project / "study" / first.directory / "files"
    kept = {str(path.relative_to(files)) for path in files.rglob("*") if not path.is_dir()}
    assert kept == {f"project/out/{name}" for name in ("old.pt", "new.pt", "log.txt")}
    assert (files / "project/out/log.txt").read_text() == "xappended\n"

    before = dates()
    (project / "unrelated.py").touch()
    with pytest.raises(ArgumentError, match=r"(?s)'test_loss' finds no number.*val loss 0.25"):
        study(r"test loss (\S+)")
    assert study([]).ranking().metric == "val_loss"
    assert study("loss").ranking().metric == "loss"
    assert dates() == before
    (project / "data/start.txt").write_text("17")
    assert study(seeds=1).runs[0].records["val_loss"][2] == pytest.approx(16)


@pytest.mark.slow
def test_runs_share_one_import_and_equal_those_in_new_interpreters(project, tmp_path, monkeypatch):
    def study(**how):
        link = {"network": sim.AlphaBeta(bandwidth=4096), "compute": sim.Constant(0.25)}
        found = dectool.compare(
            ["ddp", "localsgd:2"], "script.py", n=2, metric=r"drawn (\S+)", **link, **how
        )
        return [dict(run.records) for run in found]

    # It stands for a framework, which is imported before the ranks are forked.
    (site := tmp_path / "site").mkdir()
    (site / "peft.py").write_text(f"open({str(log := tmp_path / 'imports')!r}, 'a').write('x')")
    monkeypatch.syspath_prepend(site)
    written(project, f"import peft\n{SCRIPT}")
    shared = study(seeds=[0, 1], processes=2)
    assert log.read_text() == "x"
    with ThreadPoolExecutor(2) as executor:
        np.testing.assert_equal(study(seeds=[1], executor=executor), shared[1::2])
    assert log.read_text() == "xxx"


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_runs_a_study_in_simulation_and_for_real(project):
    pytest.importorskip("mpi4py")
    line = "compare script.py -n 2 --seeds 1 --strategy ddp --backend sim --backend mpi -o study"
    call(sys.executable, "-m", "dectool", *line.split(), preload=True)
    simulated, real = dectool.Comparison.load("study/comparison.json")
    assert (simulated.network, real.network) == ("ideal", "real")
    np.testing.assert_equal(simulated.records["loss"], real.records["loss"])
    assert "dectool compare script.py -n 2" in (project / "study/report.html").read_text()
    assert len((project / "study/ranking.csv").read_text().splitlines()) == 3

    call(*DECTOOL, "script.py", "-n", 2, "--curve", "curve.json", preload=True)
    rows = json.loads((project / "curve.json").read_text())  # of PyTorch's own DDP
    np.testing.assert_allclose([row["loss"] for row in rows], real.records["loss"], rtol=1e-6)


@pytest.mark.slow
def test_the_command_starts_no_interpreter_that_would_import_pytorch_again(project, monkeypatch):
    monkeypatch.setitem(ENV, "PYTHONPROFILEIMPORTTIME", "1")  # only a new interpreter reads it
    written(project, f"import warnings; warnings.warn('odd', RuntimeWarning)\n{SCRIPT}")
    line = "compare script.py -n 2 --seeds 1 --strategy ddp"
    output = call(sys.executable, "-m", "dectool", *line.split(), preload=True)
    assert ("import time:" in output) == (start_method() == "spawn")
    # A note of the study, which reads Python's own format.
    assert "Warning: odd." in (project / "dectool-study/comparison.json").read_text()


def test_packages_of_another_environment_are_told_by_their_path_alone(monkeypatch):
    asked = []
    monkeypatch.setattr(_workspace, "is_user_module", asked.append)  # which resolves the path
    for name, folder in {"library": "/other/lib/site-packages", "own": "/project"}.items():
        module = ModuleType(name)
        module.__file__ = f"{folder}/{name}.py"
        _workspace._is_users(name, module)
    assert asked == ["own"]


def test_a_mirror_leaves_only_what_the_run_has_made(project, tmp_path_factory):
    tree = tmp_path_factory.mktemp("run")
    with _workspace.mirror_directory(project, tree) as work:
        assert (work / "data/start.txt").read_text() == "9"
        (work / "out/new.pt").touch()
        (work / "out/latest").symlink_to("new.pt")
        (work / "elsewhere").symlink_to(f"{project.parent}-2/data")
    left = {str(path.relative_to(work)) for path in tree.rglob("*")}
    assert left == {".", "out", "out/new.pt", "out/latest", "elsewhere"}


def test_metrics_are_read_from_ordinary_logs():
    lines = ["{'eval_loss': '2.5', 'a': 1}", "\x1b[1meval_loss': tensor(1e-3)", "eval_loss': nan,"]
    lines += ["eval_loss': 1,227.5,", "eval_loss': 0.125,250"]
    log = {"marks": np.zeros(15), "loss": np.empty(0), "output": dict(enumerate(lines))}
    records = Metrics([r"eval_loss': (\S+)"]).read({"logs": {"0": log}})["records"]
    assert records["eval_loss"].tolist() == [2.5, 1e-3, np.inf, 1227.5, 0.125]
    for pattern in (r"val loss \S+", "(a) (b)", "(?P<time>.)", "("):
        with pytest.raises(ArgumentError, match="metric '"):
            Metrics([pattern])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("-- --lr {lr}", "the arguments have {lr}, but the sweep has none"),
        ("--sweep lr=1,2", "lr is swept, but neither script.py nor a strategy takes it"),
        ("--sweep lr", "must be like lr=1e-3,3e-3"),
        ("--backend mpi --gpu h100", "--gpu applies only to --backend sim"),
        ("--executor nowhere:pool", "No module named 'nowhere'"),
    ],
)
def test_the_command_refuses_before_it_runs(project, line, words):
    from typer.testing import CliRunner

    from dectool.cli import app

    result = CliRunner().invoke(app, f"compare script.py --strategy ddp {line}".split())
    assert result.exit_code == 2
    assert words in " ".join(result.stderr.split())


def test_a_cache_that_a_run_fills_and_renames_is_no_input(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "addaudithook", lambda hook: None)  # it could not be removed
    root = tmp_path.resolve()
    watch = _workspace.FileWatch(str(root / "run"), [str(root)])
    (root / "cache").mkdir()
    for name in ("cache/info.json", "data.txt"):
        (root / name).touch()
    watch._audit("open", (str(root / "cache.incomplete/info.json"), "w", os.O_WRONLY))
    watch._audit("os.rename", (str(root / "cache.incomplete"), str(root / "cache"), -1, -1))
    for name in ("cache/info.json", "data.txt"):
        watch._audit("open", (str(root / name), "r", os.O_RDONLY))
    assert [path for path in watch.files()[0] if path.startswith(str(root))] == [f"{root}/data.txt"]
