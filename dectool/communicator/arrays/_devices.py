"""Buffers in the memory of a device.

An :class:`OnDevice` can be sliced, copied and written like an array of NumPy, so the code of an
operation is the same for both. A backend whose ranks may have devices installs what does the work.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeGuard, final

import numpy as np

from dectool._device_arrays._placement import is_device_array, note_fallback
from dectool._utils._types import Array
from dectool.errors import UnsupportedOperation

if TYPE_CHECKING:
    from dectool.communicator.arrays._layout import Layout

ON_DEVICE = " on a device"
"""End of the origin of such arrays; before it stands their library, "torch" or "array"."""

STEP_ORIGINS = {kind + ON_DEVICE: kind for kind in ("numpy", "generic", "scalar")}
"""Origins of the values of a step that runs on a device, each with its origin on the host.

Their memory is PyTorch's. They return to the step as device arrays, and elsewhere as NumPy's.
"""

SUMMED = frozenset({"float64", "float32", "float16", "bfloat16", "complex128", "complex64"})
"""Dtypes that devices can sum."""

MOVED = SUMMED | {"bool", *(np.dtype(code).name for code in "bhiqBHIQ")}
"""Dtypes that devices can send."""

Finish = Callable[[Sequence[Any]], Sequence[Any]]
"""Computes the buffers of a non-blocking operation's result from what it has received."""

_STAGED = "this communication or compression"


def stored_as(dtype: str) -> np.dtype[Any]:
    """Return the dtype of NumPy that holds the bits of a logical one."""
    return np.dtype(np.uint16 if dtype == "bfloat16" else dtype)


class MeanSpec(NamedTuple):
    """What the kernels of a compressed mean depend on.

    Attributes:
        compressor: The compressor.
        dtype: Name of the vector's dtype.
        size: Its number of elements.
        cuts: The n + 1 boundaries of the ranks' blocks, from 0. With error feedback, the blocks are
            equal, and those beyond ``size`` are padded with zeros.
        rank: Index of this rank's block.
        divisor: n for a mean, and 1 for a sum.
        error_feedback: Whether the errors of both compressions are kept.
    """

    compressor: Any
    dtype: str
    size: int
    cuts: tuple[int, ...]
    rank: int
    divisor: int
    error_feedback: bool


class BlockExchange(Protocol):
    """The transfers of a compressed mean, between buffers with a row of bytes for each rank."""

    def scatter(self, sent: OnDevice, received: OnDevice, sizes: Sequence[int]) -> None:
        """Send the first ``sizes[k]`` bytes of row k to rank k, and receive a row from each."""

    def gather(self, rows: OnDevice, sizes: Sequence[int]) -> None:
        """Replace the first ``sizes[k]`` bytes of row k by those of rank k."""


@final
class Targets(tuple[Any, ...]):
    """Buffers of an expected message, into which a backend may receive it."""

    __slots__ = ()


