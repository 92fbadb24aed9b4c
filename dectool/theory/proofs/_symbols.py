"""Symbolic numbers on which a step can only do what a proof covers.

Invariant: an operation on a :class:`LinearForm` gives the same linear function for all real values,
or raises :class:`Refusal`. Tests at sample points could miss a clip at 1e9; this cannot. The forms
are the elements of NumPy arrays of objects, so indexing, stacking and sums need no rules.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Any, Literal, NoReturn, final

import numpy as np

Obstacle = Literal[
    "not linear",
    "random",
    "depends on the rank",
    "changes from step to step",
    "diverges",
    "no proof found",
]

REFUSALS: ContextVar[list[Refusal] | None] = ContextVar("refusals", default=None)
"""Collects the refusals of a trace, in case the algorithm catches one with a bare ``except``."""


class Refusal(BaseException):
    """The algorithm cannot be proved. It is no ``Exception``, so that handlers let it pass."""

    def __init__(self, obstacle: Obstacle, detail: str) -> None:
        super().__init__(obstacle, detail)
        self.obstacle = obstacle
        self.detail = detail
        if (refusals := REFUSALS.get()) is not None:
            refusals.append(self)


def refusing(what: str) -> Callable[..., NoReturn]:
    """Return a method for an operation that is not linear; the message says what the step does."""

    def refuse(*args: Any, **options: Any) -> NoReturn:
        raise Refusal("not linear", f"the step {what}")

    return refuse


@final
class LinearForm:
    """One coordinate of a vector, as a linear combination of the signals of a step.

    Args:
        terms: The nonzero coefficient of each signal. A signal is a pair (step, position).
        coordinate: The coordinate of the signals that it combines.
    """

    __slots__ = ("coordinate", "terms")

    def __init__(self, terms: dict[tuple[int, int], float], coordinate: int) -> None:
        self.terms = terms
        self.coordinate = coordinate

    def _with_terms(self, terms: dict[tuple[int, int], float]) -> LinearForm | float:
        # 0.0 * x + 1.0, the weight of push-sum, is a plain number.
        nonzero = {signal: value for signal, value in terms.items() if value != 0.0}
        return LinearForm(nonzero, self.coordinate) if nonzero else 0.0

    def __add__(self, other: Any) -> Any:
        if isinstance(other, Real):
            if other != 0:
                raise Refusal("not linear", "the step adds a constant")
            return self
        if type(other) is not LinearForm:
            return NotImplemented
        if other.coordinate != self.coordinate:
            raise Refusal("no proof found", "the step combines different coordinates")
        terms = dict(self.terms)
        for signal, value in other.terms.items():
            terms[signal] = terms.get(signal, 0.0) + value
        return self._with_terms(terms)

    def __mul__(self, factor: Any) -> Any:
        if type(factor) is LinearForm:
            raise Refusal("not linear", "the step multiplies two vectors, as a norm does")
        if not isinstance(factor, Real):
            return NotImplemented
        return self._with_terms({key: value * float(factor) for key, value in self.terms.items()})

    def __truediv__(self, divisor: Any) -> Any:
        if type(divisor) is LinearForm:
            raise Refusal("not linear", "the step divides by a vector")
        if not isinstance(divisor, Real):
            return NotImplemented
        return self._with_terms({key: value / float(divisor) for key, value in self.terms.items()})

    def __neg__(self) -> Any:
        return self * -1.0

    def __pos__(self) -> LinearForm:
        return self

    def __sub__(self, other: Any) -> Any:
        return self + -other

    def __rsub__(self, other: Any) -> Any:
        return -self + other

    def conjugate(self) -> LinearForm:
        """Return the form itself, which is real; NumPy's norms ask for it."""
        return self

    __radd__ = __add__
    __rmul__ = __mul__
    __rtruediv__ = refusing("divides by a vector")
    __pow__ = __rpow__ = refusing("takes a power")
    __abs__ = refusing("takes an absolute value")
    __lt__ = __le__ = __gt__ = __ge__ = refusing("compares values, as a clip does")
    __eq__ = __ne__ = __bool__ = refusing("tests a value")
    __round__ = __int__ = __floordiv__ = __mod__ = refusing("rounds a value")
    __float__ = refusing(
        "converts a value to float, which hides what is done with it; if that is linear, leave "
        "out the cast, and create arrays with np.zeros_like(x)"
    )
    __hash__ = None  # type: ignore[assignment]


