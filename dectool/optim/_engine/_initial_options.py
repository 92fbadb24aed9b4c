"""The options that an optimizer was created with, and how a resumed run takes on new ones.

A checkpoint has an optimizer's present options, which would silently replace a new learning rate.
Schedules change those, so only the initial ones show what the user has changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from dectool.optim._engine import _plain_optimizers

_IMPLEMENTATION = ("foreach", "fused", "capturable", "differentiable", "param_names")
"""Options that choose how an update is computed, not what it is."""

_LEARNING_RATES = ("lr", "initial_lr", "max_lr", "min_lr")


class Change(NamedTuple):
    """An option of a parameter group that differs from the one that a run was begun with."""

    group: int
    name: str
    old: Any
    new: Any


def read(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Return the initial options of each group, as far as they are numbers, flags or strings."""
    # The defaults are all that is known of one that is older than the import of dectool.optim.
    groups = _plain_optimizers.created.get(optimizer) or [getattr(optimizer, "defaults", {})]
    return [
        {
            name: plain
            for name, value in group.items()
            if name not in _IMPLEMENTATION and (plain := _to_plain(value)) is not None
        }
        for group in groups
    ]


def _to_plain(value: Any) -> Any:
    """Return an option as a Python scalar, string or tuple of them; ``None`` for anything else."""
    if isinstance(value, (torch.Tensor, np.generic)):
        return value.item() if value.ndim == 0 and not getattr(value, "is_meta", False) else None
    if isinstance(value, (tuple, list)):
        items = tuple(map(_to_plain, value))
        return None if None in items else items
    return value if isinstance(value, (bool, int, float, str)) else None


def list_changes(
    optimizer: torch.optim.Optimizer, saved: Sequence[Mapping[str, Any]]
) -> list[Change]:
    """Return the optimizer's initial options that differ from an earlier :func:`read`.

    An option that only one side has is no change. Comparing ``repr`` too makes NaN equal itself.
    """
    return [
        Change(index, name, old[name], value)
        for index, (new, old) in enumerate(zip(read(optimizer), saved, strict=False))
        for name, value in new.items()
        if name in old and repr(old[name]) != repr(value) and old[name] != value
    ]


def apply_changes(
    optimizer: torch.optim.Optimizer,
    saved: Sequence[Mapping[str, Any]],
    schedulers: Iterable[LRScheduler],
) -> None:
    """Give a restored optimizer its new options; a new learning rate scales its whole schedule.

    ``saved`` holds the options that the checkpoint's optimizer was created with. Each one that the
    script now sets differently overrides the restored value.
    """
    its_schedulers = [scheduler for scheduler in schedulers if _trains_with(scheduler, optimizer)]
    for change in list_changes(optimizer, saved):
        group = optimizer.param_groups[change.group]
        # An old learning rate of 0 gives no ratio to scale by, so it is simply replaced.
        if change.name != "lr" or not change.old:
            _set_option(group, change.name, change.new)
            continue
        for name in _LEARNING_RATES:
            if name in group:
                _set_option(group, name, _rescale(group[name], change))
        # Schedulers compute later rates from their own lists, which have one entry per group.
        for scheduler in its_schedulers:
            for name in ("base_lrs", "_last_lr"):
                if change.group < len(rates := list(getattr(scheduler, name, ()))):
                    rates[change.group] = _rescale(rates[change.group], change)
                    setattr(scheduler, name, rates)


def _trains_with(scheduler: LRScheduler, optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a scheduler has this optimizer, or one that wraps it."""
    return scheduler.optimizer.param_groups[0] is optimizer.param_groups[0]


def _rescale(rate: Any, change: Change) -> float:
    return float(change.new * (float(rate) / change.old))


def _set_option(group: dict[str, Any], name: str, value: Any) -> None:
    if isinstance(group.get(name), torch.Tensor):  # a CUDA graph may have captured it
        group[name].fill_(value)
    else:
        group[name] = value
