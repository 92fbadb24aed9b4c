"""Checks of ``state_dict()`` and of checkpoints."""

from __future__ import annotations

import random
import tempfile
from typing import Any

import numpy as np
import torch

from dectool import optim
from dectool.testing.strategies._case import CaseRunner
from dectool.testing.strategies._loop import MLP, TrainingLoop, deserialize, serialize


def state_dict_resumes_exactly(t: CaseRunner) -> None:
    """Dicts saved in mid-round load with ``weights_only=True``, in either order."""

    def save(loop: TrainingLoop, steps: int) -> bytes:
        loop.wrap().train(steps)
        return serialize((loop.model.state_dict(), loop.optimizer.state_dict(), loop.k))

    def resume(loop: TrainingLoop, saved: list[bytes], steps: int, order: int) -> Any:
        *dicts, loop.k = deserialize(saved[loop.comm.rank])
        loop.model = MLP(1)
        for target, state in [*zip((loop.model, loop.wrap().optimizer), dicts, strict=True)][
            ::order
        ]:
            target.load_state_dict(state)
        return loop.train(steps).weights()

    saved = t.run(save, t.before)
    for order in (1, -1):
        found = t.run(resume, saved, t.period, order)
        t.same(found, t.baseline, "state_dict() is incomplete", 0.0, retimed=True)


def state_dict_is_local(t: CaseRunner) -> None:
    """One rank may call it on its own, and the dict of a plain optimizer loads."""

    def save_on_rank_0(loop: TrainingLoop, steps: int, make: Any) -> None:
        loop.wrap().optimizer.load_state_dict(make([*MLP(0).parameters()]).state_dict())
        for _ in range(steps):
            if 0 in loop.train(1).ranks:
                loop.optimizer.state_dict()

    found = t.weights(save_on_rank_0, t.steps, t.case.optimizer)
    t.same(found, t.baseline, "state_dict() changes the run", 0.0, retimed=True)


def checkpoints_resume_exactly(t: CaseRunner) -> None:
    """``optim.load`` restores the strategy, a scheduler and the three global generators."""

    def noise(rank: int) -> float:
        return (random.random() + np.random.random() + float(torch.rand(()))) / 1.5  # noqa: NPY002

    def train(loop: TrainingLoop, directory: str, steps: int, resume: bool) -> Any:
        loop.model = MLP(int(resume))
        scheduler = torch.optim.lr_scheduler.StepLR(loop.wrap().optimizer, 3, 0.8)
        if resume:
            loop.k = optim.load(directory, loop.optimizer, scheduler=scheduler)["step"]
        while loop.k < steps:
            loop.loss(factor=noise).backward()
            loop.step()
            scheduler.step()
            if loop.k == steps // 2 + 1:
                optim.save(directory, loop.optimizer, scheduler=scheduler, step=loop.k)
        return loop.weights()

    with tempfile.TemporaryDirectory() as directory:
        whole, resumed = (t.run(train, directory, t.steps, resume) for resume in (False, True))
    t.same(resumed, whole, "the checkpoint is incomplete", 0.0)


def checkpoints_load_on_another_world_size(t: CaseRunner) -> None:
    """Training continues from the saved model with one node less (or more, if there are two)."""

    def save(loop: TrainingLoop, directory: str, steps: int) -> float:
        untrained = loop.wrap().test_loss()
        optim.save(directory, loop.train(steps).optimizer)
        return untrained

    def resume(loop: TrainingLoop, directory: str, steps: int) -> float:
        loop.model.head.detach().mul_(10)
        optim.load(directory, loop.wrap().optimizer)
        return loop.train(steps).test_loss()

    n, node = t.case.topology.size, t.case.ranks_per_node
    with tempfile.TemporaryDirectory() as directory:
        untrained = t.run(save, directory, t.before)[0]
        loss = t.run(resume, directory, t.period, n=n - node if n > 2 * node else n + node)[0]
    assert loss < untrained, f"the loss is {loss:.3g}, but {untrained:.3g} without training"


CHECKS = (
    state_dict_resumes_exactly,
    state_dict_is_local,
    checkpoints_resume_exactly,
    checkpoints_load_on_another_world_size,
)
