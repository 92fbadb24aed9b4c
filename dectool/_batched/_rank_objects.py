"""An object for each rank, such as its generator, whose methods one call can serve for all ranks.

Code that does not know :class:`Served` sees a sequence of the objects, and handles them in turn.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol, final

from dectool._utils._types import Ints


class Source(Protocol):
    """Has the objects of all rows."""

    def __getitem__(self, row: int) -> Any: ...

    def call(self, rows: Ints, name: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Return the results of a method as one value; ``None`` if each object must be called."""


@final
class Served:
    """Rank i has ``source[rows[i]]``."""

    def __init__(self, source: Source, rows: Ints) -> None:
        self.source = source
        self.rows = rows

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, rank: int) -> Any:
        return self.source[self.rows.item(rank)]

    def __iter__(self) -> Iterator[Any]:
        return map(self.source.__getitem__, self.rows.tolist())


def take_rows(rows: Any, indices: Any) -> Any:
    """Return some of the rows of a batched value."""
    if type(rows) is Served:
        return Served(rows.source, rows.rows[indices])
    return (
        [*map(rows.__getitem__, indices.tolist())] if type(rows) is list else rows.take(indices, 0)
    )
