"""Readings of a simulated clock whose values arrive later, and arithmetic on them.

Bookkeeping, such as the time of a step, uses these instead of ``Clock.now``. So a rank need not
wait for the simulator to learn the time, and the results can be computed again from the readings of
another simulation, by the same floating-point operations.
"""

from __future__ import annotations

import operator
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, final

import numpy as np

_ADD, _SUBTRACT, _MULTIPLY, _MAXIMUM, _READING, _CONSTANT = range(6)

_FUNCTIONS: tuple[Callable[[float, float], float], ...] = (
    operator.add,
    operator.sub,
    operator.mul,
    max,
)


@final
@dataclass(eq=False, repr=False, slots=True)
class Deferred:
    """A reading, or a number computed from readings; ``float`` waits for its value.

    Attributes:
        value: ``None`` until it is known.
        node: Its position on the tape, if the timeline keeps one.
    """

    timeline: Timeline
    node: int
    value: float | None = None

    def __float__(self) -> float:
        if self.value is None:
            self.timeline.wait()
        assert self.value is not None
        return float(self.value)

    def __add__(self, other: Number) -> Number:
        return self.timeline.apply(_ADD, self, other)

    def __radd__(self, other: Number) -> Number:
        return self.timeline.apply(_ADD, other, self)

    def __sub__(self, other: Number) -> Number:
        return self.timeline.apply(_SUBTRACT, self, other)

    def __rsub__(self, other: Number) -> Number:
        return self.timeline.apply(_SUBTRACT, other, self)

    def __rmul__(self, other: Number) -> Number:
        return self.timeline.apply(_MULTIPLY, other, self)


Number = float | Deferred


def maximum(left: Number, right: Number) -> Number:
    """Return the larger of two numbers, without waiting for them."""
    for number in (left, right):
        if isinstance(number, Deferred):
            return number.timeline.apply(_MAXIMUM, left, right)
    return max(float(left), float(right))


class Stamp(NamedTuple):
    """A rank's time [s] and the payload that it has sent [byte], at one point of its program."""

    time: Number
    bytes: Number


class Tape(NamedTuple):
    """How some numbers follow from a rank's stamps, as arrays that can be stored.

    Attributes:
        nodes: The operation and the two operands of each number; shape (numbers, 3).
        constants: The plain numbers among the operands.
        outputs: The nodes whose values :meth:`evaluate` returns.
    """

    nodes: Any
    constants: Any
    outputs: Any

    def evaluate(self, stamps: Sequence[Sequence[float]]) -> Any:
        """Return the outputs, given the time [s] and bytes of each stamp, in order."""
        readings = (reading for stamp in stamps for reading in stamp)
        values: list[float] = []
        for operation, left, right in self.nodes.tolist():
            if operation == _READING:
                values.append(next(readings))
            elif operation == _CONSTANT:
                values.append(float(self.constants[left]))
            else:
                values.append(_FUNCTIONS[operation](values[left], values[right]))
        return np.array(values, np.float64)[self.outputs]


@final
class Timeline:
    """The stamps of one rank, and the numbers that are computed from them.

    Args:
        wait: Returns once :meth:`deliver` has received all stamps so far.

    Attributes:
        keeps_tape: Whether :meth:`export` will be called; set it before the first stamp.

    Example:
        >>> timeline = Timeline(wait=lambda: timeline.deliver([(1.0, 0), (3.0, 8)]))
        >>> timeline.keeps_tape = True
        >>> start = timeline.stamp()
        >>> duration = timeline.stamp().time - start.time
        >>> float(duration)
        2.0
        >>> timeline.export([duration]).evaluate([(1.0, 0), (1.5, 8)])
        array([0.5])
    """

    def __init__(self, wait: Callable[[], None]) -> None:
        self.wait = wait
        self.keeps_tape = False
        self._unknown: deque[tuple[Deferred, int, Number, Number]] = deque()
        self._nodes = array("i")
        self._constants: dict[float, int] = {}

    def stamp(self) -> Stamp:
        """Return the next stamp, whose values :meth:`deliver` will supply."""
        return Stamp(self._defer(_READING, 0.0, 0.0), self._defer(_READING, 0.0, 0.0))

    def deliver(self, stamps: Iterable[Sequence[float]]) -> None:
        """Take the time [s] and bytes of the next stamps, and compute what follows from them."""
        unknown = self._unknown
        for reading in (reading for stamp in stamps for reading in stamp):
            unknown.popleft()[0].value = reading
            while unknown and unknown[0][1] != _READING:
                result, operation, left, right = unknown.popleft()
                result.value = _FUNCTIONS[operation](float(left), float(right))

    def apply(self, operation: int, left: Number, right: Number) -> Number:
        """Return the result of an operation, as a plain number if nothing speaks against it."""
        if not (_is_known(left) and _is_known(right)):
            return self._defer(operation, left, right)
        value = _FUNCTIONS[operation](float(left), float(right))
        if not self.keeps_tape:
            return value
        return Deferred(self, self._record(operation, left, right), value)

    def export(self, outputs: Iterable[Number]) -> Tape:
        """Return the tape of some numbers."""
        assert self.keeps_tape
        positions = np.array([self._find_node(number) for number in outputs], np.int32)
        nodes = np.array(self._nodes, np.int32).reshape(-1, 3)
        return Tape(nodes, np.array([*self._constants], np.float64), positions)

    def _defer(self, operation: int, left: Number, right: Number) -> Deferred:
        result = Deferred(self, self._record(operation, left, right) if self.keeps_tape else -1)
        self._unknown.append((result, operation, left, right))
        return result

    def _record(self, operation: int, left: Number, right: Number) -> int:
        if operation == _READING:
            return self._add_node(_READING, 0, 0)
        return self._add_node(operation, self._find_node(left), self._find_node(right))

    def _find_node(self, number: Number) -> int:
        if isinstance(number, Deferred):
            return number.node
        if number not in self._constants:
            self._constants[number] = self._add_node(_CONSTANT, len(self._constants), 0)
        return self._constants[number]

    def _add_node(self, operation: int, left: int, right: int) -> int:
        self._nodes.extend((operation, left, right))
        return len(self._nodes) // 3 - 1


def _is_known(number: Number) -> bool:
    return not isinstance(number, Deferred) or number.value is not None
