"""Trains for 12 iterations, in which rank 1 skips a step; the arguments are words of options."""

import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

words = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.Linear(4, 2)
if "fsdp" in words:
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for iteration in range(14 if "longer" in words else 12):
    if "slow" in words and (rank, iteration) == (2, 1):
        time.sleep(4)  # its neighbors wait in step 2, and rank 0 waits for them in step 3
    optimizer.zero_grad()
    loss = model(torch.full((2, 4), float(rank))).square().mean()
    if "logs" in words and iteration > 4:
        dist.all_reduce(loss.detach().clone())
    is_bad = (rank, iteration) == (1, 5)
    if is_bad and "before-backward" in words:
        continue
    loss.backward()
    if not is_bad:
        optimizer.step()
