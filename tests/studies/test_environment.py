"""A stored run holds only for the environment variables and the modules that its code has read."""

import functools
import importlib
import importlib.util
import json
import multiprocessing
import os
import runpy
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim
from dectool._studies import _cached_files
from dectool.algorithms import Algorithm, State
from dectool.errors import AdviceWarning

pytestmark = pytest.mark.filterwarnings("error")

STILL = algorithms.DGD(0.1)
PROBLEM = problems.Averaging(np.zeros((2, 1)))


@pytest.fixture(autouse=True)
def _work_in(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setenv("LEVEL", "")  # so that it is removed afterwards
    monkeypatch.delenv("LEVEL")
    yield
    forget_modules()
    _cached_files.forget_files(import_by_statement)


def forget_modules():
    for name in ("plugin", "plugin_base", "other_plugin"):
        sys.modules.pop(name, None)
    importlib.invalidate_caches()


def experiment(method, seed, read):
    return dectool.solve(STILL, PROBLEM, x0=np.full(1, float(read())), steps=0)


def study(read, **options):
    """Return the value that each of two runs has read."""
    call = functools.partial(experiment, read=read)
    options = {"seeds": 2, "directory": "study", "processes": 1, **options}
    return [run.x.flat[0] for run in dectool.study(call, [algorithms.DGD], **options)]


def list_files(tmp_path):
    """Return what changes when a run is stored again."""
    return [path.stat().st_ino for path in sorted(tmp_path.glob("study/runs/*/result.json"))]


def assert_follows(call, values, tmp_path, monkeypatch, name="LEVEL"):
    """Check the results while a variable is unset, 5 and 7, and that they are reused in between."""
    monkeypatch.delenv(name, raising=False)
    for text, value in zip((None, "5", "7"), values, strict=True):
        if text:
            monkeypatch.setenv(name, text)
        assert call() == [pytest.approx(value)] * 2
        files = list_files(tmp_path)
        assert call() == [pytest.approx(value)] * 2
        assert list_files(tmp_path) == files != []


def read_item():
    try:
        return os.environ["LEVEL"]
    except KeyError:
        return 1


@functools.cache
def read_once():
    return os.getenv("LEVEL", "1")


READS = {
    "item": (read_item, [1, 5, 7]),
    "get": (lambda: os.environ.get("LEV" + "el".upper(), 1), [1, 5, 7]),
    "getenv": (lambda: os.getenv("LEVEL", "1"), [1, 5, 7]),
    "in": (lambda: "LEVEL" in os.environ, [0, 1, 1]),
    "expandvars": (lambda: len(os.path.expandvars("$LEVEL")), [6, 1, 1]),
    "cached": (read_once, [1, 5, 7]),
}


@pytest.mark.parametrize("name", READS)
def test_a_study_follows_a_variable(name, tmp_path, monkeypatch):
    read, values = READS[name]
    assert_follows(lambda: study(read), values, tmp_path, monkeypatch)


@pytest.mark.slow
def test_workers_follow_a_variable(tmp_path, monkeypatch):
    assert_follows(lambda: study(read_item, processes=2), [1, 5, 7], tmp_path, monkeypatch)


def test_a_run_stores_no_value(tmp_path, monkeypatch):
    monkeypatch.setenv("LEVEL", "a secret token")
    study(lambda: len(os.environ["LEVEL"]), seeds=1)
    (file,) = tmp_path.rglob("result.json")
    assert [*json.loads(file.read_text())["outcome"]["inputs"]] == ["$LEVEL"]
    assert "secret" not in file.read_text()


def assign_and_read():
    os.environ["LEVEL"] = "1"
    return os.environ["LEVEL"]


IGNORED = {
    "copy": ("LEVEL", lambda: bool(os.environ.copy())),
    "dict": ("LEVEL", lambda: bool(dict(os.environ))),
    "unpacked": ("LEVEL", lambda: bool({**os.environ})),
    "items": ("LEVEL", lambda: bool([*os.environ.items()])),
    "library": ("TEMP", lambda: bool(tempfile._candidate_tempdir_list())),
    "assigned": ("LEVEL", assign_and_read),
    "rank": ("LOCAL_RANK", lambda: bool(os.environ["LOCAL_RANK"])),
    "job": ("SLURM_JOB_ID", lambda: bool(os.environ["SLURM_JOB_ID"])),
    "unread task": ("SLURM_ARRAY_TASK_ID", lambda: 1),
}


@pytest.mark.parametrize("case", IGNORED)
def test_other_variables_repeat_no_run(case, tmp_path, monkeypatch):
    name, read = IGNORED[case]
    monkeypatch.setenv(name, "5")
    study(read)
    files = list_files(tmp_path)
    monkeypatch.setenv(name, "7")
    assert study(read) == [1, 1]
    assert list_files(tmp_path) == files


def test_the_task_of_an_array_counts_if_it_is_read(tmp_path, monkeypatch):
    name = "SLURM_ARRAY_TASK_ID"
    call = functools.partial(study, lambda: os.environ.get("SLURM_ARRAY_TASK_ID", 1))
    assert_follows(call, [1, 5, 7], tmp_path, monkeypatch, name)


@dataclass(frozen=True)
class Reading(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=0 * s.x + float(os.environ.get("LEVEL", 1)))


def compare(algorithm, problem, **options):
    options = {"steps": 1, "seeds": 2, "directory": "study", "processes": 1, **options}
    return dectool.compare([algorithm], problem, **options)


@pytest.mark.parametrize(
    "backend",
    [
        "stacked",
        "sim",
        pytest.param("sim-processes", marks=pytest.mark.slow),
        pytest.param("mpi", marks=pytest.mark.slow),
    ],
)
def test_compare_follows_a_variable_of_a_step(backend, tmp_path, monkeypatch):
    def call():
        return [
            run.records["objective"][-1] for run in compare(Reading(), PROBLEM, backend=backend)
        ]

    values = [PROBLEM.objective(np.full(1, level)) for level in (1.0, 5.0, 7.0)]
    assert_follows(call, values, tmp_path, monkeypatch)


def create_loaded_problem():
    return problems.from_functions(
        lambda x, shard: ((x - shard) ** 2).sum(),
        grad=lambda x, shard: 2 * (x - shard).sum(0),
        data=lambda rank: np.full((1, 1), float(os.environ.get("LEVEL", 1))),
        n=2,
        shape=1,
    )


def test_loaded_shards_follow_a_variable(tmp_path, monkeypatch):
    problem = create_loaded_problem()

    def call():
        return [run.records["objective"][0] for run in compare(STILL, problem)]

    assert_follows(call, [1, 25, 49], tmp_path, monkeypatch)


def test_an_optimum_follows_a_variable(monkeypatch):
    monkeypatch.setenv("LEVEL", "1")
    problem = problems.from_functions(
        lambda x, shard: ((x - float(os.environ["LEVEL"])) ** 2).sum(),
        grad=lambda x, shard: 2 * (x - float(os.environ["LEVEL"])),
        data=[0, 1],
        shape=1,
    )
    for level in (5, 7):
        monkeypatch.setenv("LEVEL", str(level))
        assert problem.optimum == pytest.approx([level])


def train(comm, strategy):
    import torch

    x = torch.nn.Parameter(torch.ones(1))
    optimizer = dectool.optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), comm, strategy)
    x.sum().backward()
    optimizer.step()
    yield float(os.environ.get("LEVEL", 1))