@final
@dataclass(eq=False)
class CounterUses:
    """What an algorithm has asked about a counter, and about the counters derived from it.

    Attributes:
        modulus: Least common multiple of the numbers that it was taken modulo.
        step: The current step.
        needed_at: The last step in which an answer might differ if ``modulus`` were added.
    """

    modulus: int = 1
    step: int = 0
    needed_at: int = -1


def _on_value(operation: Callable[..., Any], reflected: bool = False) -> Callable[..., Any]:
    def method(self: Counter, *others: Any) -> Any:
        self.uses.needed_at = self.uses.step
        return operation(*others, self.value) if reflected else operation(self.value, *others)

    return method


def _comparison(operation: Callable[[Any, Any], Any]) -> Callable[..., Any]:
    def method(self: Counter, other: Any) -> Any:
        # Once a growing counter has passed a number, the answer stays the same.
        if not (isinstance(other, Real) and other < self.value):
            self.uses.needed_at = self.uses.step
        return operation(self.value, other)

    return method


class Counter:
    """An integer that records its uses: the step number, or a count in the state.

    A step that asks only ``k % 4`` and ``k == 0`` repeats although k grows.
    """

    __slots__ = ("_divisor", "is_scaled", "uses", "value")

    def __init__(
        self, value: int, uses: CounterUses, divisor: int = 1, *, is_scaled: bool = False
    ) -> None:
        self.value = value
        self.uses = uses
        self._divisor = divisor  # of a counter such as k // 5
        self.is_scaled = is_scaled  # such as 2 * k

    @property
    def is_affine(self) -> bool:
        """Whether it is a multiple of a count, plus a constant."""
        return self._divisor == 1

    def __mul__(self, other: Any) -> Any:
        if isinstance(other, Integral) and int(other) > 0:
            return Counter(self.value * int(other), self.uses, self._divisor, is_scaled=True)
        return int(self) * other

    def __add__(self, other: Any) -> Any:
        if isinstance(other, Integral):
            return Counter(
                self.value + int(other), self.uses, self._divisor, is_scaled=self.is_scaled
            )
        return int(self) + other

    def __sub__(self, other: Any) -> Any:
        return self + -other

    def __mod__(self, other: Any) -> Any:
        if isinstance(other, Integral):
            self.uses.modulus = int(np.lcm(self.uses.modulus, int(other) * self._divisor))
            return self.value % int(other)
        return int(self) % other

    def __floordiv__(self, other: Any) -> Any:
        if not (isinstance(other, Integral) and int(other) > 0):
            return int(self) // other
        self.uses.modulus = int(np.lcm(self.uses.modulus, int(other) * self._divisor))
        return Counter(
            self.value // int(other),
            self.uses,
            self._divisor * int(other),
            is_scaled=self.is_scaled,
        )

    def __and__(self, mask: int) -> Any:
        return self % (1 << mask.bit_length()) & mask if mask >= 0 else int(self) & mask

    def __rpow__(self, base: Any) -> Any:
        return base ** (self % 2 if abs(base) == 1 else int(self))

    def __bool__(self) -> bool:
        return bool(self != 0)

    __radd__ = __add__
    __lt__ = _comparison(operator.lt)
    __le__ = _comparison(operator.le)
    __gt__ = _comparison(operator.gt)
    __ge__ = _comparison(operator.ge)
    __eq__ = _comparison(operator.eq)
    __ne__ = _comparison(operator.ne)
    __int__ = __index__ = _on_value(int)
    __float__ = _on_value(float)
    __hash__ = _on_value(hash)
    __repr__ = _on_value(repr)
    __format__ = _on_value(format)
    __neg__ = _on_value(operator.neg)
    __rmul__ = __mul__
    __truediv__ = _on_value(operator.truediv)
    __pow__ = _on_value(operator.pow)
    __rsub__ = _on_value(operator.sub, reflected=True)
    __rtruediv__ = _on_value(operator.truediv, reflected=True)

    def sqrt(self) -> float:
        """Return the square root; ``np.sqrt`` of an object calls this method."""
        return float(np.sqrt(int(self)))
