"""Rank 1 skips a step and ends, while rank 0 waits in NCCL for its third round."""

import os

import torch
import torch.distributed as dist

import tests.cuda.stub.kernels  # noqa: F401 (registers the operators)

dist.init_process_group("nccl")
gpu = int(os.environ["LOCAL_RANK"])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).to(gpu), device_ids=[gpu])
sgd = torch.optim.SGD(model.parameters(), lr=0.1)
for iteration in range(12):
    sgd.zero_grad()
    model(torch.ones(1, device=gpu)).sum().backward()
    if (dist.get_rank(), iteration) != (1, 5):
        sgd.step()
