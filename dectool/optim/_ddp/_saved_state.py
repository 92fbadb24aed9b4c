"""Keeps the state of a wrapped module's strategy in the ``state_dict`` of its plain optimizers.

Invariant: an entry that an optimizer has loaded stays in ``_plain_optimizers.loaded``, and in its
``state_dict``, until an engine takes it or a step without a strategy outdates it. So loading and
wrapping may come in either order.

The entry is that of ``DistributedOptimizer``. It identifies a parameter by its index in the
optimizer, or by its name if only the module has it. An optimizer of several wrapped modules has
the further entries in a list, under "others".
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch

from dectool._training._torch_compat import distributed_checkpoint_options
from dectool._utils._warnings import Advice, warn
from dectool.optim._ddp import _worker_state
from dectool.optim._ddp._handle import OptimizerHandle
from dectool.optim._ddp._module import WrappedModule, find_modules
from dectool.optim._engine import _dcp, _plain_optimizers as plain
from dectool.optim._engine._serialization import KEY
from dectool.optim._params._parameters import parameters_of, same


def register_optimizer(
    module: WrappedModule, optimizer: torch.optim.Optimizer, taken: Collection[torch.Tensor] = ()
) -> OptimizerHandle | None:
    """Register an optimizer with a module, whose engine gets the state that it has loaded."""
    handle = module.register_optimizer(optimizer, taken)
    if handle is not None:
        plain.watch(optimizer, _add_state, _after_load)
        if optimizer in plain.loaded:
            _load_pending_entries(optimizer, module, handle)
    return handle


def register_loaded_optimizers(module: WrappedModule) -> None:
    """Register the optimizers that have loaded state, which the next gradients need; collective."""
    for optimizer in list(plain.loaded):
        if not module.members.isdisjoint(parameters_of(optimizer)):
            register_optimizer(module, optimizer)


def _known_handles(optimizer: torch.optim.Optimizer) -> list[tuple[WrappedModule, OptimizerHandle]]:
    """Return each wrapped module in which an optimizer has a live engine, with its handle there.

    The oldest module comes first.
    """
    pairs = [
        (module, module.find_handle(optimizer)) for module in find_modules(parameters_of(optimizer))
    ]
    return [
        (module, handle)
        for module, handle in pairs[::-1]
        if handle and handle.engine in module.engines
    ]


def _add_state(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """Add the strategies' state to an optimizer's ``state_dict``, as a hook of that method."""
    # The caller wants only the plain optimizer's own state.
    if plain.omits_strategies.get():
        return
    indices: dict[torch.Tensor, int] = {p: i for i, p in enumerate(parameters_of(optimizer))}
    entries = plain.split_entries(state.pop(KEY, None))  # loaded, and not handed over yet
    stateful = bool(entries)
    # Each wrapped module that it trains, with the link to the strategy's instance there.
    known = _known_handles(optimizer)
    for module, handle in known:
        stepper = handle.engine.stepper
        entry = stepper.state_dict()
        parameters = stepper.r.parameters.all
        names = stepper.model.names
        # Under FSDP the stepper has copies of the shards, which the optimizer does not know.
        if module.workers is not None:
            parameters = handle.engine.local.parameters
            names = module.names
        # Identify each parameter by its index in this optimizer, or by name if it is not in it.
        entry["trained"] = {
            indices.get(parameters[i], names[parameters[i]]): size
            for i, size in entry["trained"].items()
        }
        entries.append(entry)
        stateful |= bool(entry["state"]) or not module.strategy.only_averages_gradients
    if not entries:
        return
    # torch.distributed.checkpoint drops every key but "state" and "param_groups". If it is the
    # caller, the entries are hidden in those, and only if there is state worth saving.
    if (options := distributed_checkpoint_options()) is None:
        state[KEY] = plain.join_entries(entries)
    elif stateful and (workers := next((module.workers for module, _ in known), None)) is not None:
        # Under FSDP each rank has state of its own, which needs a key of its own.
        _worker_state.add_record(optimizer, state, plain.join_entries(entries), workers, options)
    elif stateful:
        _dcp.add_entry(state, plain.join_entries(entries), options)


def _after_load(optimizer: torch.optim.Optimizer) -> None:
    for module, handle in _known_handles(optimizer):
        if optimizer in plain.loaded and module.current_handle(optimizer):
            _load_pending_entries(optimizer, module, handle)


def _load_pending_entries(
    optimizer: torch.optim.Optimizer, module: WrappedModule, handle: OptimizerHandle
) -> None:
    """Load the strategy state from an optimizer's ``load_state_dict`` into a module's engine.

    There is one entry per wrapped module of the optimizer. Entries for other modules stay pending.
    One that fits no module is dropped, with advice if it has any state.
    """
    # An entry names a parameter by its index in the optimizer, or else by its name.
    parameter_by_key: dict[Any, Any] = dict(module.module.named_parameters())
    parameter_by_key.update({name: p for p, name in module.names.items()} if module.workers else {})
    parameter_by_key.update(enumerate(parameters_of(optimizer)))
    other_modules = [
        other for other in find_modules(parameters_of(optimizer)) if other is not module
    ]
    remaining = []
    for entry in plain.split_entries(plain.loaded.pop(optimizer)):
        # The sizes of the trained parameters, by index or name. Checkpoint format 1 lacks them.
        sizes = entry.get("trained") or {
            i: p.numel() for i, p in enumerate(parameters_of(optimizer)) if p.requires_grad
        }
        trained = [parameter_by_key.get(key) for key in sizes]
        # The entry's first parameter that the optimizer has shows to which module it belongs.
        first = next((parameter_by_key.get(key) for key in sizes if isinstance(key, int)), None)
        # ``members`` are the parameters that the module communicates, or those of them that the
        # optimizer has.
        if module.members.issuperset(trained) and not handle.members.isdisjoint(trained):
            _load_entry(module, handle, entry, dict(zip(trained, sizes.values(), strict=True)))
        elif first not in module.members and any(first in other.members for other in other_modules):
            remaining.append(entry)
        elif entry["state"] or entry["windows"]:
            message = (
                f"state_dict has the state of {module.strategy.name} for other parameters than the "
                "optimizer trains in this module, so the strategy restarts from the loaded weights"
            )
            warn(Advice(message))
    if remaining:
        plain.loaded[optimizer] = plain.join_entries(remaining)


def _load_entry(
    module: WrappedModule, handle: OptimizerHandle, entry: dict[str, Any], sizes: dict[Any, int]
) -> None:
    """Load a saved state of the strategy into the engine of an optimizer's ``handle``.

    ``sizes`` maps the parameters for which it was saved to their numbers of elements, in the saved
    order. The engine is first given those parameters, in that order.
    """
    engine = handle.engine
    if not sizes.keys() <= set(engine.local.parameters):  # it shares them with another optimizer
        engine = module.merge_engines({*sizes, *handle.members}, exactly=True)
    # The state is laid out in the order in which it was saved.
    if not same([p for p in engine.local.parameters if p in sizes], list(sizes)):
        engine.local.select([*sizes, *(p for p in engine.local.parameters if p not in sizes)])
    engine.stepper.r.watch_gradients()
    indices = {p: i for i, p in enumerate(engine.local.parameters)}
    entry = {**entry, "trained": {indices[p]: size for p, size in sizes.items()}}
    if engine.stepper.lifecycle.accepts(entry):
        engine.stepper.load_state_dict(entry)
