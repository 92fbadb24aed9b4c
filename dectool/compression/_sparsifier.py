"""Base classes of sparsifiers, and their composition with another compressor."""

from __future__ import annotations

import abc
from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np

from dectool._utils._checks import check_int, check_real, is_int
from dectool._utils._types import Array
from dectool.compression._compressor import Compressor, not_a_sparsifier
from dectool.compression._formats import ITEMSIZE, from_bytes, to_bytes, working
from dectool.compression._packing import place_size, read_places
from dectool.compression._random_source import RandomSource
from dectool.errors import ArgumentError, ArgumentTypeError

Rows = Array | list[Array]
"""One row per vector: an array, or a list of flat arrays of different sizes."""


@dataclass(frozen=True)
class Sparsifier(Compressor):
    """Base class of compressors that keep some elements and zero the others.

    The payload is a header that encodes the indices, followed by the kept values. :class:`Compose`
    sends the values through another compressor.

    ``places`` and ``wrong_places`` are aliases of :meth:`decode_indices` and :meth:`header_error`.
    A subclass may define either name.
    """

    def __init_subclass__(cls, **kwargs: object) -> None:
        super().__init_subclass__(**kwargs)
        for names in (("decode_indices", "places"), ("header_error", "wrong_places")):
            method = next(vars(b)[name] for b in cls.__mro__ for name in names if name in vars(b))
            for name in names:
                if getattr(cls, name, None) is not method:
                    setattr(cls, name, method)

    def __or__(self, second: Compressor) -> Compressor:
        return Compose(self, second)

    @abc.abstractmethod
    def choose(self, rows: Array, draw: RandomSource) -> tuple[Rows, Rows]:
        """Return the header (bytes) and the sorted indices of the kept elements, for each row.

        Two arrays, or two lists of flat arrays if the number kept depends on the data.
        """

    @abc.abstractmethod
    def kept(self, count: int) -> int:
        """Return the maximum number of elements kept out of ``count``."""

    def many(self, data: Array, count: int) -> int:
        """Return the number of values in a row's payload; above ``count`` if it is truncated."""
        return self.kept(count)

    @abc.abstractmethod
    def head_size(self, count: int, many: int) -> int:
        """Return the size of the header if ``many`` of ``count`` elements are kept [byte]."""

    @abc.abstractmethod
    def decode_indices(self, head: Array, count: int, many: int) -> Array:
        """Decode headers of shape (n, bytes) to indices of shape (n, many)."""

    def factor(self, count: int) -> float:
        """Return the factor by which the receiver multiplies the values."""
        return 1.0

    def header_error(self, head: Array, count: int, many: int) -> str:
        """Return an error message if the header of a row is invalid, or an empty string."""
        return ""

    wrong_places = header_error  # for ``super().wrong_places``

    def spread(self, values: Array, head: Array, count: int) -> Array:
        """Scatter the values into dense rows of ``count`` elements, at the headers' indices."""
        out = np.zeros((len(values), count), values.dtype)
        factor = self.factor(count)
        scaled = values if factor == 1.0 else values * values.dtype.type(factor)
        places = self.decode_indices(head, count, values.shape[1])
        if len(places) > 1:
            places = places + count * np.arange(len(places))[:, None]
        out.reshape(-1)[places.reshape(-1)] = scaled.reshape(-1)
        return out

    def _size(self, count: int, dtype: str) -> int:
        many = self.kept(count)
        return self.head_size(count, many) + many * ITEMSIZE[dtype]

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array | list[Array]:
        heads, places = self.choose(rows, draw)
        if isinstance(heads, np.ndarray) and isinstance(places, np.ndarray):
            values = np.take_along_axis(rows, places, axis=1)
            return np.concatenate([heads, to_bytes(values, dtype)], axis=1)
        return [
            np.concatenate([head, to_bytes(row[where], dtype)])
            for row, head, where in zip(rows, heads, places, strict=True)
        ]

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        many = self.many(data[0], count) if len(data) else 0
        head = self.head_size(count, many)
        values = from_bytes(data[:, head:], dtype)
        return self.spread(values, data[:, :head], count)

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        many = self.many(row, count)
        head = self.head_size(count, many)
        if many > count or head + many * ITEMSIZE[dtype] != len(row):
            return f"{len(row)} bytes do not match {many} indices and values"
        return self.header_error(row[:head], count, many)


