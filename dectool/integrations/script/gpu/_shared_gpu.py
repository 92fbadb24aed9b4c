"""The GPUs of ``--device cuda``: the script sees one per local rank, and all are one real GPU.

PyTorch and dectool see that GPU as ``cuda:0``. The process that forks the ranks must not initialize
CUDA, so nothing here does before :func:`start`.
"""

from __future__ import annotations

import inspect
import itertools
import os
import sys
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from dectool._training._script_patches import REAL_GPU
from dectool._training.processes._device_memory import DeviceMemory
from dectool._utils._scopes import set_attribute
from dectool.backends.devices import _selection, _visibility
from dectool.backends.devices._arrays import Arrays
from dectool.backends.devices._ipc import IpcMemory
from dectool.communicator import when_imported
from dectool.communicator.arrays import _devices
from dectool.integrations.script import _real_gpu, _state
from dectool.integrations.script.gpu import _features, _patching, _runtime, _tensors
from dectool.integrations.script.gpu._patching import answer, is_outside, redirect, replace

if TYPE_CHECKING:
    from dectool._training.cost._meter import Meter
    from dectool._training.processes._rank import RemoteOperations


def install() -> None:
    """Change PyTorch for the rest of this process."""
    _patching.target = torch.device("cuda", 0)
    _tensors.redirect_placement()
    _features.patch_simulated_features()
    _patch_tensors()
    _patch_runtime()
    _patch_parallelism()


def start(ops: RemoteOperations, options: _state.Options, meter: Meter | None) -> None:
    """Initialize CUDA with only the GPU of the options, and let a rank send its tensors."""
    _visibility.claim_gpu(_real_gpu.get_index(options), os.environ)
    torch.cuda.init()  # type: ignore[no-untyped-call]
    # The rank's communicator and clock belong to this thread, so hooks must run here.
    torch.autograd.set_multithreading_enabled(False)
    device = _selection.own_device()
    arrays = Arrays(device)
    _devices.install(arrays)
    if _selection.transport() == "auto" and not _selection.uses_torch():
        ops.device_memory = DeviceMemory(IpcMemory(arrays), torch.cuda.synchronize)
    # The simulator times the communicator's work, for which the device may use operators.
    for method in ("copy", "clear", "launch") if meter else ():
        setattr(device, method, set_attribute(meter, "paused", True)(getattr(device, method)))


def _get_local_index() -> int:
    rank = _state.rank
    return rank.nodes.beside(rank.comm.rank).index(rank.comm.rank) if rank else 0


def _patch_tensors() -> None:
    """Put tensors on the real GPU, and show the script the GPU of its local rank as theirs."""
    device = torch.device
    cuda = torch.Tensor.cuda
    read_device = torch.Tensor.device.__get__
    read_index = torch.Tensor.get_device

    def to_gpu(x: torch.Tensor, device: object = None, *args: Any, **named: Any) -> torch.Tensor:
        return cuda(x, _patching.place("cuda"), *args, **named)

    def get_index(x: torch.Tensor) -> int:
        return _get_local_index() if x.is_cuda and is_outside(sys._getframe(1)) else read_index(x)

    def get_device(x: torch.Tensor) -> Any:
        if x.is_cuda and is_outside(sys._getframe(1)):
            return device("cuda", _get_local_index())
        return read_device(x)

    def restore(storage: Any, location: str) -> Any:
        return storage.to(device=_patching.target) if location.startswith("cuda") else None

    redirect(REAL_GPU, torch.Tensor, "to", position=1)
    replace(REAL_GPU, torch.Tensor, "cuda", to_gpu)
    replace(
        REAL_GPU, torch.UntypedStorage, "cuda", lambda storage, *a, **k: restore(storage, "cuda")
    )
    replace(REAL_GPU, torch.Tensor, "get_device", get_index)
    REAL_GPU.set(torch.Tensor, "device", property(get_device))
    # With priority 1, it is asked before CUDA's, also for a file that was saved on another GPU.
    torch.serialization.register_package(1, lambda storage: None, restore)


