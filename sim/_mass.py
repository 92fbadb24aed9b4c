"""Conservation check for push-sum windows: mass held by ranks, in flight, and lost to faults."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, final

import numpy as np

from dectool._kernels._casts import widen
from dectool.communicator.arrays._packing import Buffer, Layout, Phantom
from dectool.communicator.windows._cells import Cell, Remote
from dectool.errors import WindowError

_ROUNDING = {"float16": 2.0**-10, "bfloat16": 2.0**-7}


@final
class Mass:
    """Expected sum of all values and weights of a push-sum window, compared with the actual sum.

    Values that programs write into the window count as new mass. Sums are float64, for each
    coordinate. The tolerance is the number of rounding operations so far times the largest value
    seen times the unit roundoff, so it needs no tuning.

    Args:
        layout: Layout of the window's value.
    """

    def __init__(self, layout: Layout) -> None:
        self._dtypes = layout.dtypes
        self._expected: list[Any] = [0.0] * len(layout.dtypes)
        self._largest = 0.0
        self._roundings = 0
        self._members = 0
        self._flying: dict[int, tuple[Remote, Sequence[Buffer]]] = {}
        self.lost_weight = 0.0

    @property
    def flying(self) -> int:
        """Number of messages in flight."""
        return len(self._flying)

    def join(self, buffers: Sequence[Buffer]) -> None:
        """Add a rank's initial value, with weight 1."""
        self._members += 1
        self._add(buffers, 1.0)

    def inject(self, old: Sequence[Buffer], new: Sequence[Buffer]) -> None:
        """Account for a program's replacement of a rank's value."""
        self._add(old, -1.0)
        self._add(new, 1.0)

    def _add(self, buffers: Sequence[Buffer], sign: float) -> None:
        for k, array in self._wide(buffers):
            self._expected[k] = self._expected[k] + sign * array
            self._largest = max(self._largest, float(np.abs(array).max(initial=0.0)))
        self._roundings += 1

    def leave(self, number: int, remote: Remote, buffers: Sequence[Buffer]) -> None:
        """Record a message as in flight."""
        self._flying[number] = (remote, buffers)
        self._roundings += 2

    def land(self, number: int) -> None:
        """Record that a message has arrived in a slot."""
        del self._flying[number]
        self._roundings += 1

    def lose(self, number: int) -> None:
        """Subtract a lost message from the expected sum."""
        remote, buffers = self._flying.pop(number)
        self._add(buffers, -remote.factor)
        self.lost_weight += remote.weight

    def bury(self, cells: Iterable[Cell]) -> None:
        """Subtract the cells of a crashed rank from the expected sum."""
        for cell in cells:
            self._add(cell.buffers, -1.0)
            self.lost_weight += cell.weight

    def move(self, terms: int) -> None:
        """Add the rounding operations of a ``collect`` over ``terms`` values."""
        self._roundings += terms

    def check(self, name: str, cells: Iterable[Cell]) -> None:
        """Compare the expected with the actual sum.

        Raises:
            WindowError: They differ by more than rounding can explain.
        """
        totals: list[Any] = [0.0] * len(self._dtypes)
        weight = self.lost_weight
        parts: list[tuple[float, float, Sequence[Buffer]]]
        parts = [(1.0, cell.weight, cell.buffers) for cell in cells]
        parts += [(r.factor, r.weight, buffers) for r, buffers in self._flying.values()]
        for factor, carried, buffers in parts:
            weight += carried
            for k, array in self._wide(buffers):
                totals[k] = totals[k] + factor * array
        bound = (self._roundings + len(parts)) * 2.0**-51
        if abs(weight - self._members) > bound * self._members:
            raise WindowError(
                f"window {name!r}: the weights of {self._members} ranks sum to {weight!r}; mass "
                "was created or lost"
            )
        for k, dtype in enumerate(self._dtypes):
            self._compare(name, totals[k], self._expected[k], bound * _rounding(dtype) / 2.0**-52)

    def _compare(self, name: str, total: Any, expected: Any, bound: float) -> None:
        off = float(np.abs(total - expected).max(initial=0.0))
        if off > bound * max(1.0, self._largest) and np.isfinite(self._largest):
            raise WindowError(
                f"window {name!r}: the sum over all ranks and messages in flight differs by "
                f"{off:.3g} from the injected total; mass was created or lost"
            )

    def _wide(self, buffers: Sequence[Buffer]) -> Iterable[tuple[int, Any]]:
        for k, (buffer, dtype) in enumerate(zip(buffers, self._dtypes, strict=True)):
            if not isinstance(buffer, Phantom):
                wide = widen(buffer, dtype)
                yield k, np.asarray(wide, complex if dtype.startswith("complex") else float)


def _rounding(dtype: str) -> float:
    half = _ROUNDING.get(dtype)
    return half if half is not None else float(np.finfo(dtype).eps)
