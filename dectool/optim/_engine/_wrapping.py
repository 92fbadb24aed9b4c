"""Optimizers that wrap others, such as Lookahead, SAM and those of training frameworks.

Invariant: an optimizer counts as a wrapper only if the optimizers among its attributes train all
its parameters. PyTorch has no interface for this.
"""

from __future__ import annotations

import torch

from dectool.optim._params._parameters import parameters_of


def list_sharing_ranks(optimizer: torch.optim.Optimizer) -> set[int]:
    """Return the ranks among which an optimizer divides its parameters, as ZeRO does; or none.

    Such an optimizer holds a process group, and an inner optimizer for this rank's part.
    """
    if not (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return set()
    values = vars(optimizer).values() if find_inner(optimizer) else ()
    groups = [value for value in values if isinstance(value, torch.distributed.ProcessGroup)]
    return {rank for group in groups for rank in torch.distributed.get_process_group_ranks(group)}


def is_sharded_optimizer(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether each rank's optimizer has the state of only some parameters."""
    return len(list_sharing_ranks(optimizer)) > 1


def find_inner(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the optimizers among an optimizer's attributes, or in lists or tuples there."""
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
