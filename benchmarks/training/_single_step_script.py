"""A DDP script that takes one timed step whenever ``benchmarks.training.launchers`` asks for it."""

import socket
import sys
import time

import torch
import torch.distributed as dist
from torch import nn


def main(path: str, job: str, kind: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    layers = [nn.TransformerEncoderLayer(256, 4, 1024, 0.0, batch_first=True) for _ in range(8)]
    module = nn.Sequential()
    for layer in layers:
        module.append(layer)
        if kind == "batch-norm":
            module.append(nn.BatchNorm1d(32))
    model = nn.parallel.DistributedDataParallel(
        module, bucket_cap_mb=4, gradient_as_bucket_view=True
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    x = torch.randn(8, 32, 256, generator=torch.Generator().manual_seed(dist.get_rank()))
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(path)
        file = link.makefile("rw")
        print(job, file=file, flush=True)
        while file.readline():
            start, used = time.perf_counter(), time.process_time()
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            spent = time.perf_counter() - start, time.process_time() - used
            checksum = float(next(module.parameters()).detach().double().sum())
            print(*spent, checksum, file=file, flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
