"""PyTorch's features that check for a GPU: mixed precision, loaders, DDP, compilation.

Each runs its CPU version, or raises ``UnsupportedOperation`` if it needs CUDA itself.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from dectool._training._batch_norm import sync_batch_norm
from dectool._training._script_patches import GPU_AMP, GPU_OPTIONS, GPU_PARALLEL, GPU_UNSUPPORTED
from dectool._training._torch_compat import (
    allow_sync_on_cpu,
    keep_empty_shards_on_cpu,
    keep_flat_parameters_in_place,
)
from dectool._utils._scopes import set_attribute
from dectool.communicator import when_imported
from dectool.integrations.script import _state
from dectool.integrations.script.gpu._patching import map_device, redirect, replace, unavailable
from dectool.integrations.script.gpu._runtime import Stream

_GRAPHS = {"CUDAGraph", "Graph", "graph", "graph_pool_handle", "make_graphed_callables"}


def install() -> None:
    """Make each feature use its CPU version, or raise if it has none."""
    _patch_mixed_precision()
    _patch_parallelism()
    _patch_optimizers_and_loaders()
    patch_simulated_features()
    when_imported("torch.utils.cpp_extension", _patch_extensions)


def patch_simulated_features() -> None:
    """Patch the features that a simulation changes on a real GPU too."""
    # The clock must see each operator, and every rank would spend minutes on compiling.
    torch.compiler.set_stance("force_eager")
    # PyTorch's own refuses the CPU, and would send other messages on a GPU.
    replace(
        GPU_PARALLEL,
        torch.nn.SyncBatchNorm,
        "forward",
        lambda self, input: sync_batch_norm(self, input),
    )
    for module in (torch.cuda, torch.accelerator):
        for name in vars(module).keys() & _GRAPHS:
            GPU_UNSUPPORTED.set(module, name, _refuse_graph(getattr(module, name)))


def _refuse_graph(original: object) -> Callable[..., object]:
    """Return a replacement for a function or class of CUDA graphs, which raises when called."""

    def refuse(*args: object, **named: object) -> NoReturn:
        raise unavailable("a CUDA graph")

    if isinstance(original, type):  # it must stay a class, for subclasses and isinstance
        return type(original.__name__, (), {"__init__": refuse})
    return refuse


def _patch_extensions(module: ModuleType) -> None:
    """Make the compilation of an extension raise if it has CUDA sources."""
    load = module.load
    load_inline = module.load_inline

    def from_files(
        name: str, sources: str | Sequence[str], *args: object, **named: object
    ) -> object:
        files = [sources] if isinstance(sources, str) else sources
        if named.get("with_cuda") or any(str(file).endswith((".cu", ".cuh")) for file in files):
            raise unavailable(f"the CUDA extension {name!r}")
        return load(name, sources, *args, **named)

    def from_text(
        name: str, cpp_sources: object, cuda_sources: object = None, *a: object, **k: object
    ) -> object:
        if cuda_sources or k.get("with_cuda"):
            raise unavailable(f"the CUDA extension {name!r}")
        return load_inline(name, cpp_sources, cuda_sources, *a, **k)

    replace(GPU_UNSUPPORTED, module, "load", from_files)
    replace(GPU_UNSUPPORTED, module, "load_inline", from_text)


def _patch_mixed_precision() -> None:
    """Make autocast and ``GradScaler`` for CUDA act on the CPU."""
    enabled = torch.is_autocast_enabled
    default_dtype = torch.get_autocast_dtype
    # A script that passes tensor.device.type means the GPU too, whose default is float16.
    torch.set_autocast_dtype("cpu", default_dtype("cuda"))
    # redirect() turns "cuda" into "cpu" in the argument with this name or position.
    redirect(GPU_AMP, torch.autocast, "__init__", "device_type", 1)
    replace(
        GPU_AMP,
        torch,
        "is_autocast_enabled",
        lambda device_type="cuda": enabled(map_device(device_type)),
    )
    replace(GPU_AMP, torch, "get_autocast_gpu_dtype", lambda: default_dtype("cpu"))
    redirect(GPU_AMP, torch, "get_autocast_dtype", "device_type", 0)
    create = torch.amp.GradScaler.__init__

    def scaler(
        self: torch.amp.GradScaler, device: object = "cuda", *args: Any, **named: Any
    ) -> None:
        create(self, str(map_device(device)), *args, **named)

    replace(GPU_AMP, torch.amp.GradScaler, "__init__", scaler)
    for name in ("custom_fwd", "custom_bwd"):
        redirect(GPU_AMP, torch.amp, name, "device_type")
        redirect(GPU_AMP, torch.amp.autocast_mode, name, "device_type")


def _patch_optimizers_and_loaders() -> None:
    """Turn off ``capturable`` in optimizers and ``pin_memory`` in loaders; both need a GPU."""
    add = torch.optim.Optimizer.add_param_group

    def add_param_group(self: torch.optim.Optimizer, param_group: dict[str, object]) -> None:
        add(self, param_group)
        if self.param_groups[-1].get("capturable"):  # for CUDA graphs; the step is the same
            self.param_groups[-1]["capturable"] = False

    replace(GPU_OPTIONS, torch.optim.Optimizer, "add_param_group", add_param_group)
    loader: Any = torch.utils.data.DataLoader
    assign = loader.__setattr__

    def unpinned(self: object, name: str, value: object) -> None:
        assign(self, name, False if name == "pin_memory" else value)

    GPU_OPTIONS.set(loader, "__setattr__", unpinned)


def _patch_parallelism() -> None:
    """Let DDP, ``SyncBatchNorm``, device meshes and FSDP1 run on the CPU."""
    ddp = torch.nn.parallel.DistributedDataParallel
    construct: Callable[..., None] = ddp.__init__

    def on_cpu(self: object, module: torch.nn.Module, *args: object, **named: object) -> None:
        # DDP refuses device_ids and output_device for a module on the CPU.
        named = {k: v for k, v in named.items() if k not in ("device_ids", "output_device")}
        construct(self, module, *(None for _ in args[:2]), *args[2:], **named)

    replace(GPU_PARALLEL, ddp, "__init__", on_cpu)
    # A CUDA build of PyTorch would create a real stream for the optimizers of a backward pass.
    replace(
        GPU_PARALLEL,
        ddp,
        "_setup_in_backward_optimizers",
        set_attribute(torch, "Stream", Stream)(ddp._setup_in_backward_optimizers),
    )
    # It refuses a SyncBatchNorm on the CPU.
    replace(GPU_PARALLEL, ddp, "_passing_sync_batchnorm_handle", lambda self, module: None)
    redirect(GPU_PARALLEL, dist.device_mesh.DeviceMesh, "__init__", "device_type", 1)
    for module in (dist, dist.device_mesh):
        redirect(GPU_PARALLEL, module, "init_device_mesh", "device_type", 0)
    when_imported("torch.distributed.fsdp", _patch_fsdp1)


def _patch_fsdp1(fsdp: ModuleType) -> None:
    """Make ``FullyShardedDataParallel`` compute on the CPU, whatever device the script passes."""
    kind = fsdp.FullyShardedDataParallel
    construct = kind.__init__
    signature = inspect.signature(kind.__init__)

    def on_cpu(*args: object, **named: object) -> None:
        arguments = signature.bind(*args, **named).arguments
        # Without a device_id, FSDP1 looks for an accelerator to compute on.
        construct(arguments.pop("self"), **{**arguments, "device_id": torch.device("cpu")})

    replace(GPU_PARALLEL, kind, "__init__", on_cpu)
    keep_flat_parameters_in_place()
    allow_sync_on_cpu()
    keep_empty_shards_on_cpu()
    # With cpu_offload, it waits for its stream after each backward pass.
    GPU_PARALLEL.set(torch.cpu.Stream, "synchronize", lambda stream: None)
    # Its hybrid strategies shard over the devices of a node.
    replace(
        GPU_PARALLEL,
        torch.cpu,
        "device_count",
        lambda: _state.rank.local_size if _state.rank else 1,
    )
