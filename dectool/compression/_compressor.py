"""Base class of compressors, and the payloads that they produce.

Only the bytes are sent. The receiver takes compressor, shape and dtype from its own array, and
consistency is checked as for any message. The only header is therefore a scale, a seed or a count,
and byte counts are exact. Variable-size payloads begin with a count; otherwise truncation between
two elements could not be detected.
"""

from __future__ import annotations

import abc
import dataclasses
import math
from typing import Any, ClassVar, cast, final

import numpy as np

from dectool._device_arrays._placement import is_device_array
from dectool._utils._origin import is_builtin
from dectool._utils._types import Array
from dectool.communicator.arrays._arrays import (
    Leaf,
    Phantom,
    close_array,
    open_array,
    open_resident,
)
from dectool.communicator.arrays._devices import (
    device_arrays,
    is_on_device,
    of_host,
    on_device,
    resident_with,
)
from dectool.compression._formats import ITEMSIZE, check_dtype, narrow, saturate, widen, working
from dectool.compression._kernel_info import KernelInfo
from dectool.compression._random_source import RandomSource
from dectool.errors import ArgumentTypeError, ContractError, UnsupportedOperation

REGISTERED: dict[str, type[Any]] = {}
"""The classes of ``COMPRESSORS``, from which a compressor takes its name."""


@final
class Payload:
    """The bytes that are sent in place of an array.

    Created by :meth:`Compressor.compress`, or from received bytes by :meth:`from_bytes`.

    Attributes:
        compressor: The compressor, needed to read the payload.
        sizes: Size of each row [byte].
        leaf: Library and dtype of the array, and the shape of one row.
        lead: Leading axes, such as the rank axis; ``()`` for a single vector.

    Example:
        >>> from dectool import compression
        >>> c = compression.TopK(1)
        >>> p = c.compress(np.array([1.0, -3.0, 2.0], np.float32))
        >>> p
        Payload(topk:1, 5 bytes for float32[3])
        >>> c.decompress(Payload.from_bytes(p.to_bytes(), c, like=np.zeros(3, np.float32)))
        array([ 0., -3.,  0.], dtype=float32)
    """

    __slots__ = ("__weakref__", "_stored", "_values", "compressor", "lead", "leaf", "sizes")

    def __init__(
        self,
        compressor: Compressor,
        data: Array | Phantom,
        leaf: Leaf,
        lead: tuple[int, ...] = (),
        sizes: Array | None = None,
    ) -> None:
        self.compressor = compressor
        self._stored: Any = data
        self._values: Array | None = None  # decompressed, while nobody can have changed the bytes
        self.leaf = leaf
        self.lead = lead
        rows, width = data.shape
        self.sizes: Array = np.full(rows, width, np.int64) if sizes is None else sizes

    @property
    def stored(self) -> Any:
        """:attr:`data` without a copy to the host: on a GPU if the array was compressed there."""
        if self._values is not None:
            if isinstance(self._stored, Phantom):
                encoded = self.compressor.compress_buffer(self._values, self.leaf, self.lead, None)
                self._stored = encoded.stored
            self._values = None
        return self._stored

    @stored.setter
    def stored(self, data: Any) -> None:
        self._stored = data
        self._values = None

    def _decompress(self, compressor: Compressor, reference: Array | None) -> Array | Phantom:
        """Return ``compressor.decompress_buffer``, without decoding if the values are known."""
        if self._values is None or reference is not None:
            return compressor.decompress_buffer(self, reference)
        compressor._check_sender(self)
        return self._values.copy()

    @property
    def data(self) -> Array | Phantom:
        """The bytes, an array of ``uint8`` of shape (rows, width), one row for each vector.

        A :class:`~dectool.communicator.Phantom` for a meta tensor. Rows of different size are
        padded with zeros, which are not sent.
        """
        data: Array | Phantom = of_host(self.stored)
        return data

    @data.setter
    def data(self, data: Array | Phantom) -> None:
        self.stored = data

    def __reduce__(self) -> tuple[Any, ...]:
        return Payload, (self.compressor, self.data, self.leaf, self.lead, self.sizes)

    @property
    def count(self) -> int:
        """Number of elements of one vector."""
        return math.prod(self.leaf.shape)

    @property
    def dtype(self) -> str:
        """Dtype of the array, such as "float32" or "bfloat16"."""
        return self.leaf.dtype

    @property
    def nbytes(self) -> int:
        """Exact size of all rows together, as sent [byte]."""
        return int(self.sizes.sum())

    def to_bytes(self) -> bytes:
        """Return the bytes that are sent, with the rows concatenated.

        Raises:
            ArgumentTypeError: The array was a meta tensor, which has no data.
        """
        data = self.data
        if isinstance(data, Phantom):
            raise ArgumentTypeError(
                "to_bytes: the payload of a meta tensor has a size but no data; compress a tensor "
                "on device 'cpu'"
            )
        return b"".join(row[:size].tobytes() for row, size in zip(data, self.sizes, strict=True))

    @classmethod
    def from_bytes(
        cls, data: Any, compressor: Compressor, like: Any, lead: int | None = None
    ) -> Payload:
        """Return the payload of received bytes, the inverse of :meth:`to_bytes`.

        Args:
            data: Bytes, or any object with the buffer protocol.
            compressor: The sender's compressor.
            like: An array with the library, shape and dtype that ``decompress`` should return, such
                as the receiver's own.
            lead: Number of leading axes that index vectors; default: all axes but the last.

        Raises:
            ContractError: The number of bytes is wrong, or they are invalid for the compressor.
        """
        _, leaf, shape = open_rows(like, lead, resident=True)
        received = np.frombuffer(data, np.uint8)
        rows = int(np.prod(shape, dtype=np.int64))
        if rows != 1 and not compressor.fixed_size:
            raise ContractError(
                f"from_bytes: cannot split the bytes into {rows} rows for {compressor.name}, "
                "whose size depends on the data; read one row at a time"
            )
        if rows == 0 or received.size % rows:
            raise ContractError(
                f"from_bytes: got {received.size} bytes for {rows} rows of {compressor.name}"
            )
        payload = cls(compressor, received.reshape(rows, -1), leaf, shape)
        compressor.check(payload)
        if rows == 1 and leaf.dtype in resident_with(compressor):
            payload.stored = on_device(payload.stored, "uint8", leaf.origin)
        return payload

    def row(self, index: int) -> Payload:
        """Return the payload of one row, with the bytes that a single rank would produce."""
        data: Array | Phantom
        if isinstance(self.stored, Phantom):
            data = Phantom((1, int(self.sizes[index])), 1)
        else:
            data = self.stored[index : index + 1, : int(self.sizes[index])]
        return Payload(self.compressor, data, self.leaf)

    def __repr__(self) -> str:
        shape = [*self.lead, *self.leaf.shape]
        return f"Payload({self.compressor.name}, {self.nbytes} bytes for {self.dtype}{shape})"


