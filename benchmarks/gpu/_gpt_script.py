"""A DDP script for CUDA that trains a transformer on random text; ``gpu.scripts`` times it."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks._harness.training_loops import Transformer

SIZES = {"10M": (1000, 384, 5, (16, 128)), "124M": (25_152, 768, 12, (8, 1024))}
"""Words, width, layers, and the shape of a batch."""

parser = argparse.ArgumentParser()
parser.add_argument("size", choices=SIZES)
parser.add_argument("--steps", type=int, default=30)
parser.add_argument("--report", type=Path, help="gets the real time of a step [s]")
args = parser.parse_args()

words, width, layers, shape = SIZES[args.size]
device = f"cuda:{os.environ.get('LOCAL_RANK', 0)}"
with torch.device(device):
    model: torch.nn.Module = Transformer(words, width, layers)
if "RANK" in os.environ:
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
ends = []
for _ in range(args.steps):
    text = torch.randint(words, shape, device=device)
    with torch.autocast("cuda", torch.bfloat16, enabled=args.size == "124M"):
        loss = torch.nn.functional.cross_entropy(model(text), text.flatten())
    torch.autograd.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
    loss.item()
    ends.append(os.times().elapsed)  # a simulation replaces the clocks of the module time
if args.report and device == "cuda:0":
    later = ends[len(ends) // 3 :]
    args.report.write_text(str((later[-1] - later[0]) / (len(later) - 1)))
