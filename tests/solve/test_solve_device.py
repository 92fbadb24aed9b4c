"""``device=`` on the simulated backends, with CPU tensors in place of a GPU, and its errors."""

import json

import numpy as np
import pytest
import torch
from scipy import sparse
from typer.testing import CliRunner

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._device_arrays._placement import is_device_array
from dectool.cli import app
from dectool.errors import ArgumentError
from tests.devices import solves
from tests.problems import models

DGD = algorithms.DGD(0.05)


@pytest.fixture
def mock_gpu(monkeypatch):
    monkeypatch.setenv("DECTOOL_DEVICE", "gloo")


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.slow] * ("network" in name)) for name in solves.CASES],
)
def test_every_kind_of_problem_gives_the_history_of_the_cpu(mock_gpu, name, backend):
    solves.check_case(name, backend)


@pytest.mark.parametrize("dataset", [(models.INPUTS, models.LABELS), models.Jittered()])
def test_a_model_in_training_mode_gives_the_history_of_the_cpu(mock_gpu, dataset):
    models.check_device("stacked", ["batch norm", "control flow"], dataset)


def test_values_and_gradients_get_points_and_data_on_the_device(mock_gpu):
    seen = set()

    def watched(function):
        def call(x, A, y):
            seen.add((function.__name__, all(map(is_device_array, (x, A, y)))))
            return function(x, A, y)

        return call

    problem = problems.from_functions(
        watched(solves.loss), solves.SHARDS, shape=4, grad=watched(solves.gradient)
    )
    seen.clear()
    dectool.solve(DGD, problem, steps=2, device=torch.device("cuda"))
    assert seen == {("loss", True), ("gradient", True)}


def test_survivors_are_measured_on_the_device(mock_gpu):
    options = {"faults": [sim.Crash(1, at=2.5)], "compute": sim.Constant(1.0), "missing": "self"}
    runs = [
        dectool.solve(DGD, solves.least_squares(), steps=6, backend="sim", device=device, **options)
        for device in ("cuda", "cpu")
    ]
    assert runs[0].last["alive"] == 2
    solves.check_histories(*runs)


def compare(**options):
    return dectool.compare(
        [DGD], solves.least_squares(), topology=topology.ring(3), steps=3, **options
    )


def test_a_comparison_takes_a_device(mock_gpu):
    study = compare(device="cuda")
    assert study.about["device"] == "cuda"
    np.testing.assert_allclose(
        study.runs[0].records["gap"], compare(processes=1).runs[0].records["gap"]
    )


def test_the_command_takes_a_device(mock_gpu):
    arguments = [
        "solve",
        "dgd",
        "--problem",
        "quadratic",
        "--steps",
        "2",
        "--device",
        "cuda",
        "--json",
    ]
    assert json.loads(CliRunner().invoke(app, arguments).stdout)["device"] == "cuda"


def test_a_missing_gpu_is_an_error_and_not_a_result(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(ArgumentError, match=r"device='cuda', but PyTorch .* or omit device"):
        dectool.solve(DGD, solves.least_squares(), steps=1, device="cuda")
    with pytest.raises(ArgumentError, match="device='cuda', but PyTorch"):
        compare(device="cuda")


def test_a_process_that_cannot_start_cuda_names_the_start_method(monkeypatch):
    def fail():
        raise RuntimeError("CUDA driver initialization failed")

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "init", fail)
    with pytest.raises(RuntimeError, match="DECTOOL_START_METHOD=spawn"):
        dectool.solve(DGD, solves.least_squares(), steps=1, device="cuda")


class Own(problems.Problem):
    def value(self, x, rank):
        return x @ x

    def grad(self, x, rank):
        return 2 * x


@pytest.mark.parametrize(
    ("problem", "device", "fix"),
    [
        (solves.least_squares(), "gpu", "expected 'cpu', 'cuda'"),
        (problems.LeastSquares(sparse.csr_array(solves.A), solves.LABELS, n=3), "cuda", "toarray"),
        (Own(3, (4,), "own").with_noise(1.0), "cuda", "from_functions"),
        (None, "cuda", "backend='mpi'"),
    ],
)
def test_what_cannot_use_a_device_names_the_fix(mock_gpu, problem, device, fix):
    with pytest.raises(ArgumentError, match=f"device='{device}'.*{fix}"):
        dectool.solve(DGD, problem, x0=np.zeros((3, 4)), steps=1, device=device, offload=True)
