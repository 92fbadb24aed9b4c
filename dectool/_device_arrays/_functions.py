"""NumPy's functions on a device.

An implementation takes the device and NumPy's arguments, and returns tensors or device arrays. It
declares only the parameters that it supports. If it raises, NumPy runs the call on the host, and
so gives the result or its own error.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import array_api_compat.torch as xp
import numpy as np
import torch
from numpy.lib.array_utils import normalize_axis_index

from dectool._device_arrays._dtypes import NUMPY_DTYPES, TORCH_DTYPES
from dectool._device_arrays._placement import is_device_array

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

Implementation = Callable[..., Any]

_Qr = type(np.linalg.qr(np.eye(1)))
_Svd = type(np.linalg.svd(np.eye(1)))

_SHORT_AXIS = 8
"""Length up to which comparisons replace CUDA's stable sort, which pads each line to 32 or more."""
_MANY_LINES = 1 << 12
"""Lines from which that is worth its launches."""


def _inexact(device: ArrayDevice, a: Any) -> torch.Tensor:
    """Return an operand with integers as float64, where PyTorch would choose float32."""
    x = device.tensor(a)
    return x if x.is_floating_point() or x.is_complex() else x.double()


def _flatten_without_axis(x: torch.Tensor, axis: int | None) -> tuple[torch.Tensor, int]:
    return (x.reshape(-1), 0) if axis is None else (x, normalize_axis_index(axis, x.ndim))


def _as_shape(shape: Any) -> tuple[int, ...]:
    return tuple(shape) if np.iterable(shape) else (shape,)


# -- views -----------------------------------------------------------------------------------------


def _transpose(x: torch.Tensor, axes: Any = None) -> torch.Tensor:
    return x.permute(tuple(reversed(range(x.ndim)) if axes is None else axes))


def _split(x: torch.Tensor, indices_or_sections: Any, axis: int = 0, *, equal: bool) -> Any:
    cuts = np.asarray(indices_or_sections).tolist()
    if equal and isinstance(cuts, int) and x.shape[axis] % cuts:
        raise ValueError("unequal sections")
    return list(x.tensor_split(cuts, axis))


VIEWS: dict[object, Implementation] = {
    np.array_split: partial(_split, equal=False),
    np.atleast_1d: lambda x: x if x.ndim else x[None],
    np.atleast_2d: lambda x: x[(None,) * (2 - x.ndim)],
    np.broadcast_to: lambda x, shape: x.expand(_as_shape(shape)),
    np.diag: lambda x, k=0: x.diagonal(k) if x.ndim == 2 else x.diag(k),
    np.diagonal: lambda x, offset=0, axis1=0, axis2=1: x.diagonal(offset, axis1, axis2),
    np.expand_dims: lambda x, axis: x.unsqueeze(axis),
    np.matrix_transpose: xp.matrix_transpose,
    np.moveaxis: xp.moveaxis,
    np.ravel: lambda x: x.contiguous().view(-1),
    np.real: xp.real,
    np.reshape: lambda x, shape: x.reshape(_as_shape(shape)),
    np.split: partial(_split, equal=True),
    np.squeeze: lambda x, axis=None: x.squeeze() if axis is None else xp.squeeze(x, axis),
    np.swapaxes: lambda x, axis1, axis2: x.swapaxes(axis1, axis2),
    np.transpose: _transpose,
}
"""Functions of one tensor, without the device, whose results may share its memory."""


# -- new arrays ------------------------------------------------------------------------------------


def _full(
    device: ArrayDevice, shape: Any, fill_value: Any, dtype: Any = None, order: Any = "C"
) -> Any:
    if order != "C":
        raise NotImplementedError(order)
    values = device.tensor(fill_value, dtype).expand(_as_shape(shape))
    return device.wrap(values.clone(memory_format=torch.contiguous_format))


