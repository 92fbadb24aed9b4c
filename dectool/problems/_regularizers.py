"""Regularizers shared by all ranks, possibly nonsmooth, defined by their proximal operators."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._utils._checks import check_float, check_real
from dectool.errors import ArgumentError


class Regularizer(ABC):
    r"""A convex function r of one rank's variable, for :class:`dectool.problems.Composite`.

    To add one, create a subclass and implement both methods on arrays whose last axis holds all
    entries of the variable; a matrix is flattened to a vector. ``prox`` returns an array with the
    shape of its input.
    """

    @abstractmethod
    def value(self, X: Any) -> Any:
        """Return r, reduced over the last axis; infinity outside of its domain."""

    @abstractmethod
    def prox(self, V: Any, step: float) -> Any:
        r"""Return :math:`\arg\min_x r(x) + \frac{1}{2 s} \|x - v\|^2` for step size s."""


@final
@dataclass(frozen=True)
class L1(Regularizer):
    r"""The L1 norm, which makes the solution sparse (lasso).

    .. math:: r(x) = w \|x\|_1, \qquad
       \mathrm{prox}_{s r}(v) = \mathrm{sign}(v) \max(|v| - s w, 0)

    Args:
        weight: Regularization strength w, at least 0.

    Raises:
        ArgumentError: The weight is negative or not finite.
        ArgumentTypeError: The weight is not a number.

    Example:
        >>> import numpy as np
        >>> from dectool import problems
        >>> problems.L1(weight=0.5).prox(np.array([-2.0, 0.3, 1.0]), step=1.0)
        array([-1.5,  0. ,  0.5])
    """

    weight: float

    def __post_init__(self) -> None:
        """Check the weight."""
        check_float("L1: weight", self.weight, least=0)

    def value(self, X: Any) -> Any:
        """Return w times the sum of absolute values over the last axis."""
        return self.weight * np.abs(X).sum(axis=-1)

    def prox(self, V: Any, step: float) -> Any:
        """Soft-threshold V: shrink every entry toward 0 by step times w."""
        return np.sign(V) * np.maximum(np.abs(V) - step * self.weight, 0.0)


@final
@dataclass(frozen=True, eq=False)
class Box(Regularizer):
    r"""The constraint that every entry lies in an interval.

    .. math:: r(x) = 0 \text{ if } l_j \le x_j \le u_j \text{ for all } j, \text{ else } \infty,
       \qquad \mathrm{prox}_{s r}(v) = \min(\max(v, l), u)

    Args:
        low: Lower bound l: a number, or an array in the shape of x. Minus infinity means none.
        high: Upper bound u, likewise, and at least l. Infinity means none.

    Raises:
        ArgumentError: ``low`` is above ``high``, or a bound is NaN.
        ArgumentTypeError: A bound is neither a number nor an array of numbers.

    Example:
        >>> import numpy as np
        >>> from dectool import problems
        >>> problems.Box(low=0.0).prox(np.array([-2.0, 0.3]), step=1.0)
        array([0. , 0.3])
    """

    low: Any = -np.inf
    high: Any = np.inf

    def __post_init__(self) -> None:
        """Check the interval."""
        for name, end in (("low", self.low), ("high", self.high)):
            if np.ndim(end) and np.asarray(end).dtype.kind in "fiu":
                object.__setattr__(self, name, np.array(np.asarray(end), np.float64).ravel())
            else:
                check_real(f"Box: {name}", end, finite=False, hint="use infinity for no bound")
        if len(self._list_sizes()) > 1:
            raise ArgumentError(
                f"Box: low has {self.low.size} entries and high {self.high.size}; pass one for "
                "each entry of x, or a number"
            )
        if not np.all((self.low <= self.high) & (self.low < np.inf) & (self.high > -np.inf)):
            raise ArgumentError(
                f"Box: low={self.low} and high={self.high} define an empty interval; pass "
                "numbers, with the lower bound first"
            )

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Box) and self._list_ends() == other._list_ends()

    def __hash__(self) -> int:
        return hash(self._list_ends())

    def _list_ends(self) -> tuple[tuple[float, ...], ...]:
        return tuple(tuple(np.ravel(end).tolist()) for end in (self.low, self.high))

    def _list_sizes(self) -> set[int]:
        return {end.size for end in (self.low, self.high) if np.ndim(end)}

    def _convert(self, X: Any) -> list[Any]:
        """Return the bounds on the device of X, and so that they do not widen its floats."""
        if not self._list_sizes():
            return [self.low, self.high]
        like = X if hasattr(X, "__array_function__") else np.asarray(X)
        dtype = like.dtype if like.dtype.kind == "f" else None
        ends = (self.low, self.high)
        return [np.asarray(end, dtype, like=like) if np.ndim(end) else end for end in ends]

    def value(self, X: Any) -> Any:
        """Return 0 where all entries of the last axis lie in the interval, else infinity."""
        low, high = self._convert(X)
        return np.where(((low <= X) & (high >= X)).all(axis=-1), 0.0, np.inf)

    def prox(self, V: Any, step: float) -> Any:
        """Project V onto the box."""
        return np.clip(V, *self._convert(V))
