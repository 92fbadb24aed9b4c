"""Takes digests of the parameters and buffers of a script's models, at their start and at the end.

Invariant: taking them sends no message and takes no simulated time. Each rank returns its digests,
and ``_findings`` compares those of peers.

A model starts with its first forward pass, since a script may load or initialize it after wrapping
it. If that pass is an evaluation, the first one that trains replaces it.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable, Iterator, MutableMapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import TYPE_CHECKING, Any, cast

import torch
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from dectool._training import _torch_compat
from dectool.communicator import Communicator, when_imported
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.findings._findings import Digest, ModelDigests

if TYPE_CHECKING:
    from dectool.optim import DistributedOptimizer
    from dectool.optim._ddp._module import WrappedModule

_SAMPLE = 32
"""A shard looks random if this many of its first elements are nearly all different."""


@dataclass
class _Model:
    """A module that the script has wrapped or sharded.

    Attributes:
        module: The module; a script may delete it to free its memory.
        line: The line that has wrapped it.
        peers: The ranks that hold the same tensors.
        starts_equal: False if the script has asked for different replicas.
        shares_buffers: Whether its buffers are kept equal; with FSDP, each rank has its own.
        hook: Waits for the first forward pass of a sharded module.
        is_nested: Whether it is part of another.
        start: Its digests at the start.
        is_late: Whether it does not train, and has started after a step. It may then be derived
            from a replica, as a moving average is.
        last: Once the script has deleted the module, the digests of its frozen parameters.
    """

    module: weakref.ref[torch.nn.Module]
    line: str
    peers: tuple[int, ...]
    starts_equal: bool = True
    shares_buffers: bool = False
    hook: RemovableHandle | None = None
    is_nested: bool = False
    start: dict[str, Digest] | None = None
    is_late: bool = False
    last: dict[str, Digest] = field(default_factory=dict)


_models: list[_Model] = []
_by_module: MutableMapping[torch.nn.Module, _Model] = WeakIdKeyDictionary()


def install() -> None:
    """Follow the modules that get a wrapper."""
    when_imported("dectool.optim._ddp._module", _subscribe)


def _subscribe(wrappers: ModuleType) -> None:
    wrappers.on_wrapped.append(_watch_wrapped)
    wrappers.on_first_forward.append(_before_training)


def _watch(module: torch.nn.Module, peers: Communicator) -> _Model:
    """Return the record of a module, creating it if needed; ``peers`` hold its replicas."""
    if module not in _by_module:
        _models.append(_Model(weakref.ref(module), calling_line(), ()))
        _by_module[module] = _models[-1]
    model = _by_module[module]
    model.peers = tuple(peers._list_world_ranks())
    return model


def _watch_wrapped(wrapped: WrappedModule) -> None:
    """Register a module that dectool's DDP has wrapped, so that its replicas are compared later."""
    if _state.rank is not None:
        model = _watch(wrapped.module, wrapped.comm)
        # Without the initial broadcast, the script has asked for different replicas, except under
        # FSDP.
        model.starts_equal = wrapped._broadcast or wrapped.workers is not None
        # Buffers are compared at the end only if the wrapper keeps them equal.
        model.shares_buffers = wrapped._shares_buffers
        if wrapped.workers is None and len(model.peers) > 1:
            # A teacher that is local to the script's main function is gone before the run ends.
            parameters = {name: p for p, name in wrapped.names.items()}
            finalizer = weakref.finalize(wrapped.module, _digest_deleted, model, parameters)
            finalizer.atexit = False


def _digest_deleted(model: _Model, parameters: dict[str, torch.nn.Parameter]) -> None:
    """Keep the digests of a module's frozen parameters; trained ones may live on in another."""
    if _state.rank is not None and _state.rank.pid == os.getpid():
        with _clock.pause_timing():
            model.last = {name: _digest(p) for name, p in parameters.items() if not p.requires_grad}


def watch_sharded(module: torch.nn.Module, peers: Communicator) -> None:
    """Follow a module of FSDP, which may never train; call it before the strategy follows it."""
    # It runs after the hooks that are prepended later, and before FSDP gathers the parameters.
    hook = torch.compiler.disable(_before_sharded_forward)  # type: ignore[no-untyped-call]
    _watch(module, peers).hook = module.register_forward_pre_hook(hook, prepend=True)


