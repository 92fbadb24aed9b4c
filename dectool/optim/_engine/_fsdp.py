"""Models that FSDP2 shards within each worker, while a strategy runs between the workers.

Shard k of one worker communicates only with shard k of the others. The strategy works on plain
copies of the local shards, since FSDP owns their memory; that costs one more shard per rank.
Steps that do not communicate leave the copies behind, and the next reader catches up.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, final

import torch

from dectool._utils import _torch_compat
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim._params._hooks import ModuleHook, bind_weakly
from dectool.optim._params._parameters import parameters_of
from dectool.optim._strategy import Strategy
from dectool.optim.flops import _map_tensors
from dectool.topology import Schedule, Topology

SUPPORTED = ("AllReduce", "AWC", "LocalSGD", "DiLoCo", "EagerDiLoCo")
"""Strategies that treat all elements alike, so that shards give the result of the whole model."""


def is_sharded(value: Any) -> bool:
    """Return whether a value is a ``DTensor``."""
    kind = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    return kind is not None and isinstance(value, kind)


def local(value: Any) -> Any:
    """Return the local shard of a ``DTensor``, without a copy; any other value as it is."""
    with torch.no_grad():
        return value.to_local() if is_sharded(value) else value


def localize(tree: Any) -> Any:
    """Return nested containers with each ``DTensor`` replaced by its local shard."""
    return _map_tensors(local, tree)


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
        world: The communicator of all ranks of all workers.
        strategy: The strategy.
        topology: Topology or schedule of the workers; default: a ring.

    Attributes:
        comm: The ranks that hold the same shard, one of each worker.
        module: A module of the copies and of the model's buffers.
        arrived: Called with each copy whose gradient is ready.
        before_pull: Called before the copies are overwritten.
        caught_up: Called when the copies have received the progress of local steps.
    """

    def __init__(
        self,
        inner: torch.optim.Optimizer,
        model: torch.nn.Module | None,
        world: Communicator,
        strategy: Strategy,
        topology: Topology | Schedule | None,
    ) -> None:
        if strategy.name not in SUPPORTED:
            raise UnsupportedOperation(
                f"{strategy.name} does not support parameters sharded by FSDP; use one of "
                f"{', '.join(SUPPORTED)}"
            )
        if model is None:
            raise ArgumentError("parameters sharded by FSDP need their model; pass model=model")
        self.__setstate__({"defaults": inner.defaults, "state": inner.state})
        self._inner, self._model = inner, model
        self._copies: dict[torch.Tensor, torch.nn.Parameter] = {}
        self.arrived: Callable[[torch.Tensor], None] = lambda copy: None
        self.before_pull: Callable[[], None] = lambda: None
        self.caught_up: Callable[[], None] = lambda: None
        self._after_step = self._skipping = self._behind = False
        hook = ModuleHook(bind_weakly(self._catch_up))
        for module in model.modules():  # so that a load is told from the steps before it
            module.register_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
            _torch_compat.before_load_state_dict(module, hook)
        self.module = torch.nn.Module()
        for k, buffer in enumerate(model.buffers()):
            self.module.register_buffer(f"buffer{k}", buffer)
        self.comm = self._split(world)
        if isinstance(topology, Schedule):
            self.comm._schedule = topology
        if topology is not None:
            self.comm.topology = topology.at(0) if isinstance(topology, Schedule) else topology

    def _split(self, world: Communicator) -> Communicator:
        parameters: list[Any] = parameters_of(self._inner)
        meshes = {p.device_mesh if is_sharded(p) else None for p in parameters}
        if len(meshes) > 1 or (mesh := meshes.pop()) is None:
            raise UnsupportedOperation(
                "the optimizer has parameters that FSDP does not shard, or shards over different "
                "meshes; apply fully_shard with one mesh to the whole model"
            )
        if world.size != torch.distributed.get_world_size():
            raise ArgumentError(
                f"comm has {world.size} ranks, but FSDP's world has "
                f"{torch.distributed.get_world_size()}; pass the communicator of all ranks"
            )
        members = mesh.mesh.flatten().tolist()
        comm = world.split(members.index(torch.distributed.get_rank()), min(members))
        assert comm is not None
        return comm

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The real optimizer's groups with copies for parameters; options are written through."""
        return [
            _ShardParamGroup(group, [self._copy_of(p) for p in group["params"]])
            for group in self._inner.param_groups
        ]

    def _copy_of(self, parameter: Any) -> torch.nn.Parameter:
        if parameter not in self._copies:
            copy = torch.nn.Parameter(local(parameter).detach().clone())
            self._copies[parameter] = copy
            trained, parameter.requires_grad = parameter.requires_grad, True
            parameter.register_post_accumulate_grad_hook(bind_weakly(self._ready))
            parameter.requires_grad = trained
        self._copies[parameter].requires_grad = parameter.requires_grad
        return self._copies[parameter]

    def _ready(self, parameter: torch.Tensor) -> None:
        self._copies[parameter].grad = local(parameter.grad)
        self.arrived(self._copies[parameter])

    def _catch_up(self, *arguments: Any) -> None:
        if self._behind:
            self.pull()
        self._after_step = False

    def pull(self) -> None:
        """Read the model's shards and gradients."""
        self.before_pull()
        for parameter, copy in self._copies.items():
            if not self._skipping:
                copy.data.copy_(local(parameter))
            copy.grad = local(parameter.grad)
        behind, self._behind = self._behind, self._skipping
        if behind and not self._skipping:
            self.caught_up()

    def _push(self) -> None:
        for parameter, copy in self._copies.items():
            if not self._skipping:
                local(parameter).data.copy_(copy)
            if copy.grad is not None and copy.grad is not local(parameter.grad):
                parameter.grad = shard_like(copy.grad, parameter)

    def publish(self) -> None:
        """Write the copies to the model, which drops the full parameters that it still holds."""
        self._push()
        for module in self._model.modules():
            if hasattr(module, "reshard") and hasattr(module, "unshard"):
                module.reshard()  # type: ignore[operator]

    @contextmanager
    def synced(self, *, step: bool = False, local_step: bool = False) -> Iterator[None]:
        """Read the model's shards and gradients before the block, and write them after it.

        Args:
            step: Whether the block is a step.
            local_step: Whether the strategy only calls :meth:`step` in it. Directly after another
                step, nothing that was loaded can be waiting, so no shard is copied.
        """
        outer, self._skipping = self._skipping, local_step and self._after_step
        try:
            self.pull()
            yield
            self.publish()
        finally:
            self._skipping, self._after_step = outer, step

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Take the real optimizer's step from the copies."""
        self._push()
        self._inner.step()
        self.pull()

    step.hooked = True  # type: ignore[attr-defined]

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the real gradients."""
        self._inner.zero_grad(set_to_none)
        for parameter, copy in self._copies.items():
            copy.grad = local(parameter.grad)


class _ShardParamGroup(dict[str, Any]):
    def __init__(self, real: dict[str, Any], copies: list[torch.nn.Parameter]) -> None:
        super().__init__(real, params=copies)
        self._real = real

    def __setitem__(self, name: str, value: Any) -> None:
        self._real[name] = value
        super().__setitem__(name, value)
