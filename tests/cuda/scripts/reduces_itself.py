"""Reduces gradients in a hook and after the pass, and divides its optimizer, all over NCCL."""

import os

import torch
import torch.distributed as dist

import tests.cuda.stub.kernels  # noqa: F401 (registers the operators)

gpu = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(gpu)
dist.init_process_group("nccl")
rank = dist.get_rank()


class Divided(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for k, p in enumerate(self.param_groups[0]["params"]):
            if k % dist.get_world_size() == dist.get_rank():
                p.sub_(p.grad, alpha=0.25)
            dist.broadcast(p, k % dist.get_world_size())


def average(parameter):
    dist.all_reduce(parameter.grad)
    parameter.grad /= 2


a, b = (torch.nn.Parameter(torch.zeros(1, device=gpu)) for _ in range(2))
a.register_post_accumulate_grad_hook(average)
optimizer = Divided([a, b], {})
path = []
for _ in range(4):
    optimizer.zero_grad()
    ((a - 2 * rank).square() + (b - 2 * rank).square()).sum().backward()
    average(b)
    optimizer.step()
    path.append((a.item(), b.item()))
print(f"rank {rank}: {path}")
