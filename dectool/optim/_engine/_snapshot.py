"""Captures and restores a stepper's model, optimizers and schedulers, for a rejoin or a resume.

Invariant: a capture describes the end of a step, and shares the live tensors. Its keys are also
those of the run's checkpoint, so they are a stored format.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from dectool._io._atomic import written_whole
from dectool._utils._warnings import warn
from dectool.errors import ArgumentTypeError, ContractError
from dectool.optim._engine import _plain_optimizers, _serialization
from dectool.optim._engine._fsdp import localize, shard_like, unwrap
from dectool.optim._engine._merge import merge
from dectool.optim._engine._module_optimizer import ModuleOptimizer
from dectool.optim._params._parameters import parameters_of
from dectool.optim._recovery._run_state import Setup
from dectool.optim._replica import Replica

if TYPE_CHECKING:
    from dectool.optim._engine._step import StrategyStepper


def save(stepper: StrategyStepper, path: Path) -> None:
    """Write the model and the optimizers as a plain PyTorch checkpoint, without communication."""
    # Bring the weights up to date: complete an average in flight, and copy FSDP's shards.
    stepper.lifecycle.finish_average()
    stepper.read_shards()
    module = stepper.model.module
    optimizers = stepper.model.list_optimizers()
    try:
        states = [optimizer.state_dict() for optimizer in optimizers]
        # The optimizers of a DistributedDataParallel module add the strategy's state themselves.
        if not isinstance(unwrap(stepper.r.optimizer), ModuleOptimizer):
            states[0][_serialization.KEY] = stepper.state_dict()
    except ArgumentTypeError as error:
        # The run is over, so an error would lose its weights too.
        warn(f"{path} lacks the strategy's state: {error}")
        states = [*map(_capture_optimizer, optimizers)]
    checkpoint = {
        # Without a module, or under FSDP, save this rank's own tensors by name.
        "model": module.state_dict()
        if module is not None and not stepper.model.shards
        else list_tensors(stepper),
        "optimizer": states[0] if len(states) == 1 else states,
        "step": stepper.r.k,
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    with written_whole(path) as draft:
        torch.serialization.save(checkpoint, draft)  # a script's torch.save is watched


def describe(stepper: StrategyStepper) -> Setup:
    """Return what must be equal on ranks that train together."""
    parameters = {
        n: x for n, x in list_tensors(stepper).items() if isinstance(x, torch.nn.Parameter)
    }
    return {
        "strategy": _serialization.describe(_serialization.identity(stepper.strategy)),
        "parameters": {n: f"of shape {list(x.shape)} in {x.dtype}" for n, x in parameters.items()},
        "optimizers": [type(optimizer).__name__ for optimizer in stepper.model.list_optimizers()],
    }


def capture_schedules(stepper: StrategyStepper) -> dict[str, Any]:
    """Return a copy of what changes after a step: schedulers, options and buffer broadcasts."""
    schedules: dict[str, Any] = {
        "schedulers": [
            (type(scheduler).__name__, scheduler.state_dict())
            for scheduler in find_schedulers(stepper.r)
        ],
        "options": [
            [*map(_plain_optimizers.copy_options, optimizer.param_groups)]
            for optimizer in stepper.model.list_optimizers()
        ],
    }
    # Only where it has an effect, since the size of the state sets the simulated time of a rejoin.
    if stepper.buffer_sync is not None and any(state := stepper.buffer_sync.capture()):
        schedules["buffer_sync"] = state
    return schedules


def capture(stepper: StrategyStepper) -> dict[str, Any]:
    """Return the state of a stepper at the end of a step, without that of its strategy."""
    r = stepper.r
    optimizers = stepper.model.list_optimizers()
    # Bring the weights up to date: complete an average in flight, and copy FSDP's shards.
    stepper.lifecycle.finish_average()
    stepper.read_shards()
    tensors = list_tensors(stepper)
    trained = set(r.trained)
    buckets = r.pipeline.buckets
    scaler = stepper.loss_scale.scaler
    return {
        "step": r.k,
        # The number of timed steps, and the communication time that computation did not hide.
        "timing": (r.timing.steps, float(r.timing.exposed)),
        "tensors": tensors,
        "frozen": [name for name, tensor in tensors.items() if not tensor.requires_grad],
        "trained": [name for name, tensor in tensors.items() if tensor in trained],
        # The next of several optimizers may step with gradients that are averaged already.
        "gradients": {n: p.grad for n, p in tensors.items() if len(optimizers) > 1},
        "optimizers": [_capture_optimizer(optimizer) for optimizer in optimizers],
        **capture_schedules(stepper),
        "scaler": None if scaler is None else scaler.state_dict(),
        **stepper.loss_scale.state_dict(),
        "auto_bytes": r.auto_bytes,
        # The order in which gradient buckets are sent, and whether that order is final.
        "buckets": None if buckets is None else (list(buckets.order), buckets.ordered),
    }


def _capture_optimizer(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    # The capture has the strategy's state already.
    with _plain_optimizers.omits_strategies.set(True):
        state = {k: v for k, v in optimizer.state_dict().items() if k != _serialization.KEY}
    return {**state, "state": localize(state["state"])} if "state" in state else state


def restore_model(stepper: StrategyStepper, saved: Mapping[str, Any]) -> None:
    """Write the parameters and buffers of a :func:`capture` that the stepper has."""
    with torch.no_grad():
        for name, tensor in list_tensors(stepper).items():
            if name in saved["tensors"] and tensor.shape == saved["tensors"][name].shape:
                tensor.copy_(saved["tensors"][name])


def restore(stepper: StrategyStepper, saved: Mapping[str, Any]) -> None:
    """Load a :func:`capture` into the model, optimizers, schedulers, scaler and step count.

    Call it within ``stepper.shards_synced()``. The strategy's state is restored separately.

    Raises:
        ContractError: The peer has other tensors or optimizers.
    """
    r = stepper.r
    # Take in parameters that were added or reassigned, so that the comparison below sees all.
    stepper.adopt_parameters()
    r.parameters.take_back()
    if stepper.buffer_sync is not None:
        stepper.buffer_sync.restore(saved.get("buffer_sync"))
    tensors = list_tensors(stepper)
    optimizers = stepper.model.list_optimizers()
    own_shapes, peer_shapes = (
        {n: x.shape for n, x in by_name.items()} for by_name in (tensors, saved["tensors"])
    )
    groups = [len(optimizer.param_groups) for optimizer in optimizers]
    if own_shapes != peer_shapes or groups != [
        len(state["param_groups"]) for state in saved["optimizers"]
    ]:
        raise ContractError(
            f"rank {r.comm.rank} rejoins after step {saved['step']} with other parameters or "
            "optimizers than its peer has; comm.steps skips the earlier steps, so loop over "
            "range() if one of them adds parameters"
        )
    for name, tensor in tensors.items():
        tensor.requires_grad_(name not in saved["frozen"])
    # Rebuild the flat buffers for the parameters that were trained, before values are written.
    trained = {tensors[name] for name in saved["trained"]}
    r.lay_out([p for p in parameters_of(r.optimizer) if p in trained])
    # Continue with the peer's automatic bucket size, which all ranks must share.
    r.keep_buckets(saved)
    restore_model(stepper, saved)
    for name, gradient in saved["gradients"].items():
        tensors[name].grad = None if gradient is None else gradient.to(tensors[name].device)
    for optimizer, state, options in zip(
        optimizers, saved["optimizers"], saved["options"], strict=True
    ):
        # The options are captured apart from the optimizer's state, since schedulers change them.
        # The second merge adds devices and unstorable values from the live groups.
        options = merge(state["param_groups"], options)
        options = merge(_capture_optimizer(optimizer)["param_groups"], options)
        optimizer.load_state_dict({**merge({}, state), "param_groups": options})
        _match_layouts(optimizer, is_sharded=stepper.model.shards is not None)
    # Pair the newest first: a scheduler that was replaced may or may not have been collected.
    for scheduler, (name, state) in zip(
        find_schedulers(r)[::-1], saved["schedulers"][::-1], strict=False
    ):
        if type(scheduler).__name__ == name:
            scheduler.load_state_dict(merge(scheduler.state_dict(), state))
    if stepper.loss_scale.scaler is not None and saved["scaler"]:
        stepper.loss_scale.scaler.load_state_dict(saved["scaler"])
    stepper.loss_scale.load_state_dict(saved)
    r.k = saved["step"]
    r.timing.steps, r.timing.exposed = saved["timing"]


def _match_layouts(optimizer: torch.optim.Optimizer, *, is_sharded: bool) -> None:
    """Give the optimizer's state tensors the sharding or the strides of their parameters.

    A loaded state has plain, contiguous tensors. FSDP needs ``DTensor`` objects, and fused
    optimizers need the parameter's memory format, such as ``channels_last``.
    """
    for p in (p for p in parameters_of(optimizer) if is_sharded or not p.is_contiguous()):
        entries = optimizer.state.get(p, {})
        for key, x in entries.items():
            if is_sharded:
                entries[key] = shard_like(x, p)
            elif isinstance(x, torch.Tensor) and x.shape == p.shape and not x.is_sparse:
                entries[key] = torch.empty_like(p, dtype=x.dtype).copy_(x)


def list_tensors(stepper: StrategyStepper) -> dict[str, torch.Tensor]:
    """Return the parameters and buffers by name; those without a known name are numbered."""
    model = stepper.model
    default_names = {p: f"parameter {i}" for i, p in enumerate(parameters_of(stepper.r.optimizer))}
    buffers = {f"buffer {i}": buffer for i, buffer in enumerate(model.buffers())}
    return {**{name: p for p, name in (default_names | model.names).items()}, **buffers}


def find_schedulers(r: Replica) -> list[LRScheduler]:
    """Return the schedulers of a replica's optimizers, the oldest first."""
    parameters = set(parameters_of(unwrap(r.optimizer)))
    schedulers = list(_plain_optimizers.schedulers)
    return [
        scheduler
        for scheduler in schedulers
        if not parameters.isdisjoint(parameters_of(scheduler.optimizer))
    ]
