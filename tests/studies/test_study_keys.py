"""The keys of stored runs: what changes them, what does not, and the runs of earlier versions."""

import dataclasses
import importlib.util
import json
import linecache
import shutil
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._studies import _earlier_runs, _execution, _storage, _versions
from dectool._user_code import _modules
from dectool._user_code.hashing import _hashing
from dectool._user_code.hashing._fingerprint import Fingerprint, fingerprint
from dectool._user_code.hashing._hashing import Hasher

SOURCE = """
import dataclasses, enum, functools, math, types, typing
RATES = types.MappingProxyType({"a": 0.5})
class Mode(enum.Enum):
    FAST = 1
class Pair(typing.NamedTuple):
    left: int
    right: int = 2
@dataclasses.dataclass(frozen=True)
class Settings:
    width: int = 3
    def scale(self, x):
        return [math.sqrt(k) for k in range(self.width) if k in {1, 7}], f"{x:>{self.width}}"
    @functools.cached_property
    def depth(self):
        return 11
first, second = lambda x: x + 5, lambda x: lambda: x - 6
def make(offset):
    def train(comm, strategy, lr=0.25):
        return Settings().scale(Pair(offset)), Mode.FAST, RATES, second(1)
    return train
train = make(8)
"""
EDITS = [
    ("0.5", "0.6"),
    ("FAST = 1", "FAST = 2"),
    ("int = 2", "int = 4"),
    ("int = 3", "int = 4"),
    ("sqrt", "exp"),
    ("{1, 7}", "{1, 9}"),
    ("x:>", "x:<"),
    ("11", "12"),
    ("x - 6", "x - 7"),
    ("0.25", "0.75"),
    ("make(8)", "make(9)"),
]


def load(file, text, monkeypatch):
    file.write_text(text)
    linecache.cache.pop(str(file), None)
    module = importlib.util.module_from_spec(importlib.util.spec_from_file_location("mine", file))
    monkeypatch.setitem(sys.modules, "mine", module)
    exec(compile(text, file, "exec"), vars(module))
    return module


def test_a_key_follows_the_source_in_every_version_of_python(tmp_path, monkeypatch):
    def key(text):
        return fingerprint(load(tmp_path / "mine.py", text, monkeypatch).train)[:16]

    assert key(SOURCE) == "5f5327bbbc1b9e02"
    assert key("# a comment\n" + SOURCE.replace("x + 5", "x + 50")) == key(SOURCE)
    assert len({key(SOURCE), *(key(SOURCE.replace(*edit)) for edit in EDITS)}) == 1 + len(EDITS)


def test_code_that_was_loaded_before_an_edit_does_not_get_the_key_of_the_edit(
    tmp_path, monkeypatch
):
    file = tmp_path / "mine.py"
    stale = load(file, "def train():\n    return 1\n", monkeypatch).train
    edited = load(file, "def train():\n    return 2\n", monkeypatch).train
    assert fingerprint(stale) != fingerprint(edited)


def test_a_new_field_with_its_default_changes_no_key():
    def key(fields, *values):
        kind = dataclasses.make_dataclass("Strategy", fields)
        kind.__module__ = (algorithms.DGD, algorithms.EXTRA)[len(fields) - 1].__module__
        return fingerprint(kind(*values))

    fields = [("every", int), ("delay", int, 0)]
    assert key(fields[:1], 5) == key(fields, 5)
    assert len({key(fields, *values) for values in [(5,), (6,), (5, 1), (5, None), (5, 0.0)]}) == 5


def solve(directory, **options):
    problem = problems.Averaging(np.eye(4))
    options = {"topology": topology.ring(4), "steps": 20, "processes": 1, **options}
    (run,) = dectool.compare([algorithms.Gossip()], problem, directory=directory, **options)
    return run


def test_only_a_version_that_corrects_results_repeats_a_run(tmp_path, monkeypatch):
    file = tmp_path / solve(tmp_path).directory / "result.json"
    file.write_text(file.read_text().replace("completed", "stored"))
    monkeypatch.setattr(dectool, "__version__", "9.0.0")
    assert solve(tmp_path).status == "stored"
    monkeypatch.setattr(_versions, "OLDEST_VALID", "9.0.0")
    with pytest.warns(dectool.errors.AdviceWarning, match="computed again"):
        assert solve(tmp_path).status == "completed"


def store_earlier(directory, name, outcome):
    (place := Path(directory, "runs", name)).mkdir(parents=True)
    (place / "result.json").write_text(json.dumps({"format": 1, "outcome": outcome}))


