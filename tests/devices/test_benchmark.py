"""What ``make gpu`` measures, on the stand-in for a GPU, and its way into the manual."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

import dectool
from benchmarks import _table, _training, gpu
from docs._ext.gpu_results import tables
from tests.devices.programs import drawing

pytestmark = pytest.mark.nightly


def test_the_comparison_with_ddp():
    def program(comm):
        """Run the benchmark on a small model, with a clock that only its steps advance."""
        now, models = [0.0], []

        def make_model():
            models.append(torch.nn.Linear(784, 10))
            return models[-1]

        def make_step(way, *arguments):
            step = _training.step_with(way, *arguments)
            milliseconds = {"DDP": 2, "AllReduce": 1, "AWC": 3}[type(way).__name__]

            def timed_step(x, y):
                step(x, y)
                now[0] += 1e-3 * milliseconds * (1 + comm.rank)

            return timed_step

        torch.manual_seed(comm.rank)  # for different batches
        clock = SimpleNamespace(perf_counter=lambda: now[0])
        with mock.patch.multiple(gpu, mlp=make_model, step_with=make_step, time=clock):
            rows = gpu.against_ddp(comm, "cpu", 2, 2, "gloo")
        return rows, [model.weight.detach().numpy() for model in models]

    ranks = dectool.run(program, n=2, backend="mpi", env={"DECTOOL_DEVICE": "checking"}).values
    (rows, (ddp, allreduce, awc)), (_, others) = ranks
    assert [row.case.split(", ")[1] for row in rows] == ["AllReduce; DDP", "AWC; DDP"]
    # Milliseconds per step of the slower rank.
    found = [(row.ours, row.rival, row.ratio) for row in rows]
    np.testing.assert_allclose(found, [(2, 4, 0.5), (6, 4, 1.5)])
    assert [row.ok for row in rows] == [True, False]
    # The comparison is fair only if AllReduce computes what DDP does.
    for weights in (allreduce, *others[:2]):
        np.testing.assert_array_equal(weights, ddp)
    assert not np.array_equal(awc, others[2])


def test_every_line_reaches_the_manual(devices, tmp_path, monkeypatch):
    def program(comm, measure, size):
        drawing(comm, "gpu")
        return measure(comm, "gpu", size, 1)

    rows = []
    for measure, n, size in ((gpu.kernels, 1, 5000), (gpu.average, 2, 5000), (gpu.steps, 1, 2)):
        rows += devices.run(program, n=n, args=(measure, size)).values[0]
    monkeypatch.setattr(sys, "argv", ["gpu", "--json", str(tmp_path / "gpu.json")])
    _table.main("On a GPU", lambda tell: (rows, ["Stand-in, NCCL 2"]), unit="", with_notes=True)
    text = tables(tmp_path)
    assert "Stand-in, NCCL 2" in text
    budgets = {">= 0.7": 13, ">= 0.25": 2, "<= 0.5": 1, ">= 0.6": 1, "<= 1.05": 2}
    assert {budget: text.count(budget) for budget in budgets} == budgets