def open_rows(
    x: Any, lead: int | None, *, resident: bool = False
) -> tuple[Array | Phantom, Leaf, tuple[int, ...]]:
    """Return the buffer of ``x`` as rows, the description of a row, and the leading axes.

    Args:
        x: Array or number.
        lead: Number of leading axes that index vectors; ``None`` for all but the last. It is not
            inferred from ``rng``, which deterministic compressors do not get.
        resident: Whether the buffer of an array on a device stays there.
    """
    axes = len(getattr(x, "shape", ()))
    keep = max(0, axes - 1) if lead is None else lead
    if not 0 <= keep <= axes:
        raise ContractError(f"compress: x has {axes} axes, which is incompatible with lead={keep}")
    flat, leaf = open_resident(x, 0) if resident else open_array(x, 0)
    check_dtype(leaf.dtype)
    shape = tuple(getattr(x, "shape", ()))[:keep]
    leaf = leaf._replace(shape=leaf.shape[keep:])
    rows = int(np.prod(shape, dtype=np.int64))
    count = int(np.prod(leaf.shape, dtype=np.int64))
    if isinstance(flat, Phantom):
        return Phantom((rows, count), flat.itemsize), leaf, shape
    return flat.reshape(rows, count), leaf, shape


@dataclasses.dataclass(frozen=True)
class Compressor(abc.ABC):
    r"""Base class of compressors, which encode a vector as bytes and decode an approximation.

    A subclass is a stateless frozen dataclass of parameters, so a compressor can be shared,
    compared and used as a parameter of an algorithm. For compressors with state, see
    :class:`StatefulCompressor`.

    Let :math:`C(x)` be ``decompress(compress(x, rng))`` and d the number of elements. The theory
    uses two properties. Both hold in exact arithmetic, that is, up to rounding, underflow and
    overflow:

    * contraction δ: :math:`E\|C(x) - x\|^2 \le (1 - \delta) \|x\|^2`,
    * variance ω: :math:`E\,C(x) = x` and :math:`E\|C(x) - x\|^2 \le \omega \|x\|^2`.

    Half-precision inputs are processed in float32, and float64 inputs in float64. Every operation
    is rounded separately and sums have a fixed order, so the C and NumPy kernels produce identical
    payloads with any number of threads; :class:`LowRank` is the exception. Wire formats are
    little-endian, and an empty vector has an empty payload.

    For each vector, the random compressors draw from ``rng`` as follows:

    * :class:`QSGD`, :class:`Natural` and stochastic :class:`Moniqua` draw one ``random()`` per
      element, in the compute dtype. It has 24 bits (53 for float64), so QSGD is unbiased up to
      :math:`2^{-24}` of a level.
    * :class:`RandomK` draws one 64-bit integer, the seed that is sent.
    * :class:`LowRank` and :class:`WarmStart` draw r ``standard_normal()`` values per column.
    * ``a | b`` draws for a, and then for b on the values kept.

    Attributes:
        fixed_size: Whether the payload size depends only on the number of elements.
        uses_rng: Whether ``compress`` draws random numbers.
        needs_reference: Whether ``decompress`` needs a nearby reference vector.
        per_tensor: Whether each array of a container is compressed separately.
        unbiased: Whether :math:`E\,C(x) = x` for every x.
        word: Name for :func:`get`; "" for the class name in lower case, ``None`` for no name.
    """

    _encodes_with_draw = True  # marks compressors for _user_code, which lies below them

    word: ClassVar[str | None] = ""
    needs_reference: ClassVar[bool] = False
    per_tensor: ClassVar[bool] = False
    _kernel_info: ClassVar[KernelInfo | None] = None  # set by the classes that have GPU kernels

    @property
    def fixed_size(self) -> bool:
        """Whether the payload size depends only on the number of elements."""
        return True

    @property
    def uses_rng(self) -> bool:
        """Whether ``compress`` draws random numbers, so that it needs ``rng``."""
        return False

    @property
    def _may_draw(self) -> bool:
        """Whether operations pass a generator: a user's class need not declare ``uses_rng``."""
        if self.uses_rng or not is_builtin(type(self)):
            return True
        return any(getattr(part, "_may_draw", False) for part in vars(self).values())

    @property
    def device_dtypes(self) -> tuple[str, ...]:
        """Dtypes that are compressed on the GPU; others are copied to the host first."""
        return ()

    @property
    def unbiased(self) -> bool:
        """Whether E C(x) = x for every x."""
        return False

    @property
    def name(self) -> str:
        """Specification string for :func:`get`, such as "topk:0.01"."""
        return format_spec(self)

    def contraction(self, count: int) -> float | None:
        """Return δ for vectors of ``count`` elements, or ``None`` if no δ > 0 holds for all x.

        An unbiased compressor of variance ω < 1 has δ = 1 - ω.
        """
        omega = self.variance(count)
        return None if omega is None or omega >= 1.0 else 1.0 - omega

    def variance(self, count: int) -> float | None:
        """Return ω for vectors of ``count`` elements, or ``None`` if C is biased."""
        return None

    @abc.abstractmethod
    def bound(self, x: Array) -> Array:
        """Return a bound on the error of each element of C(x), for any random draw.

        Args:
            x: Array of shape (..., d), float32 or float64.

        Returns:
            Array that broadcasts to the shape of x. Rounding adds a few units in the last place
            of the largest element.
        """

    def compress(self, x: Any, rng: Any = None, *, lead: int | None = None) -> Payload:
        """Compress ``x`` and return the payload.

        Vectors lie along the last axis and are compressed separately: each row of a matrix x gives
        the same bytes as it would on its own, which lets the stacked backend compress the rows of
        all ranks at once. To compress a multi-dimensional tensor as one vector, pass ``lead=0``.

        Args:
            x: NumPy array, PyTorch tensor or number: float16, bfloat16, float32 or float64. It is
                not modified, and the payload does not share its memory.
            rng: Random generator: a ``numpy.random.Generator``, or ``comm.rng(...)``, which in the
                stacked backend draws for all ranks at once. Ignored by deterministic compressors.
            lead: Number of leading axes that index vectors; default: all axes but the last.

        Returns:
            The payload: one row of bytes for each vector. For a meta tensor it has only a size.

        Raises:
            ArgumentTypeError: ``x`` is not an array of real floating-point numbers.
            ArgumentError: The compressor is random and ``rng`` is missing; or x contains infinity
                or NaN and the compressor does not support them (see its documentation).
        """
        return self.compress_buffer(*open_rows(x, lead, resident=bool(resident_with(self))), rng)

    def compress_buffer(
        self, buffer: Array | Phantom, leaf: Leaf, shape: tuple[int, ...], rng: Any
    ) -> Payload:
        """Compress a flat buffer; :meth:`compress` calls this after flattening the input.

        Args:
            buffer: Shape (rows, elements); bfloat16 is stored as ``uint16``.
            leaf: Description of one row.
            shape: The leading axes, whose product is the number of rows.
            rng: Random generator.
        """
        rows, count = buffer.shape
        if isinstance(buffer, Phantom):
            data = Phantom((rows, self.wire_bytes(count, leaf.dtype)), 1)
            return Payload(self, data, leaf, shape)
        if (
            is_on_device(buffer)
            and rows == 1
            and leaf.dtype in resident_with(self)
            and (not self.uses_rng or type(getattr(rng, "bit_generator", None)) is np.random.PCG64)
        ):
            codes: Any = device_arrays().encode(self, buffer, rng)
            return Payload(self, codes[None], leaf, shape)
        if not count:
            return Payload(self, np.empty((rows, 0), np.uint8), leaf, shape)
        draw = RandomSource(rng, rows, type(self).__name__)
        if is_device_array(buffer) and (codes := self._encode_on_device(buffer, draw)) is not None:
            return Payload(self, codes, leaf, shape)
        wide = np.ascontiguousarray(widen(of_host(buffer), leaf.dtype))
        with np.errstate(all="ignore"):
            encoded = self._encode(wide, leaf.dtype, draw)
        if isinstance(encoded, list):
            return Payload(self, *_pad_rows(encoded, leaf, shape))
        return Payload(self, encoded, leaf, shape)

    def _encode_on_device(self, rows: Any, draw: RandomSource) -> Any:
        """Return the bytes of all ranks' rows from the kernels; ``None`` if there are none."""
        codec = rows.owner.row_codec
        if not codec.can_compress(self, rows):
            return None
        generators = draw.generators() if self.uses_rng else []
        if any(type(rng.bit_generator) is not np.random.PCG64 for rng in generators):
            return None
        return codec.encode(self, rows, generators)

    def _compress_with_values(self, rows: Array, leaf: Leaf, rng: Any) -> Payload:
        """Do :meth:`compress_buffer` for all ranks, whose receivers share one decompression."""
        lead = rows.shape[:1]
        is_plain = rows.size and leaf.dtype in ("float32", "float64") and is_builtin(type(self))
        values = self._project(rows) if is_plain and not is_device_array(rows) else None
        if values is not None:
            size = self._size(rows.shape[1], leaf.dtype)
            payload = Payload(self, Phantom((len(rows), size), 1), leaf, lead)
            payload._values = values
            return payload
        payload = self.compress_buffer(rows, leaf, lead, rng)
        if not self.needs_reference:
            payload._values = np.asarray(self.decompress_buffer(payload, None), like=rows)
        return payload

    def _project(self, rows: Array) -> Array | None:
        """Return C(rows) in a new array, if that needs no bytes and has the same payload."""
        return None

    def decompress(self, payload: Payload, reference: Any = None) -> Any:
        """Return the decompressed array, with the library, shape and dtype of x.

        Values that rounding pushes beyond the range of a half-precision dtype are clipped to it.

        Args:
            payload: Result of :meth:`compress` or :meth:`Payload.from_bytes`.
            reference: A vector close to x, for compressors that need one (``needs_reference``);
                others reject it.

        Raises:
            ContractError: The payload was made by another compressor.
        """
        if hasattr(payload, "decompress_by"):  # the payloads of all ranks in a vectorized algorithm
            return payload.decompress_by(self, reference)
        near = None if reference is None else self._open_reference(payload, reference)
        return close_array(payload._decompress(self, near), payload.leaf, payload.lead)

    def decompress_buffer(
        self, payload: Payload, reference: Array | None = None
    ) -> Array | Phantom:
        """Return the decompressed buffer (rows, elements), which :meth:`decompress` converts.

        Args:
            payload: The payload.
            reference: The reference vector as a buffer, in the compute dtype.
        """
        self._check_sender(payload)
        dtype, data = payload.dtype, payload.stored
        if isinstance(data, Phantom):
            return Phantom((data.shape[0], payload.count), ITEMSIZE[dtype])
        if (reference is not None) != self.needs_reference:
            raise ContractError(
                f"{self.name} encodes x relative to a nearby reference vector: "
                "decompress(payload, reference) needs that vector, such as the receiver's own"
                if self.needs_reference
                else f"{self.name} needs no reference: call decompress(payload)"
            )
        if is_on_device(data):
            out = data.empty((1, payload.count), dtype)
            return cast("Array", device_arrays().decode(self, data, out))
        if is_device_array(data):
            return cast("Array", data.owner.row_codec.decode(self, data, payload.count, dtype))
        with np.errstate(all="ignore"):
            values = self._decode_rows(payload, data, reference)
            return narrow(saturate(values, dtype), dtype)

    def _check_sender(self, payload: Payload) -> None:
        if payload.compressor is not self and payload.compressor != self:
            raise ContractError(
                f"decompress: the payload was made by {payload.compressor.name}, and {self.name} "
                "cannot read it; sender and receiver must use the same compressor"
            )

    def _decode_rows(self, payload: Payload, data: Array, reference: Array | None) -> Array:
        count, dtype = payload.count, payload.dtype
        if count and (self.fixed_size or len(data) == 1):
            return self._decode(data[:, : payload.sizes.max(initial=0)], count, dtype, reference)
        values = np.empty((len(data), count), working(dtype))
        for index, size in enumerate(payload.sizes if count else ()):
            one = data[index : index + 1, :size]
            values[index] = self._decode(one, count, dtype, None)[0]
        return values

    def wire_bytes(self, count: int, dtype: str = "float32") -> int:
        """Return the exact payload size of ``count`` elements [byte], without compressing.

        Raises:
            UnsupportedOperation: The size depends on the data (``fixed_size`` is false).
        """
        check_dtype(dtype)
        if not self.fixed_size:
            raise UnsupportedOperation(
                f"{self.name}: its payload size depends on the data, which a meta tensor does not "
                "have; use a compressor of fixed size, such as topk"
            )
        return self._size(count, dtype) if count else 0

    def payload_bytes(self, leaf: Leaf) -> int:
        """Return the exact payload size of an array from its description [byte]."""
        return self.wire_bytes(math.prod(leaf.shape), leaf.dtype)

    def for_tensor(self, shape: tuple[int, ...]) -> Compressor:
        """Return the compressor that :class:`PerTensor` uses for a tensor of this shape."""
        return self

    def check(self, payload: Payload) -> None:
        """Check that the bytes are a valid payload of this compressor for its shape and dtype.

        Raises:
            ContractError: The bytes are truncated, too long, or invalid.
        """
        data = payload.data
        if isinstance(data, Phantom):
            return
        if self.fixed_size or not payload.count:
            want = self.wire_bytes(payload.count, payload.dtype) if payload.count else 0
            if data.shape[1] != want:
                raise ContractError(
                    f"{self.name}: received {data.shape[1]} bytes, but {payload.count} elements "
                    f"of {payload.dtype} require {want}; the message is truncated or from another "
                    "compressor"
                )
        if not payload.count:
            return
        for index, size in enumerate(payload.sizes):
            wrong = self._wrong(data[index, :size], payload.count, payload.dtype)
            if wrong:
                raise ContractError(
                    f"{self.name}: {wrong}; the {size} bytes are truncated or from another "
                    "compressor"
                )

    def __str__(self) -> str:
        return self.name

    def __or__(self, second: Compressor) -> Compressor:
        raise not_a_sparsifier(self)  # Sparsifier and Compose override this

    @abc.abstractmethod
    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array | list[Array]:
        """Return the bytes of each row.

        Args:
            rows: Shape (n, count) with count > 0, contiguous, float32 or float64.
            dtype: Original dtype of the array, in which uncompressed values are sent.
            draw: Source of random numbers, as in ``draw.random(rows.shape)``.

        Returns:
            ``uint8`` of shape (n, size); if sizes depend on the data, a list of n flat arrays.
        """

    @abc.abstractmethod
    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        """Return the decoded values, shape (n, count), in the compute dtype.

        If sizes depend on the data, n is 1.
        """

    def _size(self, count: int, dtype: str) -> int:
        """Return the payload size of ``count`` > 0 elements [byte], if ``fixed_size`` is true."""
        raise NotImplementedError(
            f"{type(self).__name__} has fixed_size = True and no size: define "
            "_size(count, dtype), or set fixed_size = False"
        )

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        """Return an error message if the bytes of a row are invalid, or an empty string."""
        return ""

    def _open_reference(self, payload: Payload, reference: Any) -> Array:
        """Return a reference as a buffer, after checking its shape and dtype."""
        buffer, leaf, shape = open_rows(reference, len(payload.lead))
        if (leaf.dtype, leaf.shape, shape) != (payload.dtype, payload.leaf.shape, payload.lead):
            raise ContractError(
                f"decompress: reference is {leaf.dtype}{[*shape, *leaf.shape]}, "
                f"but the payload is of {payload.dtype}{[*payload.lead, *payload.leaf.shape]}"
            )
        if isinstance(buffer, Phantom):
            return np.empty(buffer.shape)
        return widen(buffer, leaf.dtype)


