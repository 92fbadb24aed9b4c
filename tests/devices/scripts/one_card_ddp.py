"""An ordinary DDP script for CUDA; each rank saves its weights. Arguments: MODE FOLDER."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn

from tests.devices.one_card import count_host_bytes, prepare_stub

prepare_stub()
mode, folder = sys.argv[1:]
torch.backends.cudnn.allow_tf32 = False
dist.init_process_group("nccl")
rank = dist.get_rank()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
assert (torch.cuda.current_device(), torch.cuda.device_count()) == (rank, dist.get_world_size())

torch.manual_seed(0)
layers = nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.GELU(), nn.Flatten(), nn.Linear(3136, 100)
model = nn.Sequential(*layers).to(device)
if mode == "syncbn":
    model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
model = nn.parallel.DistributedDataParallel(model, device_ids=[rank], output_device=rank)
forward = torch.compile(model) if mode == "compile" else model
if mode == "fsdp":
    from torch.distributed.fsdp import fully_shard

    fully_shard(nn.Linear(4, 4).to(device))
if mode == "huge":
    torch.empty(1 << 40, device=device)
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
scaler = torch.amp.GradScaler(enabled=mode == "amp", init_scale=1024.0)
start = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
torch.manual_seed(1 + rank)
images = torch.randn(8, 8, 3, 16, 16).cuda(rank)
labels = torch.randint(100, (8, 8)).to(rank)
if images.is_cuda:
    assert images.device == labels.device == device
    assert images.get_device() == rank
    states = torch.cuda.get_rng_state_all()
    torch.cuda.manual_seed(5)
    states[rank] = torch.cuda.get_rng_state(device)
    torch.cuda.manual_seed(6)
    torch.cuda.set_rng_state_all(states)
    assert (len(states), torch.cuda.initial_seed()) == (dist.get_world_size(), 5)
    assert images.cpu().untyped_storage().cuda(rank).is_cuda

host_bytes = []
for x, y in zip(images, labels, strict=True):
    with torch.autocast("cuda", torch.float16, enabled=mode == "amp"):
        loss = nn.functional.cross_entropy(forward(x), y)
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    host_bytes.append(count_host_bytes())
    if mode == "save" and (rank, len(host_bytes)) == (0, 6):
        torch.save(model.state_dict(), "within_a_round.pt")
update = nn.utils.parameters_to_vector(model.parameters()).detach().cpu() - start
about = {"is_cuda": images.is_cuda, "host_bytes": host_bytes[-1] - host_bytes[-2]}
torch.save({"update": update.tolist(), **about}, os.path.join(folder, f"{rank}.pt"))
dist.destroy_process_group()
