"""Checks of gradient accumulation, clipping, loss scaling and uneven inputs."""

from __future__ import annotations

import contextlib
import math
from typing import Any

import torch

from dectool import optim
from dectool.testing.strategies._case import CaseRunner
from dectool.testing.strategies._loop import TrainingLoop

SYNC = ("step", "backward")


def accumulation_equals_one_batch(t: CaseRunner) -> None:
    """Two half batches, the first within ``no_sync()``, give the step of the whole batch."""

    def accumulate(loop: TrainingLoop, steps: int, sync: str) -> None:
        loop.wrap(sync=sync)
        for _ in range(steps):
            loop.accumulate()
            loop.step()

    for sync in SYNC:
        t.same(t.weights(accumulate, t.steps, sync), t.baseline, f"accumulation with {sync=}")


def torch_clipping_works_with_sync_backward(t: CaseRunner) -> None:
    """PyTorch's ``clip_grad_norm_`` then equals the optimizer's method of that name."""

    def clip(loop: TrainingLoop, steps: int, sync: str) -> None:
        loop.wrap(sync=sync)
        for _ in range(steps):
            loop.loss().backward()
            loop.clip(by_torch=sync == "backward")
            loop.step()

    expected, got = (t.weights(clip, t.before, sync) for sync in SYNC)
    t.same(got, expected, "gradients are not averaged when backward() returns")


def torch_grad_scaler_changes_nothing(t: CaseRunner) -> None:
    """Without an overflow, a growing loss scale gives the unscaled run."""

    def scale(loop: TrainingLoop, steps: int, sync: str) -> None:
        loop.wrap(sync=sync)
        scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        for k in range(steps):
            scaler.scale(loop.loss()).backward()
            if k % 3 == 0:
                scaler.unscale_(loop.optimizer)
            loop.step(scaler)

    for sync in SYNC:
        t.same(t.weights(scale, t.steps, sync), t.baseline, f"the loss scale matters with {sync=}")


def _overflow(loop: TrainingLoop, steps: int, sync: str, agree: bool) -> None:
    """Train with one additional batch, whose gradient overflows on rank 1."""
    loop.wrap(sync=sync)
    scaler = _scaler(loop, agree)
    for k in range(steps):
        if k == steps // 2 + 1:
            scaler.scale(loop.loss(factor=lambda rank: math.inf if rank == 1 else 1.0)).backward()
            loop.step(scaler)
            loop.k -= 1
        scaler.scale(loop.loss()).backward()
        loop.step(scaler)


def _scaler(loop: TrainingLoop, agree: bool) -> Any:
    distributed = agree and loop.comm is not None
    return optim.GradScaler(loop.comm) if distributed else torch.amp.GradScaler("cpu")


def torch_grad_scaler_survives_an_overflow(t: CaseRunner) -> None:
    """Ranks stay in step and finite; if they average gradients, all skip the batch."""
    for sync in SYNC:
        found = t.weights(_overflow, t.steps, sync, False)
        if t.averages_gradients:
            t.same(found, t.baseline, f"the overflow left a trace with {sync=}")


def a_skipped_step_leaves_no_trace(t: CaseRunner) -> None:
    """Gradients that were averaged and then discarded do not reach the strategy's state."""
    found = t.weights(_overflow, t.steps, "backward", True)
    t.same(found, t.baseline, "a skipped step changed the state", retimed=True)


def join_handles_uneven_inputs(t: CaseRunner) -> None:
    """Rank 0 runs out of batches in a loop with clipping, a scaler and a scheduler."""

    def uneven(loop: TrainingLoop, steps: int, sync: str) -> None:
        optimizer, scaler = loop.wrap(sync=sync).optimizer, _scaler(loop, sync == "step")
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
        with contextlib.nullcontext() if loop.comm is None else optimizer.join():
            for _ in range(steps if max(loop.ranks) else 2):
                scaler.scale(loop.loss(factor=lambda rank: rank > 0 or loop.k < 2)).backward()
                scaler.unscale_(optimizer)
                loop.clip(by_torch=sync == "backward")
                loop.step(scaler)
                scheduler.step()

    for sync in SYNC:
        found = t.weights(uneven, t.before + 1, sync)
        if (t.baseline == t.baseline[0]).all():
            t.same(found, found[0], f"replicas drift apart in join() with {sync=}")


CHECKS = (
    accumulation_equals_one_batch,
    torch_clipping_works_with_sync_backward,
    torch_grad_scaler_changes_nothing,
    torch_grad_scaler_survives_an_overflow,
    a_skipped_step_leaves_no_trace,
    join_handles_uneven_inputs,
)
