"""The model as the vector that an algorithm computes with, and the stored form of such vectors."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch

from dectool._device_arrays._device import ArrayDevice
from dectool._device_arrays._placement import is_device_array, map_arrays, to_host
from dectool._io._containers import map_items
from dectool._utils._warnings import get_category
from dectool.communicator.arrays._buckets import Buckets
from dectool.optim._params import _flat
from dectool.optim._params._parameters import dtype_name
from dectool.optim._replica import Replica
from dectool.problems._arrays import split_layers


def use_arrays(r: Replica, *, on_host: bool) -> None:
    """Let :func:`_point` return one array, which is a device array if the model is on a GPU."""
    r.in_buckets = False
    r.array_device = None
    if r.on_device and not (on_host or r.trained[0].is_cpu) and _is_one_vector(r):
        warn = (lambda message: None) if r.comm.rank else _warn
        r.array_device = ArrayDevice(r.trained[0].device, warn)


def _warn(message: str) -> None:
    warnings.warn(message, get_category(message), stacklevel=1)  # it names the user's line


def warn_once(r: Replica, kind: str, message: str) -> None:
    """Warn on rank 0, unless the message is empty or the replica has had one of its kind."""
    if message and not r.comm.rank and kind not in r.warned:
        r.warned.add(kind)
        _warn(message)


def list_in_order(r: Replica) -> list[torch.nn.Parameter]:
    """Return the parameters in the order of :func:`_point`, which groups them by dtype."""
    return [p for bucket in r.x for p in r.trained if dtype_name(p) == bucket.dtype]


def split_point(r: Replica, x: Any) -> dict[str, Any]:
    """Return views of a vector by parameter, in the model's order; unnamed ones have numbers."""
    numbers = {p: str(i) for i, p in enumerate(r.parameters.all)}
    by_name = {r.names.get(p, numbers[p]): p for p in list_in_order(r)}
    # A parameter's elements are in memory order, which differs for channels_last.
    axes = {
        name: np.argsort(np.negative(p.stride()), kind="stable")
        for name, p in by_name.items()
        if not p.is_contiguous()
    }
    shapes = {
        name: tuple(p.shape[i] for i in axes.get(name, range(p.ndim)))
        for name, p in by_name.items()
    }
    layers = split_layers(x, shapes)
    for name, order in axes.items():
        lead = x.ndim - 1
        layers[name] = layers[name].transpose(*range(lead), *(lead + np.argsort(order)).tolist())
    return {name: layers[name] for name in (*r.names.values(), *layers) if name in layers}


def _is_one_vector(r: Replica) -> bool:
    """Return whether the model has values, and one dtype once half precision is widened."""
    return not r.trained[0].is_meta and len(_list_dtypes(r)) == 1


def _list_dtypes(r: Replica) -> set[str]:
    return {"float32" if "float16" in bucket.dtype else bucket.dtype for bucket in r.x}


def _point(r: Replica, x: Buckets | None = None) -> Any:
    """Return the model, or ``x``, in at least float32: as a vector (d,) where possible.

    That is the form in which algorithms compute, without padding: a device array if there is an
    ``r.array_device``, and else NumPy's. The result is ``Buckets`` instead with ``r.in_buckets``,
    meta tensors or several dtypes. It may share memory with the model.
    """
    x = _flat.widen(r.x if x is None else x)
    if r.in_buckets or not _is_one_vector(r):
        return _flat.dense(x)
    if r.array_device is not None:
        flats = [*map(_flat.read, x)]
        return r.array_device.wrap(flats[0] if len(flats) == 1 else torch.cat(flats))
    parts = [_flat.read(bucket).cpu().numpy() for bucket in x]
    return parts[0] if len(parts) == 1 else np.concatenate(parts)


