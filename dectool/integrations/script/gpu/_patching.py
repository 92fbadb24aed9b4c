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
from dectool.integrations.script._user_lines import package

_INSIDE = frozenset({"torch", "dectool", "functorch", "triton"})
_DEVICE = torch.device  # the virtual GPU makes each later look-up of this name a Python call

target = _DEVICE("cpu")
"""The device that stands for all GPUs of the script."""


def is_outside(frame: FrameType) -> bool:
    """Return whether a frame's code is to see the virtual GPU."""
    return package(frame) not in _INSIDE


def map_device(device: Any) -> Any:
    """Return ``target`` in place of a GPU or its index, and any other value as it is."""
    kind = type(device)
    if kind is _DEVICE:
        return target if device.type == "cuda" else device
    if kind is int:
        return target
    return str(target) if isinstance(device, str) and device.startswith("cuda") else device


def place(device: Any) -> Any:
    """Return :func:`map_device` of a device, and record in ``has_used_gpu`` if it was a GPU."""
    mapped = map_device(device)
    if mapped is not device:
        _state.has_used_gpu = True
    return mapped


def replace(patch: Patch, owner: object, name: str, replacement: Callable[..., object]) -> None:
    """Replace a function, if this version of PyTorch has it."""
    if (original := getattr(owner, name, None)) is not None:
        patch.set(owner, name, functools.wraps(original, updated=())(replacement))
        alias_in_torchscript(replacement, original)


def redirect(
    patch: Patch, owner: object, name: str, keyword: str = "device", position: int | None = None
) -> None:
    """Patch ``owner.name`` so that it gets ``target`` where the caller passes a GPU.

    The device is the argument ``keyword``, or the one at ``position``. Without a real GPU,
    ``pin_memory`` is turned off too.
    """
    original: Any = getattr(owner, name, None)
    # Only the placement of a tensor counts as using the GPU; autocast names CUDA even if it is off.
    convert = place if patch is GPU_DEVICES else map_device

    def call(*args: object, **named: object) -> object:
        if position is not None and position < len(args):
            args = (*args[:position], convert(args[position]), *args[position + 1 :])
        if named:
            if keyword in named:
                named[keyword] = convert(named[keyword])
            if "pin_memory" in named and target.type == "cpu":
                named["pin_memory"] = False
        return original(*args, **named)

    replace(patch, owner, name, call)


def answer(owner: object, name: str, outside: Callable[[], object], inside: object) -> None:
    """Patch a query such as ``torch.cuda.is_available`` to depend on its caller.

    The script and its frameworks get ``outside()``, and so see its GPUs. PyTorch and dectool get
    ``inside``, which describes ``target``.
    """

    def query(*args: object, **named: object) -> object:
        return outside() if is_outside(sys._getframe(1)) else inside

    replace(GPU_QUERIES, owner, name, query)


def unavailable(
    what: str, fix: str = "turn it off in the script's options"
) -> UnsupportedOperation:
    """Return the error for something that the script's GPU cannot do."""
    if target.type == "cuda":
        return UnsupportedOperation(f"{what} is not supported with --device cuda; {fix}")
    return UnsupportedOperation(
        f"{what} needs a real GPU, and the virtual GPU cannot emulate it; {fix}"
    )
