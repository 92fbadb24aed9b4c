"""Keeps on the CPU what a script puts on a GPU.

Every function with a device argument gets the CPU instead; they are found in ATen's schemas. A
``TorchFunctionMode`` would need no such list, but it adds microseconds to every operator and
attribute, and holds for one thread only.
"""

from __future__ import annotations

import functools
import linecache
import sys
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Any

import torch
from torch import Tensor

from dectool._training._script_patches import (
    GPU_CONSTRUCTORS,
    GPU_DEVICES,
    GPU_LOADING,
    GPU_MOVES,
    GPU_TORCHSCRIPT_LOADING,
)
from dectool._training._torch_compat import map_default_devices, operators_with_device
from dectool.communicator import when_imported
from dectool.integrations.script._user_lines import serve_by_caller
from dectool.integrations.script.gpu._patching import (
    is_outside,
    map_device,
    place,
    redirect,
    replace,
)

_WITHOUT_SCHEMA = ("asarray", "from_dlpack", "new", "new_tensor")
_TYPES = ("BFloat16", "Bool", "Byte", "Char", "Double", "Float", "Half", "Int", "Long", "Short")


def install() -> None:
    """Patch PyTorch's functions that take a device, so that they use the CPU in place of a GPU."""
    redirect_placement()
    _patch_moves()
    _patch_loading()


def redirect_placement() -> None:
    """Give the functions that take a device, apart from ``Tensor.to``, the one for all GPUs."""
    map_default_devices(place)
    for name in {*operators_with_device(), *_WITHOUT_SCHEMA} - {"to", "Generator"}:
        redirect(GPU_DEVICES, torch, name)
        redirect(GPU_DEVICES, torch.Tensor, name)
        if name.startswith("fft_"):
            redirect(GPU_DEVICES, torch.fft, name.removeprefix("fft_"))
    redirect(GPU_DEVICES, torch.nn.Module, "to", position=1)
    redirect(GPU_DEVICES, torch.nn.utils.rnn.PackedSequence, "to", position=1)
    redirect(GPU_LOADING, torch, "load", "map_location", 1)
    redirect(GPU_TORCHSCRIPT_LOADING, torch.jit, "load", "map_location", 1)
    when_imported("safetensors", _patch_safetensors)
    _patch_constructors()


def _patch_moves() -> None:
    """Make the methods that move a tensor to a GPU, or pin it, leave it on the CPU."""
    to = torch.Tensor.to
    cpu = torch.Tensor.cpu
    cast = torch.Tensor.type

    # Leaving a GPU makes a copy, on which snapshots such as a best model rely.
    def move(x: Tensor, *args: Any, **named: Any) -> Tensor:
        """Replace ``Tensor.to``: stay on the CPU, and copy if the script moves a tensor to "cpu".

        Only the string counts as leaving the GPU; a ``torch.device`` may be another tensor's
        ``device``, which reports the CPU even on the virtual GPU.
        """
        # place() maps a GPU to the CPU, and leaves any other argument, such as a dtype, as it is.
        device = args[0] if args else named.get("device")
        if args:
            args = (place(device), *args[1:])
        if "device" in named:
            named["device"] = place(named["device"])
        y: Tensor = to(x, *args, **named)
        leaves_gpu = y is x and type(device) is str and device == "cpu"
        return x.clone() if leaves_gpu and is_outside(sys._getframe(1)) else y

    def to_host(x: Tensor, *args: Any, **named: Any) -> Tensor:
        y = cpu(x, *args, **named)
        return x.clone() if y is x and is_outside(sys._getframe(1)) else y

    def to_gpu(
        x: Tensor, device: object = None, non_blocking: bool = False, **named: Any
    ) -> object:
        return to(x, place("cuda"), **named)

    def convert(x: Tensor, dtype: Any = None, *args: Any, **named: Any) -> object:
        name = dtype.replace(".cuda.", ".") if isinstance(dtype, str) else dtype
        return cast(x, name, *args, **named)

    replace(GPU_MOVES, torch.Tensor, "to", move)
    replace(GPU_MOVES, torch.Tensor, "cpu", to_host)
    replace(GPU_MOVES, torch.Tensor, "cuda", to_gpu)
    replace(GPU_MOVES, torch.Tensor, "type", convert)
    replace(GPU_MOVES, torch.Tensor, "pin_memory", lambda x, device=None: x)
    replace(GPU_MOVES, torch.Tensor, "record_stream", lambda x, stream: None)
    # Legacy types such as torch.cuda.FloatTensor become those of the CPU.
    for name in _TYPES:
        GPU_MOVES.set(torch.cuda, f"{name}Tensor", getattr(torch, f"{name}Tensor"))
    set_type = torch.set_default_tensor_type
    replace(
        GPU_MOVES,
        torch,
        "set_default_tensor_type",
        lambda t: set_type(t.replace(".cuda.", ".") if isinstance(t, str) else t),
    )


def _patch_loading() -> None:
    """Make files that were saved on a GPU, or are loaded to one, load to the CPU."""

    def restore(storage: Any, location: str) -> Any:
        return storage if location.startswith("cuda") else None

    # With priority 1, this deserializer is asked before CUDA's. It keeps on the CPU the storages of
    # files from a GPU, and of any map_location that names one; None passes to the next.
    torch.serialization.register_package(1, lambda storage: None, restore)
    for kind in (torch.UntypedStorage, torch.TypedStorage):
        replace(GPU_LOADING, kind, "cuda", lambda storage, *args, **named: storage)


def _patch_safetensors(module: ModuleType) -> None:
    """Make ``safe_open`` load to the device that stands for the GPU which the script names."""
    opened = module.safe_open

    def safe_open(filename: str, framework: str, device: object = "cpu", **named: object) -> object:
        return opened(filename, framework, str(map_device(device)), **named)

    GPU_LOADING.set(module, "safe_open", safe_open)


@functools.cache
def _calls(name: str, file: str, line: int) -> bool:
    """Return whether a line of source calls an attribute of this name."""
    return f".{name}(" in linecache.getline(file, line)


def _create_proxy_class(kind: type, construct: Callable[..., object]) -> type:
    """Return a class that is ``kind`` to ``isinstance``, and whose calls go to ``construct``."""

    class Meta(type):
        def __call__(cls, *args: object, **named: object) -> object:
            return construct(*args, **named)

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, kind)

    return Meta(kind.__name__, (), {})


def _patch_constructors() -> None:
    """Make ``torch.device(0)`` and ``torch.Generator("cuda")`` work without a GPU.

    Both are C++ classes that cannot be changed. A proxy stands in only on the lines outside PyTorch
    and dectool that call them, so type checks and annotations elsewhere see the real class.
    """
    device = torch.device
    generator = torch.Generator

    def create_device(*args: Any, **named: Any) -> torch.device:
        # PyTorch takes a bare index for one of the real accelerator, and there may be none.
        is_index = len(args) == 1 and type(args[0]) is int
        return device("cuda", args[0]) if is_index else device(*args, **named)

    constructors = {
        "device": _create_proxy_class(device, create_device),
        "Generator": _create_proxy_class(
            generator, lambda device="cpu": generator(map_device(device))
        ),
    }

    def choose(frame: FrameType, kind: type) -> type:
        name = kind.__name__
        called = is_outside(frame) and _calls(name, frame.f_code.co_filename, frame.f_lineno)
        return constructors[name] if called else kind

    serve_by_caller(GPU_CONSTRUCTORS, torch, {"device": choose, "Generator": choose})