def _filled(
    value: int, device: ArrayDevice, shape: Any, dtype: Any = None, order: Any = "C"
) -> Any:
    if order != "C":
        raise NotImplementedError(order)
    kind = TORCH_DTYPES[np.dtype(dtype)]
    return device.wrap(torch.full(_as_shape(shape), value, dtype=kind, device=device.place))


def _filled_like(
    value: int, device: ArrayDevice, a: Any, dtype: Any = None, *, shape: Any = None
) -> Any:
    return _filled(value, device, a.shape if shape is None else shape, dtype or a.dtype)


def _array(device: ArrayDevice, a: Any, dtype: Any = None) -> Any:
    if type(a) is np.ndarray:
        return device.upload(np.asarray(a, dtype))
    return device.wrap(device.tensor(a, dtype).clone())


def _asarray(device: ArrayDevice, a: Any, dtype: Any = None) -> Any:
    if is_device_array(a) and not a.is_scalar:
        return a.astype(dtype or a.dtype, copy=False)
    return _array(device, a, dtype)


def _concatenate(device: ArrayDevice, arrays: Any, axis: int | None = 0) -> Any:
    return xp.concat(device.promote(*arrays), axis=axis)


def _pad(device: ArrayDevice, array: Any, pad_width: Any) -> Any:
    last_axis_first = np.broadcast_to(pad_width, (array.ndim, 2))[::-1]
    return torch.nn.functional.pad(device.tensor(array), last_axis_first.ravel().tolist())


def _repeat(device: ArrayDevice, a: Any, repeats: Any, axis: int | None = None) -> Any:
    x, axis = _flatten_without_axis(device.tensor(a), axis)
    return x.repeat_interleave(repeats, axis)


# -- elementwise -----------------------------------------------------------------------------------


def _where(device: ArrayDevice, condition: Any, *choices: Any) -> Any:
    if not choices:
        return np.nonzero(condition)
    x, y = device.promote(*choices, weak=True)
    return device.wrap(xp.where(device.tensor(condition, bool), x, y))


def _clip(
    device: ArrayDevice,
    a: Any,
    a_min: Any = None,
    a_max: Any = None,
    *,
    min: Any = None,
    max: Any = None,
) -> Any:
    low = min if a_min is None else a_min
    high = max if a_max is None else a_max
    given = [bound for bound in (low, high) if bound is not None]
    x, *bounds = device.promote(a, *given, weak=True)
    return x.clamp(None if low is None else bounds[0], None if high is None else bounds[-1])


def _isclose(device: ArrayDevice, a: Any, b: Any, rtol: float = 1e-5, atol: float = 1e-8) -> Any:
    x, y, _ = device.promote(a, b, 1.0, weak=True)
    return torch.isclose(x, y, rtol, atol)


# -- reductions ------------------------------------------------------------------------------------


def _reduce(
    function: Any, device: ArrayDevice, a: Any, axis: Any = None, *, keepdims: bool = False
) -> Any:
    return function(device.tensor(a), axis=axis, keepdims=keepdims)


def _accumulator(device: ArrayDevice, a: Any, dtype: Any) -> torch.Tensor:
    """Return an operand in the dtype of its sum."""
    return device.tensor(a, np.zeros(0, a.dtype).sum(dtype=dtype).dtype)


def _total(
    function: Any,
    device: ArrayDevice,
    a: Any,
    axis: Any = None,
    dtype: Any = None,
    *,
    keepdims: bool = False,
) -> Any:
    x = _accumulator(device, a, dtype)
    return function(x, axis=axis, dtype=x.dtype, keepdims=keepdims)


def _running(
    function: Any, device: ArrayDevice, a: Any, axis: Any = None, dtype: Any = None
) -> Any:
    x, axis = _flatten_without_axis(_accumulator(device, a, dtype), axis)
    return function(x, axis=axis, dtype=x.dtype)


