"""Finds the labels that a loss ignores, by watching a pass and trying some labels."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from numbers import Integral
from typing import Any, final

import torch
from torch.overrides import TorchFunctionMode

from dectool.problems.torch._batches import IGNORED, copy_batch, list_labels
from dectool.problems.torch._forward import Forward

_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge", "not_equal", "isin")
_TESTS_FOR_ZERO = ("bool", "sign", "sgn", "nonzero", "logical_not")
_MOST_SUSPECTS = 8


@final
class _Watcher(TorchFunctionMode):
    """Notes the integers with which PyTorch's functions may tell padding from other labels.

    Attributes:
        ignored: The values of ``ignore_index``.
        suspects: What integer tensors are compared with, and the classes of weight 0.
    """

    def __init__(self) -> None:
        self.ignored: set[int] = set()
        self.suspects: set[int] = set()

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if "ignore_index" in kwargs:
            self.ignored.add(int(kwargs["ignore_index"]))
            if kwargs.get("weight") is not None:
                self._suspect((kwargs["weight"] == 0).nonzero())
        name = getattr(function, "__name__", "").strip("_")
        if name in _COMPARISONS and len(args) == 2 and all(map(_is_integer, args)):
            self._suspect(torch.as_tensor(args[1]))
        if name in _TESTS_FOR_ZERO and all(map(_is_integer, args)):
            self.suspects.add(0)
        return function(*args, **kwargs)

    def _suspect(self, values: torch.Tensor) -> None:
        if values.numel() <= _MOST_SUSPECTS:
            self.suspects.update(values.long().flatten().tolist())


def find_padding(forward: Forward, model: torch.nn.Module, batch: Any) -> set[int]:
    """Return the labels other than -100 that the loss ignores; the model is on the CPU."""
    labels = list_labels(batch)
    if not labels:
        return set()
    with _Watcher() as watcher:
        forward.evaluate(batch, model)
    # Of several values, some may be those of other targets.
    padding = {*watcher.ignored} if len(watcher.ignored) == 1 else set()
    options = forward.loss.keywords if isinstance(forward.loss, partial) else {}
    if type(own := options.get("ignore_index", getattr(forward.loss, "ignore_index", None))) is int:
        padding.add(own)
    suspects = (watcher.suspects | watcher.ignored) - padding - {IGNORED}
    if suspects and len(labels) == 1:
        tried = {label + offset for label in suspects for offset in (-1, 0, 1)}
        padding |= _try_labels(forward, model, batch, tried | {0, 1, int(labels[0].max())})
    return padding - {IGNORED}


def _try_labels(forward: Forward, model: torch.nn.Module, batch: Any, tried: set[int]) -> set[int]:
    """Return the labels for which the loss is 0 or NaN if the batch has no other."""
    has_loss = {}
    for label in sorted(tried):
        relabeled = copy_batch(batch)
        list_labels(relabeled)[0].fill_(label)
        with suppress(IndexError, RuntimeError, ValueError, AssertionError, ZeroDivisionError):
            has_loss[label] = bool(forward.evaluate(relabeled, model)[0].abs() > 0)
    # A loss of pairs of classes is undefined for any single one.
    return {label for label in has_loss if not has_loss[label]} if any(has_loss.values()) else set()


def _is_integer(value: Any) -> bool:
    is_tensor = isinstance(value, torch.Tensor)
    return not value.is_floating_point() if is_tensor else isinstance(value, Integral)
