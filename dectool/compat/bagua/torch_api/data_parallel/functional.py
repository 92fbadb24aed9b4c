"""A differentiable all-reduce."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from dectool._training._batch_norm import DifferentiableAllReduce


def all_reduce(tensor: torch.Tensor, op: Any = dist.ReduceOp.SUM, group: Any = None) -> Any:
    """Return the reduction over a ``torch.distributed`` group; gradients are reduced alike."""
    return DifferentiableAllReduce.apply(tensor, op, group)