# The released versions give the run these keys on Python 3.11.
@pytest.mark.parametrize("key", ["626211fbac18", "5306ba688112"], ids=["0.3", "0.4"])
def test_an_earlier_run_of_an_algorithm_is_judged_by_the_present_tolerance(
    tmp_path, monkeypatch, key
):
    records = {"step": [0, 1, 2], "gap": [1.0, 0.0, 0.0], "consensus_error": [1.0, 0.5, 0.0]}
    outcome = {"status": "completed", "rate": 0.5, "reached": {"step": 1}, "records": records}
    store_earlier(tmp_path, f"Gossip-seed-0-{key}", outcome)
    with pytest.warns(dectool.errors.AdviceWarning, match="computed again"):
        repeated = solve(tmp_path)
    assert len(repeated.records["step"]) == 21
    shutil.rmtree(tmp_path / repeated.directory)
    monkeypatch.setenv("DECTOOL_REUSE_OLD_RUNS", "1")
    for _ in range(2):
        run = solve(tmp_path)
        assert (run.rate, run.reached["step"]) == (0.5, 2)
    assert [*tmp_path.glob("runs/G*")] == [tmp_path / run.directory]
    assert len(solve(tmp_path, steps=21).records["step"]) == 22


def train(comm, strategy, steps, size):
    import torch

    x = torch.nn.Parameter(torch.zeros(size // 4))
    optimizer = dectool.optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.5), comm, strategy)
    x.sum().backward()
    optimizer.step()
    return [1.0]


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])
def test_an_earlier_run_of_training_is_reused_on_request(tmp_path, monkeypatch, version):
    pytest.importorskip("torch")
    monkeypatch.setenv("DECTOOL_REUSE_OLD_RUNS", "1")

    def store_instead(root, trial, known):
        """Store the run as that version did; the key of a function depends on Python's."""
        directory = str(Path.cwd()) if version == "0.4.0" else None
        hasher = Hasher(partial(_earlier_runs._list_parts, version[:3]), directory)
        detail = "steps=1-" * (version == "0.4.0")
        name = f"{detail}awc-size={trial.run.settings['size']}-seed-0"
        records = {"step": [1], "time": [1.0], "bytes": [0], "exposed": [0.0], "loss": [7.0]}
        key = hasher.digest((version, trial.job)).hex()[:12]
        store_earlier(tmp_path, f"{name}-{key}", {"records": records})
        return _storage.find_place(root, trial, known)

    monkeypatch.setattr(_execution, "find_place", store_instead)
    options = {"n": 2, "seeds": 1, "steps": 1, "equal": "steps", "processes": 1}
    options["sweep"] = {"size": [1 << 20, 2 << 20]}
    runs = dectool.compare(["awc"], train, directory=tmp_path, **options)
    assert [run.records["loss"][-1] for run in runs] == [7.0, 7.0]


def test_a_script_has_the_key_of_version_0_4():
    pytest.importorskip("torch")
    from dectool.integrations.script._state import Options
    from dectool.integrations.script.study._study import ScriptRunner

    runner = ScriptRunner(Options("train.py", ("--lr", "1")), "origin", "digest")
    job = partial(runner.run, dectool.optim.LocalSGD(5), {}, {"network": sim.AlphaBeta(1e-4, 1e7)})
    assert _earlier_runs.fingerprint_earlier(job)[:12] == "83a627e72ce2"


@pytest.mark.parametrize("digest", [fingerprint, _earlier_runs.fingerprint_earlier])
def test_a_revision_changes_the_keys_of_its_class(monkeypatch, digest):
    algorithm = algorithms.AsynchronousModelAverage(0.1)
    revised = digest(algorithm)
    monkeypatch.delattr(type(algorithm), "_revision")
    assert digest(algorithm) != revised


def test_definitions_have_the_keys_of_version_0_7_in_any_package():
    changed_function = _modules._FunctionSpec(b"", "f", None, None)
    keys = [fingerprint(one)[:12] for one in (dectool.plan, dectool.calibrate, changed_function)]
    assert keys == ["170b879bfb48", "5a5afe038d6e", "b4420bff4492"]


def read_scale(name):
    return getattr(read_scale, name)


def test_a_key_is_the_same_with_parts_that_were_hashed_before(monkeypatch):
    monkeypatch.setattr(read_scale, "scale", 2.0, raising=False)
    inner = []
    inner.append(cyclic := [inner])
    for part in (topology.ring(4), ["scale"], [read_scale], cyclic):
        job = [inner, read_scale if part == ["scale"] else "scale", part]
        assert Fingerprint(job, parts=[Fingerprint(part)]).key == fingerprint(job)


def test_a_study_that_is_read_again_hashes_its_problem_for_all_runs_at_once(tmp_path, monkeypatch):
    problem, list_parts, reads = problems.Quadratic.random(4, 2), _hashing.list_parts, []

    def count_reads(lrs):
        options = {"sweep": {"lr": lrs}, "steps": 2, "processes": 1, "directory": tmp_path}
        for _ in range(2):
            reads.clear()
            dectool.compare([algorithms.DGD(0.1)], problem, **options)
        return sum(reads)

    monkeypatch.setattr(
        _hashing, "list_parts", lambda value: reads.append(value is problem) or list_parts(value)
    )
    assert count_reads([0.01, 0.02]) == count_reads([0.01, 0.02, 0.03, 0.04]) > 0
