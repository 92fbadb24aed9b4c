"""What ``make gpu`` measures, on the stand-in for a GPU, and its way into the manual."""

from __future__ import annotations

import sys

import pytest

from benchmarks._harness.tables import main
from benchmarks.gpu import operations as gpu
from docs._ext.gpu_results import tables
from tests.devices.programs import drawing

pytestmark = pytest.mark.slow


def test_every_line_reaches_the_manual(devices, tmp_path, monkeypatch):
    def program(comm, measure, size):
        drawing(comm, "gpu")
        return measure(comm, "gpu", size, 1)

    rows = []
    for measure, n, size in ((gpu.kernels, 1, 5000), (gpu.average, 2, 5000)):
        rows += devices.run(program, n=n, args=(measure, size)).values[0]
    monkeypatch.setattr(sys, "argv", ["gpu", "--json", str(tmp_path / "gpu.json")])
    main("On a GPU", lambda tell: (rows, ["Stand-in, NCCL 2"]), unit="", with_notes=True)
    text = tables(tmp_path)
    assert "Stand-in, NCCL 2" in text
    budgets = {">= 0.7": 13, ">= 0.25": 2, "<= 0.5": 1, ">= 0.6": 1}
    assert {budget: text.count(budget) for budget in budgets} == budgets