def _patch_runtime() -> None:
    """Pass the real GPU to the functions of ``torch.cuda``, and show the script its own GPUs."""
    cuda = torch.cuda
    for module in (cuda, cuda.memory, cuda.random, torch.accelerator, torch.accelerator.memory):
        for name, function in [*vars(module).items()]:
            if inspect.isfunction(function) and not name.startswith("_"):
                for position, parameter in enumerate(inspect.signature(function).parameters):
                    if parameter in ("device", "device_index"):
                        redirect(REAL_GPU, module, name, parameter, position)
    redirect(REAL_GPU, cuda.device, "__init__", position=1)
    redirect(REAL_GPU, cuda.Stream, "__new__", position=1)
    for module in (cuda, torch.accelerator):
        answer(module, "is_available", lambda: True, True)  # the real one initializes CUDA
        answer(module, "device_count", _runtime.count_gpus, 1)
        for name in ("set_device", "set_device_index"):
            _serve_script(module, name, _runtime.set_device)
        for name in ("current_device", "current_device_index"):
            _serve_script(module, name, _runtime.find_index)
        _serve_script(module, "synchronize", _runtime.synchronize, calls_real=True)
    _patch_generators()
    _serve_script(cuda.Event, "record", _runtime.Event.record, calls_real=True)
    _serve_script(cuda.Event, "elapsed_time", _runtime.Event.elapsed_time)
    REAL_GPU.set(cuda.Event, "_time", None)


def _patch_generators() -> None:
    """Show the script the rank's one generator as that of each of its GPUs."""
    cuda = torch.cuda

    def list_states() -> list[torch.Tensor]:
        return [cuda.get_rng_state() for _ in range(_runtime.count_gpus())]

    def set_local_state(new_states: Iterable[torch.Tensor]) -> None:
        # A list from a machine with fewer GPUs has none for this rank.
        for state in itertools.islice(new_states, _get_local_index(), _get_local_index() + 1):
            cuda.set_rng_state(state)

    for module in (cuda, cuda.random):
        replace(REAL_GPU, module, "get_rng_state_all", list_states)
        replace(REAL_GPU, module, "set_rng_state_all", set_local_state)


def _serve_script(
    owner: object, name: str, virtual: Callable[..., object], *, calls_real: bool = False
) -> None:
    """Give the script the virtual GPU's version of a function, optionally before the real one."""
    real: Any = getattr(owner, name, None)

    def call(*args: object, **named: object) -> object:
        if is_outside(sys._getframe(1)):
            result = virtual(*args, **named)
            if not calls_real:
                return result
        return real(*args, **named)

    replace(REAL_GPU, owner, name, call)


def _patch_parallelism() -> None:
    """Run DDP on the real GPU, and refuse FSDP."""
    ddp = torch.nn.parallel.DistributedDataParallel
    construct = ddp.__init__
    signature = inspect.signature(construct)

    def on_real_gpu(*args: object, **named: object) -> None:
        arguments = signature.bind(*args, **named).arguments
        arguments.pop("output_device", None)
        if arguments.get("device_ids"):
            arguments["device_ids"] = [0]
        construct(**arguments)

    def refuse(*args: object, **named: object) -> NoReturn:
        raise _patching.unavailable("FSDP or a device mesh", "use --cuda-is-cpu instead")

    def refuse_fsdp1(fsdp: ModuleType) -> None:
        replace(REAL_GPU, fsdp.FullyShardedDataParallel, "__init__", refuse)

    replace(REAL_GPU, ddp, "__init__", on_real_gpu)
    replace(REAL_GPU, torch.distributed.device_mesh.DeviceMesh, "__init__", refuse)
    when_imported("torch.distributed.fsdp", refuse_fsdp1)
