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
@dataclass(frozen=True)
class Box(Regularizer):
    r"""The constraint that every entry lies in an interval.

    .. math:: r(x) = 0 \text{ if } l \le x_j \le u \text{ for all } j, \text{ else } \infty, \qquad
       \mathrm{prox}_{s r}(v) = \min(\max(v, l), u)

    Args:
        low: Lower bound l; minus infinity for none.
        high: Upper bound u, at least l; infinity for none.

    Raises:
        ArgumentError: ``low`` is above ``high``, or a bound is NaN.
        ArgumentTypeError: A bound is not a number.

    Example:
        >>> import numpy as np
        >>> from dectool import problems
        >>> problems.Box(low=0.0).prox(np.array([-2.0, 0.3]), step=1.0)
        array([0. , 0.3])
    """

    low: float = -np.inf
    high: float = np.inf

    def __post_init__(self) -> None:
        """Check the interval."""
        ends: tuple[tuple[str, Any], ...] = (("low", self.low), ("high", self.high))
        for name, end in ends:
            check_real(f"Box: {name}", end, finite=False, hint="use infinity for no bound")
        if not self.low <= self.high or self.low == np.inf or self.high == -np.inf:
            raise ArgumentError(
                f"Box: low={self.low} and high={self.high} define an empty interval; pass "
                "numbers, with the lower bound first"
            )

    def value(self, X: Any) -> Any:
        """Return 0 where all entries of the last axis lie in the interval, else infinity."""
        inside = ((self.low <= X) & (self.high >= X)).all(axis=-1)
        return np.where(inside, 0.0, np.inf)

    def prox(self, V: Any, step: float) -> Any:
        """Project V onto the box."""
        return np.clip(V, self.low, self.high)