SCRIPT = """
import os, torch
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
level = float(os.environ.get("LEVEL", 1)) + 0 * int(os.environ["LOCAL_RANK"])
(0 * model(torch.ones(4, 2)).sum() + level).backward()
optimizer.step()
"""


@pytest.mark.parametrize(
    ("subject", "backend"),
    [
        pytest.param(train, "sim", marks=pytest.mark.slow),
        pytest.param(train, "sim-processes", marks=pytest.mark.slow),
        pytest.param("train.py", None, marks=pytest.mark.slow),
    ],
)
def test_training_follows_a_variable(subject, backend, tmp_path, monkeypatch):
    pytest.importorskip("torch")
    (tmp_path / "train.py").write_text(SCRIPT)
    options = {"n": 2, "seeds": 2, "network": sim.AlphaBeta(1e-3, 1e9), "backend": backend}

    def call():
        runs = dectool.compare(["ddp"], subject, directory="study", processes=1, **options)
        return [run.records["loss"][-1] for run in runs]

    assert_follows(call, [1, 5, 7], tmp_path, monkeypatch)


@pytest.mark.slow
def test_an_executor_with_another_value_gets_advice(monkeypatch):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        assert study(read_item, executor=executor, processes=None) == [1, 1]
        monkeypatch.setenv("LEVEL", "5")
        with pytest.warns(AdviceWarning, match=r"another value of \$LEVEL"):
            study(read_item, executor=executor, processes=None)
    assert study(read_item) == [5, 5]


