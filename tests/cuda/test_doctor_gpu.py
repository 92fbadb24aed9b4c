"""``dectool doctor --gpu`` on the stub, with a small model and without optional packages."""

import json
import os
import subprocess
import sys

import pytest

from dectool.cli import _gpu_check
from tests.cuda.stub import ROOT

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

STARTUP = """
import ctypes, gc, os, sys
gc.disable()
sys.modules.update(dict.fromkeys(["mpi4py", "cupy", "pytest", "sklearn", "safetensors"]))
import tests.cuda.stub.kernels
from dectool.cli import _gpu_worker as worker
worker._WIDTH = 2
worker._TIMED = -float("inf")
gc.freeze()
"""
WRONG_KERNEL = """
from dectool.backends.devices._row_codec import RowCodec
decode = RowCodec.decode
RowCodec.decode = lambda *args: 1.01 * decode(*args)
"""
STICKY_ERROR_AND_CRASH = """
import torch
measure = worker._measure
def fail(check):
    if check == "sign":
        ctypes.CDLL("libcuda.so.1").stub_fail(700)
    if check == "minmax8":
        os.abort()
    torch.cuda.current_stream().record_event().query()
    return measure(check)
worker._measure = fail
"""


@pytest.fixture
def doctor(stub_env, tmp_path, monkeypatch, capsys):
    def run(fault="", checks=_gpu_check.CHECKS):
        (tmp_path / "sitecustomize.py").write_text(STARTUP + fault)
        monkeypatch.setattr(sys, "path", [str(tmp_path), str(ROOT), *sys.path])
        monkeypatch.setattr(_gpu_check, "CHECKS", checks)
        monkeypatch.chdir(tmp_path)
        for name, value in stub_env.items():
            monkeypatch.setenv(name, value)
        works = _gpu_check.check_gpu(as_json=True)
        text = capsys.readouterr().out
        assert str(tmp_path) not in text
        assert str(ROOT) not in text
        return works, json.loads(text)["checks"]

    return run


def test_a_step_a_kernel_and_a_round_pass(doctor):
    works, checks = doctor(checks=("median, offload=False", "sign", "TorchAlgorithm"))
    assert works, checks


def test_all_checks_pass(doctor):
    works, checks = doctor()
    assert [(one["failure"], one["notes"]) for one in checks] == [(None, [])] * 14
    assert all(one["peak_bytes"] > 0 for one in checks)
    assert works


def test_a_wrong_kernel_fails(doctor):
    works, (right, wrong) = doctor(WRONG_KERNEL, ("SGD, offload=False", "sign"))
    assert right["failure"] is None
    assert "error against the CPU" in wrong["failure"]
    assert not works


def test_checks_continue_after_a_sticky_error_and_a_crash(doctor):
    works, (sticky, crash, last) = doctor(STICKY_ERROR_AND_CRASH, ("sign", "minmax8", "qsgd:4"))
    assert "illegal memory access" in sticky["failure"]
    assert "signal 6" in crash["failure"]
    assert last["failure"] is None
    assert not works


def test_the_benchmark_and_rounds_on_another_gpu_need_no_mpi(stub_env):
    code = """
from benchmarks.gpu import operations as gpu
gpu.CHECKS = gpu.CHECKS[:2]
assert [row.case.split(", ")[-1] for row in gpu.solves()] == ["ms", "MiB"]
from tests.problems import models, rounds
model = models.create_model("batch norm", "frozen")
rounds.check_resume(rounds.generate(0)[0], model, 1e-9, device="cuda:1")
assert tests.cuda.stub.kernels.read_counters().races == 0
"""
    command = [sys.executable, "-c", STARTUP + "del sys.modules['pytest']" + code]
    subprocess.run(command, env=os.environ | stub_env, cwd=ROOT, check=True)