def _before_sharded_forward(module: torch.nn.Module, inputs: object) -> None:
    """Hash an FSDP module's initial tensors before its first forward pass; a forward pre-hook."""
    model = _by_module.get(module)
    if _state.rank is not None and model is not None and model.start is None:
        model.start = _start(model, module)
        # A module that is first used after a step may be derived from a replica, as an EMA is.
        model.is_late = any(optimizer._replica.timing.steps for optimizer in _state.rank.optimizers)


def _before_training(wrapped: WrappedModule) -> None:
    """Hash a wrapped module's initial tensors before its first forward pass in training.

    They are compared between the ranks after the run, so those that may rightly differ are left
    out.
    """
    if (model := _by_module.get(wrapped.module)) is None:
        return
    start = _start(model, wrapped.module)
    steppers = [engine.stepper for engine in wrapped.engines]
    # A restarted rank that is replaying steps ("dry") has yet to get the model of a peer.
    if any(stepper.is_dry for stepper in steppers):
        start = {}
    # After a step, it may have resumed within a round, where trained tensors differ.
    elif any(stepper.r.k for stepper in steppers):
        start = {name: digest for name, digest in start.items() if digest.is_frozen}
    model.start = start
    model.is_late = False


def _start(model: _Model, module: torch.nn.Module) -> dict[str, Digest]:
    """Return a module's first digests, which include those of the sharded modules inside it.

    Their hooks are removed and they are marked as nested, so that no tensor is reported twice. A
    model without other replicas needs no digests.
    """
    with _clock.pause_timing():
        for inner in module.modules():
            if (part := _by_module.get(inner)) is not None and part.hook is not None:
                part.hook.remove()
                part.is_nested = part is not model
        return _digest_module(module, buffers=True) if len(model.peers) > 1 else {}


def _digest_module(module: torch.nn.Module, *, buffers: bool) -> dict[str, Digest]:
    """Return the digests of a module's tensors by name, except those that it keeps local."""
    ignored = _torch_compat.ignored_by_ddp(module)
    named: list[tuple[str, torch.Tensor]] = [*module.named_parameters(remove_duplicate=False)]
    named += module.named_buffers(remove_duplicate=False) if buffers else ()
    # A tied parameter is ignored if any of its names is.
    skipped_ids = {id(tensor) for name, tensor in named if name in ignored}
    # Only FSDP modules have a hook. The parameters that FSDP ignores are local too.
    if module in _by_module and _by_module[module].hook is not None:
        skipped_ids |= {*map(id, module.parameters())} - {
            *map(id, _torch_compat.list_fsdp_parameters(module))
        }
    digests = {}
    for name, tensor in named:
        if id(tensor) not in skipped_ids and not torch.nn.parameter.is_lazy(tensor):
            skipped_ids.add(id(tensor))
            digests[_torch_compat.describe_fsdp1_name(name, tensor)] = _digest(tensor)
    return digests


def _digest(tensor: torch.Tensor) -> Digest:
    from dectool.optim._engine._fsdp import local
    from dectool.optim._params._collectives import digest_tensor

    value = b"".join(map(digest_tensor, _find_plain_parts(local(tensor).detach()))).hex()
    is_frozen = isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad
    return Digest(value, is_frozen, _locate_random_shard(tensor), str(tensor.dtype))


def _find_plain_parts(tensor: Any) -> Iterator[torch.Tensor]:
    """Yield the dense tensors that hold the values of a sparse or quantized one, or itself."""
    if hasattr(tensor, "__tensor_flatten__"):
        for name in tensor.__tensor_flatten__()[0]:
            yield from _find_plain_parts(getattr(tensor, name))
    elif tensor.is_quantized:
        yield tensor.dequantize()
    elif tensor.layout is not torch.strided:
        entries = tensor.to_sparse_coo().coalesce()
        yield from (entries.indices(), entries.values())
    elif tensor.untyped_storage().nbytes():  # FSDP frees the storage of whole parameters
        yield tensor.as_subclass(torch.Tensor)


