"""Checks of a zero learning rate, missing gradients and half precision."""

from __future__ import annotations

import torch

from dectool._training._tensors import find_tensors
from dectool.testing.strategies._case import CaseRunner
from dectool.testing.strategies._loop import MLP, TrainingLoop


def the_learning_rate_may_be_zero(t: CaseRunner) -> None:
    """The loss falls under a schedule that is zero at the start and at the end of a round."""

    def schedule(loop: TrainingLoop, steps: int) -> None:
        before = loop.wrap().test_loss()
        scheduler = torch.optim.lr_scheduler.LambdaLR(
            loop.optimizer, lambda k: float(k not in (0, steps - 2))
        )
        for _ in range(steps):
            loop.train(1)
            scheduler.step()
        after = loop.test_loss()
        assert after < before, f"the loss went from {before:.3g} to {after:.3g}"

    t.run(schedule, t.steps)


def parameters_without_gradients_stay(t: CaseRunner) -> None:
    """Weight decay skips a parameter that no rank uses; one that a single rank uses trains."""
    initial = MLP(0).unused.detach().numpy()
    drift = abs(t.baseline[:, -3:].mean(0) - initial).max()
    assert drift < 1e-6, f"a parameter without any gradient moved by {drift:.3g}"

    def used_by_rank_1(loop: TrainingLoop, steps: int) -> None:
        loop.wrap()
        for k in range(steps):
            used = 1 in loop.ranks and k % 3 != 2
            (loop.loss() + (loop.model.unused.sum() / len(loop.ranks) if used else 0)).backward()
            loop.step()

    final = t.weights(used_by_rank_1, t.steps)[:, -3:]
    moved = (initial - final).mean()
    assert moved > 1e-4, f"a parameter with a gradient on one rank descended by {moved:.3g}"


def bfloat16_models_have_float32_state(t: CaseRunner) -> None:
    """A bfloat16 model trains, and the strategy keeps no half-precision tensors."""

    def train(loop: TrainingLoop, steps: int) -> None:
        loop.model.bfloat16()
        before, after = loop.wrap().test_loss(), loop.train(steps).test_loss()
        assert after < before, f"the loss went from {before:.3g} to {after:.3g}"
        for name, value in loop.optimizer.state_dict()["distributed"]["state"].items():
            dtypes = {tensor.dtype for tensor in find_tensors(value)}
            assert torch.bfloat16 not in dtypes, (
                f"state {name!r} is bfloat16; declare kinds, and use r.zeros() or r.snapshot()"
            )

    t.run(train, t.steps)


CHECKS = (
    the_learning_rate_may_be_zero,
    parameters_without_gradients_stay,
    bfloat16_models_have_float32_state,
)
