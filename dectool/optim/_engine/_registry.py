"""The program's own objects that belong to a run's state: registered ones, and copies of the model.

Invariant: objects are restored in place, since the program keeps its references to them.
"""

from __future__ import annotations

import dataclasses
import random
import re
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping, Sequence
from typing import Any, final

import numpy as np
import torch

from dectool._io._containers import map_items, take_apart
from dectool._training.replay._frames import read_variables
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.optim._checkpoint import _round_trip
from dectool.optim._checkpoint._storage import Opaque, address
from dectool.optim._engine._fsdp import is_sharded, local, localize
from dectool.optim._engine._iterations import _get_rng_state, _set_rng_state, _to_plain
from dectool.optim._engine._merge import merge

GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)

_MAX_ITEMS = 100
"""Number of items up to which an object is searched for a copy of the model."""


def get_registry(comm: Communicator) -> ObjectRegistry:
    """Return the registry of this start of the rank's program, which all its groups share."""
    # A weak dictionary would never drop a registry whose objects refer to the communicator.
    attachments = comm._clock.attachments
    if ObjectRegistry not in attachments:
        attachments[ObjectRegistry] = ObjectRegistry()
    registry: ObjectRegistry = attachments[ObjectRegistry]
    return registry


def register(comm: Communicator, objects: Mapping[str, object]) -> None:
    """Do :meth:`DistributedOptimizer.register`, if all objects can be restored in place."""
    for name, value in objects.items():
        if isinstance(value, (dict, list, deque, set, torch.Tensor, np.ndarray)) or _is_record(
            value
        ):
            # Called only to raise if the content cannot be saved.
            _read_checked(name, value, value)
        elif not (_has_state(value) or isinstance(value, GENERATORS)):
            raise ArgumentTypeError(
                f"register({name}=...) got a {type(value).__name__}, which cannot be restored in "
                "place; keep numbers in a dict or a tensor and register that, or give the object "
                "state_dict() and load_state_dict()"
            )
    get_registry(comm).add(objects)


def _is_record(value: Any) -> bool:
    """Return whether a value is a mutable dataclass that has no ``state_dict``."""
    is_instance = dataclasses.is_dataclass(type(value))
    return is_instance and not value.__dataclass_params__.frozen and not _has_state(value)


def _has_state(value: object) -> bool:
    return all(
        callable(getattr(type(value), name, None)) for name in ("state_dict", "load_state_dict")
    )