def _locate_random_shard(tensor: Any) -> str | None:
    """Return which shard of a ``DTensor`` this rank holds, or ``None`` unless it looks random.

    Equal random values in different shards reveal a wrong initialization, whereas constants such as
    zeros rightly repeat. The result is the mesh coordinates along the dimensions that are not
    replicated.
    """
    from dectool.optim._engine._fsdp import is_sharded, local

    if not is_sharded(tensor) or tensor.is_meta or type(shard := local(tensor)) is not torch.Tensor:
        return None
    sample = shard.detach().flatten()[:_SAMPLE].tolist()
    # Fewer than three quarters of the sample are distinct.
    if 4 * len(set(sample)) < 3 * _SAMPLE:
        return None
    pairs = zip(tensor.device_mesh.get_coordinate() or (), tensor.placements, strict=False)
    return str([index for index, placement in pairs if not placement.is_replicate()])


def _suggest_fix(rank: _state.RankContext) -> str | None:
    """Return how to get the mean model, or ``None`` if the strategy keeps the replicas equal."""
    steppers = [o._stepper for o in rank.optimizers if o._stepper.differs_between_ranks]
    for stepper in reversed(steppers):
        period = stepper.strategy.round_length
        # r.k counts the strategy's steps, so a remainder means that it has stopped within a round.
        if period is not None and (past := stepper.r.k % period):
            return f"stop at the end of a round: the last one had {past} of its {period} steps"
    if not steppers:
        return None
    if rank.workers is not None:
        return "for a common model, use a strategy whose rounds end with one, such as local_sgd"
    owner = "model" if _is_handle(rank.optimizers[-1]) else "optimizer"
    return f"to save or evaluate the mean, enter `with {owner}.averaged():` on all ranks"


def _is_handle(optimizer: DistributedOptimizer) -> bool:
    """Return whether an optimizer is the handle of a wrapped module."""
    from dectool.optim._ddp._handle import OptimizerHandle

    return isinstance(optimizer, OptimizerHandle)


def _digest_optimizer(optimizer: DistributedOptimizer) -> dict[str, Digest]:
    """Return the digests of the model of an optimizer that the script has wrapped itself."""
    from dectool.optim._engine._fsdp import unwrap
    from dectool.optim._params._parameters import parameters_of

    tensors = optimizer._tensors
    if tensors.module is not None and tensors.shards is None:
        # With buffers="own", each rank keeps its buffers, so they may differ.
        return _digest_module(tensors.module, buffers=tensors._buffers != "own")
    return _digest_parameters(parameters_of(unwrap(tensors.optimizer)))


def _digest_parameters(parameters: Iterable[torch.Tensor]) -> dict[str, Digest]:
    return {f"parameter {index}": _digest(p) for index, p in enumerate(parameters)}


def collect(rank: _state.RankContext) -> list[ModelDigests]:
    """Return the digests of all models, after the script has ended.

    They cover the wrapped and sharded modules, the optimizers that the script has wrapped itself,
    and PyTorch's own DDP. The launcher compares them between the ranks.
    """
    fix = _suggest_fix(rank)
    results = []
    with _clock.pause_timing(), torch.no_grad():
        for model in _models:
            start = model.start or {}
            # The fallback, for a module that the script has deleted. A late one (first used after a
            # step, and not trained) keeps its first digests.
            end = start if model.is_late else model.last
            module = model.module()
            # A sharded module without a forward pass is part of another, or was never used.
            is_used = model.start is not None or model.hook is None
            if module is not None and is_used and len(model.peers) > 1:
                for inner in module.modules():  # FSDP2 keeps whole parameters after an evaluation
                    if hasattr(inner, "unshard"):
                        cast(Any, inner).reshard()
                end = _digest_module(module, buffers=model.shares_buffers)
            # In these cases the replicas may rightly start differently, so their starts are not
            # compared.
            if model.is_late or not model.starts_equal or rank.comm.restarts:
                start = {}
            # A nested module's tensors are covered by the module around it.
            if not model.is_nested:
                results.append(ModelDigests(model.line, model.peers, start, end, fix))
        # A handle belongs to one of the modules above; the script has wrapped any other itself.
        for optimizer in rank.optimizers:
            if not _is_handle(optimizer):
                peers = tuple(optimizer._replica.comm._list_world_ranks())
                results.append(ModelDigests("", peers, {}, _digest_optimizer(optimizer), fix))
        if rank.plain_ddp is not None and rank.plain_ddp.ranks == rank.comm.size:
            end = _digest_parameters(rank.plain_ddp.parameters)
            results.append(ModelDigests("", tuple(rank.comm._list_world_ranks()), {}, end, None))
    return results


def is_model(module: torch.nn.Module) -> bool:
    """Return whether the script has wrapped or sharded a module."""
    return module in _by_module
