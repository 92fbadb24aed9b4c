"""The steps of the manual from a notebook to GPUs; the example compares each with the CPU."""

import os
import subprocess
import sys

import numpy as np
import pytest
import torch

import dectool
from examples import solve_on_gpus
from tests.devices import offloading, programs, solves
from tests.problems import models

EXAMPLE = [sys.executable, "-m", solve_on_gpus.__name__]
RANKS = max(2, torch.cuda.device_count())
COMMANDS = {"one GPU": EXAMPLE, "one node": [*EXAMPLE, "--backend", "mpi", "-n", str(RANKS)]}
if tasks := os.environ.get("SLURM_NTASKS"):
    COMMANDS["Slurm"] = ["srun", "--kill-on-bad-exit=1", *EXAMPLE, "--backend", "mpi", "-n", tasks]


@pytest.mark.parametrize("step", COMMANDS)
def test_the_example(step):
    assert "cuda: loss" in subprocess.check_output(COMMANDS[step], text=True)


@pytest.mark.parametrize("name", solves.CASES)
def test_every_kind_of_problem_with_offload(name):
    solves.check_case(name, "stacked", offload=True)


@pytest.mark.parametrize("layer", ["batch norm", "convolution", "gru", "control flow"])
def test_models_in_training_mode(layer):
    models.check_device("stacked", [layer], models.Jittered())


@pytest.mark.parametrize("name", solves.CASES)
def test_every_kind_of_problem_without_offload(name):
    solves.check_case(name, "stacked", offload=False)


@pytest.mark.parametrize("spec", offloading.KERNELS)
def test_the_kernels_compress_all_ranks_at_once(spec):
    offloading.check_compressor(spec)


def test_generated_steps_without_offload():
    offloading.check_generated(range(100))


def test_the_same_class_as_a_strategy():
    mine = solve_on_gpus.Tracking(lr=1.0)
    real = dectool.run(programs.train, n=RANKS, backend="mpi", args=("cuda", mine))
    expected = dectool.run(programs.train, n=RANKS, args=("cpu", mine))
    np.testing.assert_allclose(real.values, expected.values, rtol=2e-3, atol=2e-4)
