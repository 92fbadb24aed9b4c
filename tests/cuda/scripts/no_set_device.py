"""A DDP script that moves its model with ``.to(local_rank)``, and never calls ``set_device``."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from tests.cuda.stub.kernels import read_counters

dist.init_process_group("nccl")
rank, gpu = dist.get_rank(), int(os.environ["LOCAL_RANK"])
model = torch.nn.Linear(1, 1, bias=False).to(gpu)
torch.nn.init.zeros_(model.weight)
wrapped = torch.nn.parallel.DistributedDataParallel(model, device_ids=[gpu])
sgd = torch.optim.SGD(model.parameters(), lr=1.0)
waits = []
for _ in range(8):
    sgd.zero_grad()
    wrapped(torch.full((1,), rank + 1.0, device=gpu)).sum().backward()
    sgd.step()
    waits.append(read_counters().waits)
report = {"weight": model.weight.item(), "waits by step": waits, **read_counters()._asdict()}
Path(sys.argv[1], f"{rank}.json").write_text(json.dumps(report))
dist.destroy_process_group()
