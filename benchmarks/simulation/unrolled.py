"""Learning ten unrolled steps of gradient tracking, against the matrix form in PyTorch.

An epoch is the forward pass, the backward pass and a step of Adam, for least squares with 20
samples and 10 variables per rank, on a ring. Both programs run the same function, in turn.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch

import dectool
from benchmarks._harness.tables import Row, compare, interleaved, main
from dectool import topology

STEPS, SAMPLES, DIM, EPOCHS = 10, 20, 10, 30


def learn(mix: Any, A: Any, b: Any, optimum: Any, mask: Any) -> float:
    """Return the last loss; the weights are learned too if their ``mask`` is given."""
    log_lr = torch.full((STEPS,), -3.0, dtype=A.dtype, requires_grad=True)
    logits = torch.zeros(STEPS, len(A), len(A), dtype=A.dtype, requires_grad=True)
    optimizer = torch.optim.Adam([log_lr, logits], 0.05)

    def grad(x: Any) -> Any:
        return (A.mT @ (A @ x[..., None] - b[..., None]))[..., 0] / SAMPLES

    for _ in range(EPOCHS):
        x = torch.zeros_like(A[:, 0])
        y = g = grad(x)
        for k in range(STEPS):
            W = None if mask is None else logits[k].masked_fill(~mask, -torch.inf).softmax(1)
            mixed_x, mixed_y = mix((x, y), W)
            x = mixed_x - log_lr[k].exp() * y
            new = grad(x)
            y = mixed_y + new - g
            g = new
        loss = (x - optimum).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return float(loss.item())


def _learn_stacked(comm: dectool.Communicator, *data: Any) -> float:
    with comm.differentiable():
        return learn(comm.neighbor_allreduce, *data)


def _multiply(fixed: Any, values: Any, W: Any) -> Any:
    return [(fixed if W is None else W) @ X for X in values]


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure both sizes, with and without learned weights."""
    torch.set_num_threads(1)
    rows = []
    for n in (8, 50):
        rng = np.random.default_rng(0)
        A = torch.tensor(rng.normal(size=(n, SAMPLES, DIM)))
        b = A.sum(-1) + torch.tensor(rng.normal(size=(n, SAMPLES)))
        optimum = torch.linalg.lstsq(A.flatten(0, 1), b.reshape(-1, 1)).solution[:, 0]
        ring = topology.ring(n)
        W = torch.tensor(ring.to_dense())
        for name, mask, goal in (("step sizes", None, 2.0), ("with weights", W != 0, None)):
            tell(case := f"{name}, {n} ranks")
            data = A, b, optimum, mask
            ours = partial(dectool.run, _learn_stacked, topology=ring, args=data, backend="stacked")
            dense = partial(learn, partial(_multiply, W), *data)
            np.testing.assert_allclose(ours().values[0], dense(), rtol=1e-8)
            candidates = {"ours": ours, "dense": dense}
            seconds = interleaved(candidates, repetitions=7, timer=time.process_time)
            per_epoch = [1e3 * value / EPOCHS for value in seconds.values()]
            rows.append(compare(case, *per_epoch, ratio_at_most=goal))
    return rows, ["both programs end with the same loss"]


if __name__ == "__main__":
    main('An epoch of an unrolled method on "stacked"; the matrix form', measure, unit="ms")