def copy_gradient(r: Replica) -> Any:
    """Return the gradients in the form of :func:`_point`; zero for a parameter without one.

    Those of a parameter group with ``maximize=True`` are negated.
    """
    groups = r.optimizer.param_groups
    maximized = {p for group in groups if group.get("maximize") for p in group["params"]}
    if r.in_buckets or not _is_one_vector(r):
        gradient = r.gradient
        _negate(maximized, r.trained, gradient.views)
        return _point(r, gradient)
    # Without padding, it takes one copy.
    parameters = list_in_order(r)
    dtype = torch.promote_types(parameters[0].dtype, torch.float32)
    flat = parameters[0].new_empty(sum(p.numel() for p in parameters), dtype=dtype)
    index = {parameter: k for k, parameter in enumerate(r.trained)}
    parts = flat.split_with_sizes([p.numel() for p in parameters])
    for parameter, part in zip(parameters, parts, strict=True):
        part.copy_(r.flat_gradient(index[parameter]))
    _negate(maximized, parameters, parts)
    return flat.cpu().numpy() if r.array_device is None else r.array_device.wrap(flat)


def _negate(chosen: set[Any], parameters: list[Any], parts: Iterable[torch.Tensor]) -> None:
    for parameter, part in zip(parameters, parts, strict=True) if chosen else ():
        if parameter in chosen:
            part.neg_()


def _as_in_model(r: Replica, point: Any) -> Any:
    """Return a point with the rounding that a half-precision model applies to it.

    ``point`` and the result are in the form of :func:`_point`. Subtracting the model from the
    result gives the optimizer's step without the rounding error.
    """
    if not _flat.is_half(r.x):
        return point
    # Bring the point into the layout of the model, one flat tensor per dtype, to round it there.
    if isinstance(point, Buckets):
        flats: Any = point.flats
    elif is_device_array(point):
        flats = to_buckets(r, point).flats
    else:
        flats = torch.tensor(point, device="cpu").split_with_sizes([*map(_flat.numel, r.x)])
    return _point(r, _flat.round_like(_flat.pad(flats, r.x), r.x))


def has_moved(r: Replica, point: Any) -> bool:
    """Return whether the model differs in any bit from a point.

    ``point`` is first rounded to the model's dtype. Bytes are compared, so NaN equals itself.
    """
    model = _point(r)
    point = _as_in_model(r, point)
    if isinstance(model, Buckets):
        return any(
            not a.is_meta and not torch.equal(a.view(torch.uint8), b.view(torch.uint8))
            for a, b in zip(point.flats, model.flats, strict=True)
        )
    if r.array_device is not None:
        values = r.array_device.upload(point).astype(model.dtype).ravel().read()
        return not torch.equal(values.view(torch.uint8), model.read().view(torch.uint8))
    point = np.ascontiguousarray(point, model.dtype)
    words = f"u{min(model.itemsize, 8)}"  # several times faster than single bytes
    return not np.array_equal(point.view(words), model.view(words))


def _without_padding(value: Any) -> Any:
    """Return a saved state with arrays like those of :func:`_point`."""
    if isinstance(value, Buckets):
        return _flat.dense(value)
    return map_items(_without_padding, value)


def to_buckets(r: Replica, vector: Any) -> Buckets:
    """Return a vector (d,) on the device as one buffer for each of the model's, without padding."""
    assert r.array_device is not None
    values = r.array_device.upload(vector).read().reshape(-1)
    return _flat.as_buckets(values.split_with_sizes([*map(_flat.numel, r.x)]))


def to_stored(r: Replica, value: Any) -> Any:
    """Return a state without device arrays: ``Buckets`` for those like the model, else NumPy's."""
    shape = (sum(map(_flat.numel, r.x)),)

    def convert(array: Any) -> Any:
        is_like_model = array.shape == shape and {array.dtype.name} == _list_dtypes(r)
        return to_buckets(r, array) if is_device_array(array) and is_like_model else to_host(array)

    return map_arrays(convert, value)


def from_stored(r: Replica, value: Any) -> Any:
    """Return a state that was saved on any device with vectors like those of :func:`_point`."""
    if isinstance(value, Buckets):
        return _point(r, value).copy()
    if isinstance(value, np.ndarray):
        return value if r.array_device is None else r.array_device.upload_state(value)
    return map_items(lambda item: from_stored(r, item), value)
