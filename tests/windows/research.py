"""What works on Windows, and what is refused. Elsewhere, ``without_posix`` runs these tests."""

import importlib
import json
import os
import re
import subprocess
import sys
import threading
from contextlib import closing
from functools import partial
from pathlib import Path
from types import ModuleType

import psutil
import pytest
from typer.testing import CliRunner

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._studies._storage import lock_directory
from dectool.backends._jobs._workers import WorkerPool
from dectool.cli import app
from dectool.errors import BackendError

ROOT = Path(__file__).parent.parent.parent
PROBLEM = problems.Quadratic.random(4, 2, seed=1)
EXTRA = algorithms.EXTRA(lr=0.03)
REFUSAL = r"needs Linux or macOS; on Windows, run it in WSL"
POSIX_ONLY = re.compile(
    r"backends\.(bulk|elastic|mpi|_open_files|_jobs\._failure)|_training\.processes"
    r"|integrations|cli\._cluster_check|testing\.devices|.*__main__"
)
solve = partial(dectool.solve, EXTRA, PROBLEM, topology=topology.ring(4), steps=20)

TRAINING = """
import torch
from dectool import optim

def train(comm, strategy, seed):
    torch.manual_seed(seed)
    model = torch.nn.Linear(2, 1)
    optimizer = optim.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), comm, strategy)
    record = optim.Record(comm)
    for _ in range(4):
        loss = model(torch.ones(2) * comm.rank).square().sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        record(loss=loss)
    return record.curves()
"""


@pytest.fixture(autouse=True)
def _leave_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def call(line, *more):
    result = CliRunner().invoke(app, [*line.split(), *map(str, more)])
    assert result.exit_code == 0, result.output
    return result.stdout


def test_every_module_of_the_research_side_imports():
    for package in (dectool, sim, importlib.import_module("dectool.backends")):
        folder = Path(package.__file__).parent
        for file in folder.rglob("*.py"):
            name = ".".join([package.__name__, *file.relative_to(folder).with_suffix("").parts])
            if not POSIX_ONLY.match(name.removeprefix("dectool.")):
                importlib.import_module(name.removesuffix(".__init__"))


def test_a_saved_run_resumes_in_the_simulator():
    solve(steps=8, backend="sim").save("nul π.npz")
    resumed = solve(backend="sim", resume="nul π.npz")
    assert resumed.x.tobytes() == solve(backend="stacked").x.tobytes()
    assert os.listdir() == ["nul π.npz"]


def test_a_study_on_two_processes_is_stored_under_legal_names(capsys):
    def report_process(X):
        print("é")
        return os.getpid()

    study = partial(
        dectool.compare,
        {"aux.1": EXTRA, 'a<b>:"c"|?*\\': algorithms.DGD(lr=0.03)},
        PROBLEM,
        topologies={"ring": topology.ring(4)},
        steps=1,
        metrics={"pid": report_process},
        directory="study",
        processes=2,
    )
    pids = {run.records["pid"][-1] for run in study()}
    assert len(pids - {os.getpid()}) == 2
    assert not any(psutil.pid_exists(int(pid)) for pid in pids)
    assert "é\n" in capsys.readouterr().out
    assert {run.records["pid"][-1] for run in study()} == pids
    names = sorted(file.parent.name[:6] for file in Path("study/runs").glob("*/result.json"))
    assert names == ["a-b-c-", "aux-.1"]
    with lock_directory(Path("study/runs")), pytest.raises(ValueError, match="another study"):
        lock_directory(Path("study/runs")).__enter__()


@pytest.mark.slow
def test_a_dead_worker_is_reported_and_a_busy_one_is_ended():
    before = psutil.Process().children()
    jobs = [lambda: threading.Event().wait(), partial(os._exit, 7)]
    with closing(WorkerPool("compare").run(jobs, 2)) as results:
        _, result = next(results)
        with pytest.raises(BackendError, match="died with exit code 7"):
            result()
    assert psutil.Process().children() == before


@pytest.mark.slow
def test_a_busy_worker_ends_with_its_caller():
    code = """if True:
        import os, time
        from dectool.backends._jobs import _workers
        _workers.IS_WINDOWS = True
        list(_workers.WorkerPool("").run([lambda: print(os.getpid()) or time.sleep(600)], 1))
    """
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as caller:
        worker = psutil.Process(int(caller.stdout.readline()))
        caller.kill()
    worker.wait(60)


