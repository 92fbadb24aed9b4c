"""Checks of scripts whose simulated ranks share a GPU; the stub and a real GPU both run them."""

from __future__ import annotations

import importlib
import importlib.util
import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import numpy as np
import torch

from tests.devices import programs

ROOT = Path(__file__).parents[2]
SCRIPTS = Path(__file__).parent / "scripts"
FRAMEWORKS = ("lightning", "transformers")
CONSTANT = ("--compute", "constant:10ms")


def _is_on_stub():
    return "CUDA_STUB_MESSAGES" in os.environ


def prepare_stub():
    """Give the stub its operators, if a script runs on it."""
    if _is_on_stub():
        importlib.import_module("tests.cuda.stub.kernels")
        if importlib.util.find_spec("cupy"):
            importlib.import_module("tests.cuda.stub.cupy_runtime")


def count_host_bytes():
    """Return what this process has copied between the host and the stub; 0 on a real GPU."""
    return sys.modules["tests.cuda.stub.kernels"].read_counters().host_bytes if _is_on_stub() else 0


def call(env, folder, *words):
    """Run a command of dectool in a new folder; return the finished process."""
    folder.mkdir()
    paths = filter(None, [str(ROOT), env.get("PYTHONPATH"), os.environ.get("PYTHONPATH")])
    env = os.environ | env | {"PYTHONPATH": os.pathsep.join(paths)}
    command = [sys.executable, "-m", "dectool", *map(str, words)]
    done = subprocess.run(command, env=env, cwd=folder, capture_output=True, text=True, check=False)
    assert "RACE" not in done.stdout + done.stderr
    return done


def run_script(env, folder, name, options, *args):
    """Run a script on four ranks with a slow network; return the finished process."""
    common = "-n", 4, "--network", "1Gbps", "--json"
    return call(env, folder, "run", SCRIPTS / name, *common, *options, "--", *args, folder)


def train(env, folder, mode, *options):
    """Return the simulated time of a script's mode [s], and what each rank has saved."""
    name = "one_card_framework.py" if mode in FRAMEWORKS else "one_card_ddp.py"
    done = run_script(env, folder, name, options, mode)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["time"], [torch.load(folder / f"{k}.pt") for k in range(4)]


def check_training(env, folder, mode, options, *, time_tolerance):
    """Compare a run on the GPU with one on the virtual GPU; return what its ranks have saved."""
    seconds, ranks = train(env, folder / "real", mode, "--device", "cuda", *options)
    expected_seconds, expected = train(env, folder / "virtual", mode, "--cuda-is-cpu", *options)
    assert [rank["is_cuda"] for rank in ranks + expected] == [True] * 4 + [False] * 4
    ours, theirs = (np.array([rank["update"] for rank in run]) for run in (ranks, expected))
    error = np.linalg.norm(ours - theirs) / np.linalg.norm(theirs)
    # Rounding may change a quantized value by a level.
    assert error < (0.02 if mode == "amp" or "minmax8" in str(options) else 1e-4)
    np.testing.assert_allclose(seconds, expected_seconds, rtol=time_tolerance)
    return ranks


def check_library(env, folder):
    """Compare the results and the times of all operations and strategies with the virtual GPU's."""
    runs = []
    for name, options in (("real", ["--device", "cuda"]), ("virtual", ["--cuda-is-cpu"])):
        options = [*options, *CONSTANT, "--ranks-per-node", 2]
        done = run_script(env, folder / name, "one_card_library.py", options)
        assert done.returncode == 0, done.stderr
        runs.append([pickle.loads((folder / name / f"{k}.pickle").read_bytes()) for k in range(4)])
    wrong = []
    for ours, theirs in zip(*runs, strict=True):
        assert ours["operations"] == theirs["operations"]
        assert ours["windows"] == theirs["windows"]
        for strategy in programs.list_strategies():
            training, seconds = ours[repr(strategy)]
            expected, expected_seconds = theirs[repr(strategy)]
            wrong += programs.compare_training(strategy, training, expected)
            if not np.isclose(seconds, expected_seconds, rtol=1e-9, atol=0):
                wrong.append(f"{strategy}: {seconds} s for {expected_seconds} s")
    assert not wrong, "\n".join(wrong)
