"""An FSDP2 script in which the ranks of the second argument die, one after the other."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
rank, folder = dist.get_rank(), Path(sys.argv[1])
victims = [int(one) for one in sys.argv[2].split(",")]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.Tanh(), torch.nn.Linear(7, 3))
for module in (model[0], model):
    fully_shard(module)
adam = torch.optim.Adam(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(adam, 0.999)
step = whole = 0
while True:
    x = torch.randn(8, 5, generator=torch.Generator().manual_seed(4 * step + rank))
    (model(x) - x[:, :3]).square().mean().backward()
    adam.step()
    scheduler.step()
    adam.zero_grad()
    step += 1
    dead = [(folder / f"died {k}").exists() for k in range(len(victims))]
    dist.all_reduce(counts := torch.tensor([1, all(dead)]))  # dectool: metric
    whole = whole + 1 if counts[0] == 4 else 0
    if counts[1] == 4 and step % 4 == 0:
        break
    if whole == 6 and not all(dead) and rank == victims[dead.index(False)]:
        (folder / f"died {dead.index(False)}").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.05 if 1 < counts[0] < 4 else 0)  # a worker that catches up is alone
weights = torch.cat([p.full_tensor().flatten() for p in model.parameters()])
counts = {int(state["step"]) for state in adam.state.values()}
torch.save((step, weights.detach(), counts, adam.param_groups[0]["lr"]), folder / f"{rank}.pt")
