"""Validation loss of the strategies on the transformer and the text of ``examples/train_lm.py``.

This is a training function for ``dectool compare``, which spares each run the start of a script.
The commands are in ``benchmarks/README.md``.

The byte-level model has 2 layers, and trains with AdamW on 8 x 32 bytes per rank and step. The text
is 800 kB of the documentation and source code that come with Python, NetworkX, NumPy and SciPy, so
the losses depend slightly on their versions. They are those of rank 0's model.
"""

from __future__ import annotations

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
