"""Tells from the first steps of a run whether it converges, without knowing the optimum.

The signal is the *bend*: the norm of the second difference of the recorded iterates. Slow progress
is almost straight, so an unstable mode dominates the bend long before it shows in the objective.
"""

from __future__ import annotations

import math
from typing import Any, Literal, final

import numpy as np

Verdict = Literal["settles", "hovers", "diverges"]
"""The iterates come to rest, keep moving within bounds, or move ever farther."""

_BLOWUP = 1e8
"""Ratio of a move to the first ones that no transient reaches."""
_REST = 1e-9
"""Ratio of a steady move to the iterates below which they are at rest."""
_PATIENCE = 8
"""Factor by which a run is extended while its trend is in doubt."""
_FIRST_MOVES = 3
"""Moves that give a run its scale; the very first may be tiny, as with momentum."""
_ROUNDING = 100
"""Multiple of the iterates' rounding error up to which a move is that error, amplified."""
_ABOVE_ROUNDING = 1e4
"""The multiple from which a growing move is no accumulated rounding error."""
_STEADY = 2
"""Factor by which a tiny move may vary without being an instability that has just begun."""
_STRAIGHT = 0.2
"""Ratio of the bend to the move below which the iterates follow a line, and do not oscillate."""
_SPEEDS_UP = 1.2
"""Growth of the bend between quarters that noise rarely has; it extends the run."""
_GROWS = 1.15
"""Growth in each of two quarters of the longest run that counts as divergence."""
_SLOWS = 0.9
"""Factor between quarters below which a move or a bend is still shrinking."""
_FADES = (0.5, 0.75)
"""Ratios of the last quarter's bend to those of the two before, below which it clearly fades."""
_ROUNDS_TO_FADE = 3
"""Least lengths for which it must fade; an oscillation can return, as under sparsification."""
_WILD = (30, 3)
"""Ratio of a late move to the first ones that is no transient; less if the objective is worse."""


@final
class Trend:
    """Watches a run, as its metric and its stop rule.

    Args:
        records: Number of records after which the run may end, at least 8.
        should_rest: Whether iterates that keep moving are a reason to watch longer.
    """

    def __init__(self, records: int, *, should_rest: bool) -> None:
        self.most_records = _PATIENCE * records
        self.verdict: Verdict = "diverges"  # if the run overflows, and so ends by itself
        self._records = records
        self._should_rest = should_rest
        self._points: list[Any] = []
        self._moves: list[float] = []
        self._bends: list[float] = []
        self._objectives: list[float] = []

    @property
    def bend(self) -> float:
        """Mean bend in the last quarter of the run."""
        return _average_quarters(self._bends)[-1]

    def measure_bend(self, X: Any) -> float:
        """Return the norm of the second difference that ends at the iterates X."""
        before, last = self._points or (X, X)
        self._points = [np.array(last), np.array(X)]
        return float(np.linalg.norm(X - 2 * last + before))

    def is_decided(self, record: dict[str, float]) -> bool:
        """Take a record, and return whether ``verdict`` is final."""
        self._objectives.append(record["objective"])
        if record["step"] == 0:
            return False
        self._moves.append(record["change"])
        self._bends.append(record["bend"])
        if record["change"] > _BLOWUP * self._first_move():
            return True
        rounds, rest = divmod(len(self._moves), self._records)
        verdict = None if rest else self._judge(rounds)
        self.verdict = verdict or self.verdict
        return verdict is not None

    def _first_move(self) -> float:
        return max([move for move in self._moves if move > 0.0][:_FIRST_MOVES], default=math.inf)

    def _judge(self, rounds: int) -> Verdict | None:
        """Return the verdict after ``rounds`` times the least length; ``None`` if in doubt."""
        _, early, middle, late = _average_quarters(self._bends)
        _, early_move, _, move = _average_quarters(self._moves)
        _, early_value, _, value = _average_quarters(self._objectives)
        X = self._points[-1]
        size = float(np.linalg.norm(X))
        rounding = float(np.finfo(X.dtype).eps) * size
        # A method may amplify rounding errors, but an instability makes them grow.
        if move <= _ROUNDING * rounding or move <= min(_REST * size, _STEADY * early_move):
            return "settles"

        first = self._first_move()
        is_straight = late < _STRAIGHT * move
        is_worse = value > self._objectives[0]
        speeds_up = late > _SPEEDS_UP * early or late > _SPEEDS_UP * middle
        drifts_off = is_worse and value > early_value and move > _SLOWS * early_move
        is_wild = move > _WILD[is_worse] * first
        if not (speeds_up or is_wild):
            if is_straight and late <= middle + rounding and not drifts_off:
                return "settles"
            if late < _FADES[0] * early and late < _FADES[1] * middle and not drifts_off:
                return "settles" if rounds >= _ROUNDS_TO_FADE else None
            if not self._should_rest and not is_straight and not is_worse and move < first:
                return "hovers"
        if rounds < _PATIENCE:
            return None

        if is_straight and value < early_value:
            return "settles"
        if late < _SLOWS * middle < _SLOWS**2 * early and not drifts_off:
            return "settles"
        grows = late > _GROWS * middle > _GROWS**2 * early and move > _ABOVE_ROUNDING * rounding
        return "diverges" if grows or is_wild or (drifts_off and is_straight) else "hovers"


def _average_quarters(values: list[float]) -> list[float]:
    return [float(part.mean()) for part in np.array_split(np.array(values), 4)]