@final
class ObjectRegistry:
    """The objects of one rank."""

    def __init__(self) -> None:
        """Hold the program's objects that a checkpoint or a rejoining rank must restore."""
        # Objects that the program has registered, and copies of the model, such as an EMA, that
        # were found among its variables; both by name.
        self._objects: dict[str, Any] = {}
        self._model_copies: MutableMapping[str, Any] = weakref.WeakValueDictionary()
        # The registered containers as a program that resumes has them before its load, but without
        # their arrays. A load takes from them the classes that a file cannot name.
        self._initial: dict[str, Any] = {}
        # Registered random generators, whose state belongs to this rank alone.
        self.generators: dict[str, Any] = {}
        # For warnings: the names of copies that cannot be restored, and how to register an object,
        # which the wrapper sets.
        self.lost: list[str] = []
        self.advice = "pass it to the register method of dectool's optimizer or wrapper"
        # Loaded states of objects and generators that the program has not registered yet.
        self._unclaimed: dict[str, object] = {}
        self._unclaimed_generators: dict[str, object] = {}
        # Tells whether training has gone on since the load, which makes those states stale.
        self._has_stepped: Callable[[], bool] = lambda: True

    def add(self, objects: Mapping[str, object]) -> None:
        """Register objects; dectool's loaders and optimizers are part of the state anyway.

        Between a :meth:`load` and the next step, an object gets the state that was loaded for it.
        """
        self._drop_stale_states()
        # The attributes tested below identify dectool's loaders and optimizers.
        for name, value in objects.items():
            if isinstance(value, GENERATORS):
                self.generators[name] = value
                if name in self._unclaimed_generators:
                    _load(name, value, self._unclaimed_generators.pop(name))
            elif not any(hasattr(type(value), mark) for mark in ("_move_to", "consensus_distance")):
                self._objects[name] = value
                self._initial[name] = (
                    None if _has_state(value) else merge(value, _drop_arrays(value))
                )
                if name in self._unclaimed and not _is_saved_by_framework(value):
                    _load(name, value, self._unclaimed.pop(name))

    def capture(self) -> dict[str, object]:
        """Return the states by name; tensors are not copied."""
        objects = {**self._model_copies, **self._objects}
        return {name: _read_state(value) for name, value in objects.items()}

    def restore(self, states: Mapping[str, object]) -> list[str]:
        """Load the states of the objects; return the names that have none."""
        objects = {**self._model_copies, **self._objects}
        for name in (name for name in objects if name in states):
            _restore(objects[name], states[name])
        return [name for name in objects if name not in states]

    def capture_storable(self) -> dict[str, object]:
        """Return the states of the program's registered objects for ``optim.save``.

        Raises:
            ArgumentTypeError: One would not be restored as it is.
        """
        self._drop_stale_states()
        objects = {n: x for n, x in self._objects.items() if not _is_saved_by_framework(x)}
        return self._unclaimed | {
            name: _read_checked(name, value, self._initial[name]) for name, value in objects.items()
        }

    def capture_generators(self) -> dict[str, object]:
        """Return the states of the registered generators."""
        self._drop_stale_states()
        return self._unclaimed_generators | {n: _read_state(x) for n, x in self.generators.items()}

    def check_saved(
        self,
        states: Collection[str] | None,
        generators: Collection[str] | None,
        skipped: Collection[object],
    ) -> None:
        """Raise an ``ArgumentError`` if a checkpoint lacks a registered object or generator.

        The arguments are those of :meth:`load`, or ``None`` if the checkpoint cannot have any.
        """
        for objects, saved in ((self._objects, states), (self.generators, generators)):
            for name, value in objects.items() if saved is not None else ():
                if name not in (saved or ()) and _is_loaded(value, skipped):
                    raise ArgumentError(
                        f"the checkpoint has no registered {name!r}; use the name under which it "
                        "was saved, or register it after optim.load to keep its present value"
                    )

    def load(
        self,
        states: Mapping[str, object] | None,
        generators: Mapping[str, object],
        *,
        skipped: Collection[object],
        has_stepped: Callable[[], bool],
    ) -> None:
        """Restore a checkpoint's states for ``optim.load``.

        Args:
            states: The objects' states; ``None`` if the checkpoint's format has none.
            generators: The states of the generators that this rank has saved.
            skipped: Objects that the caller restores.
            has_stepped: Returns whether training has gone on since this call.

        Raises:
            ArgumentError: A state does not fit its object.
        """
        objects = {**self._model_copies, **self._objects}
        for name, value in objects.items():
            if states is not None and name in states and _is_loaded(value, skipped):
                _load(name, value, states[name])
        for name in self.generators.keys() & generators.keys():
            _load(name, self.generators[name], generators[name])
        # Keep the states of objects that the program may still register before its next step.
        self._unclaimed = {n: state for n, state in (states or {}).items() if n not in objects}
        self._unclaimed_generators = {
            name: state for name, state in generators.items() if name not in self.generators
        }
        self._has_stepped = has_stepped

    def _drop_stale_states(self) -> None:
        if self._has_stepped():
            self._unclaimed = {}
            self._unclaimed_generators = {}

    def find_model_copies(
        self, models: Collection[Sequence[torch.Tensor]], own: Collection[torch.Tensor]
    ) -> None:
        """Look among the program's variables for copies of the trained parameters, such as an EMA.

        A copy with a ``state_dict`` then goes to a rejoining rank and into the run's checkpoint,
        but not into that of ``optim.save``. One without is listed in ``lost``, for a warning, if
        its name suggests an averaged model.

        Args:
            models: The trained parameters of each model, whose shapes a copy has.
            own: The tensors that the wrappers restore.
        """
        shapes_per_model = [Counter(p.shape for p in trained) for trained in models if trained]
        known_addresses = {address(x) for x in own}
        for registered in self._objects.values():
            known_addresses.update(map(address, _list_tensors(registered)))
        self.lost = []
        for name, value in _list_candidates():
            try:
                tensors = [x for x in _list_tensors(value) if address(x) not in known_addresses]
                present = Counter(x.shape for x in tensors)
            except RuntimeError:  # nested and traced tensors have no shape or no address
                continue
            # A copy has at least the shapes of one model's trained parameters. The difference of
            # two counters is empty if no shape is lacking.
            if all(needed - present for needed in shapes_per_model):
                continue
            # Other variables that refer to the same tensors are not further copies.
            known_addresses.update(map(address, tensors))
            # Copies are held weakly, so that the program can still free them.
            if _has_state(value) and hasattr(type(value), "__weakref__"):
                self._model_copies[name] = value
            elif re.search(
                "ema|avg|average|shadow|teacher|target", name.rpartition(":")[2].lower()
            ):
                # Other containers of this form hold gradients, or a loaded checkpoint.
                self.lost.append(name)


