"""Random draws of compressors, in the same order for a single rank and for stacked ranks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

from dectool._utils._types import Array
from dectool.compression._formats import TILE, tiles
from dectool.errors import ArgumentError, ContractError

_TOGETHER = 1 << 22
"""Values per stacked draw; large, because each call loops over the generators in Python."""


class RandomSource:
    """The random numbers of a compressor: the argument ``draw`` of its ``_encode``.

    The rows that ``_encode`` gets may belong to different ranks. Each row draws from its own rank's
    generator, so results follow ``seed=`` and are bitwise identical on all backends. The methods
    are those of ``numpy.random.Generator``, but the first axis of ``size`` must be the number of
    rows. For other methods, such as ``choice`` and ``permutation``, use :meth:`generators`.

    Args:
        rng: A NumPy generator, which fills the rows in sequence; ``comm.rng(...)``; or ``None``.
        rows: Number of vectors.
        who: Name of the compressor, for error messages.

    Example:
        >>> draw = RandomSource(np.random.default_rng(0), 2, "Mine")
        >>> draw.random((2, 3)).shape
        (2, 3)
        >>> np.stack([rng.permutation(5) for rng in draw.generators()]).shape
        (2, 5)
    """

    def __init__(self, rng: Any, rows: int, who: str) -> None:
        self._rng = rng
        self._rows = rows
        self._who = who
        self._alone = isinstance(rng, np.random.Generator)

    def random(self, size: Any = None, dtype: Any = np.float64) -> Array:
        """Return uniform numbers in [0, 1)."""
        return self._fill("random", size, dtype=dtype)

    def standard_normal(self, size: Any = None, dtype: Any = np.float64) -> Array:
        """Return standard normal numbers."""
        return self._fill("standard_normal", size, dtype=dtype)

    def integers(self, low: Any, high: Any = None, size: Any = None, **options: Any) -> Array:
        """Return integers in [low, high), or [0, low); options are ``dtype`` and ``endpoint``."""
        return self._fill("integers", size, low, high, **options)

    def binomial(self, n: Any, p: Any, size: Any = None) -> Array:
        """Return the numbers of successes in ``n`` trials of probability ``p``."""
        return self._fill("binomial", size, n, p)

    def normal(
        self, loc: Any = 0.0, scale: Any = 1.0, size: Any = None, *, count: int | None = None
    ) -> Array:
        """Return normal numbers; ``normal(count)`` is ``standard_normal((rows, count))``."""
        if size is None and isinstance(loc, int | np.integer) and np.array_equal(scale, 1):
            count = int(loc)
        if count is None:
            return self._fill("normal", size, loc, scale)
        if self._alone:
            return self._rng.standard_normal((self._rows, count))  # type: ignore[no-any-return]
        return self._draw("standard_normal", count)

    def uniform(
        self,
        low: Any = 0.0,
        high: Any = 1.0,
        size: Any = None,
        *,
        columns: int | None = None,
        dtype: Any = None,
    ) -> Any:
        """Return uniform numbers in [low, high).

        ``uniform(columns, dtype)`` instead yields ``random((rows, columns), dtype)`` in tiles that
        fit the cache: each is a slice of rows, a slice of columns, and their numbers.
        """
        if isinstance(high, np.dtype):
            dtype = high
        if dtype is None:
            return self._fill("uniform", size, low, high)
        return self._draw_tiles(low if columns is None else columns, dtype)

    def generators(self) -> list[np.random.Generator]:
        """Return the NumPy generator of each row."""
        if self._alone:
            return [self._rng] * self._rows
        self._draw("random", 0)  # checks that there is a generator for each row
        return [self._rng.of(row) for row in range(self._rows)]

    def _fill(self, method: str, size: Any, *parameters: Any, **options: Any) -> Array:
        """Call a method of each row's generator, with that row of the parameters."""
        shapes = map(np.shape, parameters) if size is None else [size]
        shape = np.broadcast_shapes(*shapes)
        if shape[:1] != (self._rows,):
            raise ArgumentError(
                f"{self._who}: draw.{method} got size={size!r}, but the first axis must be the "
                f"number of rows, {self._rows}; pass size=rows.shape or (len(rows), k), or loop "
                "over zip(rows, draw.generators())"
            )
        if self._alone:
            return np.asarray(getattr(self._rng, method)(*parameters, size=shape, **options))
        if not any(map(np.ndim, parameters)):
            return self._draw(method, *parameters, size=(1, *shape[1:]), **options).reshape(shape)
        columns = [
            np.broadcast_to(one, shape)[:, None] if np.ndim(one) else [one] * self._rows
            for one in parameters
        ]
        drawn = [
            getattr(rng, method)(*own, size=(1, *shape[1:]), **options)
            for rng, *own in zip(self.generators(), *columns, strict=True)
        ]
        return np.concatenate(drawn)

    def _draw_tiles(
        self, columns: int, dtype: np.dtype[Any]
    ) -> Iterator[tuple[slice, slice, Array]]:
        """Yield tiles that cover (rows, columns), and uniform numbers in [0, 1) for each.

        One number of ``dtype`` per element, in the order of the elements. Tiles begin at multiples
        of 64 columns.
        """
        if self._alone:
            for row, column in tiles(self._rows, columns):
                shape = (row.stop - row.start, column.stop - column.start)
                yield row, column, self._rng.random(shape, dtype=dtype.type)
            return
        # Bit packing needs tiles that start on a byte boundary, hence the multiple of 64.
        width = max(64, max(TILE, _TOGETHER) // max(1, self._rows) // 64 * 64)
        for start in range(0, columns, width):
            stop = min(start + width, columns)
            drawn = self._draw("random", stop - start, dtype=dtype.type)
            yield slice(0, self._rows), slice(start, stop), drawn

    def seeds(self) -> Array:
        """Return a 64-bit seed for each row, from which a receiver can repeat the draws."""
        if self._alone:
            return self._rng.integers(0, 2**64, size=self._rows, dtype=np.uint64)  # type: ignore[no-any-return]
        return self._draw("integers", 0, 2**64, dtype=np.uint64)

    def _draw(self, method: str, *args: Any, **options: Any) -> Array:
        if self._rng is None:
            raise ArgumentError(
                f"{self._who} is randomized: pass rng, such as numpy.random.default_rng(0), or "
                "comm.rng('compression') in an algorithm; in a class of your own, set "
                "uses_rng = True"
            )
        drawn = np.asarray(getattr(self._rng, method)(*args, **options))
        if drawn.shape[:1] != (self._rows,):
            raise ContractError(
                f"{self._who}: rng drew an array of shape {drawn.shape} for {self._rows} rows; "
                "pass a numpy.random.Generator, or comm.rng(...) with one row of x for each rank"
            )
        return drawn
