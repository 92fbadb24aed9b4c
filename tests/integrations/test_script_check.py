"""``dectool run --check``."""

import json
import shutil

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from dectool.cli._app import app
from dectool.integrations.script.check._comparison import compare
from dectool.integrations.script.check._shards import ShardLayout, Sketch
from dectool.integrations.script.check._trial import OptimizerRecord, StepSketches, TrialRecord
from tests.integrations.launch import SCRIPTS

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SHARDED = "-n", 4, "--ranks-per-worker", 2


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that checks the script in the directory ``tmp_path/work``."""
    (work := tmp_path / "work").mkdir()
    shutil.copy(SCRIPTS / "endless.py", work)
    monkeypatch.chdir(work)

    def run(args, *options, status):
        command = ["run", "endless.py", "--check", *map(str, options), "--", *args.split()]
        result = CliRunner().invoke(app, command)
        assert result.exit_code == status, result.output
        return json.loads(result.stdout) if "--json" in options else result.output

    return run


def list_files(root):
    return {path: path.is_file() and path.read_bytes() for path in root.rglob("*")}


def test_a_safe_script_is_stopped_and_changes_no_file(check, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for folder in (tmp_path / "work/results", tmp_path / "cache/results"):
        (folder / "tree").mkdir(parents=True)
        for name in ("old.txt", "stale.txt", "tree/leaf.txt", "../log.txt"):
            (folder / name).write_text("old")
    before = list_files(tmp_path)
    options = "--backend", "mpi", "--network", "home"
    output = check("ddp files warmup log", "-n", 2, *options, status=0)
    assert list_files(tmp_path) == before
    lines = [" ".join(line.split()) for line in output.splitlines()]
    assert lines[:7] == [
        "endless.py: local_sgd:every=4 on 2 ranks, simulated (--check does not use mpi)",
        "wrapper DDP",
        "optimizers Adam",
        "allreduce equals no strategy in 3 steps (relative distance 0)",
        "workers 2, each of 1 rank",
        "steps 12, in rounds of 4",  # the learning rate is zero throughout the first round
        f"sent by the script {2 * 12 * 4} B between workers",
    ]
    assert lines[7].startswith("note: the script's own collectives make all ranks wait")
    assert lines[8:] == ["The script is safe."]


@pytest.mark.parametrize("args", ["fsdp2", "fsdp2 half", "fsdp1 closure", "fsdp1-views"])
def test_differently_sharded_runs_agree(check, args):
    answer = check(args, *SHARDED, "--strategy", "diloco:every=3", "--json", status=0)
    assert answer["wrappers"] == [args[:5].upper()]
    assert (answer["verdict"], answer["workers"], answer["steps"]) == ("safe", 2, 6)
    assert answer["distance"] < (0.1 if "half" in args else 1e-4)


@pytest.mark.parametrize("wrapper", ["fsdp2", "fsdp1-views"])
def test_a_norm_summed_over_the_world_is_unsafe_under_adam(check, wrapper):
    answer = check(f"{wrapper} clip", *SHARDED, "--json", status=1)
    assert answer["verdict"] == "unsafe"
    assert f"gradients of step 1 differ by {1 - 2**-0.5:.0%}" in answer["faults"][0]


@pytest.mark.parametrize(
    ("feature", "verdict", "reason"),
    [
        ("export", "unsafe", "rank 0 saved its own model after step 6"),
        ("entropy", "undecided", "the script is not reproducible"),
        ("frozen", "undecided", "has changed a parameter"),
        ("short", "undecided", "ended after 6 steps, and two rounds need 8"),
        ("crash", "undecided", "fails without a strategy: KeyError: 'a bug' (endless.py, line"),
    ],
)
def test_what_is_not_safe_gets_its_reason(check, feature, verdict, reason):
    answer = check(f"ddp {feature}", "-n", 2, "--json", status=1)
    assert answer["verdict"] == verdict
    assert reason in answer["faults" if verdict == "unsafe" else "doubts"][0]
    assert ("the script's own output" in answer["output"]) == (feature == "crash")


def test_options_that_write_files_are_refused(check):
    assert "omit --trace" in check("ddp", "--trace", "trace.json", status=2)


def record(gradient, ranks):
    """Return the records of one step of sign descent, by ranks that hold equal shares."""
    shards = ShardLayout(0)
    tensors = torch.ones_like(gradient), gradient, gradient.sign()
    group = tuple(range(ranks))
    step = StepSketches(1, *([Sketch(shards.sketch(x, x).bins / ranks, group)] for x in tensors))
    return [TrialRecord(optimizers=[OptimizerRecord("Adam", ["w"], steps=[step])])] * 2


def test_the_comparison_passes_rounding_and_sees_a_factor_and_a_permutation():
    gradient = torch.from_numpy(np.random.default_rng(0).normal(size=(100, 50)))
    plain = record(gradient, 2)
    assert compare(plain, record(gradient.bfloat16().double(), 1)).excess < 1
    assert compare(plain, record(gradient / 2**0.5, 1)).distance == pytest.approx(1 - 2**-0.5)
    assert compare(plain, record(gradient.roll(50, 0), 1)).distance > 1
