"""What ``dectool compare`` learns from the first steps of a script."""

import json
import sys

import pytest
from typer.testing import CliRunner

from dectool.cli import _script_probe
from dectool.cli._app import app
from tests.integrations.launch import call, written

pytestmark = pytest.mark.slow

SCRIPT = """
    import argparse, os, torch, torch.distributed as dist

    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--teacher", choices=["common", "own"])
    parser.add_argument("--lr", type=float, default=1)
    parser.add_argument("--last", type=int, default=100)
    parser.add_argument("--checkpoint")
    args = parser.parse_args()

    def train(rank):
        dist.init_process_group("gloo", rank=rank, world_size=2)
        torch.manual_seed(rank)
        net = torch.nn.Linear(64, 512)
        net.teacher = torch.nn.Parameter(torch.zeros(512), requires_grad=False)
        model = torch.nn.parallel.DistributedDataParallel(net)
        optimizer = torch.optim.SGD(model.parameters(), lr=args.lr)
        if args.checkpoint and rank == 0:
            assert not os.path.exists(args.checkpoint)
            torch.save(net.state_dict(), args.checkpoint)
        for epoch in range(args.epochs):
            for k, x in enumerate(torch.utils.data.DataLoader(torch.randn(192, 64), 8)):
                assert k <= args.last
                model(x).square().mean().backward()
                if k % 2:
                    optimizer.step()
                    optimizer.zero_grad()
                    if args.teacher:
                        net.teacher.lerp_(net.bias.detach() + rank * (args.teacher == "own"), 0.1)

    if __name__ == "__main__":
        torch.multiprocessing.spawn(train, nprocs=2)
"""
COMPARE = "compare script.py --network 1Gbps --seeds 1 "


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    return written(tmp_path, SCRIPT).parent


def compare(options):
    return call(sys.executable, "-m", "dectool", *(COMPARE + options).split(), preload=True)


def list_results(project):
    return {path: path.stat().st_mtime_ns for path in project.rglob("result.json")}


def test_a_study_ends_after_one_stored_probe_if_ddp_hardly_waits(project):
    output = compare("--compute constant:1s --metric accuracy -- --last 16")
    assert "2, as many as the script spawns" in output
    assert "DDP waits 0% of the time in the first 8 steps" in output
    assert "Do not switch" in output
    stored = list_results(project)
    assert len(stored) == 1
    assert "Do not switch" in compare("-n 2 --compute constant:1s -- --last 16")
    assert list_results(project) == stored


def test_a_named_study_states_its_cost_and_keeps_nothing_of_the_probe(project):
    arguments = f"--epochs 2 --checkpoint {project / 'model.pt'}"
    output = compare(f"-n 2 --compute constant:1s --strategy ddp -- {arguments}")
    assert "in about 1 run of 24 steps" in output
    assert "lower the script's --epochs 2" in output
    assert "--epochs 2, 24 steps" in output
    assert '"probe' not in (project / "dectool-study/comparison.json").read_text()


def test_a_slow_first_step_is_reported_but_ends_no_study(monkeypatch):
    monkeypatch.setattr(_script_probe, "QUICK", _script_probe.QUICK._replace(seconds=0.0))
    result = CliRunner().invoke(app, f"{COMPARE} -n 2 --compute constant:1s --json")
    assert "in the first step" in result.stderr
    assert "a run like its first 3 steps" in json.loads(result.stdout)["verdict"]


def test_a_loss_that_rises_at_first_does_not_hide_the_cost():
    assert "of 12 steps" in compare("-n 2 --strategy ddp -- --lr 1000")


def test_the_cost_follows_the_sweep_and_the_given_steps():
    output = compare("-n 2 --strategy localsgd:{h} --sweep h=2,4 --steps 30 -- --last {steps}")
    assert "in about 2 runs of 30 steps" in output
    assert "lower --steps 30" in output


def test_a_given_number_of_ranks_is_kept():
    result = CliRunner().invoke(app, f"{COMPARE} -n 3")
    assert "pass -n 2" in " ".join(result.output.split())


def test_a_momentum_teacher_leaves_the_strategies_that_average_gradients():
    output = compare("-n 2 --compute constant:1ms -- --teacher common")
    assert "local SGD is unsafe" in output
    assert "trying    ddp:compressor=minmax8" in output
    assert "awc" not in output


def test_a_script_that_is_also_unsafe_with_allreduce_is_refused():
    result = CliRunner().invoke(app, f"{COMPARE} -n 2 --compute constant:1ms -- --teacher own")
    assert result.exit_code == 2
    assert "is not safe with a strategy" in " ".join(result.output.split())
