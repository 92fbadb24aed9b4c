"""Optimizers that wrap others, such as Lookahead, SAM and those of training frameworks.

Invariant: an optimizer counts as a wrapper only if the optimizers among its attributes train all
its parameters. PyTorch has no interface for this.
"""

from __future__ import annotations

import torch

from dectool.optim._params._parameters import parameters_of

_SHARDED = {"ZeroRedundancyOptimizer", "OSS"}
"""Optimizers that give each rank a part of the step, and then broadcast the parameters."""


def is_sharded_optimizer(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether each rank's optimizer has the state of only some parameters."""
    return any(kind.__name__ in _SHARDED for kind in type(optimizer).__mro__)


def find_inner(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the optimizers that one holds as attributes."""
    attributes = getattr(optimizer, "__dict__", {})  # GradScaler takes any object with a step
    values = [value for name, value in attributes.items() if name != "param_groups"]
    items = (x for value in values for x in (value if type(value) in (list, tuple) else (value,)))
    return [x for x in items if isinstance(x, torch.optim.Optimizer) and x is not optimizer]


def find_innermost(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the optimizers that take the local step of one that may only wrap them.

    A strategy acts around the inner step, not the outer. SAM restores the weights before its inner
    step, which would undo an earlier average, and Lookahead's slow weights then stay equal.
    """
    inner = find_inner(optimizer)
    if not inner or is_sharded_optimizer(optimizer):
        return [optimizer]
    # An inner optimizer may refer back to this one.
    inner = [candidate for candidate in inner if optimizer not in find_inner(candidate)]
    covered = {p for wrapped in inner for p in parameters_of(wrapped)}
    if not inner or not covered.issuperset(parameters_of(optimizer)):
        return [optimizer]
    return [leaf for wrapped in inner for leaf in find_innermost(wrapped)]
