"""Unchanged scripts, and the integrations, with accumulation, clipping and a scheduler."""

import csv
import json

import pytest
import torch
from safetensors.torch import load_file

from tests.integrations.launch import DECTOOL, SCRIPTS, call, weights, written

pytestmark = pytest.mark.slow

DILOCO = "--strategy", "diloco:every=7"
"""Checkpoints after 4 or 5 steps are in the middle of a round."""


@pytest.mark.parametrize(
    "name",
    [
        "plain",
        "with_accelerate",
        "with_trainer",
        "with_lightning",
    ],
)
def test_allreduce_is_bitwise_identical_to_ddp_under_torchrun(name, tmp_path):
    ours = weights(f"{name}.py", tmp_path / "ours", "--strategy", "allreduce")
    assert ours == weights(f"{name}.py", tmp_path / "ddp")


def test_gossip_in_a_script_is_the_same_simulated_and_on_processes(tmp_path):
    simulated = weights("plain.py", tmp_path / "sim", "--strategy", "awc")
    assert simulated[0] != simulated[1]
    assert simulated == weights("plain.py", tmp_path / "mpi", "--strategy=awc", "--backend=mpi")


def test_trainer_exports_the_mean_and_resumes_a_simulated_round_on_processes(tmp_path):
    whole = weights("with_trainer.py", tmp_path / "a", *DILOCO, args=["--own"])
    assert whole[0] == whole[1]
    saved = tmp_path / "a/checkpoint-5"
    ranks = [load_file(path) for path in saved.glob("dectool/**/rank*.safetensors")]
    first, second = (rank["model.layers.0.weight"] for rank in ranks)
    assert not torch.equal(first, second)
    assert torch.equal(
        load_file(saved / "model.safetensors")["layers.0.weight"], (first + second) / 2
    )
    log = json.loads((saved / "trainer_state.json").read_text())["log_history"][-1]
    assert log["consensus_distance"] > 0
    assert log["bytes_sent"] > 0
    args = ["--own", "--resume", saved]
    assert weights("with_trainer.py", tmp_path / "b", *DILOCO, "--backend=mpi", args=args) == whole


def test_lightning_exports_the_mean_and_resumes_a_simulated_round_on_processes(tmp_path):
    whole = weights("with_lightning.py", tmp_path / "a", *DILOCO, args=["--own"])
    assert whole[0] == whole[1]
    saved = tmp_path / "a/epoch=0.ckpt"
    ranks = [load_file(path) for path in tmp_path.glob("a/epoch=0.ckpt.ranks/**/rank*.safetensors")]
    first, second = (rank["model.layers.0.weight"] for rank in ranks)
    assert not torch.equal(first, second)
    assert torch.equal(torch.load(saved)["state_dict"]["layers.0.weight"], (first + second) / 2)
    with next(tmp_path.glob("a/**/metrics.csv")).open() as file:
        assert float(next(csv.DictReader(file))["consensus_distance"]) > 0
    args = ["--own", "--resume", saved]
    assert (
        weights("with_lightning.py", tmp_path / "b", *DILOCO, "--backend=mpi", args=args) == whole
    )


def test_simulated_programs_have_their_own_accumulation_state_and_a_warning(tmp_path):
    text = """
        import accelerate, torch
        from dectool import optim
        def program(comm):
            accelerator = accelerate.Accelerator(gradient_accumulation_steps=4)
            model = torch.nn.Linear(2, 1)
            sgd = torch.optim.SGD(model.parameters())
            optimizer = optim.DistributedOptimizer(sgd, comm, optim.AWC(), model)
            batches = torch.utils.data.DataLoader(torch.ones(22, 2))
            model, prepared, batches = accelerator.prepare(model, optimizer, batches)
            for x in (x for _ in range(2) for x in batches):
                with accelerator.accumulate(model):
                    accelerator.backward(model(x).sum())
                    prepared.step()
                    prepared.zero_grad()
            return f"{optimizer.state_dict()['distributed']['step']} steps"
    """
    output = call(*DECTOOL, written(tmp_path, text), "-n", 2, preload=True)
    assert output.count("12 steps") == 2
    assert output.count("all 2 ranks got the same first batch") == 1


@pytest.mark.parametrize("first", ["step", "backward"])
def test_fsdp_workers_match_unsharded_ones(first):
    output = call(*DECTOOL, SCRIPTS / "sharded.py", "-n", 4, "--", first, preload=True)
    assert output.count("matches") == 5


def test_lightning_checkpoints_hold_the_mean_and_only_their_own_ranks_count(tmp_path):
    output = call(*DECTOOL, SCRIPTS / "lightning_checkpoints.py", "-n", 2, "--", tmp_path)
    assert output.count("resumed") == 2
    names = {name for path in tmp_path.glob("*.ranks/*.safetensors") for name in load_file(path)}
    assert {name for name in names if name.startswith("model.")} == {
        "model.layers.3.weight",
        "model.layers.3.bias",
    }


def test_distributed_checkpoints_hold_one_model_and_resume_the_strategy(tmp_path):
    script = SCRIPTS / "distributed_checkpoint.py"
    output = call(*DECTOOL, script, "-n", 2, "--strategy=diloco:every=2", "--", tmp_path)
    assert output.count("resumed") == 2
