"""The array that steps and objectives compute with on a GPU."""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, final

import numpy as np
import torch
from numpy.lib.mixins import NDArrayOperatorsMixin

from dectool._batched._device_base import DeviceArrayBase
from dectool._device_arrays import _host_views, _indexing
from dectool._device_arrays._dtypes import NUMPY_DTYPES, TORCH_DTYPES
from dectool._device_arrays._errors import is_cuda_error
from dectool._device_arrays._functions import FUNCTIONS, UFUNC_METHODS, VIEWS
from dectool._device_arrays._ufuncs import UFUNCS, call_ufunc
from dectool._utils._torch_compat import is_view

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

_METHODS = """
    all any argmax argmin argpartition argsort clip conj cumprod cumsum diagonal dot max mean min
    nonzero prod ravel repeat round squeeze std sum swapaxes take trace var
""".split()  # noqa: SIM905
"""Methods of an array that equal NumPy's function of the same name."""
_REJECTED = ("_STATUS_NOT_SUPPORTED", "_STATUS_INVALID_VALUE", "contains NaN")


@final
class _IfSupported(AbstractContextManager[Any]):
    """Suppresses the errors by which PyTorch or an implementation rejects its arguments."""

    def __exit__(self, kind: object, error: BaseException | None, _: TracebackType | None) -> bool:
        rejections = AttributeError, LookupError, OverflowError, RuntimeError, TypeError, ValueError
        if not isinstance(error, rejections):
            return False
        # A library of CUDA rejects arguments too, as cuSOLVER does a matrix with NaN.
        return not is_cuda_error(error) or any(status in str(error) for status in _REJECTED)


_if_supported = _IfSupported()


@final
class _UnsizedError(AttributeError, TypeError):
    """What ``hasattr`` and ``len`` each expect of a scalar."""


def _operator(function: Any, ufunc: np.ufunc, *, reflected: bool = False) -> Callable[..., Any]:
    """Return the method of an operator, which for some operands is not NumPy's ufunc."""

    def method(self: DeviceArray, other: Any) -> Any:
        operands = (other, self) if reflected else (self, other)
        if type(other) is not DeviceArray:
            if ufunc is np.multiply and self.is_scalar and isinstance(other, (list, tuple, str)):
                return NotImplemented  # Python then repeats the sequence
            # Sparse matrices and np.matrix take precedence, and define their own products.
            if getattr(other, "__array_priority__", 0) > 0:
                return self.call_on_host(f"an operand of {type(other)}", function, *operands)
        return self.__array_ufunc__(ufunc, "__call__", *operands)

    return method


