"""Conversion between arrays of any library and flat NumPy buffers.

Every array enters and leaves dectool here. Inside, it is a flat buffer, contiguous, aligned and in
native byte order, and a :class:`Leaf` that describes the original, so no other code has to check. A
bfloat16 buffer holds the 16 bits as ``uint16``, whichever library it comes from; complex numbers
are mixed as pairs of reals; a meta tensor becomes a :class:`Phantom`, a size without data.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np

from dectool._device_arrays._placement import current_device, is_device_array
from dectool.communicator.arrays._devices import (
    MOVED,
    ON_DEVICE,
    STEP_ORIGINS,
    OnDevice,
    device_arrays,
    lives_on_device,
    of_host,
    on_device,
)
from dectool.errors import ArgumentTypeError, ContractError, UnsupportedOperation

BFLOAT16 = "bfloat16"

_NUMPY_KINDS = frozenset("fciub")
_HOST = {f"torch{ON_DEVICE}": "torch", f"array{ON_DEVICE}": "numpy"}
_AXES = {1: "a row axis", 2: "a rank axis and a row axis"}


class Phantom:
    """A buffer without data: it stands for a meta tensor, whose messages are still timed.

    Args:
        shape: Shape of the buffer.
        itemsize: Bytes per element.
    """

    __slots__ = ("itemsize", "shape")

    def __init__(self, shape: tuple[int, ...], itemsize: int) -> None:
        self.shape = shape
        self.itemsize = itemsize

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """Bytes that the data would take."""
        return self.size * self.itemsize


Buffer = np.ndarray[Any, Any] | Phantom
"""A flat array, or its stand-in without data; where a caller asks for it, an ``OnDevice`` too."""


class Leaf(NamedTuple):
    """Description of the array that a buffer was made from.

    ``origin`` is "numpy", "torch", "meta", "generic" (a NumPy scalar) or "scalar" (a Python
    number), or ends in ``ON_DEVICE``; ``dtype`` is the logical name, such as "float32" or
    "bfloat16"; ``shape`` excludes the rank axis.
    """

    origin: str
    dtype: str
    shape: tuple[int, ...]


def _torch() -> Any:
    return sys.modules.get("torch")


def is_array(x: object) -> bool:
    """Tell whether ``x`` is one array or number, as opposed to a container of them."""
    if isinstance(x, (np.ndarray, np.generic, bool, int, float, complex)):
        return True
    torch = _torch()
    return (torch is not None and isinstance(x, torch.Tensor)) or hasattr(
        x, "__cuda_array_interface__"
    )


def open_array(x: Any, lead: int = 0) -> tuple[Buffer, Leaf]:
    """Return what :func:`open_resident` does, with the buffer on the host."""
    buffer, leaf = open_resident(x, lead)
    return of_host(buffer), leaf


def open_resident(x: Any, lead: int = 0) -> tuple[Any, Leaf]:
    """Return the buffer of ``x``, flat behind ``lead`` leading axes, and its description.

    The buffer is a view of ``x`` if that is contiguous, aligned and in native byte order, else a
    copy. That of an array on a device stays there.

    Raises:
        ArgumentTypeError: ``x`` is not an array, or has a dtype that cannot be sent.
        ContractError: ``x`` has fewer than ``lead`` axes.
    """
    if lead and is_array(x) and len(getattr(x, "shape", ())) < lead:
        raise ContractError(
            f"got an array of shape {tuple(getattr(x, 'shape', ()))}, but it must start with "
            f"{_AXES[lead]}: add a leading axis with one row per participating rank or edge"
        )
    if is_device_array(x):
        return _open_device_array(x, "generic" if x.is_scalar else "numpy", lead)
    if isinstance(x, np.ndarray):
        buffer, leaf = _open_numpy(x, "numpy", lead)
        if lives_on_device(x):  # the checking device
            return _open_on_device(view_array(buffer, leaf, x.shape[:lead]), lead)
        return buffer, leaf
    if isinstance(x, np.generic):
        return _open_numpy(np.asarray(x), "generic", 0)
    if isinstance(x, (bool, int, float, complex)):
        return _open_numpy(np.asarray(x), "scalar", 0)
    torch = _torch()
    if torch is not None and isinstance(x, torch.Tensor):
        return _open_torch(torch, x, lead)
    if hasattr(x, "__cuda_array_interface__"):
        if lives_on_device(x):
            return _open_on_device(x, lead)
        raise UnsupportedOperation(
            f"{type(x).__name__} is on a GPU; the simulated backends accept NumPy arrays and "
            "PyTorch tensors on device 'cpu' or 'meta'"
        )
    instead = getattr(type(x), "instead", None)
    if isinstance(instead, str):
        raise ArgumentTypeError(f"got {type(x).__name__} where arrays are needed: {instead}")
    raise ArgumentTypeError(
        f"got {type(x).__name__}, which is not an array; pass a NumPy array, a PyTorch tensor, a "
        "number, or a list, tuple or dict of these"
    )


def open_in_step(resident: Collection[str], x: Any, lead: int) -> tuple[Any, Leaf]:
    """Do :func:`open_resident`, but move host values of these dtypes to the step's device.

    All ranks must send from the same kind of memory, even if one passes ``np.zeros(d)``.
    """
    device = current_device.get()
    assert device is not None
    if not is_device_array(x):
        if isinstance(x, (np.generic, int, float)) and np.asarray(x).dtype.name in resident:
            kind = "generic" if isinstance(x, np.generic) else "scalar"
            return _open_device_array(device.wrap(device.tensor(x)), kind, 0)
        if isinstance(x, np.ndarray) and x.dtype.name in resident:
            x = device.upload(x)
    return open_resident(x, lead)


def _open_device_array(x: Any, kind: str, lead: int) -> tuple[Any, Leaf]:
    if x.owner.stacks_ranks:  # the operations of "stacked" use it as they use a NumPy array
        leaf = Leaf(kind + ON_DEVICE, x.dtype.name, x.shape[lead:])
        return x.reshape(*x.shape[:lead], math.prod(leaf.shape)), leaf
    tensor = x.read()
    buffer, leaf = (_open_on_device if lives_on_device(tensor) else open_resident)(tensor, lead)
    return buffer, Leaf(kind + ON_DEVICE, leaf.dtype, leaf.shape)


def _close_in_step(buffer: Any, leaf: Leaf, lead_shape: tuple[int, ...]) -> Any:
    """Do :func:`close_array` for one of the ``STEP_ORIGINS``."""
    kind = STEP_ORIGINS[leaf.origin]
    device = current_device.get()
    if device is None:
        return close_array(of_host(buffer), leaf._replace(origin=kind), lead_shape)
    shape = (*lead_shape, *leaf.shape)
    flat = buffer.flat if isinstance(buffer, OnDevice) else device.upload(buffer).read()
    array = device.wrap(flat.reshape(shape), is_scalar=kind != "numpy" and not shape)
    return array.item() if kind == "scalar" and not shape else array


def _open_on_device(x: Any, lead: int) -> tuple[Any, Leaf]:
    buffer = device_arrays().opened(x, lead)
    return buffer, Leaf(buffer.package + ON_DEVICE, buffer.dtype, tuple(x.shape[lead:]))


def _open_numpy(x: np.ndarray[Any, Any], origin: str, lead: int) -> tuple[Buffer, Leaf]:
    dtype = x.dtype
    if isinstance(x, np.ma.MaskedArray):
        raise ArgumentTypeError(
            "got a masked array; its mask would be lost: fill it first (x.filled(value))"
        )
    if dtype.kind not in _NUMPY_KINDS and not _is_extended_float(dtype):
        raise ArgumentTypeError(
            f"cannot send a NumPy array of dtype {dtype}; convert it to a numeric dtype, such as "
            "float64, first"
        )
    if not dtype.isnative:
        x = x.astype(dtype.newbyteorder("="))
        dtype = x.dtype
    leaf = Leaf(origin, _name(dtype), x.shape[lead:])
    flat = _tidy(np.asarray(x).reshape((*x.shape[:lead], math.prod(leaf.shape))))
    return (flat.view(np.uint16) if leaf.dtype == BFLOAT16 else flat), leaf


@functools.cache
def _name(dtype: np.dtype[Any]) -> str:
    """Return ``dtype.name``, which NumPy computes anew in Python at each access."""
    return dtype.name


def _tidy(x: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Return the array, or a copy if it is not contiguous and aligned."""
    return x if x.flags.c_contiguous and x.flags.aligned else x.copy()


