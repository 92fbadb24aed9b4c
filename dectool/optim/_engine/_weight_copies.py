"""Refuses an optimizer that computes the weights from a copy in its state.

No strategy averages that copy, so every step would undo the communication. A copy that the
optimizer only keeps, such as a moving average, is harmless. A trial step tells the two apart.
"""

from __future__ import annotations

import copy
import inspect
from typing import TYPE_CHECKING

import torch

from dectool._utils._warnings import Advice, warn
from dectool.errors import UnsupportedOperation
from dectool.optim._engine._wrapping import find_inner

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper

_PULL = 0.05
"""The fraction of a shift of the copy that counts if it reaches the weights; MADGRAD has 0.1."""


def _take_trial_step(
    optimizer: torch.optim.Optimizer, weight: torch.Tensor, name: str, shift: torch.Tensor
) -> torch.Tensor:
    """Return a weight after a step of a stand-in optimizer whose state ``name`` is shifted."""
    stand_in = weight.detach().clone().requires_grad_()
    stand_in.grad = torch.ones_like(stand_in)
    state = copy.deepcopy(optimizer.state[weight])
    state[name] += shift
    group = next(g for g in optimizer.param_groups if any(p is weight for p in g["params"]))
    # Unlike copy.copy, this keeps the attributes that Optimizer.__getstate__ omits.
    trial = object.__new__(type(optimizer))
    vars(trial).update(vars(optimizer), state={stand_in: state})
    trial.param_groups = [copy.deepcopy({**group, "params": []})]
    trial.param_groups[0]["params"].append(stand_in)
    with torch.random.fork_rng(devices=[]):
        inspect.unwrap(type(trial).step)(trial)  # without the hooks of PyTorch and dectool
    return stand_in


@torch.no_grad()
def check_weight_copies(optimizer: torch.optim.Optimizer, stepper: StrategyStepper) -> None:
    """Examine an optimizer's state of the largest parameter, after the first step.

    Raises:
        UnsupportedOperation: The ranks' models differ, and the weights follow a copy.
    """
    kind = type(optimizer)
    weight = max(stepper.r.trained, key=torch.numel)
    # A trial step of a wrapper would reach the real weights.
    is_candidate = not (kind.__module__.startswith("torch.") or find_inner(optimizer))
    if not (stepper.differs_between_ranks and is_candidate) or weight.is_meta:
        return
    for name, x in optimizer.state.get(weight, {}).items():
        has_weight_shape = isinstance(x, torch.Tensor) and x.shape == weight.shape
        if not (has_weight_shape and (x.to(weight) - weight).norm() < 0.5 * weight.norm()):
            continue
        finding = (
            f"{kind.__name__} keeps a copy of the weights in its state ({name!r}), which "
            f"{stepper.strategy.name} does not average"
        )
        fix = "the replicas drift apart; use another optimizer, or AllReduce or PowerSGD"
        shift = 0.1 * x
        try:
            shifted = _take_trial_step(optimizer, weight, name, shift)
            moved = shifted - _take_trial_step(optimizer, weight, name, 0.0 * shift)
        except Exception:  # the step is the user's, and may need a closure or all parameters
            warn(Advice(f"{finding}. If it computes the weights from that copy, {fix}"))
            return
        if (moved.to(shift) * shift).sum() > _PULL * shift.square().sum():
            raise UnsupportedOperation(
                f"{finding}. It computes the weights from that copy, so {fix}"
            )
