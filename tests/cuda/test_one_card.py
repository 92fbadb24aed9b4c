"""Scripts whose simulated ranks share one of the stub's GPUs: ``--device cuda``."""

from __future__ import annotations

import json

import pytest
import torch

from tests.cuda.conftest import CUPY
from tests.devices import one_card
from tests.devices.one_card import CONSTANT

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

ALLREDUCE = ("--strategy", "allreduce")


@pytest.fixture
def env(stub_env):
    """The environment of a machine with one GPU, and CuPy."""
    return stub_env | {"CUDA_VISIBLE_DEVICES": "0", "PYTHONPATH": str(CUPY)}


@pytest.mark.parametrize("has_cupy", [True, False])
def test_operations_and_strategies_equal_those_of_the_virtual_gpu(env, tmp_path, has_cupy):
    one_card.check_library(env if has_cupy else env | {"PYTHONPATH": ""}, tmp_path)


@pytest.mark.parametrize("strategy", [ALLREDUCE, ()], ids=["allreduce", "PyTorch's DDP"])
def test_a_step_of_allreduce_copies_no_model_to_the_host(env, tmp_path, strategy):
    options = [*strategy, *CONSTANT]
    ranks = one_card.check_training(env, tmp_path, "plain", options, time_tolerance=1e-9)
    assert max(rank["host_bytes"] for rank in ranks) < 1000


@pytest.mark.parametrize(
    ("mode", "strategy"),
    [
        ("amp", "allreduce"),
        ("syncbn", "allreduce"),
        ("plain", "localsgd:4"),
        ("plain", "awc"),
        ("plain", "diloco:every=4"),
        ("plain", "allreduce:compressor=minmax8"),
    ],
)
def test_operators_take_the_time_of_the_virtual_gpu(env, tmp_path, mode, strategy):
    options = ["--strategy", strategy, "--gpu", "a100"]
    one_card.check_training(env, tmp_path, mode, options, time_tolerance=0.05)


def test_a_script_that_needs_cuda_gets_the_gpu_and_its_preset(env, tmp_path):
    env |= {"CUDA_STUB_NAME": "NVIDIA H100 80GB HBM3"}
    seconds, ranks = one_card.train(env, tmp_path / "default", "plain", *ALLREDUCE)
    options = *ALLREDUCE, "--device", "cuda", "--gpu", "h100"
    assert (seconds, ranks) == one_card.train(env, tmp_path / "named", "plain", *options)


@pytest.mark.parametrize(
    ("mode", "options", "message"),
    [
        ("plain", ["--device", "cpu"], "with --device cuda"),
        ("plain", ["--device", "cuda:1"], "sees 1 GPUs"),
        ("plain", ["--device", "cuda", "--cuda-is-cpu"], "exclude each other"),
        ("plain", ["--device", "cuda", "--fault", "crash:1,at=2steps"], "not support faults"),
        ("fsdp", ["--device", "cuda", *CONSTANT], "FSDP or a device mesh is not supported"),
        ("compile", ["--device", "cuda"], "uses torch.compile"),
        ("huge", ["--device", "cuda", *CONSTANT], "leave at most 20 GB for each rank"),
    ],
)
def test_what_cannot_run_is_refused_by_name(env, tmp_path, mode, options, message):
    env |= {"CUDA_STUB_NAME": "NVIDIA H100", "COLUMNS": "1000"}
    done = one_card.run_script(env, tmp_path / "run", "one_card_ddp.py", options, mode)
    assert done.returncode
    assert message in done.stderr


def test_a_save_within_a_round_gets_its_warning(env, tmp_path):
    options = "--device", "cuda", "--strategy", "localsgd:4", *CONSTANT
    done = one_card.run_script(env, tmp_path / "run", "one_card_ddp.py", options, "save")
    assert "rank 0 saved its own model after step 6" in done.stderr


def test_a_card_without_a_preset_needs_a_clock(env, tmp_path):
    done = one_card.run_script(env, tmp_path / "run", "one_card_ddp.py", ["--device=cuda"], "plain")
    assert "'Stub H100' has no preset" in done.stderr


def test_a_study_repeats_its_runs_for_another_device(env, tmp_path):
    study = "compare", one_card.SCRIPTS / "one_card_ddp.py", "-n", 2, "--network", "1Gbps"
    study += "--strategy", "ddp", "--seeds", 1, "--gpu", "h100", "--json"
    study += "-o", tmp_path / "study"
    for name, options in (("virtual", []), ("real", ["--device", "cuda"])):
        done = one_card.call(env, tmp_path / name, *study, *options, "--", "plain", "{dir}")
        assert done.returncode == 0, done.stderr
        assert ("--device cuda" in done.stderr) == (not options)
        assert json.loads(done.stdout)
        latest = max((tmp_path / "study").rglob("0.pt"), key=lambda path: path.stat().st_mtime)
        assert torch.load(latest)["is_cuda"] == bool(options)