class DeviceArrays(abc.ABC):
    """Works on buffers of a device, in order with the program's work; the host does not wait."""

    @abc.abstractmethod
    def takes(self, x: Any) -> bool:
        """Tell whether an array lives on the device."""

    @abc.abstractmethod
    def opened(self, x: Any, lead: int) -> OnDevice:
        """Return an array as flat behind ``lead`` leading axes; a copy if it has gaps."""

    @abc.abstractmethod
    def empty(self, shape: tuple[int, ...], dtype: str, library: str) -> OnDevice:
        """Return an uninitialized buffer."""

    @abc.abstractmethod
    def address(self, x: OnDevice) -> int:
        """Return where a buffer begins."""

    @abc.abstractmethod
    def is_capturing(self, library: str) -> bool:
        """Tell whether the program's work goes into a CUDA graph."""

    @abc.abstractmethod
    def brief_work(self) -> AbstractContextManager[None]:
        """Return the context of :func:`brief_work`."""

    @abc.abstractmethod
    def finish_on_any_stream(self, finish: Finish) -> Finish:
        """Return the function of :func:`finish_on_any_stream`."""

    @abc.abstractmethod
    def fetch(self, x: OnDevice) -> Array:
        """Return the values on the host; this alone blocks until the work before it is done."""

    @abc.abstractmethod
    def start_fetch(self, x: OnDevice) -> Callable[[], Array | None]:
        """Return a function that gives the values on the host, or ``None`` until they are there."""

    @abc.abstractmethod
    def copy(self, into: OnDevice, values: OnDevice | Array) -> None:
        """Copy as many bytes as ``into`` has, from the device or the host."""

    @abc.abstractmethod
    def clear(self, x: OnDevice) -> None:
        """Set a buffer to zero."""

    @abc.abstractmethod
    def sum(
        self,
        out: OnDevice,
        weights: Sequence[float],
        terms: Sequence[Any],
        zero: float = 0.0,
        divisor: int = 1,
    ) -> OnDevice:
        """Write (zero + Σ weight · term) / divisor to ``out``, which may be a term; return it.

        The bits are those of :func:`dectool._kernels.weighted_sum`. Terms may be on the host.
        """

    @abc.abstractmethod
    def convert(self, out: OnDevice, x: OnDevice) -> None:
        """Convert float32 to half precision, or back."""

    @abc.abstractmethod
    def can_compress(self, compressor: Any) -> bool:
        """Tell whether this device has the kernels of a compressor."""

    @abc.abstractmethod
    def encode(self, compressor: Any, x: OnDevice, rng: Any = None) -> OnDevice:
        """Return the payload's bytes of a vector whose dtype is :func:`resident_with` it.

        A randomized compressor draws from ``rng``, a generator on ``PCG64``, as on the host.
        """

    @abc.abstractmethod
    def decode(
        self, compressor: Any, codes: OnDevice, out: OnDevice, weight: float | None = None
    ) -> OnDevice:
        """Write the numbers of a payload to ``out``, or add ``weight`` times them; return it."""

    @abc.abstractmethod
    def compressed_mean(
        self,
        specs: tuple[MeanSpec, ...],
        z: OnDevice,
        out: OnDevice,
        mean_error: OnDevice | None,
        generators: Sequence[np.random.Generator],
        exchange: BlockExchange,
        y: OnDevice | None = None,
    ) -> OnDevice:
        """Write the compressed means of the vectors in ``z``, one for each spec, to ``out``.

        With error feedback, replace ``z`` by its error, and return the next ``mean_error``, in
        ``y`` if given. A randomized compressor needs a generator for each block, and one for this
        rank's mean.
        """


_installed: DeviceArrays | None = None

shares_device: ContextVar[bool] = ContextVar("shares_device", default=False)
"""Whether simulated ranks keep their messages on the installed device."""


def install(arrays: DeviceArrays | None) -> DeviceArrays | None:
    """Take arrays of a device from now on; return what was installed before."""
    global _installed
    before, _installed = _installed, arrays
    return before


def device_arrays() -> DeviceArrays:
    """Return what works on the buffers of this rank's device.

    Raises:
        UnsupportedOperation: No run on processes is under way.
    """
    if _installed is None:
        raise UnsupportedOperation(
            "buckets and payloads on a GPU are only valid during a run with backend='mpi'; "
            "afterwards, use their arrays: buckets.views"
        )
    return _installed


def brief_work() -> AbstractContextManager[None]:
    """Return a context that has no forward or backward pass, so windows wait for the GPU once.

    Elsewhere each window call waits, since the work before it would delay the neighbors.
    """
    return nullcontext() if _installed is None else _installed.brief_work()


def finish_on_any_stream(finish: Finish, layout: Layout) -> Finish:
    """Return a form of a just started operation's ``finish`` that may run on another stream."""
    if _installed is None or not any(leaf.origin.endswith(ON_DEVICE) for leaf in layout.leaves):
        return finish
    return _installed.finish_on_any_stream(finish)


def lives_on_device(x: Any) -> bool:
    """Tell whether an array lives on a device that can be used here."""
    return _installed is not None and _installed.takes(x)


def resident_with(compressor: Any) -> Collection[str]:
    """Return the dtypes that this rank's device compresses; none for what is no compressor."""
    dtypes = getattr(compressor, "device_dtypes", ())
    return dtypes if dtypes and (_installed is None or _installed.can_compress(compressor)) else ()


