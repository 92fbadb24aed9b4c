"""Decides whether a run gains from groups, by counts, so that it always takes the same path.

The unit is the time that lockstep spends on one call of one rank. The constants come from
``python -m benchmarks.survey natural``.
"""

from __future__ import annotations

from typing import final

from dectool._batched._graph_breaks import NotVectorized, Tally

FEWEST_ROWS = 8
"""Rows below which one call for a group costs more than a call for each rank."""

_CALL = 14.0
"""A call of the step for a group, with the copy and the join of its state."""
_ANSWER = 4.0
"""A call of the communicator or the oracle by a group."""
_MEETING = 8.0
"""The further cost of such a call if it waits for other groups."""
_OPERATION = 2.5
"""An operation in a group's tally."""
_PLAIN_OPERATION = 0.2
"""The same on one rank's plain values."""
_ELEMENTS = 4000
"""Elements that are copied or multiplied in one unit."""
_MOST_LOST = 10
"""Steps in lockstep that a long run may lose before it gives up."""
_BATCHED_CALL = 2.0
"""A call of the step for all ranks."""
_PRODUCTS = 100_000
"""Products of a feature and a variable that gradients compute in one unit."""
_MOST_FEATURES = 1000
"""Features of a sample that count; data with more of them are usually sparse."""
_OBJECT = 2.0
"""The checks of one object that the code holds, other than a number, in one attempt."""
_NEGLIGIBLE = 1000.0
"""What the retries of any run may cost."""


@final
class Retries:
    """Limits what a run repeats for further plans to a tenth of the calls of lockstep.

    Args:
        rows: Number of rows.
        steps: Number of steps, at most.
        dim: Number of variables.
    """

    def __init__(self, rows: int, steps: int, dim: int) -> None:
        self._left = max(_NEGLIGIBLE, 0.1 * rows * steps)
        self._features = min(dim, _MOST_FEATURES)

    def allow(self, stop: NotVectorized, objects: int) -> bool:
        """Count an attempt that gets as far as ``stop`` again; return whether to make it."""
        gradients = stop.evaluations * self._features / _PRODUCTS
        self._left -= _BATCHED_CALL * stop.calls + gradients + _OBJECT * objects
        return self._left >= 0


@final
class Budget:
    """Compares the cost of groups with that of lockstep, apart from the work that both do.

    Args:
        rows: Number of rows.
        steps: Number of steps, at most.
    """

    def __init__(self, rows: int, steps: int) -> None:
        self._rows = rows
        self._left = steps + 1
        self._done = 0
        self._allowed = min(max(1.0, 0.02 * steps), _MOST_LOST)
        self._balance = 0.0
        self._spent = 0.0
        self._saved = 0.0
        self._usual = 4.0 * rows  # what lockstep has cost in the last step

    def begin_step(self, elements: int) -> bool:
        """Start a step, whose state has a number of elements; return whether to copy these."""
        self._copy = elements / _ELEMENTS
        self._spent = self._copy
        self._saved = 0.0
        return self._goes_on(self._allowed * (self._copy - self._usual))  # each step loses that

    def add_call(self, rows: int, answers: int, tally: Tally) -> None:
        """Count a call that has returned."""
        self._spent += _count_overhead(answers, tally)
        self._saved += rows * (2 + answers + _PLAIN_OPERATION * tally.rules)

    def add_meeting(self, groups: int) -> None:
        """Count a call whose arguments are joined from some groups."""
        self._spent += groups * _MEETING

    def add_division(self, parts: int, answers: int, tally: Tally) -> bool:
        """Count a dropped call; return whether its parts should go on."""
        repeated = tally.elements / _ELEMENTS + _PLAIN_OPERATION * tally.loops * self._rows
        self._spent += _count_overhead(answers, tally) + repeated + 2 * self._copy
        return self._goes_on(self._spent + parts * (_CALL + answers * _ANSWER) - self._usual)

    def end_step(self) -> bool:
        """Return whether the run should go on."""
        self._usual = self._saved
        goes_on = self._goes_on(self._spent - self._saved)
        self._balance += self._saved - self._spent
        self._left -= 1
        self._done += 1
        return goes_on

    def _goes_on(self, loss: float) -> bool:
        """Return whether a step's loss is bearable, or smaller than that of starting over."""
        is_bearable = loss - self._balance <= self._allowed * self._usual
        return is_bearable or (self._left - 1) * loss <= (self._done + 1) * self._usual


def _count_overhead(answers: int, tally: Tally) -> float:
    return _CALL + answers * _ANSWER + (tally.rules + tally.loops) * _OPERATION
