"""SIGTERM reaches rank 1 a step before rank 0, which then waits in the script's own all-reduce."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import tests.cuda.stub.kernels  # noqa: F401 (registers the operators)

rank = int(os.environ["LOCAL_RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).cuda())
sgd = torch.optim.SGD(model.parameters(), lr=0.01)
try:
    for step in range(10_000):
        sgd.zero_grad()
        loss = model(torch.ones(1, device="cuda")).sum()
        loss.backward()
        if step + rank == 6:
            signal.raise_signal(signal.SIGTERM)
        sgd.step()
        dist.all_reduce(loss.detach())
finally:
    torch.cuda.synchronize()
    Path(sys.argv[1], f"{rank}.step").write_text(str(step))
