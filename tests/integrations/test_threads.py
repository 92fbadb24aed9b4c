"""A script's other threads may call ``torch.distributed``; that takes no simulated time."""

import re

import pytest
import torch
import torch.distributed.checkpoint as dcp

from tests.integrations import launch
from tests.integrations.launch import DECTOOL, SCRIPTS, call

pytestmark = pytest.mark.slow

SIMULATED = "--compute=constant:10ms", "--network=alphabeta:latency=1e-4,bandwidth=1e6"


def run(folder, *options, mode="threads", succeeds=True):
    command = *DECTOOL, SCRIPTS / "threads.py", "-n", 3, "--cuda-is-cpu", *options
    return call(*command, "--", folder, mode, preload=True, succeeds=succeeds)


def check_threads(folder, output):
    caller = r"thread 'metrics_0' of rank 0 \(\S*threads.py, line \d+\)"
    assert re.search(rf"alone: {caller} has waited \S+ s for rank \d", output)
    assert re.search(rf"foreign: {caller} waits for an operation that the main thread", output)
    saved = {f"rank {rank}": torch.tensor(-1) for rank in range(3)}
    with pytest.warns(UserWarning, match="single process"):
        dcp.load(saved, checkpoint_id=folder)
    assert [*map(int, saved.values())] == [0, 1, 2]


@pytest.mark.parametrize("strategy", [["--strategy=diloco:every=4"], []])
def test_the_report_is_that_of_a_run_without_threads(tmp_path, monkeypatch, strategy):
    monkeypatch.setitem(launch.ENV, "DECTOOL_CORES", "1")  # a waiting rank must give up its core
    output = run(tmp_path, *SIMULATED, *strategy)
    check_threads(tmp_path, output)
    expected = run(tmp_path, *SIMULATED, *strategy, mode="none")
    report = re.compile(r"^  (?:time|step time|exposed|sent|torch).*", re.MULTILINE)
    assert len(report.findall(expected)) == 5
    assert report.findall(output) == report.findall(expected)


@pytest.mark.processes
@pytest.mark.parametrize("backend", ["mpi", "elastic"])
def test_real_ranks_serve_threads(tmp_path, backend):
    check_threads(tmp_path, run(tmp_path, f"--backend={backend}", "--strategy=diloco:every=4"))


def test_a_simulation_that_loses_ranks_refuses_them(tmp_path):
    faults = "--strategy=allreduce", "--missing=self", "--fault=crash:2,at=100"
    output = run(tmp_path, *SIMULATED, *faults, succeeds=False)
    assert re.search(r"thread 'metrics_0' of rank \d \(.*line \d+\) called allreduce, but", output)