@dataclass(frozen=True)
class WithPlaces(Sparsifier):
    """A sparsifier whose header lists the indices in ascending order."""

    def head_size(self, count: int, many: int) -> int:
        """Return the size of the indices [byte]."""
        return many * place_size(count)

    def decode_indices(self, head: Array, count: int, many: int) -> Array:
        """Return the indices listed in the headers."""
        return read_places(head, count)

    def header_error(self, head: Array, count: int, many: int) -> str:
        """Return an error message if indices are out of range or unsorted, or an empty string."""
        if not many:
            return ""
        found = read_places(head[None], count)[0]
        if found[-1] >= count:
            return f"index {found[-1]} is out of range for {count} elements"
        return "" if (found[1:] > found[:-1]).all() else "the indices are not ascending"


@final
@dataclass(frozen=True)
class Compose(Compressor):
    r"""Applies ``second`` to the values that ``first`` keeps; written ``first | second``.

    If ``first`` has contraction δ₁ on d elements and ``second`` has δ₂ on the k kept ones, the
    composition has δ₁ δ₂. Variances ω₁ and ω₂ compose to (1 + ω₁)(1 + ω₂) - 1.

    Wire format: the header of ``first`` (the indices, or their seed), then the payload of
    ``second`` for a k-dimensional vector. NaN and infinity that ``first`` keeps are handled by
    ``second``.

    Args:
        first: :class:`TopK`, :class:`BlockTopK`, :class:`RandomK` or :class:`Threshold`.
        second: Any compressor that needs no reference; after Threshold, a deterministic one of
            fixed size.

    Example:
        >>> from dectool import compression
        >>> c = compression.TopK(0.01) | compression.Cast("float16")
        >>> c, c.wire_bytes(10_000)
        (Compose(first=TopK(k=0.01), second=Cast(dtype='float16')), 400)
    """

    word: ClassVar[str | None] = None

    first: Sparsifier
    second: Compressor

    def __or__(self, second: Compressor) -> Compressor:
        return Compose(self.first, self.second | second)

    def __post_init__(self) -> None:
        """Check that the two can be combined."""
        first: Any = self.first
        second: Any = self.second
        if not isinstance(first, Sparsifier):
            raise not_a_sparsifier(first)
        if not isinstance(second, Compressor) or second.needs_reference or second.per_tensor:
            raise ArgumentTypeError(
                f"Compose: {second!r} cannot compress the values that {self.first.name} keeps; "
                "pass a compressor such as QSGD(4)"
            )
        if not self.first.fixed_size and not (self.second.fixed_size and not self.second.uses_rng):
            raise ArgumentError(
                f"Compose: the number of elements that {self.first.name} keeps depends on the "
                "data, so it must be followed by a deterministic compressor of fixed size, not "
                f"{self.second.name}"
            )

    @property
    def fixed_size(self) -> bool:
        """Whether both have a fixed size."""
        return self.first.fixed_size and self.second.fixed_size

    @property
    def uses_rng(self) -> bool:
        """Whether either draws random numbers."""
        return self.first.uses_rng or self.second.uses_rng

    @property
    def unbiased(self) -> bool:
        """Whether both are unbiased."""
        return self.first.unbiased and self.second.unbiased

    @property
    def name(self) -> str:
        """Both names, joined by ``|``."""
        return f"{self.first.name}|{self.second.name}"

    def contraction(self, count: int) -> float | None:
        """Return δ₁ δ₂ if ``first`` does not scale values."""
        if self.first.factor(count) != 1.0:
            return super().contraction(count)
        one = self.first.contraction(count)
        two = self.second.contraction(self.first.kept(count))
        return None if one is None or two is None else one * two

    def variance(self, count: int) -> float | None:
        """Return (1 + ω₁)(1 + ω₂) - 1."""
        one = self.first.variance(count)
        two = self.second.variance(self.first.kept(count))
        return None if one is None or two is None else (1.0 + one) * (1.0 + two) - 1.0

    def bound(self, x: Array) -> Array:
        """Return the magnitude of dropped elements, and the bound of ``second`` for kept ones.

        Infinity if ``first`` is random, as the input of ``second`` is then unknown.
        """
        if self.first.uses_rng:
            return np.full((*x.shape[:-1], 1), np.inf)
        rows = x.reshape(-1, x.shape[-1])
        out = np.abs(rows).astype(np.float64)
        _, places = self.first.choose(rows, RandomSource(None, len(rows), "Compose"))
        for each, row, where in zip(out, rows, places, strict=True):
            if len(where):
                each[where] = self.second.bound(row[where])
        return out.reshape(x.shape)

    def _size(self, count: int, dtype: str) -> int:
        many = self.first.kept(count)
        return self.first.head_size(count, many) + self.second._size(many, dtype)

    def _encode(self, rows: Array, dtype: str, draw: RandomSource) -> Array | list[Array]:
        heads, places = self.first.choose(rows, draw)
        bodies: Array | list[Array]
        if isinstance(heads, np.ndarray) and isinstance(places, np.ndarray):
            values = np.take_along_axis(rows, places, axis=1)
            bodies = self.second._encode(values, dtype, draw)
            if isinstance(bodies, np.ndarray):
                return np.concatenate([heads, bodies], axis=1)
        else:
            bodies = [
                np.asarray(self.second._encode(row[None, where], dtype, draw))[0]
                if len(where)
                else np.empty(0, np.uint8)
                for row, where in zip(rows, places, strict=True)
            ]
        return [np.concatenate(pair) for pair in zip(heads, bodies, strict=True)]

    def _decode(self, data: Array, count: int, dtype: str, reference: Array | None) -> Array:
        many = self.first.many(data[0], count) if len(data) else 0
        head = self.first.head_size(count, many)
        if not many:
            return self.first.spread(np.zeros((len(data), 0), working(dtype)), data[:, :0], count)
        values = self.second._decode(data[:, head:], many, dtype, None)
        return self.first.spread(values, data[:, :head], count)

    def _wrong(self, row: Array, count: int, dtype: str) -> str:
        many = self.first.many(row, count)
        head = self.first.head_size(count, many)
        if many > count or len(row) < head:
            return f"{len(row)} bytes are too few for {many} indices"
        if self.second.fixed_size:
            want = self.second._size(many, dtype) if many else 0
            if len(row) != head + want:
                return f"{len(row)} bytes do not match {many} indices and values"
        fault = self.first.header_error(row[:head], count, many)
        return fault or (self.second._wrong(row[head:], many, dtype) if many else "")


def check_count_or_fraction(who: str, k: object) -> None:
    """Raise unless k is a positive integer or a fraction in (0, 1)."""
    if is_int(k):
        check_int(f"{who}: k", k, 1)
    else:
        hint = "for a count pass an integer, and to send everything use compression.Identity()"
        expected = "an integer count or a fraction"
        check_real(f"{who}: k", k, above=0, below=1, expected=expected, hint=hint)


def kept(k: int | float, count: int) -> int:
    """Convert k, a count or a fraction, to a number of elements between 1 and ``count``.

    Example:
        >>> kept(5, 3), kept(0.01, 1000), kept(0.01, 10)
        (3, 10, 1)
    """
    many = round(k * count) if 0 < k < 1 else int(k)
    return min(count, max(1, many))