@final
class OnDevice:
    """A buffer on a device, whose rows have no gaps.

    Args:
        flat: The array, with its leading axes.
        dtype: Name of its dtype, such as "float32" or "bfloat16".
        package: Whose stream and pool it belongs to: "torch" or "array".
    """

    __slots__ = ("dtype", "flat", "package")

    def __init__(self, flat: Any, dtype: str, package: str) -> None:
        self.flat = flat
        self.dtype = dtype
        self.package = package

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the buffer."""
        return tuple(self.flat.shape)

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.flat.shape)

    @property
    def itemsize(self) -> int:
        """Bytes per element."""
        return int(self.flat.itemsize)

    @property
    def nbytes(self) -> int:
        """Size [byte]."""
        return int(self.flat.nbytes)

    @property
    def _is_contiguous(self) -> bool:
        flat = self.flat
        return bool(flat.is_contiguous() if self.package == "torch" else flat.flags.c_contiguous)

    def reshape(self, *shape: int) -> OnDevice:
        """Return the same memory in another shape."""
        return OnDevice(self.flat.reshape(shape), self.dtype, self.package)

    def __getitem__(self, index: Any) -> OnDevice:
        return OnDevice(self.flat[index], self.dtype, self.package)

    def __setitem__(self, index: Any, values: Any) -> None:
        """Write a buffer of the same shape, of the device or the host, or the number 0."""
        into, zero = self if index is ... else self[index], isinstance(values, int)
        if len(into.shape) > 1 and not (
            is_on_device(values) and into._is_contiguous and values._is_contiguous
        ):
            for row in range(into.shape[0]):
                into[row] = values if zero else values[row]
        elif zero:
            device_arrays().clear(into)
        else:
            assert values.nbytes == into.nbytes
            device_arrays().copy(into, values)

    def holds(self, address: int) -> bool:
        """Tell whether the memory at an address belongs to the buffer."""
        return 0 <= address - device_arrays().address(self) < self.nbytes

    # -- new buffers -------------------------------------------------------------------------------

    def empty(self, shape: tuple[int, ...] | None = None, dtype: str | None = None) -> OnDevice:
        """Return an uninitialized buffer like this, or of another shape or dtype."""
        return device_arrays().empty(shape or self.shape, dtype or self.dtype, self.package)

    def zeros(self, shape: tuple[int, ...] | None = None) -> OnDevice:
        """Return zeros like this buffer, or of another shape."""
        made = self.empty(shape)
        device_arrays().clear(made)
        return made

    def copy(self) -> OnDevice:
        """Return a buffer with the same values and memory of its own."""
        made = self.empty()
        made[...] = self
        return made

    def here(self, values: Any) -> OnDevice:
        """Return a buffer of this dtype on the device: itself, or a copy if it is on the host."""
        if type(values) is OnDevice:
            return values
        made = self.empty(values.shape)
        device_arrays().copy(made, values)
        return made

    def host(self) -> Array:
        """Return the values as a buffer of the host."""
        note_fallback(_STAGED)
        arrays = device_arrays()
        return arrays.fetch(self if math.prod(self.shape[:-1]) == 1 else self.copy())

    # -- arithmetic; -0.0 is the number whose addition changes no bit ------------------------------

    def astype(self, dtype: str) -> OnDevice:
        """Return half precision as float32, or the reverse."""
        made = self.empty(dtype=dtype)
        device_arrays().convert(made, self)
        return made

    def scaled(self, weight: float, divisor: int = 1, out: OnDevice | None = None) -> OnDevice:
        """Return the values times ``weight``, divided by ``divisor``."""
        into = self.empty() if out is None else out
        return device_arrays().sum(into, (weight,), (self,), -0.0, divisor)

    def add(self, other: Any, weight: float = 1.0) -> None:
        """Add ``weight`` times a buffer, in place."""
        device_arrays().sum(self, (1.0, weight), (self, other), -0.0)


def is_on_device(buffer: object) -> TypeGuard[OnDevice]:
    """Tell whether a buffer is on a device."""
    return type(buffer) is OnDevice


def are_on_device(buffers: Sequence[object]) -> TypeGuard[Sequence[OnDevice]]:
    """Tell whether the buffers of a message are on a device, where all are if one is."""
    return bool(buffers) and type(buffers[0]) is OnDevice


def on_device(values: Array, dtype: str, origin: str) -> Any:
    """Return a buffer where arrays of an origin live: on a device, or the values themselves."""
    if _installed is None or not origin.endswith(ON_DEVICE):
        return values
    library = "torch" if origin in STEP_ORIGINS else origin.removesuffix(ON_DEVICE)
    made = _installed.empty(values.shape, dtype, library)
    _installed.copy(made, values)
    return made


def of_host(buffer: Any) -> Any:
    """Return a buffer as one of the host."""
    if is_device_array(buffer):
        note_fallback(_STAGED)
        return buffer.download()
    return buffer.host() if type(buffer) is OnDevice else buffer


def all_of_host(buffers: Sequence[Any]) -> tuple[Any, ...]:
    """Return buffers as those of the host."""
    return tuple(map(of_host, buffers))
