"""A rank's GPU during one run: its uploads, its cached data, and its notes of CPU fallbacks."""

from __future__ import annotations

import inspect
import warnings
import weakref
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache, partial
from typing import Any, final

import numpy as np
import torch

from dectool._device_arrays._array import DeviceArray
from dectool._device_arrays._dtypes import PYTHON_NUMBERS, TORCH_DTYPES
from dectool._device_arrays._generator import DeviceGenerator
from dectool._device_arrays._host_views import copy_to_device
from dectool._device_arrays._placement import current_device, map_arrays
from dectool._utils._types import T
from dectool._utils._warnings import Advice

_SMALL = 1 << 17
"""Size [byte] up to which a NumPy operand is cached by its contents."""
_CONSTANTS = 128
"""Number of such operands that stay on the device."""
_LIBRARIES = ("dectool", "numpy", "scipy", "torch", "contextlib", "copy")
"""Packages whose lines a warning does not name."""


@final
class ArrayDevice:
    """Creates and serves the device arrays of one run.

    Args:
        place: PyTorch's device; the CPU serves as a mock.
        warn: Called with a message, once for each line of code that needs the host.
        batch_size: That of the run, by which an evaluation knows how many samples fit.
        row_codec: Given if the device has the arrays of all ranks of "stacked"; it compresses them.

    Attributes:
        sizes: The sizes of chunks, by name. They decide the rounding, so a history stores them, and
            a run that resumes it starts with them.
        notes: Further entries of ``history.about``; :meth:`History._describe_state` lists their
            names, so that no key depends on them.
        declines_loops: Whether an operation that a batched step repeats for each rank is a graph
            break.
        passes: The ``GraphedPasses`` in its cache.
    """

    def __init__(
        self,
        place: torch.device,
        warn: Callable[[str], None],
        batch_size: int | None = None,
        row_codec: Any = None,
    ) -> None:
        self.place = place
        self.batch_size = batch_size
        self.row_codec = row_codec
        self.sizes: dict[str, int] = {}
        self.notes: dict[str, str] = {}
        self.declines_loops = False
        self.passes: list[Any] = []
        self._warn = warn
        self._noted: set[str] = set()
        self._cache: dict[Hashable, tuple[Any, Any]] = {}
        self._upload_constant = lru_cache(_CONSTANTS)(partial(_upload_bytes, place))
        # A generator other than comm.rng would swap views of rows, and so lose some.
        warnings.filterwarnings("error", "you are shuffling a 'DeviceArray'")

    @property
    def stacks_ranks(self) -> bool:
        """Whether its arrays have a row for each rank."""
        return self.row_codec is not None

    @property
    def memory(self) -> float:
        """The memory that this process may use on an empty device [byte]."""
        if self.place.type != "cuda":
            return 1 << 30
        total: int = torch.cuda.get_device_properties(self.place).total_memory
        return total * torch.cuda.get_per_process_memory_fraction(self.place)

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Run steps on this device, and free its cached data afterwards."""
        try:
            with current_device.set(self), self.selected():
                yield
        except Exception as error:
            if "DeviceArray" in str(error):
                error.add_note("pass np.asarray(x) to code that needs a real NumPy array")
            raise
        finally:
            self.clear_cache()

    def selected(self) -> AbstractContextManager[Any]:
        """Return a context in which PyTorch's "cuda" is this device."""
        return torch.cuda.device(self.place) if self.place.type == "cuda" else nullcontext()

    def synchronize(self) -> None:
        """Wait for the work on the current stream."""
        if self.place.type == "cuda":
            torch.cuda.current_stream(self.place).synchronize()

    def cached(self, source: object, key: Hashable, create: Callable[[], T]) -> T:
        """Return what ``create`` makes of an object; it is called once for each key."""
        if (id(source), key) not in self._cache:
            # The reference to the source keeps its id unique.
            self._cache[id(source), key] = source, create()
        value: T = self._cache[id(source), key][1]
        return value

    def constant(self, array: Any, dtype: Any = None) -> Any:
        """Return a NumPy array that nobody changes as a device array, which lasts while it does."""
        key = id(array), ("constant", dtype)
        if key not in self._cache:
            source = weakref.ref(array, lambda _: self._cache.pop(key, None))
            values = np.asarray(array, dtype)
            is_small = values.nbytes <= _SMALL  # an equal one may be here already
            self._cache[key] = (
                source,
                self.wrap(self.tensor(values)) if is_small else self.upload(values),
            )
        return self._cache[key][1]

    def confirm_graphs(self) -> None:
        """Raise an ``ArgumentError`` if a CUDA graph has given wrong gradients."""
        for passes in self.passes:
            with self.selected():
                passes.confirm()

    def clear_cache(self) -> None:
        """Free the cached data, which refers to this object and so would outlive the run."""
        while self.passes:
            self.passes.pop().close()
        self._cache.clear()
        self._upload_constant.cache_clear()

    def release(self) -> None:
        """Free the cached data, and return PyTorch's unused memory to the GPU."""
        self.clear_cache()
        if self.place.type == "cuda":
            torch.cuda.empty_cache()

    def wrap(self, tensor: torch.Tensor, *, is_scalar: bool = False) -> Any:
        """Return a device array that shares the memory of a tensor on this device."""
        return DeviceArray(tensor, self, is_scalar)

    def wrap_generator(self, rng: np.random.Generator) -> np.random.Generator:
        """Return a generator on the same random stream, which accepts device arrays."""
        return DeviceGenerator(rng.bit_generator)

    def upload(self, value: Any) -> Any:
        """Return a numeric NumPy array as a new device array, and any other value as it is."""
        if type(value) is not np.ndarray or value.dtype not in TORCH_DTYPES:
            return value
        return self.wrap(copy_to_device(value, self.place))

    def upload_state(self, state: Any) -> Any:
        """Return a stored state with its floating-point arrays here; the rest is bookkeeping."""
        return map_arrays(lambda a: self.upload(a) if a.dtype.kind in "fc" else a, state)

    def tensor(self, value: Any, dtype: Any = None) -> torch.Tensor:
        """Return an operand as a tensor on this device, which the caller must not modify.

        Raises:
            TypeError: It is not an array, a number, or a sequence of these.
        """
        if type(value) is DeviceArray:
            tensor = value.read()
        elif isinstance(value, (*PYTHON_NUMBERS, np.number, np.bool_)):
            number = np.asarray(value, dtype)
            kind = TORCH_DTYPES[number.dtype]
            return torch.full((), number.item(), dtype=kind, device=self.place)
        elif _holds_device_array(value):
            tensor = torch.stack(self.promote(*map(self._as_array, value)))
        elif type(value) in (np.ndarray, np.memmap, list, tuple, range):
            return self._upload_operand(np.asarray(value, dtype))
        else:
            raise TypeError(f"{type(value).__name__} is not a plain array")
        kind = tensor.dtype if dtype is None else TORCH_DTYPES[np.dtype(dtype)]
        return tensor if tensor.dtype is kind else tensor.to(kind)

    def promote(self, *values: Any, weak: bool = False) -> list[torch.Tensor]:
        """Return operands as tensors of NumPy's common dtype, which is not always PyTorch's.

        With ``weak``, Python numbers adopt the precision of the others, as in a ufunc.
        """
        operands = [v if weak and type(v) in PYTHON_NUMBERS else self._as_array(v) for v in values]
        dtype = np.result_type(*(getattr(operand, "dtype", operand) for operand in operands))
        return [self.tensor(operand, dtype) for operand in operands]

    def _as_array(self, value: Any) -> Any:
        return value if hasattr(value, "dtype") else self.wrap(self.tensor(value))

    def _upload_operand(self, array: np.ndarray[Any, Any]) -> torch.Tensor:
        if array.ndim and len(array) > 1 and not array.strides[0]:  # the same for all ranks
            return self._upload_operand(array[0, ...]).expand(array.shape)
        if array.nbytes <= _SMALL:
            return self._upload_constant(array.tobytes(), array.dtype, array.shape)
        self._note(
            "a large NumPy array is copied to the GPU at each use; if it is constant, keep "
            "np.asarray(array, like=x) in the state. Random numbers are drawn on the CPU, so noise "
            "of a model's size can take much longer than the rest of a step"
        )
        return copy_to_device(array, self.place)

    def note_fallback(self, what: str) -> None:
        """Note that an operation needs the values of a device array on the host."""
        self._note(
            f"{what} falls back to the CPU, which is correct but copies data from the GPU each "
            "time; the manual's page on GPUs lists the operations that stay there"
        )

    def _note(self, message: str) -> None:
        line = _find_users_line()
        if line not in self._noted:
            self._noted.add(line)
            self._warn(Advice(f"{line}: {message}"))


def _upload_bytes(device: torch.device, data: bytes, dtype: Any, shape: Any) -> torch.Tensor:
    return copy_to_device(np.frombuffer(data, dtype).reshape(shape), device)


def _holds_device_array(value: Any) -> bool:
    if isinstance(value, (list, tuple)):
        return any(map(_holds_device_array, value))
    return type(value) is DeviceArray


def _find_users_line() -> str:
    """Return the file and line of the innermost caller that is an algorithm or the user's code."""
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.partition(".")[0] not in _LIBRARIES or module.startswith("dectool.algorithms."):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return "dectool"
