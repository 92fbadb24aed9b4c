"""Trains with Adam and without a seed: ``endless.py WRAPPER [FEATURE ...]``."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

wrapper, *features = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank()
print("the script's own output")


def change_files(folder):
    """Change a directory on rank 0, and see the changes on every rank."""
    assert (folder / "old.txt").read_text() == "old"  # not what an earlier run of the check left
    dist.barrier()
    if rank == 0:
        (folder / "new").mkdir()
        torch.save(torch.ones(2), folder / "new/model.pt")
        with open(folder / "old.txt", "a") as file:
            file.write(" and new")
        (folder / "stale.txt").unlink()
        shutil.rmtree(folder / "tree")
        (folder / "run.lock").touch()
        os.close(os.open(folder / "trace", os.O_CREAT | os.O_APPEND | os.O_WRONLY))
    dist.barrier()
    assert sorted(os.listdir(folder)) == ["new", "old.txt", "run.lock", "trace"]
    assert (folder / "old.txt").read_text() == "old and new"
    before = os.getcwd()
    os.chdir(folder / "new")
    assert torch.load("model.pt").sum() == 2
    assert Path("../old.txt").read_text() == "old and new"
    os.chdir(before)


if "files" in features:
    change_files(Path("results"))
    change_files(Path(os.environ["XDG_CACHE_HOME"], "results"))
    subprocess.run("echo child >> log.txt; mkdir -p made", shell=True, check=True)
    assert "child" in Path(__file__).with_name("log.txt").read_text()

# The first matrix has more elements than a sketch has bins, and no size divides by the ranks.
model = nn.Sequential(nn.Linear(37, 41), nn.Tanh(), nn.Dropout(0.1), nn.Linear(41, 3))
if wrapper == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
elif wrapper == "fsdp2":
    fully_shard(model[0])
    fully_shard(model)
else:
    options = {"device_id": torch.device("cpu"), "use_orig_params": wrapper == "fsdp1-views"}
    model[0] = FullyShardedDataParallel(model[0], **options)
    model = FullyShardedDataParallel(model, **options)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
warmup = 10**9 if "frozen" in features else 5 if "warmup" in features else 0


def compute_loss():
    x = torch.randn(8, 37)
    if "entropy" in features:
        x += torch.from_numpy(np.random.default_rng().normal(size=(8, 37))).float()
    with torch.autocast("cpu", torch.bfloat16, enabled="half" in features):
        loss = (model(x).float() - x[:, :3]).square().mean()
    optimizer.zero_grad()
    loss.backward()
    if "clip" in features:  # under a strategy, the world has each shard once per worker
        shards = [p.grad for p in model.parameters() if p.grad is not None]
        shards = [shard.to_local() for shard in shards] if wrapper == "fsdp2" else shards
        squares = sum((shard.square().sum() for shard in shards), torch.zeros(()))
        dist.all_reduce(squares)
        for shard in shards:
            shard /= squares.sqrt()
    return loss


for step in range(6 if "short" in features else 10**9):
    optimizer.param_groups[0]["lr"] = 0.01 * (step >= warmup)
    if "closure" in features:
        loss = optimizer.step(compute_loss)
    else:
        loss = compute_loss()
        optimizer.step()
    if "log" in features:
        dist.all_reduce(loss.detach())
    if "export" in features and step == 5 and rank == 0:
        torch.save(model.state_dict(), "model.pt")
    if "crash" in features:
        raise KeyError("a bug")