# -- modules ---------------------------------------------------------------------------------------


def load_from_file():
    spec = importlib.util.spec_from_file_location("plugin", "plugin.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.VALUE


def import_by_statement():
    import plugin

    return plugin.VALUE


LOADS = {
    "import_module": lambda: importlib.import_module("plugin").VALUE,
    "__import__": lambda: __import__("plugin").VALUE,
    "file": load_from_file,
    "runpy": lambda: runpy.run_path("plugin.py")["VALUE"],
    "statement": import_by_statement,
}
SOURCES = {
    "constant": ("VALUE = {}", "plugin.py", "VALUE = {}"),
    "variable": ("import os\nVALUE = os.environ['LEVEL']", "", ""),
    "data file": ("import pathlib\nVALUE = pathlib.Path('v.txt').read_text()", "v.txt", "{}"),
    "import": ("from plugin_base import VALUE", "plugin_base.py", "VALUE = {}"),
}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("load", LOADS)
def test_all_runs_follow_a_module_that_the_first_has_loaded(load, source, tmp_path, monkeypatch):
    code, file, content = SOURCES[source]
    for value in (5, 70):
        forget_modules()  # as in a new process
        monkeypatch.setenv("LEVEL", str(value))
        (tmp_path / "plugin.py").write_text(code)
        if file:
            (tmp_path / file).write_text(content.format(value))
        assert study(LOADS[load]) == [value] * 2
        files = list_files(tmp_path)
        forget_modules()
        assert study(LOADS[load]) == [value] * 2
        assert list_files(tmp_path) == files


def test_a_module_that_was_imported_before_the_study_counts(tmp_path, monkeypatch):
    (tmp_path / "plugin.py").write_text(SOURCES["variable"][0])
    for value in (5, 7):
        monkeypatch.setenv("LEVEL", str(value))
        forget_modules()
        importlib.import_module("plugin")
        assert study(LOADS["import_module"]) == [value] * 2


def test_runs_of_a_module_that_is_not_reloaded_do_not_count_for_its_new_code(tmp_path):
    (tmp_path / "plugin.py").write_text("VALUE = 5")
    study(LOADS["import_module"])
    (tmp_path / "plugin.py").write_text("VALUE = 70")
    assert study(LOADS["import_module"]) == [5, 5]  # as in a loop
    importlib.reload(sys.modules["plugin"])
    assert study(LOADS["import_module"]) == [70, 70]


def test_a_module_that_no_run_loads_may_change(tmp_path):
    for name in ("plugin", "other_plugin"):
        (tmp_path / f"{name}.py").write_text("VALUE = 5")
    importlib.import_module("other_plugin")
    study(LOADS["import_module"])
    files = list_files(tmp_path)
    (tmp_path / "other_plugin.py").write_text("VALUE = 70")
    study(LOADS["import_module"])
    assert list_files(tmp_path) == files


def test_a_module_that_is_edited_before_its_import_is_not_stored_as_the_old_one(tmp_path):
    def edit_and_import():
        if os.path.exists("edited.py"):
            os.replace("edited.py", "plugin.py")
        return import_by_statement()

    (tmp_path / "plugin.py").write_text("VALUE = 5")
    (tmp_path / "edited.py").write_text("VALUE = 70")
    assert study(edit_and_import) == [70, 70]
    (tmp_path / "plugin.py").write_text("VALUE = 5")
    forget_modules()
    assert study(edit_and_import) == [5, 5]


@pytest.mark.parametrize("scope", ["globals()", "vars(sys.modules[__name__])"])
def test_a_function_that_is_found_by_its_name_counts(scope, tmp_path):
    for value in (5, 70):
        code = (
            f"import sys\ndef five(): return {value}\ndef read(): return {scope}['FIVE'.lower()]()"
        )
        (tmp_path / "plugin.py").write_text(code)
        forget_modules()
        assert study(importlib.import_module("plugin").read) == [value] * 2