@final
class DeviceArray(DeviceArrayBase, NDArrayOperatorsMixin):
    """A tensor with the interface of a NumPy array, or of a NumPy scalar.

    Args:
        tensor: The memory.
        owner: The device.
        is_scalar: Whether it stands for a scalar, which is immutable.
        flipped: The axes along which the values are those of ``tensor`` in reverse order.
    """

    __slots__ = ("__weakref__", "_flipped", "_tensor", "is_scalar", "owner")

    def __init__(
        self,
        tensor: torch.Tensor,
        owner: ArrayDevice,
        is_scalar: bool = False,
        flipped: tuple[int, ...] = (),
    ) -> None:
        self._tensor = tensor
        self._flipped = flipped
        self.owner = owner
        self.is_scalar = is_scalar

    # -- memory ------------------------------------------------------------------------------------

    def read(self) -> torch.Tensor:
        """Return the values, which the caller must not modify."""
        _host_views.update_device(self._tensor)
        return self._tensor.flip(self._flipped) if self._flipped else self._tensor

    def write(self, values: torch.Tensor) -> None:
        """Overwrite all values with those of a tensor that does not overlap them."""
        _host_views.update_device(self._tensor)
        if self._flipped:
            values = values.expand(self.shape).flip(self._flipped)
        self._tensor.copy_(values)
        _host_views.update_host(self._tensor)

    def download(self) -> Any:
        """Return the values as a new NumPy array or scalar."""
        values = _host_views.copy_to_host(self.read())
        return values[()] if self.is_scalar else values

    @property
    def is_dense(self) -> bool:
        """NumPy's ``flags.c_contiguous``, without a copy to the host."""
        return self._tensor.is_contiguous() and not self._flipped

    @property
    def is_view(self) -> bool:
        """Whether NumPy's ``base`` would be another array."""
        return is_view(self._tensor)

    def _view_on_host(self) -> Any:
        if self.is_scalar:
            return self.download()
        view = _host_views.view_on_host(self._tensor)
        return np.flip(view, self._flipped) if self._flipped else view

    def _wrap(self, result: Any, *, scalars: bool = True) -> Any:
        """Return a result with device arrays for tensors; those without axes may be ``scalars``."""
        if isinstance(result, torch.Tensor):
            return DeviceArray(result, self.owner, scalars and not result.ndim)
        if isinstance(result, (list, tuple)):
            return _map(partial(self._wrap, scalars=scalars), result)
        return result

    def call_on_host(self, what: str, function: Any, /, *args: Any, **named: Any) -> Any:
        """Call a function with NumPy views of the arguments, and upload its new arrays."""
        passed: list[tuple[Any, Any]] = []  # each array as the function gets it, and as given

        def enter(value: Any) -> Any:
            view = value._view_on_host() if type(value) is DeviceArray else value
            if isinstance(view, np.ndarray):
                passed.append((view, value))
            return view

        def leave(value: Any) -> Any:
            if type(value) is not np.ndarray:
                return value
            for view, given in passed:
                if value is view:
                    return given
            is_view = any(np.may_share_memory(value, view) for view, _ in passed)
            return value if is_view else self.owner.upload(value)

        result = function(*_map(enter, args), **{k: _map(enter, v) for k, v in named.items()})
        if any(view is not given for view, given in passed):  # reading a scalar is no fallback
            self.owner.note_fallback(what)
        return _map(leave, result)

    # -- NumPy's dispatch --------------------------------------------------------------------------

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *args: Any, **named: Any) -> Any:
        out = named["out"][0] if "out" in named else None
        if type(out) is DeviceArray and out.is_scalar:  # `a += b` makes a new scalar
            return ufunc(*args)
        if (ufunc, method) in UFUNC_METHODS and named.keys() <= {"axis", "dtype", "keepdims"}:
            return UFUNC_METHODS[ufunc, method](*args, **{"axis": 0, **named})
        if method == "__call__" and ufunc.__name__ in UFUNCS and named.keys() <= {"out", "where"}:
            with _if_supported:
                if out is None:
                    return self._wrap(call_ufunc(self.owner, ufunc, args))
                target = out._tensor if type(out) is DeviceArray and "where" not in named else None
                result = call_ufunc(self.owner, ufunc, args, target)
                if result is not target:
                    return _store(result, out, named.get("where"))
                _host_views.update_host(result)
                return out
        what = ufunc.__name__ if method == "__call__" else f"{ufunc.__name__}.{method}"
        if type(out) is np.ndarray:
            what = "writing to a NumPy array, instead of one from np.zeros_like(x),"
        return self.call_on_host(what, getattr(ufunc, method), *args, **named)

    __add__ = _operator(operator.add, np.add)
    __sub__ = _operator(operator.sub, np.subtract)
    __mul__ = _operator(operator.mul, np.multiply)
    __rmul__ = _operator(operator.mul, np.multiply, reflected=True)
    __matmul__ = _operator(operator.matmul, np.matmul)

    def __array_function__(self, function: Any, types: Any, args: Any, named: Any) -> Any:
        options = {key: value for key, value in named.items() if key not in ("out", "device")}
        out = named.get("out")
        with _if_supported:
            if function in VIEWS and args[0] is self and not self._flipped:
                tensor = self.read().clone() if self.is_scalar else self.read()
                return self._wrap(
                    VIEWS[function](tensor, *args[1:], **named), scalars=self.is_scalar
                )
            if function in FUNCTIONS:
                result = FUNCTIONS[function](self.owner, *args, **options)
                return self._wrap(result) if out is None else _store(result, out)
        # The plain implementation cannot dispatch again, as to an array in an unknown container.
        plain = getattr(function, "_implementation", function)
        return self.call_on_host(
            f"{function.__module__}.{function.__name__}", plain, *args, **named
        )

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray[Any, Any]:
        if not self.is_scalar:
            self.owner.note_fallback("a conversion to a NumPy array")
        return np.asarray(self.download() if copy else self._view_on_host(), dtype)

    def __dlpack__(self, **options: Any) -> Any:
        return self.__array__().__dlpack__(**options)

    def __dlpack_device__(self) -> Any:
        return np.empty(0).__dlpack_device__()

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """NumPy's type, so that ``isinstance`` takes the same branch as on the CPU."""
        return self.dtype.type if self.is_scalar else np.ndarray

    # -- attributes and methods --------------------------------------------------------------------

    @property
    def shape(self) -> tuple[int, ...]:
        """The length of each axis."""
        return tuple(self._tensor.shape)

    @shape.setter
    def shape(self, shape: Any) -> None:
        if self._flipped:
            raise AttributeError("a reversed DeviceArray keeps its shape; use reshape")
        self._tensor = self._tensor.view(shape)

    @property
    def dtype(self) -> np.dtype[Any]:
        """NumPy's dtype."""
        return NUMPY_DTYPES[self._tensor.dtype]

    device = property(lambda self: self._tensor.device)
    ndim = property(lambda self: self._tensor.ndim)
    size = property(lambda self: self._tensor.numel())
    itemsize = property(lambda self: self.dtype.itemsize)
    nbytes = property(lambda self: self.size * self.itemsize)
    real = property(np.real)
    T = property(np.transpose)
    mT = property(np.matrix_transpose)

    def __getattr__(self, name: str) -> Any:
        if name in _METHODS:
            return partial(getattr(np, name), self)
        if name.startswith("_"):
            raise AttributeError(name)
        if name == "resize":  # it would change only the view on the host
            raise AttributeError("a DeviceArray cannot be resized in place; use np.resize")
        attribute = getattr(self.__class__, name)
        if callable(attribute):
            return partial(self.call_on_host, f"the method {name}", attribute, self)
        return self.call_on_host(f"the attribute {name}", getattr, self, name)

    def reshape(self, *shape: Any, **named: Any) -> Any:
        """Return the values in another shape, as a view if possible."""
        return np.reshape(self, shape[0] if len(shape) == 1 else shape, **named)

    def transpose(self, *axes: Any) -> Any:
        """Return a view with permuted axes."""
        return np.transpose(self, axes[0] if len(axes) == 1 else axes or None)

    def flatten(self, order: Any = "C") -> Any:
        """Return a copy with one axis."""
        return self.copy().ravel() if order == "C" else np.ravel(self, order).copy()

    def copy(self, order: Any = "C") -> Any:
        """Return a contiguous copy."""
        if order == "F":
            return self.T.copy().T
        values = self.read().clone(memory_format=torch.contiguous_format)
        return DeviceArray(values, self.owner, self.is_scalar)

    def astype(self, dtype: Any, *args: Any, copy: bool = True, **named: Any) -> Any:
        """Return the values in another dtype."""
        if args or named or np.dtype(dtype) not in TORCH_DTYPES:
            return self.__getattr__("astype")(dtype, *args, copy=copy, **named)
        if not copy and self.dtype == dtype:
            return self
        values = self.read().to(TORCH_DTYPES[np.dtype(dtype)], copy=True)
        return DeviceArray(values, self.owner, self.is_scalar)

    def fill(self, value: Any) -> None:
        """Set all elements to a number."""
        self[...] = value

    def sort(self, *args: Any, **named: Any) -> None:
        """Sort in place."""
        self[...] = np.sort(self, *args, **named)

    def item(self, *index: Any) -> Any:
        """Return an element as a Python number; this waits for the device."""
        return self.download().item(*index)

    # -- indexing ----------------------------------------------------------------------------------

    def __getitem__(self, index: Any) -> Any:
        items = index if type(index) is tuple else (index,)
        with _if_supported:
            if self._is_position_on_device(index):
                return self._wrap(self[index[None]].read()[0])
            if not _indexing.is_basic(items):
                return self._wrap(
                    self.read()[_indexing.convert_index(self.owner, items, self.shape)]
                )
            view = (self.copy() if self.is_scalar else self)._select_view(items)
            is_element = not view.ndim and not any(item is ... for item in items)
            return self._wrap(view.read().clone()) if is_element else view
        return self.call_on_host("this index", operator.getitem, self, index)

    def __setitem__(self, index: Any, value: Any) -> None:
        if self.is_scalar:
            raise TypeError(f"'numpy.{self.dtype}' object does not support item assignment")
        items = index if type(index) is tuple else (index,)
        if self._is_position_on_device(index):
            items = (index[None],)
        with _if_supported:
            values = self.owner.tensor(value, self.dtype)
            if values.untyped_storage() is self._tensor.untyped_storage():
                values = values.clone()
            if _indexing.is_basic(items):
                self._select_view(items).write(values)
                return
            if not self._flipped:
                converted = _indexing.convert_index(self.owner, items, self.shape)
                _indexing.assign_items(self.read(), converted, values)
                _host_views.update_host(self._tensor)
                return
        self.call_on_host("this assignment", operator.setitem, self, index, value)

    def _is_position_on_device(self, index: Any) -> bool:
        """Return whether an index selects one element, as ``argmax`` does, and need not be read."""
        return (
            type(index) is DeviceArray
            and issubclass(index.__class__, np.integer)
            and self.ndim == 1
        )

    def _select_view(self, index: _indexing.Index) -> DeviceArray:
        index = _indexing.read_integers(index)
        view, flipped = _indexing.select_view(self._tensor, self._flipped, index)
        return DeviceArray(view, self.owner, flipped=flipped)

    @property
    def __len__(self) -> Callable[[], int]:
        """A property, because code tells scalars from arrays by ``hasattr(x, "__len__")``."""
        if self.is_scalar:
            raise _UnsizedError(f"object of type 'numpy.{self.dtype}' has no len()")
        return self._tensor.__len__

    def __iter__(self) -> Iterator[Any]:
        return (self[k] for k in range(len(self._tensor)))

    def __contains__(self, value: Any) -> bool:
        return bool((self == value).any())

    # -- conversions, which wait for the device ----------------------------------------------------

    def __bool__(self) -> bool:
        return bool(self.download())

    def __int__(self) -> int:
        return int(self.download())

    def __float__(self) -> float:
        return float(self.download())

    def __complex__(self) -> complex:
        return complex(self.download())

    def __index__(self) -> int:
        if self.ndim or self.dtype.kind not in "iu":
            raise TypeError("only integer scalar arrays can be converted to a scalar index")
        return int(self)

    def __round__(self, digits: int | None = None) -> Any:
        return round(self.download(), digits)

    def __hash__(self) -> int:
        return hash(self.download())

    def __format__(self, spec: str) -> str:
        return format(self.download(), spec)

    def __str__(self) -> str:
        return str(self.download())

    def __repr__(self) -> str:
        return f"DeviceArray({self}, dtype={self.dtype}, device='{self.device}')"

    def __copy__(self) -> Any:
        return self.copy()

    def __deepcopy__(self, memo: Mapping[int, Any]) -> Any:
        return self.copy()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.download().__reduce__()


def _store(result: torch.Tensor, out: Any, where: Any = None) -> Any:
    """Write a result to NumPy's argument ``out``, and return that."""
    if not np.can_cast(NUMPY_DTYPES[result.dtype], out.dtype, "same_kind"):
        raise TypeError("an unsafe cast")
    if where is not None:
        result = torch.where(out.owner.tensor(where, bool), result, out.read())
    out.write(result)
    return out


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply a function to the leaves of nested sequences."""
    if not isinstance(value, (list, tuple, deque)):
        return function(value)
    items = [_map(function, item) for item in value]
    return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
