"""A torchrun script that trains a transformer on random tokens, for ``script_cores``."""

from __future__ import annotations

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

VOCABULARY, CONTEXT = 256, 64


def build(width: int, layers: int) -> nn.Sequential:
    """Return an encoder of about ``12 * layers * width**2`` parameters."""
    blocks = [
        nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True)
        for _ in range(layers)
    ]
    return nn.Sequential(nn.Embedding(VOCABULARY, width), *blocks, nn.Linear(width, VOCABULARY))


def distribute(model: nn.Sequential, wrapper: str) -> nn.Module:
    """Return the model under "ddp" or "fsdp"."""
    if wrapper == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*list(model)[1:-1], model):
        fully_shard(module, mesh=mesh)
    return model


def main() -> None:
    """Train with AdamW; rank 0 prints lines of a name and a number."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--wrapper", choices=("none", "ddp", "fsdp"), default="none")
    parser.add_argument("--width", type=int, default=192)
    parser.add_argument("--layers", type=int, default=3)
    parser.add_argument("--batch", type=int, default=8)
    args = parser.parse_args()
    rank = int(os.environ.get("RANK", "0"))
    if rank == 0:
        ticks = Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[11:13]
        print("parent", os.getppid())
        print("parent_start", sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"))
    torch.manual_seed(0)
    model: nn.Module = (encoder := build(args.width, args.layers))
    parameters = sum(parameter.numel() for parameter in model.parameters())
    if args.wrapper != "none":
        dist.init_process_group("gloo")
        model = distribute(encoder, args.wrapper)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
    torch.manual_seed(rank)
    began = os.times().elapsed  # the clocks of `time` are simulated
    for _ in range(args.steps):
        text = torch.randint(VOCABULARY, (args.batch, CONTEXT + 1))
        logits = model(text[:, :-1])
        loss = nn.functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
    if rank == 0:
        print("loop", os.times().elapsed - began)
        print("parameters", parameters)
        print("loss", loss.item())
    if args.wrapper != "none":
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