def _is_extended_float(dtype: np.dtype[Any]) -> bool:
    """Tell whether this is a float type of ml_dtypes (their NumPy kind is "V")."""
    return dtype.type.__module__.partition(".")[0] == "ml_dtypes" and "float" in dtype.name


def _open_torch(torch: Any, x: Any, lead: int) -> tuple[Buffer, Leaf]:
    name = str(x.dtype).removeprefix("torch.")
    shape = tuple(x.shape)
    count = math.prod(shape[lead:])
    if torch.autograd.forward_ad.unpack_dual(x).tangent is not None:
        raise UnsupportedOperation(
            "got a tensor with a forward-mode tangent, which no operation carries; use backward "
            "mode inside comm.differentiable(), or pass x.detach()"
        )
    if x.device.type == "meta":
        return Phantom((*shape[:lead], count), x.element_size()), Leaf("meta", name, shape[lead:])
    there = lives_on_device(x)
    if x.device.type != "cpu" and not there:
        raise UnsupportedOperation(
            f"tensor on device '{x.device}'; the simulated backends accept tensors on 'cpu' or "
            "'meta'. To simulate a GPU script, use dectool run --cuda-is-cpu; otherwise move it "
            "with x.cpu()"
        )
    if x.layout != torch.strided or x.is_quantized:
        raise ArgumentTypeError(f"cannot send a {x.layout} tensor; make it dense first")
    if there and name in MOVED:
        return _open_on_device(x, lead)
    plain = x.detach().resolve_conj().resolve_neg().contiguous()
    try:
        array = (plain.view(torch.uint16) if name == BFLOAT16 else plain).numpy()
    except (TypeError, RuntimeError) as error:
        raise ArgumentTypeError(
            f"cannot send a tensor of dtype {x.dtype}; convert it to a dtype that NumPy supports, "
            "or to bfloat16, first. Inside a transform of torch.func, no tensor can be sent; use "
            "torch.autograd with comm.differentiable()"
        ) from error
    return _tidy(array.reshape((*shape[:lead], count))), Leaf("torch", name, shape[lead:])


