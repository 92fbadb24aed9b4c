"""What must be known of plain optimizers before any wrapper has registered them.

Invariant: every optimizer and scheduler created since the import of ``dectool.optim`` is known in
the order of creation, and a strategy's state that an optimizer loads is kept until a wrapper takes
it. A script may do both before it wraps anything, so these patches are applied on import. A later
search of the heap could not recover the order, on which the ranks must agree.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, MutableMapping
from contextvars import ContextVar
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.weak import WeakIdKeyDictionary

from dectool._utils._patches import (
    LOADED_STATE,
    OPTIMIZER_REGISTRY,
    SAVED_STATE,
    SCHEDULER_REGISTRY,
)
from dectool.optim._engine import _dcp
from dectool.optim._engine._serialization import KEY
from dectool.optim._engine._wrapping import find_innermost

# The keys are compared by identity, since a class may define `__eq__`.
created: MutableMapping[Optimizer, list[dict[str, Any]]] = WeakIdKeyDictionary()
"""The existing optimizers, the oldest first, each with the initial options of its groups."""

loaded: MutableMapping[Optimizer, dict[str, Any]] = WeakIdKeyDictionary()
"""The strategy's state that an optimizer has loaded, until a wrapper takes it."""

restored: MutableMapping[Optimizer, None] = WeakIdKeyDictionary()
"""The optimizers that have loaded any state."""

schedulers: MutableMapping[LRScheduler, None] = WeakIdKeyDictionary()
"""The existing learning rate schedulers, the oldest first."""

_watched: MutableMapping[Optimizer, None] = WeakIdKeyDictionary()
_has_keep_hooks: MutableMapping[Optimizer, None] = WeakIdKeyDictionary()


def watch(
    optimizer: Optimizer, after_save: Callable[..., None], after_load: Callable[..., None]
) -> None:
    """Register hooks of ``state_dict`` and ``load_state_dict``, once for each optimizer."""
    if optimizer not in _watched:
        # The weak dictionary serves as a set.
        _watched[optimizer] = None
        # An outer optimizer that wraps this one, like Lookahead, must save what the hook adds.
        _patch_state_dict()
        optimizer.register_state_dict_post_hook(after_save)
        optimizer.register_load_state_dict_post_hook(after_load)


omits_strategies: ContextVar[bool] = ContextVar("omits_strategies", default=False)
"""Whether ``state_dict`` returns only the optimizer's own state."""


def copy_options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a parameter group; schedulers change a tensor among them in place."""
    options = {key: value for key, value in group.items() if key != "params"}
    return {key: x.clone() if isinstance(x, torch.Tensor) else x for key, x in options.items()}


def split_entries(entry: dict[str, Any] | None) -> list[dict[str, Any]]:
    """Return the saved strategy states in an optimizer's ``state_dict`` entry, as a list.

    One optimizer may train several wrapped modules, each with a strategy. The entry is the state of
    the first, and holds the rest under "others".
    """
    if entry is None:
        return []
    return [
        {key: value for key, value in entry.items() if key != "others"},
        *entry.get("others", ()),
    ]


def join_entries(entries: list[dict[str, Any]]) -> dict[str, Any]:
    """Invert :func:`split_entries`."""
    first, *others = entries
    return {**first, "others": others} if others else first


def _keep_loaded(optimizer: Optimizer, state: dict[str, Any]) -> None:
    if optimizer in loaded:
        state[KEY] = loaded[optimizer]


def _drop_loaded(optimizer: Optimizer, *arguments: object) -> None:
    if optimizer not in _watched:  # it trains without a strategy, which outdates the state
        loaded.pop(optimizer, None)


def _find_owner(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer that a wrapper registers: the one that this wraps, or itself."""
    inner = find_innermost(optimizer)
    return inner[0] if len(inner) == 1 else optimizer


class _SchedulerOptimizer:
    """Records each scheduler that sets ``optimizer``; not all call ``LRScheduler.__init__``."""

    def __get__(self, scheduler: LRScheduler | None, kind: type | None = None) -> object:
        """Return the scheduler's optimizer, or raise as a missing plain attribute would."""
        if scheduler is None or "optimizer" not in vars(scheduler):
            owner = (kind or type(scheduler)).__name__
            raise AttributeError(f"{owner!r} object has no attribute 'optimizer'")
        return vars(scheduler)["optimizer"]

    def __delete__(self, scheduler: LRScheduler) -> None:
        self.__get__(scheduler)
        del vars(scheduler)["optimizer"]
        schedulers.pop(scheduler, None)

    def __set__(self, scheduler: LRScheduler, optimizer: object) -> None:
        vars(scheduler)["optimizer"] = optimizer
        if hasattr(optimizer, "param_groups"):
            schedulers[scheduler] = None


@functools.cache
def _patch_state_dict() -> None:
    """Patch ``Optimizer.state_dict``, once, for optimizers that wrap another, like Lookahead.

    The hooks that save a strategy's state are on the inner optimizer, so the outer one's
    ``state_dict`` would lack that state. The patch copies it over.
    """
    save = Optimizer.state_dict

    @SAVED_STATE.replace(Optimizer, "state_dict")
    def state_dict(optimizer: Optimizer) -> dict[str, Any]:
        state: dict[str, Any] = save(optimizer)
        owner = _find_owner(optimizer) if _watched or loaded else optimizer
        if owner is not optimizer and (owner in _watched or owner in loaded):
            state.update({key: value for key, value in save(owner).items() if key == KEY})
        return state


def _patch_at_import() -> None:
    """Patch PyTorch to track all optimizers and schedulers, and the strategy state they load.

    A script may create and load an optimizer before it wraps it. So ``__init__`` records the
    initial options in ``created``, and ``load_state_dict`` moves a strategy's state to ``loaded``,
    where a wrapper finds it.
    """
    SCHEDULER_REGISTRY.set(LRScheduler, "optimizer", _SchedulerOptimizer())
    construct = Optimizer.__init__
    load = Optimizer.load_state_dict

    @OPTIMIZER_REGISTRY.replace(Optimizer, "__init__")
    def __init__(optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> None:  # noqa: N807
        construct(optimizer, *args, **kwargs)
        created[optimizer] = [*map(copy_options, optimizer.param_groups)]

    @LOADED_STATE.replace(Optimizer, "load_state_dict")
    def load_state_dict(optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        # `restored` and `_has_keep_hooks` are weak dictionaries that serve as sets.
        restored[optimizer] = None
        # `entry` is the strategy's state, or None for a plain PyTorch checkpoint.
        state_dict, entry = _dcp.pop_entry(state_dict)
        if entry is None:
            load(optimizer, state_dict)
            return
        _patch_state_dict()
        owner = _find_owner(optimizer)
        # Until a wrapper takes the state, state_dict() includes it and a plain step drops it.
        if owner not in _has_keep_hooks:
            _has_keep_hooks[owner] = None
            owner.register_state_dict_post_hook(_keep_loaded, prepend=True)
            owner.register_step_post_hook(_drop_loaded)
        # Set it first, since the hooks of load_state_dict read it.
        loaded[owner] = entry
        try:
            load(optimizer, state_dict)
        except BaseException:
            loaded.pop(owner, None)
            raise


_patch_at_import()
