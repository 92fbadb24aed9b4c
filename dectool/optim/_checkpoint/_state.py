"""What one rank saves and restores. Nothing here communicates or touches a file."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch

from dectool._utils._torch_compat import unwrap_compiled
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._checkpoint._storage import Flat, address, flatten
from dectool.optim._data import _rng
from dectool.optim._engine import _serialization
from dectool.optim._engine._fsdp import is_sharded, local, localize, shard_like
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
    """
    further = distributed_optimizers(others)
    optimizers = [optimizer, *further.values()]
    parameters = [parameter for one in optimizers for parameter in parameters_of(one)]
    kept = None if base_model else set(parameters)
    flat = flatten(
        {
            **_capture_optimizer(optimizer, kept),
            "optimizers": {name: _capture_optimizer(one, kept) for name, one in further.items()},
            "others": {
                name: one.state_dict() if hasattr(one, "state_dict") else one
                for name, one in others.items()
                if name not in further
            },
            "rng": _capture_rng(optimizer),
        }
    )
    for module in (*(one._model for one in optimizers), *others.values()):
        if isinstance(module, torch.nn.Module):
            parameters += module.parameters()
    frozen = {address(local(parameter)) for parameter in parameters if not parameter.requires_grad}
    return flat, [name for name, tensor in flat.tensors.items() if address(tensor) in frozen]


def _capture_optimizer(optimizer: DistributedOptimizer, kept: Collection[Any] | None) -> _Tree:
    """Return an optimizer's part; of the frozen weights, only the ``kept`` if they are given."""
    _check_not_averaged(optimizer, "save")
    parameters = {str(i): one for i, one in enumerate(parameters_of(optimizer))}
    # Those that are in the model's state_dict are stored as references to it.
    model = (
        parameters if optimizer._model is None else unwrap_compiled(optimizer._model).state_dict()
    )
    tree: _Tree = {"model": model, "parameters": parameters, "optimizer": optimizer._state_dict()}
    if kept is not None and optimizer._model is not None:
        base = {
            address(p) for p in optimizer._model.parameters() if not (p.requires_grad or p in kept)
        }
        tensors = {name: x for name, x in model.items() if isinstance(x, torch.Tensor)}
        tree["omitted"] = [name for name, x in tensors.items() if address(x) in base]
        for name in tree["omitted"]:
            del model[name]
    return localize(tree) if any(map(is_sharded, parameters.values())) else tree


def _capture_rng(optimizer: DistributedOptimizer) -> _Tree:
    state = _rng.get_state()
    device = optimizer._replica.trained[0].device
    numpy = state["numpy"]["state"]
    if "key" in numpy:  # older versions of safetensors lack uint32
        numpy["key"] = numpy["key"].tolist()
    generators = optimizer._comm._clock._generators
    state["comm"] = {purpose: one.bit_generator.state for purpose, one in generators.items()}
    on_host = device.type in ("cpu", "meta")
    state["device"] = None if on_host else getattr(torch, device.type).get_rng_state(device)
    return state


def restore_rng(optimizer: DistributedOptimizer, state: _Tree) -> None:
    """Restore the generators that were saved."""
    _rng.set_state({**_rng.get_state(), **state})
    for purpose, saved in state["comm"].items():
        optimizer._comm.rng(purpose).bit_generator.state = saved
    device = optimizer._replica.trained[0].device
    if state["device"] is not None and device.type not in ("cpu", "meta"):
        getattr(torch, device.type).set_rng_state(state["device"], device)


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
    for one, part in _parts(tree, optimizer, others):
        _check_not_averaged(one, "load")
        identity = part["optimizer"][_serialization.KEY]["strategy"]
        if difference := _serialization.mismatch(identity, one._strategy):
            raise ArgumentError(
                f"the checkpoint was {difference}; use the same strategy, or read only the "
                "weights, which the safetensors files store as 'model.<name>'"
            )
        sizes = [
            [len(group["params"]) for group in groups]
            for groups in (part["optimizer"]["param_groups"], one.param_groups)
        ]
        if sizes[0] != sizes[1]:
            raise ArgumentError(
                f"the checkpoint has parameter groups of {sizes[0]} tensors, but the optimizer has "
                f"{sizes[1]}; create the same model and repeat add_param_group before loading"
            )
        for name, tensor, value in _tensors(one, part):
            if value is None or value.shape != tensor.shape:
                found = "nothing" if value is None else f"shape {list(value.shape)}"
                raise ArgumentError(
                    f"the checkpoint has {found} for {name!r}, which has shape "
                    f"{list(tensor.shape)}; create the model as it was when it was saved"
                )


def restore(tree: _Tree, optimizer: DistributedOptimizer, others: Mapping[str, Any]) -> _Tree:
    """Load the state into the objects; return the entries for which there is no object."""
    further = distributed_optimizers(others)
    rest = {n: part["optimizer"] for n, part in tree["optimizers"].items() if n not in further}
    rest |= tree["others"]
    # Modules come first: one may be the model of an optimizer, whose weights take precedence.
    for name, one in others.items():
        if isinstance(one, torch.nn.Module):
            _load_module(one, rest.pop(name))
    for one, part in _parts(tree, optimizer, others):
        if one._model is not None and "model" in part:
            model = unwrap_compiled(one._model)
            own = model.state_dict() if part.get("omitted") else {}
            part["model"].update({n: own[n] for n in part.get("omitted", ()) if n in own})
            _load_module(model, part["model"])
        with torch.no_grad():
            for _, tensor, value in _tensors(one, part):
                tensor.copy_(value)
        one._replica.changed()
        for index, parameter in enumerate(parameters_of(one)):
            state = part["optimizer"]["state"].get(index, {}) if is_sharded(parameter) else {}
            state.update({name: shard_like(x, parameter) for name, x in state.items()})
        one.load_state_dict(part["optimizer"])
    for name in list(rest):
        if hasattr(others.get(name), "load_state_dict"):
            others[name].load_state_dict(rest.pop(name))
    return rest


def _parts(
    tree: _Tree, optimizer: DistributedOptimizer, others: Mapping[str, Any]
) -> list[tuple[DistributedOptimizer, _Tree]]:
    further = distributed_optimizers(others)
    saved = tree["optimizers"]
    return [(optimizer, tree), *((one, saved[n]) for n, one in further.items() if n in saved)]


def _tensors(optimizer: DistributedOptimizer, part: _Tree) -> list[tuple[str, torch.Tensor, Any]]:
    """Return name, tensor and saved value of everything that is restored by copying."""
    model = optimizer._model
    parameters = parameters_of(optimizer)
    names = {} if model is None else {one: name for name, one in model.named_parameters()}
    named = [(names.get(one, str(i)), local(one)) for i, one in enumerate(parameters)]
    if "parameters" in part:
        return [(*pair, part["parameters"].get(str(i))) for i, pair in enumerate(named)]
    tensors: dict[str, torch.Tensor] = dict(named)
    if model is not None:  # format 1 has no state_dict
        tensors.update([*model.named_parameters(), *model.named_buffers()])
    return [(name, one, part["tensors"].get(name)) for name, one in tensors.items()]


def _load_module(module: torch.nn.Module, state: _Tree) -> None:
    if any(map(is_sharded, module.parameters())):
        own = module.state_dict()
        state = {name: shard_like(value, own.get(name)) for name, value in state.items()}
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
