"""Two nodes train with ``PerNode``; a rank of the second is killed, and its node rejoins."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import dectool
from dectool import optim
from tests.cuda.stub.kernels import read_counters

comm = dectool.init()
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(128, 128) for _ in range(8))).cuda()
adam = torch.optim.AdamW(model.parameters(), fused=True)
optimizer = optim.DistributedOptimizer(adam, comm, optim.PerNode(optim.DiLoCo(every=2)), model)
peaks = []
for step in comm.steps(10_000):
    if (comm.rank, step, comm.restarts) == (3, 5, 0):
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.full((128,), float(comm.rank), device="cuda")).sum().backward()
    optimizer.step()
    peaks.append(torch.cuda.max_memory_allocated())
    if step % 2 and comm.allreduce(comm.restarts, "sum") >= 2 and not comm.rejoining:
        break
    time.sleep(0.3 * bool(comm.gone))
report = {"weight": model[0].weight.sum().item(), "peaks": peaks, **read_counters()._asdict()}
Path(sys.argv[1], f"{comm.rank}.json").write_text(json.dumps(report))
