"""Validation loss of the strategies on the transformer and the text of ``examples/train_lm.py``.

``dectool compare`` trains on four simulated ranks, with 10 ms per pass and three seeds. It sweeps
two learning rates, and two outer ones for DiLoCo. Compression takes no simulated time. On the slow
network each strategy gets the time of 720 steps of all-reduce, and on the fast one 3,000 steps.

    python -m benchmarks.training.language_model [slow] [fast]

The byte-level model has 2 layers, and trains with AdamW on 8 x 32 bytes per rank and step. The text
is 800 kB of the documentation and source code that come with Python, NetworkX, NumPy and SciPy, so
the losses depend slightly on their versions. They are those of rank 0's model. A model of this
size does not rank the methods at scale.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any

import torch

import dectool
from dectool import optim
from examples.train_lm import CONTEXT, Transformer, corpus

BATCH = 8

EVALUATE_EVERY = 90
"""Steps between evaluations: three rounds, at whose end rank 0 has the mean of all replicas."""

STRATEGIES = (
    "ddp",
    "ddp:compressor=minmax8",
    "awc@one_peer_exponential",
    "localsgd:30",
    "diloco:30,lr={outer}",
)
NETWORKS = {
    "slow": ("--network=ethernet:100Mbps", "--steps=720", "--equal=time"),
    "fast": ("--network=ethernet:100Gbps", "--steps=3000", "--equal=steps"),
}

text = cache(corpus)


def iid(
    comm: dectool.Communicator, strategy: Any, lr: float, steps: int = 300
) -> Iterator[dict[str, float]]:
    """Train with AdamW, a warm-up and a linear decay; yield the loss of rank 0's model."""
    train, held_out = text()
    windows = train.flatten().unfold(0, CONTEXT + 1, 1)
    held_out = held_out.flatten().unfold(0, CONTEXT + 1, 10 * CONTEXT)
    model = Transformer()
    adamw = torch.optim.AdamW(model.parameters(), lr, betas=(0.9, 0.95), fused=True)
    optimizer = optim.DistributedOptimizer(adamw, comm, strategy, model)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda k: min(20 * (k + 1) / steps, 1.0 - k / steps)
    )
    for step in range(1, steps + 1):
        model(windows[torch.randint(len(windows), (BATCH,))]).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if comm.rank == 0 and (step % EVALUATE_EVERY == 0 or step == steps):
            with torch.no_grad():
                loss = model(held_out).item()
            yield {"val_loss": loss}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("networks", nargs="*", choices=NETWORKS, help="default: both")
    command = [sys.executable, "-m", "dectool", "compare", f"{__file__}:iid", "-n4"]
    command += ["--compute=constant:10ms", "--control"]
    command += ["--sweep=lr=0.003,0.01", "--sweep=outer=0.4,0.7"]
    command += [f"--strategy={strategy}" for strategy in STRATEGIES]
    for name in parser.parse_args().networks or NETWORKS:
        subprocess.run([*command, *NETWORKS[name]], check=True)


if __name__ == "__main__":
    main()
