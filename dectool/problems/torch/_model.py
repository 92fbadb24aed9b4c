"""Validation of a PyTorch model whose parameters are the variable of a problem."""

from __future__ import annotations

import copy
from typing import Any

import torch

from dectool.errors import ArgumentError, ArgumentTypeError


def check_and_copy_model(model: Any) -> torch.nn.Module:
    """Return a CPU copy of a model.

    Raises:
        ArgumentError: No parameter is trainable, or the parameters are on neither the CPU nor a
            GPU, or do not share one dtype.
        ArgumentTypeError: ``model`` is not a ``torch.nn.Module``.
    """
    if not isinstance(model, torch.nn.Module):
        raise ArgumentTypeError(
            f"model is {model!r}; expected an instance of torch.nn.Module, such as "
            "torch.nn.Linear(64, 10)"
        )
    trained = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    if not trained:
        raise ArgumentError(
            "model has no parameter with requires_grad=True, so there is nothing to train"
        )
    for name, p in trained:
        if isinstance(p, torch.nn.parameter.UninitializedParameter):
            raise ArgumentError(f"model: {name} is uninitialized; run one forward pass first")
        if p.device.type not in ("cpu", "cuda"):
            raise ArgumentError(f"model: {name} is on {p.device}; pass model.cpu()")
        if p.dtype not in (torch.float32, torch.float64) or p.dtype != trained[0][1].dtype:
            raise ArgumentError(
                f"model: {name} is {p.dtype}; all parameters must be float32, or all float64: "
                "pass model.float()"
            )
    return copy.deepcopy(model).cpu()


def check_classes(outputs: torch.Tensor, targets: torch.Tensor) -> None:
    """Check that targets are valid class indices for the model's outputs.

    Args:
        outputs: The model's outputs for some samples, (b, classes, ...).
        targets: The targets of all samples.

    Raises:
        ArgumentError: They are not; the message gives the reason and the fix.
    """
    if targets.is_floating_point():
        raise ArgumentError(
            "targets are not integers, so they are not class labels: pass loss=, such as "
            "torch.nn.functional.mse_loss"
        )
    classes = outputs.shape[1] if outputs.dim() > 1 else 0
    low, high = int(targets.min()), int(targets.max())
    if low < 0 or high >= classes:
        raise ArgumentError(
            f"dataset has labels from {low} to {high}, but outputs of the model have shape "
            f"{tuple(outputs.shape[1:])}: {classes} classes, numbered from 0. Renumber the "
            "labels, change the number of outputs, or pass another loss="
        )
