"""The state that a rank hands to one that rejoins: model, optimizers, schedulers and strategy.

It travels as JSON and the bytes of each tensor, so that nothing is unpickled. On both sides it
is held in host memory, since training may leave no room for a second copy on the GPU.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from dectool._io._atomic import written_whole
from dectool._io._json import from_json, to_json
from dectool.communicator import Message
from dectool.communicator.arrays._packing import Phantom
from dectool.errors import ContractError
from dectool.optim._engine import _plain_optimizers, _serialization
from dectool.optim._engine._module_optimizer import ModuleOptimizer
from dectool.optim._params._parameters import parameters_of

if TYPE_CHECKING:
    from dectool.optim._engine._step import Stepper

_OPAQUE = "__opaque__"
"""Stands for an object that cannot be sent, such as a function; the receiver keeps its own."""


def encode(state: dict[str, Any]) -> Message:
    """Return a state as a message; meta tensors count with the size that they stand for."""
    buffers: list[Any] = []

    def describe(x: torch.Tensor) -> list[Any]:
        sparse, x = (x.sparse_dim(), x.to_dense()) if x.is_sparse else (None, x)
        # In memory order, since fused optimizers need their state to be laid out like the weights.
        order = sorted(range(x.ndim), key=x.stride, reverse=True)
        packed = x.resolve_conj().permute(order).contiguous()
        if x.is_meta:
            buffers.append(Phantom((x.nbytes,), 1))
        else:
            buffers.append(packed.view(-1).view(torch.uint8).numpy())
        dtype = str(x.dtype).removeprefix("torch.")
        return [len(buffers), dtype, packed.shape, order, x.device.type, sparse]

    text = json.dumps(to_json(state, describe)).encode()
    return Message((np.frombuffer(text, np.uint8), *buffers), None)


def decode(message: Message) -> dict[str, Any]:
    """Invert :func:`encode`."""

    def build(described: list[Any]) -> torch.Tensor:
        index, name, shape, order, device, sparse = described
        data, dtype = message.buffers[index], vars(torch)[name]
        if isinstance(data, Phantom) or not data.size:
            x = torch.empty(shape, dtype=dtype, device=device)
        else:
            x = torch.from_numpy(data.copy()).view(dtype).view(shape)
        x = x.permute(np.argsort(order).tolist())
        return x if sparse is None else x.to_sparse(sparse)

    state: dict[str, Any] = from_json(json.loads(np.asarray(message.buffers[0]).tobytes()), build)
    return state


def save(stepper: Stepper, path: Path) -> None:
    """Write the model and the optimizers as a plain PyTorch checkpoint, without communication."""
    stepper.lifecycle.finish_average()
    module, local = stepper.model.module, stepper.r.optimizer
    states = [one.state_dict() for one in _optimizers(stepper)]
    if not isinstance(local, ModuleOptimizer):  # those of a wrapped module have the entry already
        states[0][_serialization.KEY] = stepper.state_dict()
    checkpoint = {
        "model": _tensors(stepper) if module is None else module.state_dict(),
        "optimizer": states[0] if len(states) == 1 else states,
        "step": stepper.r.k,
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    with written_whole(path) as draft:
        torch.serialization.save(checkpoint, draft)  # a script's torch.save is watched


def check_setup(stepper: Stepper, saved: Mapping[str, Any]) -> None:
    """Raise a ``ContractError`` if the sender of a :func:`capture` trains something else."""
    mine = _serialization.identity(stepper.strategy)
    pairs = [("strategy", *map(_serialization.describe, (mine, saved["identity"])))]
    for name, x in _tensors(stepper).items():
        if isinstance(x, torch.nn.Parameter) and name in saved["tensors"]:
            both = x, saved["tensors"][name]
            pairs.append((name, *(f"of shape {list(one.shape)}" for one in both)))
    for name, own, theirs in pairs:
        if own != theirs:
            raise ContractError(
                f"rank {stepper.model.comm.rank} cannot join with {name} {own}, since the others "
                f"have {name} {theirs}; use the same model and strategy on all ranks"
            )


def capture(stepper: Stepper) -> dict[str, Any]:
    """Return the state of a stepper at the end of a step; it waits for means in flight."""
    r, lifecycle, optimizers = stepper.r, stepper.lifecycle, _optimizers(stepper)
    lifecycle.finish_average()
    tensors, trained, buckets = _tensors(stepper), set(r.trained), r.pipeline.buckets
    scaler = stepper.loss_scale.scaler
    with torch.no_grad():
        state = stepper.strategy.hand_over(r, lifecycle.state) if lifecycle.started else {}
    return {
        "identity": _serialization.identity(stepper.strategy),
        "step": r.k,
        "timing": (r.timing.steps, float(r.timing.exposed)),
        "tensors": _plain(tensors),
        "frozen": [name for name, one in tensors.items() if not one.requires_grad],
        "trained": [name for name, one in tensors.items() if one in trained],
        # The next of several optimizers may step with gradients that are averaged already.
        "gradients": _plain({n: p.grad for n, p in tensors.items() if len(optimizers) > 1}),
        "optimizers": [
            _plain({**one.state_dict(), _serialization.KEY: None}) for one in optimizers
        ],
        "schedulers": [(type(one).__name__, _plain(one.state_dict())) for one in _schedulers(r)],
        "scaler": None if scaler is None else scaler.state_dict(),
        "loss_scale_factor": stepper.loss_scale.factor,
        "buckets": None if buckets is None else (list(buckets.order), buckets.ordered),
        "strategy": _serialization.encode(state, "strategy", to_host=True),
    }


def restore_model(stepper: Stepper, saved: Mapping[str, Any]) -> None:
    """Write the parameters and buffers of a :func:`capture` that the stepper has."""
    with torch.no_grad():
        for name, tensor in _tensors(stepper).items():
            if name in saved["tensors"] and tensor.shape == saved["tensors"][name].shape:
                tensor.copy_(saved["tensors"][name])


def restore(stepper: Stepper, saved: Mapping[str, Any]) -> None:
    """Continue from a :func:`capture`.

    Raises:
        ContractError: The peer has other tensors or optimizers.
    """
    r = stepper.r
    stepper.adopt_parameters()
    r.parameters.take_back()
    tensors, optimizers = _tensors(stepper), _optimizers(stepper)
    own, theirs = ({n: x.shape for n, x in one.items()} for one in (tensors, saved["tensors"]))
    groups = [len(one.param_groups) for one in optimizers]
    if own != theirs or groups != [len(one["param_groups"]) for one in saved["optimizers"]]:
        raise ContractError(
            f"rank {r.comm.rank} rejoins after step {saved['step']} with other parameters or "
            "optimizers than its peer has; comm.steps skips the earlier steps, so loop over "
            "range() if one of them adds parameters"
        )
    for name, tensor in tensors.items():
        tensor.requires_grad_(name not in saved["frozen"])
    trained = {tensors[name] for name in saved["trained"]}
    r.lay_out([p for p in parameters_of(r.optimizer) if p in trained])
    restore_model(stepper, saved)
    for name, gradient in saved["gradients"].items():
        tensors[name].grad = None if gradient is None else gradient.to(tensors[name].device)
    for optimizer, state in zip(optimizers, saved["optimizers"], strict=True):
        options = _merge(optimizer.state_dict()["param_groups"], state["param_groups"])
        del state[_serialization.KEY]
        optimizer.load_state_dict({**_merge({}, state), "param_groups": options})
    # From the newest, since a replaced one may or may not have been collected.
    for scheduler, (name, state) in zip(
        _schedulers(r)[::-1], saved["schedulers"][::-1], strict=False
    ):
        if type(scheduler).__name__ == name:
            scheduler.load_state_dict(_merge(scheduler.state_dict(), state))
    if stepper.loss_scale.scaler is not None and saved["scaler"]:
        stepper.loss_scale.scaler.load_state_dict(saved["scaler"])
    stepper.loss_scale.restore(saved["loss_scale_factor"])
    r.k, (r.timing.steps, r.timing.exposed) = saved["step"], saved["timing"]
    stepper.lifecycle.rejoin(_serialization.decode(saved["strategy"], r))
    if r.pipeline.buckets is not None:
        r.pipeline.buckets.order, r.pipeline.buckets.ordered = saved["buckets"]


def _tensors(stepper: Stepper) -> dict[str, torch.Tensor]:
    model = stepper.model
    own = {p: f"parameter {i}" for i, p in enumerate(parameters_of(stepper.r.optimizer))}
    buffers = {f"buffer {i}": one for i, one in enumerate(model.buffers())}
    return {**{name: p for p, name in (own | model.names).items()}, **buffers}


def _optimizers(stepper: Stepper) -> list[torch.optim.Optimizer]:
    local = stepper.r.optimizer
    return local.optimizers if isinstance(local, ModuleOptimizer) else [local]


def _schedulers(r: Any) -> list[Any]:
    own = set(parameters_of(r.optimizer))
    schedulers = list(_plain_optimizers.schedulers)
    return [one for one in schedulers if not own.isdisjoint(parameters_of(one.optimizer))]


def _plain(value: Any) -> Any:
    """Return a copy that :func:`encode` can send."""
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, torch.Tensor):
        return _serialization.copy_to_host(value)
    if isinstance(value, Mapping):
        return {_plain(key): _plain(one) for key, one in value.items()}
    if isinstance(value, (list, tuple)):
        return (list if isinstance(value, list) else tuple)(map(_plain, value))
    return value if type(value) in (bool, int, float, str, type(None)) else _OPAQUE


def _merge(own: Any, received: Any) -> Any:
    """Return a result of :func:`_plain` with the containers and opaque objects of ``own``."""
    if isinstance(received, dict):
        merged = copy.copy(own) if isinstance(own, dict) else {}
        for key, one in received.items():
            merged[key] = _merge(merged.get(key), one)
        return merged
    if isinstance(received, (list, tuple)) and isinstance(own, (list, tuple)):
        padded = [*own, *[None] * len(received)]
        return type(received)(map(_merge, padded, received))
    return own if isinstance(received, str) and received == _OPAQUE else received
