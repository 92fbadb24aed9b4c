"""Models that FSDP shards within each worker, while a strategy runs between the workers.

Invariant: FSDP's shards are the model. The strategy changes the copies only inside
``shards_synced``, which refreshes them first and writes them back.

Shard k of one worker communicates only with shard k of the others. The strategy works on plain
copies of the local shards, since FSDP owns their memory; that costs one more shard per rank.
Steps that do not communicate leave the copies stale, and the next reader updates them.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, final

import torch
from torch.utils.hooks import RemovableHandle

from dectool._training import _torch_compat
from dectool._training._tensors import map_tensors
from dectool._utils._scopes import set_attribute
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._engine._workers import WorkerGroups
from dectool.optim._params._hooks import ModuleHook, bind_weakly
from dectool.optim._params._parameters import parameters_of
from dectool.optim._strategy import Strategy
from dectool.optim.strategies._tiles import Tiles


def check_strategy(strategy: Strategy, *, flat: bool = False) -> None:
    """Raise unless a strategy declares that it can run on shards.

    Args:
        strategy: The strategy.
        flat: Whether the shards are pieces of flattened parameters, as under FSDP1.

    Raises:
        UnsupportedOperation: It cannot, or does not say; the message has the reason.
        ArgumentError: Its declaration is invalid.
    """
    traits = strategy.traits
    refusal = f"{strategy.name} does not support parameters sharded by FSDP"
    if traits.needs_whole:
        raise UnsupportedOperation(f"{refusal}: {traits.needs_whole}")
    if traits.shards is None:
        raise UnsupportedOperation(
            f"{refusal}: it does not declare what it needs of a shard. If it treats each element "
            "by itself, give a strategy traits = optim.Traits(shards='elements'), or an algorithm "
            "shards = 'elements'; see optim.Traits for 'blocks' and 'rows'"
        )
    if traits.shards not in ("elements", "blocks", "rows"):
        raise ArgumentError(
            f"{strategy.name}: shards={traits.shards!r} must be 'elements', 'blocks' or 'rows'"
        )
    if flat and traits.shards == "rows":
        raise UnsupportedOperation(
            f"{refusal}1: it compresses matrices, which FullyShardedDataParallel flattens; use "
            "fully_shard (FSDP2), or a compressor of vectors, as in DiLoCo(compressor='minmax8')"
        )
    # A strategy that `defers` completes its average during the next forward pass.
    if strategy.defers:
        raise UnsupportedOperation(
            f"{strategy!r} changes the weights in the forward pass, in which FSDP gathers them; "
            "omit overlap=True"
        )


def warn_of_small_tiles(strategy: Strategy, parameters: Sequence[torch.Tensor]) -> None:
    """Warn if sharding more than doubles the number of tiles that this rank sends.

    Strategies such as DeMo cut each matrix into tiles and send the largest entries of each.

    A tile's height divides the rows of the shard, and a strategy sends as much of a small tile as
    of a large one.
    """
    side = strategy.traits.tile
    # Without tiles, or with tiles of one element, the shape of a shard does not matter.
    if side is None or side == 1:
        return
    matrices = [p for p in parameters if p.dim() > 1 and local(p).numel()]
    counts = [Tiles(local(p).shape, side, side).count for p in matrices]
    # The number of tiles that each shard would hold if the whole matrix were tiled.
    shares = [local(p).numel() / Tiles(p.shape, side, side).size for p in matrices]
    # Less than one tile for each shard is not possible.
    if sum(counts) <= 2 * sum(max(1.0, share) for share in shares):
        return
    worst = matrices[max(range(len(matrices)), key=lambda i: counts[i] - shares[i])]
    shard = local(worst)
    warnings.warn(
        f"{strategy.name} sends up to {sum(counts) / sum(shares):.1f} times as much as without "
        f"FSDP: a shard of a {list(worst.shape)} weight has the shape {list(shard.shape)}, whose "
        f"tiles have a height of {Tiles(shard.shape, side, side).height}; choose the ranks per "
        f"worker, or pad the weight, so that the sides of each shard are multiples of {side}",
        RuntimeWarning,
        stacklevel=1,
    )


def is_sharded(value: object) -> bool:
    """Return whether a value is a ``DTensor``."""
    # No DTensor exists before its module is imported.
    kind = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    return kind is not None and isinstance(value, kind)


def local(value: Any) -> Any:
    """Return the local shard of a ``DTensor``, without a copy; any other value as it is."""
    with torch.no_grad():
        return value.to_local() if is_sharded(value) else value


def localize(tree: Any) -> Any:
    """Return nested containers with each ``DTensor`` replaced by its local shard."""
    return map_tensors(local, tree)


def shard_like(value: Any, like: Any) -> Any:
    """Return a local shard as a ``DTensor``, if ``like`` is one with shards of that shape."""
    if not is_sharded(like) or getattr(value, "shape", None) != local(like).shape:
        return value
    layout = like.device_mesh, like.placements
    return type(like).from_local(
        value.to(like.device), *layout, shape=like.shape, stride=like.stride()
    )


@final
class ShardOptimizer(torch.optim.Optimizer):
    """An optimizer of copies of the local shards, whose step is that of the real optimizer.

    Args:
        inner: The optimizer of the sharded parameters.
        model: The model.
        workers: The workers.

    Attributes:
        inner, workers: The arguments.
        module: A module of the model's buffers.
        on_gradient_ready: Called with each copy whose gradient is ready.
        before_read: Called before the copies are overwritten.
        on_caught_up: Called when the copies have received the progress of local steps.
    """

    def __init__(self, inner: torch.optim.Optimizer, model: torch.nn.Module, workers: WorkerGroups):
        """Wrap an FSDP model's optimizer, so that a strategy sees plain copies of the shards."""
        self.inner = inner
        self.workers = workers
        self._model = model
        # By sharded parameter, the copy of its local shard, and the hook that passes on its
        # gradient.
        self._copies: dict[torch.Tensor, torch.nn.Parameter] = {}
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        # The stepper sets these callbacks: for a copy whose gradient is ready, before the copies
        # are overwritten, and when they have received the progress of local steps.
        self.on_gradient_ready: Callable[[torch.Tensor], None] = lambda copy: None
        self.before_read: Callable[[], None] = lambda: None
        self.on_caught_up: Callable[[], None] = lambda: None
        # Whether the last access was a step, with no state_dict read or loaded since.
        self._after_step = False
        # Whether a local step is running, which works on the shards and leaves the copies alone.
        self._skips_copies = False
        # Whether such a step has changed the shards since they were last copied.
        self._copies_are_stale = False
        hook = ModuleHook(bind_weakly(self._catch_up))
        for module in model.modules():  # stale copies would make local steps look like a load
            module.register_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
            _torch_compat.before_load_state_dict(module, hook)
        # A stand-in for the model that has only its buffers, as plain local tensors.
        self.module = torch.nn.Module()
        for k, buffer in enumerate(model.buffers()):
            self.module.register_buffer(f"buffer{k}", local(buffer))

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "inner":
            raise AttributeError(name)
        return getattr(self.inner, name)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The real optimizer's groups with copies for parameters; options are written through."""
        groups: list[dict[str, Any]] = [
            _ShardParamGroup(group, [self._copy_of(p) for p in group["params"]])
            for group in self.inner.param_groups
        ]
        # Copies are left over if parameters were removed from the real optimizer.
        if sum(len(group["params"]) for group in groups) < len(self._copies):
            self.release(self._copies.keys() - set(parameters_of(self.inner)))
        return groups

    def release(self, parameters: Collection[torch.Tensor] | None = None) -> None:
        """Drop the copies and gradient hooks of parameters that this optimizer no longer trains.

        Without ``parameters``, all are dropped.
        """
        for parameter in [*self._copies] if parameters is None else parameters:
            del self._copies[parameter]
            if parameter in self._hooks:
                self._hooks.pop(parameter).remove()

    def list_parameters(self) -> list[torch.Tensor]:
        """Return the model's own parameters that are trained."""
        return [parameter for parameter in self._copies if parameter.requires_grad]

    def map_to_shards(self) -> dict[torch.Tensor, torch.Tensor]:
        """Return the model's local shard for each copy."""
        return {copy: local(parameter) for parameter, copy in self._copies.items()}

    def _copy_of(self, parameter: Any) -> torch.nn.Parameter:
        """Return the plain copy of a parameter's local shard, which the first call creates.

        For FSDP2 that call also registers a hook, which passes each reduced gradient to the copy.
        Every call gives the copy the parameter's present ``requires_grad``.
        """
        if parameter not in self._copies:
            self._copies[parameter] = torch.nn.Parameter(local(parameter).detach().clone())
            if is_sharded(parameter):  # FSDP1 calls the hooks before it reduces the gradient
                # PyTorch accepts a hook only while the parameter requires a gradient.
                with set_attribute(parameter, "requires_grad", True):
                    hook = bind_weakly(self._on_gradient_accumulated)
                    self._hooks[parameter] = parameter.register_post_accumulate_grad_hook(hook)
        self._copies[parameter].requires_grad = parameter.requires_grad
        return self._copies[parameter]

    def _on_gradient_accumulated(self, parameter: torch.Tensor) -> None:
        self._copies[parameter].grad = local(parameter.grad)
        self.on_gradient_ready(self._copies[parameter])

    def _catch_up(self, *arguments: object) -> None:
        """Refresh stale copies before the model's ``state_dict`` is read or loaded."""
        if self._copies_are_stale:
            self.read_shards()
        # A load may follow, so the next step must copy the shards even if it is local.
        self._after_step = False

    def read_shards(self) -> None:
        """Update the plain copies, on which the strategy works, from FSDP's local shards.

        Gradients are shared, not copied. During a step without communication (``_skips_copies``)
        the weights are not copied either, and the copies become stale. The call that refreshes them
        reports that to ``on_caught_up``, so that the change is not taken for loaded weights.
        """
        self.before_read()
        for parameter, copy in self._copies.items():
            if not self._skips_copies:
                copy.data.copy_(local(parameter))
            copy.grad = local(parameter.grad)
        was_stale = self._copies_are_stale
        self._copies_are_stale = self._skips_copies
        if was_stale and not self._skips_copies:
            self.on_caught_up()

    def _copy_to_model(self) -> None:
        """Write the copies to the shards unless they are stale, and any new gradients."""
        for parameter, copy in self._copies.items():
            if not self._skips_copies:
                local(parameter).data.copy_(copy)
            # The strategy may have replaced a gradient by another tensor, such as its mean.
            if copy.grad is not None and copy.grad is not local(parameter.grad):
                parameter.grad = shard_like(copy.grad, parameter)

    def write_shards(self) -> None:
        """Write the copies to FSDP's shards, and make FSDP gather the parameters anew.

        An FSDP2 module may still hold the full parameters of its last forward pass, which would
        hide the new values; ``reshard`` frees them.
        """
        self._copy_to_model()
        for module in self._model.modules():
            if hasattr(module, "reshard") and hasattr(module, "unshard"):
                module.reshard()  # type: ignore[operator]

    @contextmanager
    def shards_synced(self, *, step: bool = False, local_step: bool = False) -> Iterator[None]:
        """Read the model's shards and gradients before the block, and write them after it.

        Args:
            step: Whether the block is a step.
            local_step: Whether the strategy only calls :meth:`step` in it. Directly after another
                step, nothing that was loaded can be waiting, so no shard is copied.
        """
        # FSDP1, which has no hooks here, gathers its parameters before a state_dict could catch up.
        skips_copies = local_step and self._after_step and bool(self._hooks)
        # Blocks can be nested. The flag makes read_shards() and write_shards() copy no values.
        try:
            with set_attribute(self, "_skips_copies", skips_copies):
                self.read_shards()
                yield
                self.write_shards()
            for copy in self._copies.values() if step else ():
                copy.grad = None  # or the model's zero_grad() would free nothing
        finally:
            self._after_step = step

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Take the real optimizer's step from the copies."""
        self._copy_to_model()
        self.inner.step()
        self.read_shards()

    # Otherwise PyTorch would wrap it in the global step hooks, which the real optimizer calls.
    step.hooked = True  # type: ignore[attr-defined]

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the real gradients."""
        self.inner.zero_grad(set_to_none)
        for parameter, copy in self._copies.items():
            copy.grad = local(parameter.grad)


def unwrap(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return the optimizer of the model's own parameters."""
    return optimizer.inner if isinstance(optimizer, ShardOptimizer) else optimizer


class _ShardParamGroup(dict[str, Any]):
    """A parameter group with copies for parameters, whose options are written through."""

    def __init__(self, real: dict[str, Any], copies: list[torch.nn.Parameter]) -> None:
        super().__init__(real, params=copies)
        self._real = real

    def __setitem__(self, name: str, value: object) -> None:
        self._real[name] = value
        super().__setitem__(name, value)
