"""What one rank saves and restores. Nothing here communicates or touches a file."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping
from typing import Any

import torch

from dectool._training._torch_compat import unwrap_compiled
from dectool._utils._origin import get_version
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._checkpoint import _round_trip
from dectool.optim._checkpoint._generators import capture_rng
from dectool.optim._checkpoint._storage import Flat, address, flatten
from dectool.optim._engine import _serialization
from dectool.optim._engine._fsdp import is_sharded, local, localize, shard_like
from dectool.optim._engine._registry import get_registry
from dectool.optim._optimizer import DistributedOptimizer
from dectool.optim._params._parameters import parameters_of

_Tree = dict[str, Any]


def distributed_optimizers(others: Mapping[str, Any]) -> dict[str, DistributedOptimizer]:
    """Return the further distributed optimizers, in the same order on all ranks."""
    return {n: others[n] for n in sorted(others) if isinstance(others[n], DistributedOptimizer)}


def capture(
    optimizer: DistributedOptimizer, others: Mapping[str, Any], *, base_model: bool
) -> tuple[Flat, list[str]]:
    """Return this rank's state, and the names of the frozen weights among its tensors.

    Args:
        optimizer: The optimizer.
        others: Further state.
        base_model: Whether to include frozen weights that no optimizer has.

    Raises:
        ArgumentTypeError: A value would not be restored as it is.
    """
    named_optimizers = distributed_optimizers(others)
    optimizers = [optimizer, *named_optimizers.values()]
    parameters = [parameter for member in optimizers for parameter in parameters_of(member)]
    kept = None if base_model else set(parameters)
    values: _Tree = {
        "others": {
            name: value.state_dict() if hasattr(value, "state_dict") else value
            for name, value in others.items()
            if name not in named_optimizers
        },
        "registered": get_registry(optimizer._comm).capture_storable(),
    }
    for name, value in values["others"].items():
        restored = _round_trip.read_back(value, name)
        _round_trip.check_restored(value, restored, name, _round_trip.is_data)
    flat = flatten(
        {
            **_capture_optimizer(optimizer, kept),
            "optimizers": {
                name: _capture_optimizer(member, kept) for name, member in named_optimizers.items()
            },
            **values,
            "aliases": {
                (key, name): aliases
                for key, entries in values.items()
                for name, value in entries.items()
                if (aliases := _round_trip.list_aliases(value))
            },
            "rng": capture_rng(optimizer._comm, optimizer._replica.trained[0].device),
            "version": get_version(),
        }
    )
    for module in (*(member._model for member in optimizers), *others.values()):
        if isinstance(module, torch.nn.Module):
            parameters += module.parameters()
    # A state_dict holds detached tensors, so frozen weights are recognized by their memory.
    frozen = {address(local(parameter)) for parameter in parameters if not parameter.requires_grad}
    return flat, [name for name, tensor in flat.tensors.items() if address(tensor) in frozen]


def _capture_optimizer(optimizer: DistributedOptimizer, kept: Collection[Any] | None) -> _Tree:
    """Return the state of one distributed optimizer and of its model, for a checkpoint.

    With ``kept=None`` it has all weights. Otherwise the frozen weights that are not in ``kept`` are
    left out, and their names are listed under "omitted". Under FSDP it has the local shards.
    """
    _check_not_averaged(optimizer, "save")
    parameters = {str(i): parameter for i, parameter in enumerate(parameters_of(optimizer))}
    # Parameters that are also in the model's state_dict are stored once, as references to it.
    model = (
        parameters if optimizer._model is None else unwrap_compiled(optimizer._model).state_dict()
    )
    tree: _Tree = {"model": model, "parameters": parameters, "optimizer": optimizer.state_dict()}
    if kept is not None and optimizer._model is not None:
        omitted_addresses = {
            address(p) for p in optimizer._model.parameters() if not (p.requires_grad or p in kept)
        }
        tensors = {name: x for name, x in model.items() if isinstance(x, torch.Tensor)}
        tree["omitted"] = [name for name, x in tensors.items() if address(x) in omitted_addresses]
        for name in tree["omitted"]:
            del model[name]
    return localize(tree) if any(map(is_sharded, parameters.values())) else tree


def check(tree: _Tree, optimizer: DistributedOptimizer, others: Mapping[str, Any]) -> None:
    """Raise if the saved state does not fit, before anything is modified.

    Raises:
        ArgumentError: A name was not saved, or the strategy or the parameters differ.
    """
    saved = [*tree["optimizers"], *tree["others"]]
    for name in others:
        if name not in saved:
            raise ArgumentError(
                f"the checkpoint has no {name!r}; besides the optimizer it has "
                f"{', '.join(saved) or 'nothing'}; use the keywords that were passed to optim.save"
            )
    get_registry(optimizer._comm).check_saved(
        tree.get("registered"), (tree["rng"] or {}).get("registered"), _list_stateful(others)
    )
    for target, part in _parts(tree, optimizer, others):
        _check_not_averaged(target, "load")
        identity = part["optimizer"][_serialization.KEY]["strategy"]
        if difference := _serialization.mismatch(identity, target._strategy):
            raise ArgumentError(
                f"the checkpoint was {difference}; use the same strategy, or read only the "
                "weights, which the safetensors files store as 'model.<name>'"
            )
        # The number of tensors in each parameter group: first as saved, then in the optimizer.
        sizes = [
            [len(group["params"]) for group in groups]
            for groups in (part["optimizer"]["param_groups"], target.param_groups)
        ]
        if sizes[0] != sizes[1]:
            raise ArgumentError(
                f"the checkpoint has parameter groups of {sizes[0]} tensors, but the optimizer has "
                f"{sizes[1]}; create the same model and repeat add_param_group before loading"
            )
        for name, tensor, value in _tensors(target, part):
            if value is None or value.shape != tensor.shape:
                saved_shape = "nothing" if value is None else f"shape {list(value.shape)}"
                raise ArgumentError(
                    f"the checkpoint has {saved_shape} for {name!r}, which has shape "
                    f"{list(tensor.shape)}; create the model as it was when it was saved"
                )


def restore(tree: _Tree, optimizer: DistributedOptimizer, others: Mapping[str, Any]) -> _Tree:
    """Load the state into the objects; return the entries for which there is no object."""
    for (key, name), aliases in tree.get("aliases", {}).items():
        tree[key][name] = _round_trip.restore_aliases(tree[key][name], aliases)
    named_optimizers = distributed_optimizers(others)
    rest = {
        n: part["optimizer"] for n, part in tree["optimizers"].items() if n not in named_optimizers
    }
    rest |= tree["others"]
    # Registered objects and modules come first: one may be the model of an optimizer, whose
    # weights take precedence.
    _restore_registered(tree, optimizer, others)
    for name, module in others.items():
        if isinstance(module, torch.nn.Module):
            _load_module(module, rest.pop(name))
    for target, part in _parts(tree, optimizer, others):
        if target._model is not None and "model" in part:
            model = unwrap_compiled(target._model)
            # Frozen weights that the checkpoint omits keep their values; a strict load needs them.
            current_weights = model.state_dict() if part.get("omitted") else {}
            part["model"].update(
                {n: current_weights[n] for n in part.get("omitted", ()) if n in current_weights}
            )
            _load_module(model, part["model"])
        # Copy the optimizer's parameters too, since it may have no model, or some outside it.
        with torch.no_grad():
            for _, tensor, value in _tensors(target, part):
                tensor.copy_(value)
        target._replica.changed()
        # Under FSDP the optimizer's state was saved as local shards, and must be DTensors again.
        for index, parameter in enumerate(parameters_of(target)):
            state = part["optimizer"]["state"].get(index, {}) if is_sharded(parameter) else {}
            state.update({name: shard_like(x, parameter) for name, x in state.items()})
        target.load_state_dict(part["optimizer"])
    # Load the other objects, such as schedulers; what remains goes to the caller.
    for name in list(rest):
        if hasattr(others.get(name), "load_state_dict"):
            others[name].load_state_dict(rest.pop(name))
    return rest


def _restore_registered(
    tree: _Tree, optimizer: DistributedOptimizer, others: Mapping[str, Any]
) -> None:
    """Restore the registered objects, except those that are loaded under a keyword.

    The user may register more objects until the next step, so the registry keeps the state until
    ``has_stepped``. That callback must not keep the model alive, hence the weak reference.
    """
    replica = weakref.ref(optimizer._replica)
    step = tree["optimizer"][_serialization.KEY]["step"]
    get_registry(optimizer._comm).load(
        tree.get("registered"),
        (tree["rng"] or {}).get("registered", {}),
        skipped=_list_stateful(others),
        has_stepped=lambda: (r := replica()) is None or r.k != step,
    )


def _list_stateful(others: Mapping[str, Any]) -> list[object]:
    return [value for value in others.values() if hasattr(value, "load_state_dict")]


def _parts(
    tree: _Tree, optimizer: DistributedOptimizer, others: Mapping[str, Any]
) -> list[tuple[DistributedOptimizer, _Tree]]:
    """Pair each distributed optimizer with its part of the saved state."""
    named_optimizers = distributed_optimizers(others)
    saved = tree["optimizers"]
    return [
        (optimizer, tree),
        *((target, saved[n]) for n, target in named_optimizers.items() if n in saved),
    ]


def _tensors(optimizer: DistributedOptimizer, part: _Tree) -> list[tuple[str, torch.Tensor, Any]]:
    """Return name, live tensor and saved value of everything that is restored by copying.

    These are the optimizer's parameters, and in format 1 also the model's parameters and buffers.
    ``part`` is the optimizer's saved state. The saved value is ``None`` if it lacks the tensor.
    """
    model = optimizer._model
    parameters = parameters_of(optimizer)
    names = (
        {} if model is None else {parameter: name for name, parameter in model.named_parameters()}
    )
    named = [
        (names.get(parameter, str(i)), local(parameter)) for i, parameter in enumerate(parameters)
    ]
    if "parameters" in part:
        return [(*pair, part["parameters"].get(str(i))) for i, pair in enumerate(named)]
    tensors: dict[str, torch.Tensor] = dict(named)
    if model is not None:  # format 1 has no state_dict
        tensors.update([*model.named_parameters(), *model.named_buffers()])
    return [(name, tensor, part["tensors"].get(name)) for name, tensor in tensors.items()]


def _load_module(module: torch.nn.Module, state: _Tree) -> None:
    """Load a module's state; the saved local shards of an FSDP model become ``DTensor``."""
    if any(map(is_sharded, module.parameters())):
        current = module.state_dict()
        state = {name: shard_like(value, current.get(name)) for name, value in state.items()}
    try:
        module.load_state_dict(state)
    except RuntimeError as error:
        raise ArgumentError(
            "the checkpoint does not fit the model; create the model and the optimizer as they "
            f"were when they were saved. {error}"
        ) from error


def _check_not_averaged(optimizer: DistributedOptimizer, function: str) -> None:
    if optimizer._is_averaged:
        raise UnsupportedOperation(
            f"optim.{function} was called inside averaged(), which temporarily replaces each "
            "rank's model by the mean; call it after the block"
        )
