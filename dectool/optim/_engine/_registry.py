"""The program's own objects that belong to a run's state: registered ones, and copies of the model.

Invariant: objects are restored in place, since the program keeps its references to them.
"""

from __future__ import annotations

import random
import re
import weakref
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, final

import numpy as np
import torch

from dectool.errors import ArgumentTypeError
from dectool.optim._checkpoint._storage import address, flatten
from dectool.optim._engine._frames import read_variables
from dectool.optim._engine._snapshot import merge

GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)

_MAX_ITEMS = 100
"""Number of items up to which an object is searched for a copy of the model."""


def check_registered(objects: Mapping[str, object]) -> None:
    """Raise an ``ArgumentTypeError`` unless all objects can be restored in place."""
    for name, value in objects.items():
        if isinstance(value, (dict, list, torch.Tensor, np.ndarray)):
            flatten({name: value})
        elif not (_has_state(value) or isinstance(value, GENERATORS)):
            raise ArgumentTypeError(
                f"register({name}=...) got a {type(value).__name__}, which cannot be restored in "
                "place; keep numbers in a dict or a tensor and register that, or give the object "
                "state_dict() and load_state_dict()"
            )


def _has_state(value: object) -> bool:
    return all(
        callable(getattr(type(value), name, None)) for name in ("state_dict", "load_state_dict")
    )


@final
class ObjectRegistry:
    """The objects of one rank.

    Attributes:
        generators: The registered random generators, whose state belongs to this rank alone.
        lost: Names of copies of the model that cannot be restored.
    """

    def __init__(self) -> None:
        self._objects: dict[str, Any] = {}
        self._model_copies: MutableMapping[str, Any] = weakref.WeakValueDictionary()
        self.generators: dict[str, Any] = {}
        self.lost: list[str] = []

    def add(self, objects: Mapping[str, object]) -> None:
        """Register objects; dectool's loaders and optimizers are part of the state anyway."""
        for name, value in objects.items():
            if isinstance(value, GENERATORS):
                self.generators[name] = value
            elif not any(hasattr(type(value), mark) for mark in ("_move_to", "consensus_distance")):
                self._objects[name] = value

    def capture(self) -> dict[str, object]:
        """Return the states by name; tensors are not copied."""
        objects = {**self._model_copies, **self._objects}
        return {
            name: value.state_dict() if _has_state(value) else value
            for name, value in objects.items()
        }

    def restore(self, states: Mapping[str, object]) -> list[str]:
        """Load the states of the objects; return the names that have none."""
        objects = {**self._model_copies, **self._objects}
        for name in (name for name in objects if name in states):
            _restore(objects[name], states[name])
        return [name for name in objects if name not in states]

    def find_model_copies(
        self, models: Collection[Sequence[torch.Tensor]], own: Collection[torch.Tensor]
    ) -> None:
        """Look among the program's variables for copies of the trained parameters, such as an EMA.

        Args:
            models: The trained parameters of each model, whose shapes a copy has.
            own: The tensors that the wrappers restore.
        """
        shapes = [Counter(p.shape for p in trained) for trained in models if trained]
        taken = {address(x) for x in own}
        for registered in self._objects.values():
            taken.update(map(address, _list_tensors(registered)))
        self.lost = []
        for name, value in _list_candidates():
            try:
                tensors = [x for x in _list_tensors(value) if address(x) not in taken]
                present = Counter(x.shape for x in tensors)
            except RuntimeError:  # nested and traced tensors have no shape or no address
                continue
            # A copy has at least the shapes of one model's trained parameters.
            if all(needed - present for needed in shapes):
                continue
            taken.update(map(address, tensors))
            if _has_state(value) and hasattr(type(value), "__weakref__"):
                self._model_copies[name] = value
            elif re.search(
                "ema|avg|average|shadow|teacher|target", name.rpartition(":")[2].lower()
            ):
                # Other containers of this form hold gradients, or a loaded checkpoint.
                self.lost.append(name)


def _list_candidates() -> Iterator[tuple[str, object]]:
    """Yield the program's variables, and the objects with a state in those that have none."""
    for name, value in read_variables().items():
        if type(value) in weakref.ProxyTypes:  # its object may be gone
            continue
        items = () if _has_state(value) else _list_items(value)
        yield from ((f"{name}.{key}", item) for key, item in items if _has_state(item))
        yield name, value


def _list_items(value: object) -> list[tuple[object, object]]:
    """Return the items of a small container, or the attributes of a small object."""
    if isinstance(value, (list, tuple)):
        return [*enumerate(value)] if len(value) <= _MAX_ITEMS else []
    if isinstance(value, (type, type(torch))):
        return []
    items = value if isinstance(value, dict) else getattr(value, "__dict__", None)
    return [*items.items()] if isinstance(items, dict) and len(items) <= _MAX_ITEMS else []


def _list_tensors(value: object, depth: int = 2) -> list[torch.Tensor]:
    """Return the tensors of an object, without calling any of its code."""
    if isinstance(value, torch.Tensor):
        return [] if torch.nn.parameter.is_lazy(value) else [value]
    if isinstance(value, torch.nn.Module):
        tensors = [*torch.nn.Module.parameters(value), *torch.nn.Module.buffers(value)]
        return [x for x in tensors if not torch.nn.parameter.is_lazy(x)]
    if isinstance(value, (dict, list, tuple)):
        items = value.values() if isinstance(value, dict) else value
        return [x for x in items if isinstance(x, torch.Tensor)] if len(items) < 10_000 else []
    if not depth or not _has_state(value) or isinstance(value, torch.optim.Optimizer):
        return []
    return [x for _, item in _list_items(value) for x in _list_tensors(item, depth - 1)]


def _restore(target: Any, state: Any) -> None:
    """Load a state into an object, in place."""
    if _has_state(target):
        target.load_state_dict(merge(target.state_dict(), state))
    elif isinstance(target, torch.Tensor):
        target.detach().copy_(state)
    elif isinstance(target, np.ndarray):
        target[...] = state
    elif isinstance(target, list):
        target[:] = merge(target, state)
    else:
        merged = merge(target, state)
        target.clear()
        target.update({key: merged[key] for key in state})
