"""Notices when the scale of a Hugging Face ``Trainer``'s loss depends on the strategy.

With ``average_tokens_across_devices``, Transformers passes the token count of all ranks to any
model that takes ``**kwargs``, and multiplies its loss by the number of ranks. That cancels only if
the model divides by the count. Strategies that do not average gradients turn the option off.

Invariant: watching adds no forward pass and no message, and changes no value.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, final

import torch

from dectool._utils._torch_compat import before_compiling
from dectool._utils._warnings import Advice, warn

_CONVERSIONS = (
    *("item", "tolist", "numpy", "data_ptr", "untyped_storage"),
    *("__array__", "__int__", "__float__", "__index__", "__reduce_ex__"),
)
"""Methods of a tensor after which its value can no longer be followed."""

advice: dict[str, None] = {}
"""What this process has found, for the report of a script."""

applied_factor = 1
"""The factor by which a ``Trainer`` of this process has inflated a loss."""

_turned_off = weakref.WeakSet[Any]()
"""The trainers whose ``average_tokens_across_devices`` the strategy has turned off."""

_watched_modes = weakref.WeakKeyDictionary[Any, set[bool]]()
"""By trainer, the values of its model's ``training`` for which a loss has been watched."""


@final
@dataclass
class _Usage:
    """Whether a count has met another tensor, or has become a number, and who watches for that."""

    is_used: bool = False
    watchers: list[_WatchedCount] = field(default_factory=list)

    def give_up(self) -> None:
        """Turn the watchers into plain tensors in place, and assume that the count is used."""
        self.is_used = True
        while self.watchers:
            watcher = self.watchers.pop()
            with suppress(RuntimeError):  # autograd holds it
                torch.utils.swap_tensors(watcher, watcher.plain.detach())  # type: ignore[no-untyped-call]


@final
class _WatchedCount(torch.Tensor):
    """A token count, or a tensor that is computed from it alone, which notes its use."""

    plain: torch.Tensor
    usage: _Usage

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        tensors = _list_tensors([*args, *(kwargs or {}).values()])
        counts = [tensor for tensor in tensors if isinstance(tensor, _WatchedCount)]
        name = getattr(func, "__name__", "")
        # `count.to(loss)` takes only the type and the device of the other tensor.
        is_moved = name in ("to", "type_as") and isinstance(args[0], _WatchedCount)
        is_alone = is_moved or len(counts) == len(tensors)
        result = _call_unwrapped(func, args, kwargs)
        if is_alone and counts and type(result) is torch.Tensor:
            return _watch(result, counts[0].usage)
        if name in _CONVERSIONS or not is_alone or _list_tensors(result):
            for count in counts:
                count.usage.is_used = True
        return result

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls,
        func: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Note a use by a function that bypasses the method above, as ``torch.tensor`` does."""
        for tensor in _list_tensors([*args, *(kwargs or {}).values()]):
            if isinstance(tensor, _WatchedCount):
                tensor.usage.is_used = True
        return _call_unwrapped(func, args, kwargs)


def _call_unwrapped(
    func: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any] | None
) -> Any:
    return func(*_unwrap(args), **{key: _unwrap(value) for key, value in (kwargs or {}).items()})


def _list_tensors(values: Any) -> list[torch.Tensor]:
    if isinstance(values, (list, tuple)):
        return [tensor for value in values for tensor in _list_tensors(value)]
    return [values] if isinstance(values, torch.Tensor) else []


def _unwrap(value: Any) -> Any:
    if isinstance(value, _WatchedCount):
        return value.plain
    if not any(isinstance(tensor, _WatchedCount) for tensor in _list_tensors(value)):
        return value
    parts = [_unwrap(part) for part in value]
    return parts if isinstance(value, list) else tuple(parts)


def _watch(count: torch.Tensor, usage: _Usage) -> _WatchedCount:
    watched = count.as_subclass(_WatchedCount)
    watched.plain = count
    watched.usage = usage
    usage.watchers.append(watched)
    return watched


def keep_counts_local(trainer: Any) -> None:
    """Stop a trainer from gathering token counts, which makes the ranks wait in every step."""
    if trainer.args.average_tokens_across_devices:
        _turned_off.add(trainer)
    trainer.args.average_tokens_across_devices = False


def watch_loss(
    trainer: Any, count: Any, compute: Callable[..., Any], *, warns: bool = False
) -> Any:
    """Return a loss, and add to :data:`advice` if it ignores the count.

    Only a trainer's first loss in training and its first in evaluation are watched.

    Args:
        trainer: Whose loss it is.
        count: The value of ``num_items_in_batch``.
        compute: Computes the loss, given the count by that keyword.
        warns: Whether to give the advice at once, and not only in a script's report.
    """
    global applied_factor
    modes = _watched_modes.setdefault(trainer, set())
    if type(count) is not torch.Tensor or trainer.model.training in modes:
        return compute(num_items_in_batch=count)
    modes.add(trainer.model.training)
    factor = _find_factor(trainer)
    if factor == 1:
        return compute(num_items_in_batch=count)
    usage = _Usage()
    with before_compiling(usage.give_up):  # the compiler cannot trace a watcher
        result = compute(num_items_in_batch=_watch(count, usage))
    if not usage.is_used:
        modes.update((True, False))  # the other mode would repeat the advice
        if trainer.args.average_tokens_across_devices:
            applied_factor = factor
        advice[_describe(factor)] = None
        if warns:
            warn(_describe(factor))
    return result


def _find_factor(trainer: Any) -> int:
    """Return by what Transformers multiplies the loss under a strategy that averages gradients."""
    is_requested = trainer.args.average_tokens_across_devices or trainer in _turned_off
    gets_count = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func
    if not (is_requested and gets_count):
        return 1
    ranks_per_batch = trainer.get_tp_size() if hasattr(trainer, "get_tp_size") else 1
    return int(trainer.accelerator.num_processes // ranks_per_batch)


def _describe(factor: int) -> Advice:
    return Advice(
        "the scale of Trainer's loss depends on the strategy: the loss ignores num_items_in_batch, "
        f"so Transformers multiplies it and its gradients by a factor of {factor} under strategies "
        "that average gradients, such as ddp, but not under the others; to remove the factor, set "
        "average_tokens_across_devices=False in TrainingArguments"
    )
