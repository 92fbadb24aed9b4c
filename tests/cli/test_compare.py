"""``dectool compare`` with no options but the network."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
from typer.testing import CliRunner

from dectool.cli._app import app
from dectool.cli.compare import _claim_default_directory
from tests.integrations.launch import ENV, call, written

SCRIPT = """
    import argparse, torch, torch.distributed as dist

    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--device", default="cuda")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 4096).to(args.device)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=400)
    torch.manual_seed(1 + dist.get_rank())
    for epoch in range(args.epochs):
        for _ in range(4):
            model(torch.randn(16, 8, device=args.device)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        if dist.get_rank() == 0:
            error = net.weight.square().mean().item()
            print(f"Val Loss: {error:.6f}, Val Acc: {100 - 1000 * error:.3f}")
"""
COMPARE = [sys.executable, "-m", "dectool", "compare", "script.py", "-n", "2"]


@pytest.fixture
def project(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    return written(tmp_path, SCRIPT).parent


def list_results(project):
    return {path: path.stat().st_mtime_ns for path in project.glob("dectool-study/runs/*/*.json")}


@pytest.mark.slow
def test_one_command_states_its_choices_and_a_verdict(project):
    output = call(*COMPARE, "--network", "100Mbps")
    for part in (
        "script.py: 2 ranks, 147 kB of gradients, --epochs 3, 12 steps",
        "so an A100 is assumed",
        "strategies train this script correctly",
        "Report: dectool-study/report.html",
    ):
        assert part in output
    (command,) = [line for line in output.splitlines() if "dectool run script.py" in line]
    assert "--backend mpi --strategy " in command
    assert "--gpu" not in command

    stored = list_results(project)
    call(*COMPARE, "--network", "100Mbps", "--metric", "val acc", "--margin", "1", "--seeds", "3")
    assert list_results(project) == stored
    saved = json.loads((project / "dectool-study/comparison.json").read_text())
    assert "val_acc" in json.dumps(saved)


@pytest.mark.slow
def test_a_script_that_leaves_the_gpu_unused_is_timed_on_the_cpu(project):
    output = call(*COMPARE, "--network", "100Gbps,latency=0", "--seeds", "1", "--", "--device=cpu")
    assert "measured on one CPU core" in output


@pytest.mark.slow
def test_ctrl_c_prints_what_is_known_and_how_to_go_on(project):
    command = [*COMPARE, "--network", "100Mbps", "--seeds", "50"]
    with subprocess.Popen(
        command,
        env=ENV,
        stderr=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    ) as process:
        next(line for line in process.stderr if line.startswith("[4/"))
        os.kill(process.pid, signal.SIGINT)
        rest = process.stderr.read()
    assert process.returncode == 130
    assert "Interrupted. From" in rest
    assert "minmax8" in rest
    assert "Finished runs are kept in dectool-study. To go on, repeat the command." in rest


@pytest.mark.parametrize(
    ("words", "advice"),
    [("script.py", "--network 1Gbps"), ("script.py:train --network 1Gbps", "--strategy ddp")],
)
def test_a_missing_choice_is_asked_for(project, words, advice):
    result = CliRunner().invoke(app, ["compare", *words.split()])
    assert result.exit_code == 2
    assert advice in " ".join(result.output.split())


def test_commands_that_run_together_get_their_own_directories(project):
    with ExitStack() as stack:
        names = [_claim_default_directory(stack).name for _ in range(2)]
    assert names == ["dectool-study", "dectool-study-2"]
    with ExitStack() as stack:
        assert _claim_default_directory(stack).name == "dectool-study"
