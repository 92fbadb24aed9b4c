"""The iterates of a large run, measured in the arrays that the ranks have reported."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Any, final

import numpy as np

from dectool._utils._types import Array

LARGE = 1 << 22
"""Numbers in the iterates of all ranks beyond which a run avoids every copy of them."""
_PART = 1 << 15
"""Entries of a row that are converted to float64 at a time; they stay in the processor's cache."""


@final
class Rows:
    """An array of shape (n, dim) whose rows lie anywhere; several may be one array."""

    def __init__(self, rows: Iterable[Array]) -> None:
        self._rows = list(rows)

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[Array]:
        return iter(self._rows)

    def __getitem__(self, ranks: Any) -> Rows:
        """Return the rows that a mask or a list of ranks selects."""
        return Rows(self._rows[rank] for rank in np.arange(len(self))[ranks])

    def copy(self) -> Array:
        """Return the rows as one new array."""
        return np.stack(self._rows)

    def measure_norm(self) -> float:
        """Return the Frobenius norm, with the precision of the rows' dtype."""
        distinct = {id(row): row for row in self}
        norms = {key: math.sqrt(np.vdot(row, row)) for key, row in distinct.items()}
        for key, row in distinct.items():
            if not norms[key] < math.inf:  # the squares may have overflowed
                norms[key] = float(np.linalg.norm(row.astype(np.float64)))
        return math.hypot(*(norms[id(row)] for row in self))

    def find_finite(self) -> Array:
        """Return whether each row is finite, (n,)."""
        return np.array([np.isfinite(row).all() for row in self])

    def measure_spread(self, previous: Rows | None) -> tuple[Array, dict[str, Array]]:
        """Return :func:`dectool.metrics._measure_spread` of one record, without an optimum."""
        mean = np.zeros(len(self._rows[0]))
        apart = _Distances(self, [mean] * len(self))
        moved = _Distances(self, previous or ())
        for start in range(0, len(mean), _PART):
            part = slice(start, start + _PART)
            for row in self:
                mean[part] += row[part]
            mean[part] /= len(self)
            apart.add(part)
            moved.add(part)
        worst = apart.squares.argmax()
        if not np.isfinite(apart.squares).all() and not (is_finite := self.find_finite()).all():
            worst = is_finite.argmin()
        values = {
            "alive": len(self),
            "change": math.nan if previous is None else math.sqrt(moved.squares.sum()),
            "consensus_error": math.sqrt(apart.squares.sum()),
            "distance": math.nan,
            "worst_distance": math.nan,
            "worst_rank": worst,
        }
        return mean[None], {name: np.array([value]) for name, value in values.items()}


@final
class _Distances:
    """The distances of some rows from their origins; each distinct pair is measured once."""

    def __init__(self, rows: Iterable[Array], origins: Iterable[Array]) -> None:
        pairs = [*zip(rows, origins, strict=False)]
        self._keys = [(id(row), id(origin)) for row, origin in pairs]
        self._pairs = dict(zip(self._keys, pairs, strict=True))
        self._sums = dict.fromkeys(self._pairs, 0.0)
        self._scratch = np.empty(_PART)

    @property
    def squares(self) -> Array:
        """Their squares over the entries that have been added, (n,)."""
        return np.array([self._sums[key] for key in self._keys])

    def add(self, part: slice) -> None:
        """Add some entries of all rows."""
        for key, (row, origin) in self._pairs.items():
            if row is not origin:
                entries = row[part]
                away = self._scratch[: len(entries)]
                away[...] = entries
                away -= origin[part]
                self._sums[key] += float(np.vdot(away, away))