def _mean(
    device: ArrayDevice, a: Any, axis: Any = None, dtype: Any = None, *, keepdims: bool = False
) -> Any:
    x = _inexact(device, a) if dtype is None else device.tensor(a, dtype)
    # CUDA's mean multiplies by the reciprocal of the count. NumPy sums float16 in float32.
    total = xp.sum(x.float() if x.dtype is torch.float16 else x, axis=axis, keepdims=keepdims)
    return (total / total.new_full((), x.numel() // max(total.numel(), 1))).to(x.dtype)


def _spread(
    function: Any,
    device: ArrayDevice,
    a: Any,
    axis: Any = None,
    *,
    ddof: int = 0,
    keepdims: bool = False,
) -> Any:
    return function(_inexact(device, a), axis=axis, correction=ddof, keepdims=keepdims)


def _median(device: ArrayDevice, a: Any, axis: int | None = None) -> Any:
    # PyTorch's median of an even number of values is the lower of the two in the middle.
    x, axis = _flatten_without_axis(_inexact(device, a), axis)
    ordered = _sort_values(x, axis).movedim(axis, 0)
    middle = ordered[(len(ordered) - 1) // 2 : len(ordered) // 2 + 1].mean(0)
    return torch.where(ordered[-1].isnan(), ordered[-1], middle)


def _norm(
    device: ArrayDevice, x: Any, ord: Any = None, axis: Any = None, keepdims: bool = False
) -> Any:
    return torch.linalg.norm(_inexact(device, x), ord, axis, keepdims)


# -- sorting and selecting -------------------------------------------------------------------------


def _sort_values(x: torch.Tensor, axis: int, *, stable: bool = True) -> torch.Tensor:
    length = x.shape[axis]
    is_wide = length <= _SHORT_AXIS and x.numel() >= _MANY_LINES * length
    if not (is_wide and x.is_floating_point()):
        return x.sort(dim=axis, stable=stable).values
    # An odd-even transposition sort. `minimum` and `maximum` would spread NaN and reorder ±0.
    ordered = x.clone()
    rows = ordered.unbind(axis)
    for sweep in range(length):
        for k in range(sweep % 2, length - 1, 2):
            low, high = rows[k : k + 2]
            stays = (low <= high) | high.isnan()
            least = torch.where(stays, low, high)
            torch.where(stays, high, low, out=high)
            low.copy_(least)
    return ordered


def _sort(
    function: Any,
    device: ArrayDevice,
    a: Any,
    axis: int | None = -1,
    kind: Any = None,
    *,
    stable: Any = None,
) -> Any:
    x, axis = _flatten_without_axis(device.tensor(a), axis)
    return function(x, axis=axis, stable=True)


def _partition(function: Any, device: ArrayDevice, a: Any, kth: int, axis: int | None = -1) -> Any:
    normalize_axis_index(kth, a.size if axis is None else a.shape[axis])
    return _sort(function, device, a, axis)


def _take(device: ArrayDevice, a: Any, indices: Any, axis: int | None = None) -> Any:
    x, axis = _flatten_without_axis(device.tensor(a), axis)
    if is_device_array(indices) and indices.ndim and indices.dtype == np.int64:
        return x[(*[slice(None)] * axis, indices.read())]
    # Booleans count as 0 and 1 here, and the added axis keeps an integer from selecting a view.
    taken = device.wrap(x)[(slice(None),) * axis + (np.multiply(indices, 1)[None],)]
    return taken.read().squeeze(axis)


def _delete(device: ArrayDevice, arr: Any, obj: Any, axis: int | None = None) -> Any:
    size = arr.size if axis is None else arr.shape[axis]
    if not (is_device_array(obj) and isinstance(obj, np.integer)):
        return _take(device, arr, np.delete(np.arange(size), obj), axis)
    kept = device.wrap(torch.arange(size - 1, device=device.place))
    return _take(device, arr, kept + (kept >= obj % size), axis)


def _index_along(arr: Any, indices: Any, axis: int) -> tuple[Any, ...]:
    if indices.ndim != arr.ndim:
        raise ValueError("different numbers of axes")
    ranges = [torch.arange(size, device=arr.device) for size in arr.shape]
    index = [arr.owner.wrap(r.view(-1, *[1] * (arr.ndim - 1 - k))) for k, r in enumerate(ranges)]
    index[axis] = indices
    return tuple(index)


def _put_along_axis(_: ArrayDevice, arr: Any, indices: Any, values: Any, axis: int) -> None:
    arr[_index_along(arr, indices, axis)] = values


def _flip(_: ArrayDevice, m: Any, axis: int | None = None) -> Any:
    axes = range(m.ndim) if axis is None else [normalize_axis_index(axis, m.ndim)]
    return m[tuple(slice(None, None, -1 if k in axes else None) for k in range(m.ndim))]


def _copyto(device: ArrayDevice, dst: Any, src: Any) -> None:
    values = device.tensor(src)
    if not np.can_cast(NUMPY_DTYPES[values.dtype], dst.dtype, "same_kind"):
        raise TypeError("an unsafe cast")
    dst.write(values.clone())


# -- products --------------------------------------------------------------------------------------


def _dot(device: ArrayDevice, a: Any, b: Any) -> Any:
    x, y = device.promote(a, b)
    if y.ndim > 2:
        raise NotImplementedError("dot and matmul differ here")
    return x @ y if x.ndim and y.ndim else x * y


def _einsum(device: ArrayDevice, subscripts: str, *operands: Any, optimize: Any = False) -> Any:
    tensors = device.promote(*operands)
    if len(tensors) < 2:
        raise NotImplementedError("the result may be a view")
    return torch.einsum(subscripts, *tensors).to(tensors[0].dtype)


def _solve(device: ArrayDevice, a: Any, b: Any) -> Any:
    return xp.linalg.solve(*device.promote(a, b))


def _svd(device: ArrayDevice, a: Any, full_matrices: bool = True, compute_uv: bool = True) -> Any:
    x = _inexact(device, a)
    if not compute_uv:
        return xp.linalg.svdvals(x)
    return _Svd(*(part.contiguous() for part in xp.linalg.svd(x, full_matrices=full_matrices)))


def _joined(function: Any) -> Implementation:
    return lambda device, arrays: function(device.promote(*arrays))


def _of_matrix(function: Any) -> Implementation:
    return lambda device, a: function(_inexact(device, a)).contiguous()


def _of_flat_pair(function: Any) -> Implementation:
    return lambda device, a, b: function(*(x.reshape(-1) for x in device.promote(a, b)))


FUNCTIONS: dict[Any, Implementation] = {
    np.all: partial(_reduce, xp.all),
    np.allclose: lambda *args, **named: bool(_isclose(*args, **named).all()),
    np.amax: partial(_reduce, xp.max),
    np.amin: partial(_reduce, xp.min),
    np.any: partial(_reduce, xp.any),
    np.append: lambda device, arr, values, axis=None: _concatenate(device, (arr, values), axis),
    np.argmax: partial(_reduce, xp.argmax),
    np.argmin: partial(_reduce, xp.argmin),
    np.argpartition: partial(_partition, xp.argsort),
    np.argsort: partial(_sort, xp.argsort),
    np.array: _array,
    np.array_equal: lambda device, a1, a2: torch.equal(*device.promote(a1, a2)),
    np.asarray: _asarray,
    np.clip: _clip,
    np.column_stack: _joined(torch.column_stack),
    np.concatenate: _concatenate,
    np.copy: lambda device, a: _array(device, a),
    np.copyto: _copyto,
    np.count_nonzero: partial(_reduce, xp.count_nonzero),
    np.cumprod: partial(_running, xp.cumulative_prod),
    np.cumsum: partial(_running, xp.cumulative_sum),
    np.delete: _delete,
    np.diff: lambda device, a, *, axis=-1: xp.diff(device.tensor(a), axis=axis),
    np.dot: _dot,
    np.einsum: _einsum,
    np.empty: partial(_filled, 0),
    np.empty_like: partial(_filled_like, 0),
    np.flatnonzero: lambda _, a: np.nonzero(a.reshape(-1))[0],
    np.flip: _flip,
    np.full: _full,
    np.full_like: lambda device, a, fill_value, dtype=None: _full(
        device, a.shape, fill_value, dtype or a.dtype
    ),
    np.hstack: _joined(torch.hstack),
    np.inner: lambda device, a, b: torch.inner(*device.promote(a, b)),
    np.isclose: _isclose,
    np.linalg.cholesky: _of_matrix(xp.linalg.cholesky),
    np.linalg.det: _of_matrix(xp.linalg.det),
    np.linalg.eigvalsh: _of_matrix(xp.linalg.eigvalsh),
    np.linalg.inv: _of_matrix(xp.linalg.inv),
    np.linalg.norm: _norm,
    np.linalg.qr: lambda device, a: _Qr(
        *(x.contiguous() for x in xp.linalg.qr(_inexact(device, a)))
    ),
    np.linalg.solve: _solve,
    np.linalg.svd: _svd,
    np.max: partial(_reduce, xp.max),
    np.mean: _mean,
    np.median: _median,
    np.min: partial(_reduce, xp.min),
    np.nan_to_num: lambda device, x, **values: torch.nan_to_num(device.tensor(x), **values),
    np.ndim: lambda _, a: a.ndim,
    np.nonzero: lambda device, a: xp.nonzero(device.tensor(a)),
    np.ones: partial(_filled, 1),
    np.ones_like: partial(_filled_like, 1),
    np.outer: _of_flat_pair(torch.outer),
    np.pad: _pad,
    np.partition: partial(_partition, _sort_values),
    np.prod: partial(_total, xp.prod),
    np.ptp: lambda _, a, axis=None: a.max(axis) - a.min(axis),
    np.put_along_axis: _put_along_axis,
    np.repeat: _repeat,
    np.result_type: lambda _, *xs: np.result_type(
        *(x.dtype if is_device_array(x) else x for x in xs)
    ),
    np.roll: lambda device, a, shift, axis=None: xp.roll(device.tensor(a), shift, axis=axis),
    np.round: lambda device, a, decimals=0: device.tensor(a).round(decimals=decimals),
    np.shape: lambda _, a: a.shape,
    np.size: lambda _, a, axis=None: math.prod(a.shape) if axis is None else a.shape[axis],
    np.sort: partial(_sort, _sort_values),
    np.stack: lambda device, arrays, axis=0: xp.stack(device.promote(*arrays), axis=axis),
    np.std: partial(_spread, xp.std),
    np.sum: partial(_total, xp.sum),
    np.take: _take,
    np.take_along_axis: lambda _, arr, indices, axis=-1: arr[_index_along(arr, indices, axis)],
    np.tensordot: lambda device, a, b, axes=2: device.wrap(
        xp.tensordot(*device.promote(a, b), axes=axes)
    ),
    np.tile: lambda device, A, reps: xp.tile(device.tensor(A), _as_shape(reps)),
    np.trace: lambda _, a: np.diagonal(a).sum(axis=-1),
    np.var: partial(_spread, xp.var),
    np.vdot: _of_flat_pair(torch.vdot),
    np.vstack: _joined(torch.vstack),
    np.where: _where,
    np.zeros: partial(_filled, 0),
    np.zeros_like: partial(_filled_like, 0),
}
"""The implementations by NumPy's function. A resulting tensor without axes becomes a scalar."""

UFUNC_METHODS: dict[tuple[object, str], Callable[..., Any]] = {
    (np.add, "reduce"): np.sum,
    (np.add, "accumulate"): np.cumsum,
    (np.maximum, "reduce"): np.max,
    (np.minimum, "reduce"): np.min,
}
"""Methods of ufuncs that equal a function, except that their default axis is 0."""
