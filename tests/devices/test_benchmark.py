"""What ``make gpu`` measures, on the stand-in for a GPU, and its way into the manual."""

from __future__ import annotations

import sys

import pytest

import dectool
from benchmarks import _table, gpu
from docs._ext.gpu_results import tables
from tests.devices.programs import drawing

pytestmark = pytest.mark.nightly


def test_the_comparison_with_ddp():
    how = {"args": ("cpu", 2, 1, "gloo"), "env": {"DECTOOL_DEVICE": "checking"}}
    rows = dectool.run(gpu.against_ddp, n=2, backend="mpi", **how).values[0]
    assert [row.case.split(", ")[1] for row in rows] == ["AllReduce; DDP", "AWC; DDP"]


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
    assert [text.count(budget) for budget in (">= 0.7", ">= 0.6", "<= 1.05")] == [15, 1, 2]