def test_commands_take_absolute_paths(tmp_path):
    sim.Fabric(nodes=2, nic="1Gbps").save("cluster.toml")
    Path("edges.txt").write_bytes(b"0 1\r\n1 2\r\n2 0\r\n")
    Path("ranks.py").write_bytes("def program(comm):\r\n    return 'Ё'\r\n".encode())
    for spell in (str, Path.as_posix):
        network = spell(tmp_path / "cluster.toml") + ":nodes=3"
        printed = call("run --json --network", network, spell(tmp_path / "ranks.py"))
        assert json.loads(printed)["values"] == ["Ё"] * 3
        assert "edges" in call("topology", spell(tmp_path / "edges.txt"))


@pytest.mark.parametrize(
    "start",
    [
        *(partial(solve, backend=name) for name in ("mpi", "elastic", "sim-processes")),
        lambda: dectool.compare(
            [EXTRA], PROBLEM, topology=topology.ring(4), steps=1, backend="mpi"
        ),
        lambda: dectool.Cluster(2),
        lambda: dectool.Elastic(),
        lambda: dectool.init(),
        lambda: dectool.calibrate(n=2),
        lambda: dectool.run_script(__file__, n=2),
        lambda: dectool.compare(["ddp"], __file__, n=2),
    ],
)
def test_real_processes_and_scripts_are_refused(start):
    with pytest.raises(BackendError, match=REFUSAL):
        start()


@pytest.mark.parametrize(
    "line",
    [
        "run train.py",
        "run train.py --check",
        "run train.py --backend elastic",
        "compare train.py --network 1Gbps",
        "compare train.py --strategy ddp",
        "calibrate -n 2",
        "doctor --cluster",
        "doctor --join file://store",
        "status --join file://store",
    ],
)
def test_commands_refuse_them_too(line):
    Path("train.py").write_bytes(b"print('loss 1')")
    result = CliRunner().invoke(app, line.split())
    assert result.exit_code != 0
    assert re.fullmatch(rf"Error: [^.]+ {REFUSAL}[^.]+", " ".join(result.stderr.split()))


@pytest.mark.slow
def test_the_first_example_of_the_readme_prints_what_it_shows():
    from tests.docs.test_snippets import SNIPPETS, reader

    page, (example, *_) = next(iter(SNIPPETS.items()))
    assert page.name == "README.md"
    with reader.script(module := ModuleType("__main__")):
        assert reader.run(example, page, module) == example.output


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:Proactor event loop")
def test_the_first_notebook_ends_by_naming_wsl(monkeypatch):
    import nbclient
    import nbformat

    monkeypatch.delenv("MPLBACKEND", raising=False)  # so that the kernel embeds figures
    notebook = nbformat.read(ROOT / "notebooks" / "first_steps.ipynb", as_version=4)
    nbclient.NotebookClient(notebook, kernel_name="python3").execute()
    outputs = str([cell.get("outputs") for cell in notebook.cells])
    for part in ("30 runs (30 completed)", "image/png", "WSL"):
        assert part in outputs


@pytest.mark.slow
def test_the_doctor_finds_a_working_core():
    report = json.loads(call("doctor --json"))
    assert report["core_works"]
    assert REFUSAL in report["backends"]["mpi"]
    assert "mpi4py" not in str(report["packages"])


@pytest.mark.slow
def test_strategies_are_compared_on_a_training_function(tmp_path):
    Path("training.py").write_text(TRAINING, encoding="utf-8")
    options = "-n 2 --seeds 1 --processes 2 --compute constant:1ms --strategy ddp --strategy awc"
    assert "awc" in call(f"compare {options}", f"{tmp_path / 'training.py'}:train")
    assert Path("dectool-study/report.html").is_file()


@pytest.mark.slow
def test_training_replaces_the_checkpoint_that_it_has_resumed():
    import torch

    from dectool import optim

    def train(comm, directory, steps):
        x = torch.nn.Parameter(torch.zeros(3))
        optimizer = optim.DistributedOptimizer(torch.optim.Adam([x]), comm, optim.LocalSGD(2))
        if optim.has_checkpoint(directory, comm):
            optim.load(directory, optimizer)
        for _ in range(steps):
            (x - comm.rank).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        optim.save(directory, optimizer)
        return x.tolist()

    *_, resumed = (dectool.run(train, n=2, args=("parts", 3)) for _ in range(3))
    assert resumed.values == dectool.run(train, n=2, args=("whole", 9)).values
    assert len(os.listdir("parts")) == len(os.listdir("whole"))


@pytest.mark.slow
def test_a_plan_predicts_step_times():
    from dectool import optim

    network = sim.Fabric(nodes=2, nic="1Gbps")
    candidates = [optim.AllReduce(overlap=False)]
    (prediction,) = dectool.plan("resnet-50", network=network, step_time=1, candidates=candidates)
    assert prediction.step_time == pytest.approx(1 + 25.6e6 * 32 / 1e9, rel=0.1)
