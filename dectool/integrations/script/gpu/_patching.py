"""Ways to replace PyTorch's functions.

A replacement keeps its original's name and signature, and what TorchScript compiles it to. A name
that this version of PyTorch lacks is not added.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch

from dectool._training._script_patches import GPU_DEVICES, GPU_QUERIES
from dectool._training._torch_compat import alias_in_torchscript
from dectool._utils._patches import Patch
from dectool.errors import UnsupportedOperation
from dectool.integrations.script import _state
from dectool.integrations.script._lines import package

_INSIDE = frozenset({"torch", "dectool", "functorch", "triton"})
_DEVICE = torch.device  # the virtual GPU makes each later look-up of this name a Python call
_CPU = _DEVICE("cpu")


def is_outside(frame: FrameType) -> bool:
    """Return whether a frame's code is to see the virtual GPU."""
    return package(frame) not in _INSIDE


def on_host(device: Any) -> Any:
    """Return the CPU in place of a GPU or its index, and any other value as it is."""
    kind = type(device)
    if kind is _DEVICE:
        return _CPU if device.type == "cuda" else device
    if kind is int:
        return _CPU
    return "cpu" if isinstance(device, str) and device.startswith("cuda") else device


def place(device: Any) -> Any:
    """Return :func:`on_host` of a device, and record in ``has_used_gpu`` if it was a GPU."""
    host = on_host(device)
    if host is not device:
        _state.has_used_gpu = True
    return host


def replace(patch: Patch, owner: object, name: str, replacement: Callable[..., object]) -> None:
    """Replace a function, if this version of PyTorch has it."""
    if (original := getattr(owner, name, None)) is not None:
        patch.set(owner, name, functools.wraps(original, updated=())(replacement))
        alias_in_torchscript(replacement, original)


def redirect(
    patch: Patch, owner: object, name: str, keyword: str = "device", position: int | None = None
) -> None:
    """Patch ``owner.name`` so that it gets the CPU where the caller passes a GPU.

    The device is the argument ``keyword``, or the one at ``position``. ``pin_memory`` is turned off
    too, since it needs a real GPU.
    """
    original: Any = getattr(owner, name, None)
    # Only the placement of a tensor counts as using the GPU; autocast names CUDA even if it is off.
    convert = place if patch is GPU_DEVICES else on_host

    def call(*args: object, **named: object) -> object:
        if position is not None and position < len(args):
            args = (*args[:position], convert(args[position]), *args[position + 1 :])
        if named:
            if keyword in named:
                named[keyword] = convert(named[keyword])
            if "pin_memory" in named:
                named["pin_memory"] = False
        return original(*args, **named)

    replace(patch, owner, name, call)


def answer(owner: object, name: str, outside: Callable[[], object], inside: object) -> None:
    """Patch a query such as ``torch.cuda.is_available`` to depend on its caller.

    The script and its frameworks get ``outside()``, and so see the virtual GPU. PyTorch and dectool
    get ``inside``, so that they choose their CPU code.
    """

    def query(*args: object, **named: object) -> object:
        return outside() if is_outside(sys._getframe(1)) else inside

    replace(GPU_QUERIES, owner, name, query)


def unavailable(what: str) -> UnsupportedOperation:
    """Return the error for something that only a real GPU can do."""
    return UnsupportedOperation(
        f"{what} needs a real GPU, and the virtual GPU cannot emulate it; turn it off in the "
        "script's options"
    )
