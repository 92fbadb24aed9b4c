"""Push-sum's weight: a constant that a column-stochastic matrix makes different on each rank.

A proof takes the weights at their limit. Their distance from it falls at a known rate, and disturbs
the system in proportion, so every rate above both theirs and that of the limit holds. The
disturbance is a free signal when conserved quantities are searched, so it changes none of them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any, NoReturn, final

from dectool.theory.proofs._mixing import Mixing
from dectool.theory.proofs._operators import Operator
from dectool.theory.proofs._symbols import LinearForm, Refusal


def _refuse(*args: Any) -> NoReturn:
    raise Refusal(
        "depends on the rank",
        "a push-sum weight may only be averaged, and multiply or divide vectors",
    )


@final
@dataclass(frozen=True, eq=False, repr=False)
class Weight:
    """A multiple of a power of the weight, which starts at 1.

    Attributes:
        scale: Records the product with a vector.
        factor: The multiple.
        averages: Those of this step, which were applied to the weight in the state.
        power: 1 or -1.
    """

    scale: Callable[[Operator, LinearForm], Any]
    factor: float
    averages: tuple[Mixing, ...] = ()
    power: int = 1

    def average(self, mixing: Mixing) -> Weight:
        """Return the weight after one more average."""
        if self.power != 1:
            _refuse()
        return replace(self, averages=(*self.averages, mixing))

    def __mul__(self, other: Any) -> Any:
        if type(other) is LinearForm:
            operator = Operator("weight", index=self.power, averages=self.averages)
            return self.factor * self.scale(operator, other)
        if type(other) is Weight:
            _refuse()
        if not isinstance(other, Real):
            return NotImplemented
        return replace(self, factor=self.factor * float(other)) if other != 0 else 0.0

    def __truediv__(self, other: Any) -> Any:
        return self * (1.0 / other)

    def __rtruediv__(self, other: Any) -> Any:
        return replace(self, factor=1.0 / self.factor, power=-self.power) * other

    __rmul__ = __mul__
    __add__ = __radd__ = __sub__ = __rsub__ = __float__ = __bool__ = __hash__ = _refuse
    __lt__ = __le__ = __gt__ = __ge__ = __eq__ = __ne__ = _refuse
