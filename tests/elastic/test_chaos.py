"""A short run of ``benchmarks.elastic.chaos``: kills, freezes and partitions, with a real etcd."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.etcd,
    pytest.mark.skipif(sys.platform != "linux", reason="finds its workers in /proc"),
]


def test_random_faults_cause_no_hang_and_no_disagreement(tmp_path):
    file = tmp_path / "found.json"
    # In another process, since it forks.
    command = [
        sys.executable,
        "-m",
        "benchmarks.elastic.chaos",
        "--seconds=8",
        "--hosts=3",
        "--seeds=1",
    ]
    command += [f"--json={file}", "--seed=66"]  # its first round: kill, freeze and partition
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    runs = json.loads(file.read_text())
    assert [*runs] == ["AllReduce", "DiLoCo", "AWC"]
    for name, found in runs.items():
        assert (found["finished"], found["unequal"]) == (5, 0)
        assert found["rejoins"] > 0
        assert (found["means"] > 0) == (name != "AWC")
        # Much of so short a run has faults, so it need only get most of the way from chance.
        assert math.log(10) - found["loss"] > 0.7 * (math.log(10) - found["range"][1])