def _list_candidates() -> Iterator[tuple[str, object]]:
    """Yield the names and values of the program's variables that may hold a copy of the model.

    For a variable without a ``state_dict``, its items or attributes that have one come first.
    """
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
    # Classes and Python modules are not searched.
    if isinstance(value, (type, type(torch))):
        return []
    items = value if isinstance(value, dict) else getattr(value, "__dict__", None)
    return [*items.items()] if isinstance(items, dict) and len(items) <= _MAX_ITEMS else []


def _list_tensors(value: object, depth: int = 2) -> list[torch.Tensor]:
    """Return the tensors of an object, without calling any of its code.

    Modules and containers give their own tensors; lazy parameters and huge containers are skipped.
    Other objects with a ``state_dict``, except optimizers, are searched through ``depth`` levels of
    attributes.
    """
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


def _is_saved_by_framework(value: object) -> bool:
    """Return whether an object stands for a trainer, which its own checkpoints restore."""
    return hasattr(type(value), "_is_saved_by_framework")


def _is_loaded(value: object, skipped: Collection[object]) -> bool:
    """Return whether ``optim.load`` leaves it to the registry to restore an object."""
    return not _is_saved_by_framework(value) and all(value is not x for x in skipped)


def _read_state(value: Any) -> object:
    """Return an object's state, with this rank's shards of sharded tensors."""
    if isinstance(value, GENERATORS):
        return _to_plain(_get_rng_state(value))
    state = value.state_dict() if _has_state(value) else value
    return localize(state) if any(map(is_sharded, _list_tensors(value))) else state


def _drop_arrays(value: object) -> object:
    """Return nested containers with ``None`` for their tensors, arrays and generators."""
    is_dropped = isinstance(value, (torch.Tensor, np.ndarray, np.random.Generator))
    return None if is_dropped else map_items(_drop_arrays, value)


def _read_checked(name: str, value: object, initial: object) -> object:
    """Return an object's state, after a round trip in memory.

    Args:
        name: The name under which it is registered.
        value: The object.
        initial: For a container, the one into which the state would be loaded.

    Raises:
        ArgumentTypeError: It would not be restored as it is.
    """
    state = _read_state(value)
    stored = _round_trip.read_back(state, name)
    # A container gets new tensors, whereas other objects copy the elements into their own.
    copies = _has_state(value) or isinstance(value, torch.Tensor)
    restored = merge(state if copies else initial, stored, keeps_keys=False)
    skips = _round_trip.is_data if copies else _round_trip.is_constant
    _round_trip.check_restored(state, restored, name, skips)
    return state


def _load(name: str, target: object, state: object) -> None:
    """Restore an object; raise an ``ArgumentError`` if its state does not fit."""
    try:
        _restore(target, state)
    except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
        raise ArgumentError(
            f"the checkpoint does not fit the registered {name!r} ({error}); create it as it was "
            "when it was saved, or register it under a new name after optim.load"
        ) from error


def _restore(target: Any, state: Any) -> None:
    """Load a state into an object, in place."""
    # The placeholder of a state that could not be stored: the object keeps its value.
    if isinstance(state, Opaque):
        return
    if isinstance(target, GENERATORS):
        _set_rng_state(target, state)
    elif _has_state(target):
        target.load_state_dict(merge(target.state_dict(), state))
    elif isinstance(target, (torch.Tensor, np.ndarray)) and local(target).shape != np.shape(state):
        raise ArgumentError(f"it was saved with the shape {list(np.shape(state))}")
    elif isinstance(target, torch.Tensor):
        local(target.detach()).copy_(state)
    elif isinstance(target, np.ndarray):
        target[...] = state
    else:
        # A container or dataclass. Keys that the saved state lacks are dropped.
        _fill(target, merge(target, state, keeps_keys=False))


def _fill(target: Any, source: Any) -> None:
    """Replace the content of a container or a dataclass by that of ``source``, in place."""
    if isinstance(target, (list, deque)):
        # Copy first, since the source may be the target itself.
        items = list(source)
        target.clear()
        target.extend(items)
    elif isinstance(target, (dict, set)):
        entries = dict(source) if isinstance(target, dict) else set(source)
        target.clear()
        target.update(entries)
    elif (parts := take_apart(source)) is not None and parts.kind == "dataclass":
        for name, value in parts.content.items():
            setattr(target, name, value)
    else:
        raise ArgumentTypeError(
            f"a {type(source).__name__} was saved, but a {type(target).__name__} is registered"
        )