def close_array(buffer: Any, leaf: Leaf, lead_shape: tuple[int, ...] = ()) -> Any:
    """Convert a buffer to an array of the library, dtype and shape in ``leaf``.

    Args:
        buffer: The data, which the result takes over.
        leaf: Description of the array; its shape may have been replaced.
        lead_shape: Leading axes before the leaf's shape, such as the rank axis.
    """
    shape = (*lead_shape, *leaf.shape)
    if isinstance(buffer, Phantom):
        torch = _torch()
        return torch.empty(shape, dtype=getattr(torch, leaf.dtype), device="meta")
    if leaf.origin in STEP_ORIGINS:
        return _close_in_step(buffer, leaf, lead_shape)
    if isinstance(buffer, OnDevice):
        return buffer.flat.reshape(shape)
    if leaf.origin.endswith(ON_DEVICE):
        placed = on_device(buffer, leaf.dtype, leaf.origin)
        if isinstance(placed, OnDevice):
            return placed.flat.reshape(shape)
        # From a rank with a device to one without.
        return close_array(buffer, leaf._replace(origin=_HOST[leaf.origin]), lead_shape)
    if leaf.origin == "torch":
        torch = _torch()
        tensor = torch.from_numpy(np.ascontiguousarray(buffer).reshape(shape))
        return tensor.view(torch.bfloat16) if leaf.dtype == BFLOAT16 else tensor
    array = view_array(buffer, leaf, lead_shape)
    if shape or leaf.origin == "numpy":
        return array
    return array.item() if leaf.origin == "scalar" else array[()]


def columns(buffer: Buffer, start: int, stop: int) -> Buffer:
    """Return the elements from ``start`` to ``stop`` behind all leading axes, as a view."""
    if isinstance(buffer, Phantom):
        return Phantom((*buffer.shape[:-1], stop - start), buffer.itemsize)
    return buffer[..., start:stop]


def view_array(buffer: Any, leaf: Leaf, lead_shape: tuple[int, ...] = ()) -> Any:
    """Return part of a buffer as an array that shares its memory.

    Like :func:`close_array`, but numbers become zero-dimensional arrays.
    """
    shape = (*lead_shape, *leaf.shape)
    if isinstance(buffer, Phantom):
        return close_array(buffer, leaf, lead_shape)
    if isinstance(buffer, OnDevice):
        return buffer.flat.reshape(shape)
    if leaf.origin == "torch":
        tensor = _torch().from_numpy(buffer)
        return (tensor.view(_torch().bfloat16) if leaf.dtype == BFLOAT16 else tensor).view(shape)
    array = buffer.reshape(shape)
    if leaf.dtype == BFLOAT16:
        import ml_dtypes

        array = array.view(ml_dtypes.bfloat16)
    return array
