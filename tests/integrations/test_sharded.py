"""Unchanged FSDP scripts with a strategy between their workers."""

import pickle
import re
import sys

import pytest
import torch

from tests.integrations.launch import DECTOOL, SCRIPTS, call, written
from tests.optim.shard_cases import CASES

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def run(folder, scenarios, *options, strategy="diloco:every=2"):
    command = [*DECTOOL, SCRIPTS / "workers.py", "--cuda-is-cpu", "--strategy", strategy]
    output = call(*command, *options, "--", folder, *scenarios)
    assert set(re.findall(r"(\w+): passed", output)) == set(scenarios)
    return output


def write_paths_of_version_0_4(checkpoint):
    """Give a checkpoint's records the paths that dectool 0.4 wrote; return their number."""
    metadata = pickle.loads((checkpoint / ".metadata").read_bytes())
    keys = [key for key in metadata.planner_data if key.startswith("dectool.v1.")]
    metadata.planner_data.update({key: ("dectool", key) for key in keys})
    (checkpoint / ".metadata").write_bytes(pickle.dumps(metadata))
    return len(keys)


CONVERT = """
import pathlib, sys, torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

sys.modules["dectool"] = None
for folder in sorted(pathlib.Path(sys.argv[1]).iterdir()):
    dcp_to_torch_save(folder, folder / "whole.pt")
    model = torch.load(folder / "whole.pt")["model"]
    torch.testing.assert_close(model, torch.load(folder / "weights.pt"), atol=0, rtol=0)
    print("converted", folder.name)
"""


def test_steps_are_the_scripts_and_pytorch_alone_converts_worker_0s_model(tmp_path):
    scenarios = ["save_in_every_format", "rounds_end_at_the_scripts_steps"]
    run(tmp_path, [*scenarios, "steps_inside_the_backward_pass"], "-n", 4, "--ranks-per-node", 2)
    output = call(sys.executable, "-c", CONVERT, tmp_path / "formats")
    assert re.findall(r"converted (\w+)", output) == ["ddp", "flattened", "fsdp1", "fsdp2"]


def test_workers_train_save_and_resume_in_another_number(tmp_path):
    scenarios = ["all_workers_get_a_frozen_model", "shards_draw_their_own_numbers"]
    scenarios += ["fsdp1_agrees_with_the_wrapper", "a_worker_skips_a_step"]
    scenarios += ["a_worker_drops_its_gradients", "refusals", "save"]
    output = run(tmp_path, scenarios, "-n", 4, "--ranks-per-node", 2)
    assert re.search(r"saved its worker's model after step 5 \(\S*workers.py, line", output)
    assert "make all ranks wait" not in output  # FSDP's collectives stay within a worker
    assert write_paths_of_version_0_4(tmp_path / "saved") == 4
    run(tmp_path, ["resume", "mpi4py_has_the_rank"], "-n", 2, "--ranks-per-worker", 2)


def test_a_strategy_is_refused_if_all_ranks_happen_to_form_one_worker(tmp_path):
    command = [*DECTOOL, SCRIPTS / "workers.py", "--cuda-is-cpu", "--strategy", "diloco", "-n", 2]
    output = call(*command, "--", tmp_path, "save", succeeds=False)
    assert "pass --ranks-per-worker 2 to train as one worker" in " ".join(output.split())


def test_streaming_diloco_reads_and_writes_the_shards_within_a_round(tmp_path):
    options = "-n", 4, "--ranks-per-node", 2
    strategy = "streaming_diloco:every=8,fragments=2,delay=2"
    run(tmp_path, ["stale_copies_change_nothing"], *options, strategy=strategy)


def train_on_shards(folder, interface, names):
    options = ["-n", 6, "--ranks-per-node", 2, "--worker-topology", "path", "--cuda-is-cpu"]
    command = [*DECTOOL, SCRIPTS / "strategies_on_shards.py", *options, "--strategy", "diloco"]
    output = call(*command, "--", folder, interface, *names)
    assert set(re.findall(r"(\S+): passed", output)) == set(names)


@pytest.mark.parametrize(
    ("interface", "names"),
    [
        ("script", "SparseLoCo DeMo NoLoCo algorithms.CTA"),
        ("optimizer", "SparseLoCo-aligned DeMo-aligned PowerSGD"),
        ("fsdp1", "SparseLoCo NoLoCo SlowMo OneBitAdam"),
    ],
    ids=["script", "optimizer", "fsdp1"],
)
def test_shards_train_and_resume_as_the_model_or_its_pieces_do(tmp_path, interface, names):
    train_on_shards(tmp_path, interface, names.split())


@pytest.mark.parametrize("part", range(8))
@pytest.mark.parametrize("interface", ["script", "optimizer", "fsdp1"])
def test_every_strategy_on_shards(tmp_path, interface, part):
    train_on_shards(tmp_path, interface, [*CASES][part::8])


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "strategy",
    [
        "allreduce",
        "diloco:every=4",
        "streaming_diloco:every=4,fragments=2",
        "slowmo:every=4",
        "sparse_loco:every=4,keep=2",
    ],
)
def test_either_worker_loses_a_process_and_rejoins(tmp_path, monkeypatch, strategy):
    monkeypatch.chdir(tmp_path)
    options = ["-n", 4, "--ranks-per-worker", 2, "--strategy", strategy]
    options += ["--backend", "elastic:gossip_timeout=60,collective_timeout=60"]
    output = call(*DECTOOL, SCRIPTS / "rejoining_shards.py", *options, "--", tmp_path, "3,0")
    assert sorted(re.findall(r"rank (\d) has rejoined", output)) == [*"0123"]
    assert "DDP" not in output
    assert "register" not in output  # the script has marked its sum as a metric
    step, weights, _, lr = torch.load(tmp_path / "0.pt")
    for rank in range(4):
        found = torch.load(tmp_path / f"{rank}.pt")
        assert (found[0], found[2], found[3]) == (step, {step}, lr)
        if "streaming" not in strategy:  # whose other fragment is in the middle of its round
            assert torch.equal(found[1], weights)


def test_a_check_of_the_replicas_is_explained(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = """
        import torch, torch.distributed as dist
        from torch.nn.parallel import DistributedDataParallel as DDP
        dist.init_process_group("gloo")
        model = torch.nn.Linear(2, 1)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(9):
            model(torch.rand(1, 2)).sum().backward()
            model = step and model or DDP(model); assert step < 3
            sgd.step()
    """
    options = ["-n", 2, "--strategy", "diloco:every=2"]
    output = call(*DECTOOL, written(tmp_path, text), *options, succeeds=False)
    assert "under DiLoCo, the ranks' weights and optimizer states differ" in output