def _pad_rows(rows: list[Array], leaf: Any, shape: tuple[int, ...]) -> tuple[Any, ...]:
    """Zero-pad ragged rows to one array; return it with the other arguments of ``Payload``."""
    sizes = np.array([len(row) for row in rows], np.int64)
    data = np.zeros((len(rows), int(sizes.max(initial=0))), np.uint8)
    for index, row in enumerate(rows):
        data[index, : len(row)] = row
    return data, leaf, shape, sizes


def find_kernel_info(name: str) -> KernelInfo | None:
    """Return that of the class in a specification string; ``None`` if it has no GPU kernels."""
    kind = REGISTERED.get(name.partition(":")[0], object)
    info: KernelInfo | None = vars(kind).get("_kernel_info")  # kernels do not serve subclasses
    return info


def format_spec(compressor: object) -> str:
    """Return the specification string from which :func:`get` creates the same compressor."""
    kind = type(compressor)
    name = next((key for key, known in REGISTERED.items() if known is kind), kind.__name__)
    fields = dataclasses.fields(kind)  # type: ignore[arg-type]
    values = {field.name: getattr(compressor, field.name) for field in fields}
    inner = values.pop("inner", None)
    parts: list[str] = []
    for position, (field, value) in enumerate(
        (field, values[field.name]) for field in fields if field.name in values
    ):
        if value == field.default:
            continue
        positional = position == len(parts) and (inner is None)
        parts.append(_format_value(value) if positional else f"{field.name}={_format_value(value)}")
    text = ",".join(parts)
    if inner is not None:
        return f"{name}{f':[{text}]' if text else ''}:{inner.name}"
    return f"{name}:{text}" if text else name


def _format_value(value: Any) -> str:
    if isinstance(value, tuple):
        return "x".join(str(extent) for extent in value)
    return str(value).lower() if value is None or isinstance(value, bool) else str(value)


def not_a_sparsifier(first: object) -> ArgumentTypeError:
    """Return the error for ``first | second`` if ``first`` does not select elements."""
    return ArgumentTypeError(
        f"Compose: {first!r} is not a sparsifier; start with TopK, RandomK or Threshold"
    )
