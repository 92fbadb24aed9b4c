"""NumPy's ufuncs on a device. NumPy chooses the dtypes, and the Array API computes."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import array_api_compat.torch as xp
import numpy as np
import torch

from dectool._device_arrays._dtypes import PYTHON_NUMBERS
from dectool._device_arrays._placement import is_device_array

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

_STANDARD = """
    abs acos acosh asin asinh atan atan2 atanh bitwise_and bitwise_invert bitwise_or bitwise_xor
    ceil copysign cos cosh exp expm1 floor hypot isfinite isinf isnan log log10 log1p log2 logaddexp
    logical_and logical_not logical_or logical_xor maximum minimum negative signbit sin sinh
    sqrt square tan tanh trunc vecdot
"""
"""Functions that have the same name and meaning in NumPy and in the Array API."""

_OPERATORS: dict[str, Callable[..., Any]] = {
    "add": operator.add,
    "subtract": operator.sub,
    "multiply": operator.mul,
    "remainder": operator.mod,
    "power": operator.pow,
    "equal": operator.eq,
    "not_equal": operator.ne,
    "less": operator.lt,
    "less_equal": operator.le,
    "greater": operator.gt,
    "greater_equal": operator.ge,
}
"""These take a Python number, which saves the kernel that would put it on the device."""

UFUNCS: dict[str, Callable[..., Any]] = {
    **{getattr(np, name).__name__: getattr(xp, name) for name in _STANDARD.split()},
    **_OPERATORS,
    "conjugate": lambda x: x.conj_physical().clone(),
    # PyTorch multiplies by a reciprocal if an operand of these two is a number on the host.
    "divide": operator.truediv,
    "floor_divide": operator.floordiv,
    "exp2": torch.exp2,
    "expit": torch.sigmoid,  # SciPy's
    "fabs": torch.abs,
    "fmax": torch.fmax,
    "fmin": torch.fmin,
    "matmul": torch.matmul,
    "positive": torch.clone,
    "reciprocal": lambda x: x.reciprocal().to(x.dtype),
    "rint": torch.round,
    "sign": lambda x: torch.where(x.isnan(), x, x.sgn()),
}
"""The implementations by the ufunc's name. Each returns a new tensor."""

_IN_PLACE: dict[str, Callable[..., Any]] = {
    "add": torch.Tensor.add_,
    "subtract": torch.Tensor.sub_,
    "multiply": torch.Tensor.mul_,
    "divide": torch.Tensor.div_,
    "exp": torch.Tensor.exp_,
    "negative": torch.Tensor.neg_,
}
"""The forms that overwrite their first operand, which saves a temporary array and its copy."""


def call_ufunc(
    device: ArrayDevice, ufunc: np.ufunc, operands: Sequence[Any], out: torch.Tensor | None = None
) -> torch.Tensor:
    """Return the result of a ufunc of :data:`UFUNCS`, which may be ``out``, overwritten."""
    name = ufunc.__name__
    operands = [
        device.wrap(device.tensor(x)) if type(x) in (list, tuple, range) else x for x in operands
    ]
    dtypes = _resolve_dtypes(ufunc, *map(_dtype_of, operands))
    arguments: list[Any] = []
    takes_number = name in _OPERATORS
    for x, dtype in zip(operands, dtypes, strict=True):
        if takes_number and not is_device_array(x) and np.isscalar(x):
            arguments.append(dtype.type(x).item())
            takes_number = False
        else:
            arguments.append(device.tensor(x, dtype))
    is_in_place = arguments[0] is out and name in _IN_PLACE and _may_overwrite(*arguments)
    result: torch.Tensor = (_IN_PLACE if is_in_place else UFUNCS)[name](*arguments)
    return result


def _may_overwrite(target: torch.Tensor, other: Any = None) -> bool:
    overlaps = torch.is_tensor(other) and other.untyped_storage() is target.untyped_storage()
    return target.is_floating_point() and not overlaps


def _dtype_of(operand: Any) -> Any:
    """Return what ``resolve_dtypes`` expects: a dtype, or the type of a Python number."""
    if type(operand) is bool:
        return np.dtype(bool)
    return type(operand) if type(operand) in PYTHON_NUMBERS else operand.dtype


@lru_cache(maxsize=None, typed=True)  # typed, because np.dtype("float64") == float
def _resolve_dtypes(ufunc: np.ufunc, *operands: Any) -> tuple[np.dtype[Any], ...]:
    """Return the dtypes to which NumPy casts the operands."""
    return ufunc.resolve_dtypes((*operands, None))[:-1]
