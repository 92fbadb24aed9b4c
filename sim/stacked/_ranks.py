"""``comm.rank`` of the stacked backend: an array that cannot be mistaken for a single rank."""

from __future__ import annotations

from functools import partialmethod
from typing import Any, final

import numpy as np

from dectool._batched._rules import OPERATORS
from dectool.communicator import entry_for_each
from dectool.errors import UnsupportedOperation


@final
class RankArray(np.ndarray[Any, Any]):
    """Array of all ranks: arithmetic and indexing work, branching on it raises."""

    def __array_finalize__(self, other: Any) -> None:
        """Mark arrays computed from ranks, so that generators split them by rank."""
        entry_for_each(self)

    def __array_wrap__(
        self, array: np.ndarray[Any, Any], context: Any = None, return_scalar: bool = False
    ) -> Any:
        """Keep the type of integer and boolean results, so that branching on them raises too."""
        if return_scalar:
            return array[()]
        if array.dtype.kind in "iub":
            return array.view(RankArray)
        return entry_for_each(array.view(np.ndarray))

    def __bool__(self) -> bool:
        """Raise: there is no single branch for all ranks."""
        return bool(self._get_scalar("branches on comm.rank"))

    def __int__(self) -> int:
        """Raise unless there is one rank."""
        return int(self._get_scalar())

    def __float__(self) -> float:
        """Raise unless there is one rank."""
        return float(self._get_scalar())

    def __index__(self) -> int:
        """Raise unless there is one rank."""
        return int(self._get_scalar())

    def __hash__(self) -> int:  # type: ignore[override]
        """Raise unless there is one rank."""
        return hash(self._get_scalar())

    def _update(self, name: str, other: Any) -> Any:
        """Do an augmented assignment; as for an ``int``, other names keep a rank's number."""
        return NotImplemented if self.ndim == 1 else getattr(super(), name)(other)

    def _get_scalar(self, what: str = "uses comm.rank as a scalar") -> float:
        if self.size != 1:
            raise UnsupportedOperation(
                f"the program {what}, but backend 'stacked' runs all ranks at once and comm.rank "
                "is an array of all ranks. Select rows with data[comm.rank], create values with "
                "comm.per_rank(function), or run it with backend='sim'"
            )
        scalar: float = self.item()
        return scalar


for _name in OPERATORS:
    setattr(RankArray, f"__i{_name}__", partialmethod(RankArray._update, f"__i{_name}__"))


def all_ranks(size: int) -> RankArray:
    """Return the ranks from 0 to ``size - 1``."""
    return np.arange(size).view(RankArray)
