"""Makes both of PyTorch's ``replicate`` functions train with the rank's strategy.

``replicate`` turns a module data parallel in place, by hooks around its forward pass. Here these
hooks drive dectool's wrapper, which the script never sees. The function of the same name in
``replicate_with_fsdp`` is FSDP2 without shards, and so runs the strategy between workers.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection
from types import ModuleType
from typing import TYPE_CHECKING, Any, final

import torch

from dectool._training import _torch_compat
from dectool._training._script_patches import REPLICATE
from dectool._training.replay._cached_forward import CachedForward
from dectool.communicator import when_imported
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._training import warn_of_hook
from dectool.optim import DistributedDataParallel
from dectool.optim._ddp import _optimizer_hooks
from dectool.optim._ddp._wrapper import select_communicator, select_group
from dectool.optim._engine import _dcp, _plain_optimizers as plain
from dectool.optim._engine._fsdp import is_sharded
from dectool.optim._params._parameters import parameters_of
from dectool.optim._recovery._recovery import get_recovery
from dectool.optim._strategy import averages_gradients

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


@final
class _Replicated:
    """The training of a module that ``replicate`` has got.

    As in PyTorch, it begins with the first forward pass, so a script may still initialize a model
    from the meta device, and buffers are never communicated.

    Args:
        module: The module.
        ignored_modules: Its parts whose parameters stay local.
        options: The arguments for ``DistributedDataParallel``.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        ignored_modules: Collection[torch.nn.Module],
        options: dict[str, Any],
    ) -> None:
        """Prepare a module of ``replicate()`` for the strategy; it is wrapped on first use."""
        rank = _state.current()
        self._module = module
        self._ignored_modules = ignored_modules
        self._strategy = rank.options.strategy
        self._wrapper: DistributedDataParallel | None = None  # created in the first forward pass
        # Whether `forward` returns cached outputs, while a restarted rank catches up.
        self._is_dry = False
        # replicate() takes one device_id, where DDP takes a list, or None on the CPU.
        if (device := options.pop("device_id", None)) is not None:
            options["device_ids"] = None if str(device) == "cpu" else [device]
        if rank.options.cuda_is_cpu:
            options["device_ids"] = None
        group = select_group(options)
        self._options = {**options, "process_group": group, "broadcast_buffers": False}
        # The wrapper would set up checkpoint loading and recovery, but too late: the script loads
        # its checkpoint and begins its loop before the first forward pass.
        _optimizer_hooks.install()
        _dcp.load_saved_entries()
        get_recovery(select_communicator(None, group), self._strategy, None)

    def _wrap(self) -> DistributedDataParallel:
        """Return dectool's DDP wrapper for the parameters that ``replicate`` manages; collective.

        It ignores buffers, ``ignored_modules``, and the submodules that FSDP2 has sharded.
        """
        module = self._module
        sharded = [part for part in module.modules() if hasattr(part, "unshard")]
        replicas_differ = not averages_gradients(self._strategy)
        if sharded and replicas_differ:
            raise UnsupportedOperation(
                f"replicate() got a module whose {type(sharded[0]).__name__} is sharded, so "
                f"{self._strategy.name} would run between ranks for some layers and between "
                "workers for others; apply fully_shard to the whole model"
            )
        ignored = {p for part in (*self._ignored_modules, *sharded) for p in part.parameters()}
        managed = set(module.parameters()) - ignored
        if any(map(is_sharded, managed)):
            raise UnsupportedOperation(
                "with --strategy, replicate() does not support tensor parallelism; pass the "
                "data-parallel mesh to fully_shard instead, or omit --strategy"
            )
        # DDP's wrapper takes the tensors to ignore by name; a tied parameter has several.
        ignored_names = [
            n for n, p in module.named_parameters(remove_duplicate=False) if p in ignored
        ]
        ignored_names += [name for name, _ in module.named_buffers(remove_duplicate=False)]
        options = dict(self._options)
        # Ranks that have loaded their own state differ, as they should.
        if replicas_differ and any(not managed.isdisjoint(parameters_of(o)) for o in plain.loaded):
            options["init_sync"] = False
        with _torch_compat.ignoring_in_ddp(module, ignored_names):
            return DistributedDataParallel(module, self._strategy, **options)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def before_forward(self, inputs: Any, keywords: Any, *, synchronized: bool) -> tuple[Any, Any]:
        """Do what the wrapper does before it calls the module; return the inputs on the device."""
        if self._wrapper is None:
            self._wrapper = self._wrap()
        wrapper = self._wrapper
        wrapper.require_backward_grad_sync = synchronized
        moved: tuple[Any, Any] = wrapper._before_forward(inputs, keywords)
        # A restarted rank that replays steps to catch up can reuse outputs instead of computing.
        if not self._is_dry and wrapper._skips_computing():
            self._cache_outputs(wrapper)
        # torch.compile splits the graph at the buckets of the active DDP wrapper.
        if wrapper._splits_graph():
            _torch_compat.set_active_ddp(wrapper)
        return moved

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def after_forward(self) -> None:
        """Do what the wrapper does after it has called the module."""
        assert self._wrapper is not None
        _torch_compat.set_active_ddp(None)
        self._wrapper._after_forward()

    def _cache_outputs(self, wrapper: DistributedDataParallel) -> None:
        """Make the next forward passes cheap, until this rank has caught up after a restart."""
        attributes = vars(self._module)
        instance_forward = attributes.get("forward")  # as Accelerate sets one
        compute = self._module.forward
        cached = CachedForward(self._module, compute)

        # A hook cannot keep a module from computing, so this shadows its method.
        @functools.wraps(compute)
        def forward(*inputs: object, **keywords: object) -> object:
            """Return a cached output while the rank catches up; then restore ``forward``."""
            if wrapper._skips_computing():
                return cached(inputs, keywords)
            self._is_dry = False
            del attributes["forward"]
            if instance_forward is not None:
                attributes["forward"] = instance_forward
            return compute(*inputs, **keywords)

        self._is_dry = True
        attributes["forward"] = forward


def _patch_hooks(source: ModuleType) -> None:
    _torch_compat.replace_replicate_state(source, _Replicated)
    REPLICATE.set(source.DDP, "register_comm_hook", lambda _, state, hook: warn_of_hook(hook))


def install() -> None:
    """Make PyTorch's composable ``replicate`` train with the rank's strategy."""
    when_imported(_torch_compat.REPLICATE_MODULE, _patch_hooks)


def divide_into_workers(source: ModuleType, apply: Callable[..., object]) -> None:
    """Make the ``replicate`` of ``replicate_with_fsdp`` reduce gradients only within a worker.

    A worker is the group of ranks that trains one replica; the strategy runs between workers.

    Args:
        source: That module.
        apply: Calls a function like ``fully_shard`` on a worker's part of the mesh, given the
            function and its arguments.
    """
    replicate = source.replicate

    @functools.cache
    def separate(mesh: DeviceMesh) -> DeviceMesh:
        # Without shards, each rank is a worker by default, as under DistributedDataParallel.
        is_divided = mesh.ndim > 1 or _state.current().options.ranks_per_worker
        return mesh if is_divided else _torch_compat.divide_mesh(mesh, mesh.size())

    @REPLICATE.replace(source, "replicate")
    def _(module: object, *, mesh: DeviceMesh | None = None, **named: object) -> object:
        mesh = _torch_compat.create_default_mesh() if mesh is None else mesh
        return apply(replicate, module, mesh=separate(mesh), **named)
