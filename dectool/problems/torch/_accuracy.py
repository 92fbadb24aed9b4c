"""Top-1 accuracy of a model's outputs. Where their shape leaves a doubt, the loss decides."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch

Losses = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""Returns the loss of each sample, from outputs and targets."""


def count_correct(outputs: torch.Tensor, targets: torch.Tensor, losses: Losses) -> Any:
    """Count the correctly classified samples; NaN if the targets are not class labels.

    A sample with several labels contributes the fraction that is correct, without its padding.
    """
    if targets.is_floating_point() or outputs.dim() != targets.dim() + 1:
        return math.nan
    if outputs.shape == (len(targets), 1):  # a logit, a probability or a margin
        is_right = losses(outputs, targets) < losses(outputs, (targets <= 0).to(targets.dtype))
        return is_right.double().sum()
    axis = _find_class_axis(outputs, targets, losses)
    if axis is None:
        return math.nan
    right = (outputs.argmax(dim=axis) == targets).double()
    if targets.dim() > 1:
        right, labeled = right.flatten(1), (targets >= 0).flatten(1).sum(1, keepdim=True)
        right = right * (right.new_full((), right.shape[1]) / labeled.clamp(min=1))
    return right.mean() * len(targets)


def _find_class_axis(outputs: torch.Tensor, targets: torch.Tensor, losses: Losses) -> int | None:
    """Return axis 1, as in ``cross_entropy``, or the last, as in a language model."""
    axes = [
        axis
        for axis in sorted({1, targets.dim()})
        if outputs.select(axis, 0).shape == targets.shape
    ]
    if len(axes) < 2:
        return next(iter(axes), None)
    # As many classes as positions. Only along the right axis does the loss prefer the model's own
    # predictions to all other labels.
    predictions = (outputs.argmax(dim=axis).to(targets.dtype) for axis in axes)
    first, last = (losses(outputs, labels).sum() for labels in predictions)
    return axes[1] if last < first else axes[0]
