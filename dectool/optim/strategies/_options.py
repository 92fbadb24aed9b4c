"""Validation of a strategy's arguments, and of the optimizer options that it would ignore."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import torch

from dectool._utils._text import listing
from dectool._utils._types import T
from dectool.algorithms._compressed import plain_compressor
from dectool.compression import Compressor
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation

_NEUTRAL = {
    "momentum": 0,
    "dampening": 0,
    "nesterov": False,
    "maximize": False,
    "amsgrad": False,
    "weight_decay": 0,
}
"""Options that affect the update, with their neutral values."""


def as_compressor(who: str, value: Any, *, needed: bool = False) -> Compressor | None:
    """Return the compressor for an instance or a name, or ``None`` for no compression.

    Raises:
        ArgumentTypeError: The value is not a supported compressor, or a required one is missing.
        ArgumentError: Its message size depends on the data.
    """
    if value is None and not needed:
        return None
    compressor = plain_compressor(who, value)
    if not compressor.fixed_size or compressor.per_tensor:
        raise ArgumentError(
            f"{who}: {compressor.name} works per tensor or has a data-dependent payload "
            "size; use a compressor of fixed size for any vector, such as minmax8 or blocktopk:64"
        )
    return compressor


def resolved(compressor: T | str) -> T:
    """Narrow the type of a ``compressor`` field, whose name ``__post_init__`` has resolved."""
    return cast("T", compressor)


def check_options(
    who: str,
    optimizer: torch.optim.Optimizer,
    kind: type[torch.optim.Optimizer],
    used: Sequence[str],
) -> None:
    """Raise if a strategy that applies the update itself would ignore an optimizer option.

    Args:
        who: Name of the strategy.
        optimizer: The wrapped optimizer.
        kind: The class whose options the strategy uses.
        used: Those options.

    Raises:
        ArgumentTypeError: The optimizer is of another class.
        ArgumentError: It has an option that would be ignored.
    """
    if not isinstance(optimizer, kind):
        raise ArgumentTypeError(
            f"{who} applies the update itself, with {listing(used)} of {kind.__name__}, so "
            f"{type(optimizer).__name__} would be ignored; wrap torch.optim.{kind.__name__}("
            "parameters, lr=...)"
        )
    for group in optimizer.param_groups:
        for name, neutral in _NEUTRAL.items():
            value: Any = group.get(name, neutral)
            if name not in used and value != neutral:
                raise ArgumentError(
                    f"{who} applies the update itself, so {name}={value} of the wrapped "
                    f"{type(optimizer).__name__} would be ignored; omit it"
                )


def read_lr(group: dict[str, Any]) -> float:
    """Return the learning rate of a parameter group, or raise if it is ``None``."""
    if group["lr"] is None:
        raise UnsupportedOperation(
            "the optimizer has lr=None, but the strategy needs its learning rate; give it a "
            "number, as in Adafactor(lr=1e-3, relative_step=False)"
        )
    return float(group["lr"])
