"""Comparisons of measured and predicted values."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, final

import numpy as np

from dectool._utils._text import make_printable
from dectool._utils._types import Floats
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    from matplotlib.axes import Axes


@final
@dataclass(frozen=True)
class Check:
    """A comparison of a measured value with a prediction or a bound.

    Attributes:
        quantity: Name of the quantity.
        measured: Measured value.
        predicted: Predicted value.
        error: Difference between the two, relative to the scale named in ``quantity``; for a bound,
            the relative violation.
        tolerance: Maximum allowed ``error``.
        relation: "=" for a value, "<=" or ">=" for a bound on the measured value.
    """

    quantity: str
    measured: float
    predicted: float
    error: float
    tolerance: float
    relation: Literal["=", "<=", ">="] = "="

    @classmethod
    def equal(
        cls,
        quantity: str,
        measured: float,
        predicted: float,
        tolerance: float,
        scale: float | None = None,
    ) -> Check:
        """Return a check that a measured value equals the predicted one.

        Args:
            quantity: Name of the quantity.
            measured: Measured value.
            predicted: Predicted value.
            tolerance: Maximum allowed error.
            scale: Divisor of the error; default: the magnitude of ``predicted``. A scale of 0 is
                treated as 1, and a non-finite scale fails the check.

        Raises:
            ArgumentError: The scale is negative.

        Example:
            >>> print(Check.equal("rate", 0.8, 0.81, tolerance=0.02))
            rate: measured 0.8, predicted 0.81, error 0.012 (tolerance 0.02)
        """
        unit = abs(predicted) if scale is None else scale
        if unit < 0.0:
            raise ArgumentError(
                f"scale={unit} of {quantity!r} is negative; pass its absolute value"
            )
        error = abs(measured - predicted) / (unit or 1.0) if unit < math.inf else math.nan
        return cls(quantity, measured, predicted, error, tolerance)

    @classmethod
    def at_most(
        cls, quantity: str, measured: float, bound: float, tolerance: float = 1e-9
    ) -> Check:
        """Return a check that a measured value is at most a bound, up to rounding error.

        Args:
            quantity: Name of the quantity.
            measured: Measured value.
            bound: Upper bound.
            tolerance: Maximum allowed excess, relative to the bound (absolute if the bound is 0).

        Example:
            >>> bool(Check.at_most("error", 0.8, 0.81)), bool(Check.at_most("error", 0.9, 0.81))
            (True, False)
        """
        return cls(quantity, measured, bound, _excess(measured - bound, bound), tolerance, "<=")

    @classmethod
    def at_least(
        cls, quantity: str, measured: float, bound: float, tolerance: float = 1e-9
    ) -> Check:
        """Return a check that a measured value is at least a bound, up to rounding error.

        Args:
            quantity: Name of the quantity.
            measured: Measured value.
            bound: Lower bound.
            tolerance: Maximum allowed shortfall, relative to the bound (absolute if it is 0).

        Example:
            >>> bool(Check.at_least("speed-up", 1.4, 1.3))
            True
        """
        return cls(quantity, measured, bound, _excess(bound - measured, bound), tolerance, ">=")

    def __bool__(self) -> bool:
        """Whether the check passes; a NaN error always fails."""
        return bool(self.error <= self.tolerance)

    def __str__(self) -> str:
        """Return a one-line summary."""
        if self.relation == "=":
            return (
                f"{self.quantity}: measured {self.measured:.9g}, predicted {self.predicted:.9g}, "
                f"error {self.error:.2g} (tolerance {self.tolerance:.2g})"
            )
        word = {"<=": "at most", ">=": "at least"}[self.relation]
        broken = f", broken by {self.error:.2g} (tolerance {self.tolerance:.2g})"
        return (
            f"{self.quantity}: measured {self.measured:.9g}, {word} {self.predicted:.9g}"
            f"{broken if self.error > 0.0 else ''}"
        )


@final
@dataclass(frozen=True)
class Verdict:
    """Whether measurements agree with predictions: a boolean with an explanation.

    Attributes:
        agrees: The truth value: whether the measurements confirm the predictions.
        text: The explanation.
        conclusive: False if the measurements neither confirm nor refute the predictions.
    """

    agrees: bool
    text: str
    conclusive: bool = True

    @classmethod
    def of(cls, checks: Iterable[Check], head: str, conclusive: bool = True) -> Verdict:
        """Combine checks into a verdict whose text is ``head`` followed by one line per check."""
        found = list(checks)
        lines = [f"{mark(check, conclusive):4} {check}" for check in found]
        return cls(conclusive and all(found), make_printable("\n".join([head, *lines])), conclusive)

    def __bool__(self) -> bool:
        """Whether all checks pass."""
        return self.agrees

    def __str__(self) -> str:
        """Return the text."""
        return self.text

    __repr__ = __str__


@final
@dataclass(frozen=True, eq=False)
class Curve:
    """One curve of a plot, with measured values, predicted values, or both.

    Attributes:
        label: Name for the legend.
        x: The x coordinates, shape (K,).
        measured: Measured values, shape (K,), or None.
        predicted: Predicted values, shape (K,), or None.

    Raises:
        ArgumentError: Both are None, or their shapes differ from that of ``x``.
    """

    label: str
    x: Floats
    measured: Floats | None = None
    predicted: Floats | None = None

    def __post_init__(self) -> None:
        """Check that there are values to plot and that their shapes match."""
        if self.measured is None and self.predicted is None:
            raise ArgumentError(
                f"{self.label!r} has nothing to plot; pass measured, predicted, or both"
            )
        for name in ("measured", "predicted"):
            values = getattr(self, name)
            if values is not None and np.shape(values) != np.shape(self.x):
                raise ArgumentError(
                    f"{name} has shape {np.shape(values)}, but x has {np.shape(self.x)}; pass one "
                    "value per point"
                )


@final
@dataclass(frozen=True, eq=False)
class Evidence:
    """The result of checking a published claim; true if all checks pass.

    Attributes:
        claim: The statement and its authors.
        checks: One check for each quantity.
        curves: Curves that :meth:`plot` draws.
        x: Label of the horizontal axis.
        y: Label of the vertical axis.
        scale: "linear", "log" (the vertical axis) or "loglog" (both axes).

    Raises:
        ArgumentError: There are no checks.

    Example:
        >>> found = Evidence("ring of 8: rho = (1 + 2 cos(pi/4)) / 3",
        ...                  (Check.equal("rho", 0.804737854, 0.804737854124, 1e-8),))
        >>> bool(found.verdict)
        True
        >>> print(found)
        agrees: ring of 8: rho = (1 + 2 cos(pi/4)) / 3
        ok   rho: measured 0.804737854, predicted 0.804737854, error 1.5e-10 (tolerance 1e-08)
    """

    claim: str
    checks: tuple[Check, ...]
    curves: tuple[Curve, ...] = ()
    x: str = "step"
    y: str = "error"
    scale: Literal["linear", "log", "loglog"] = "log"

    def __post_init__(self) -> None:
        """Reject evidence without checks, which would pass vacuously."""
        if not self.checks:
            raise ArgumentError(f"{self.claim!r} has no checks; pass one or more")

    @property
    def verdict(self) -> Verdict:
        """Whether all checks pass, with one line of text for each."""
        agrees = all(self.checks)
        return Verdict.of(self.checks, f"{'agrees' if agrees else 'DISAGREES'}: {self.claim}")

    def __bool__(self) -> bool:
        """Whether all checks pass."""
        return all(self.checks)

    def __repr__(self) -> str:
        return self.verdict.text

    def plot(self, ax: Axes | None = None) -> Axes:
        """Plot measured (points) and predicted values (dashed); return the axes.

        Args:
            ax: Axes to draw on; default: new axes.

        Raises:
            ArgumentError: There are no curves.
            MissingDependencyError: matplotlib is not installed.
        """
        if not self.curves:
            raise ArgumentError(f"there is nothing to plot for {self.claim!r}; see its verdict")
        from dectool.plotting import draw_evidence

        return draw_evidence(self, ax)


def check_worst(
    quantity: str,
    measured: Floats,
    predicted: Floats | float,
    tolerance: float,
    scale: float | None = None,
) -> Check:
    """Return :meth:`Check.equal` of the entry that differs most; its index replaces "<k>"."""
    expected = np.broadcast_to(predicted, measured.shape)
    k = int(np.argmax(np.abs(measured - expected)))
    name = quantity.replace("<k>", str(k))
    return Check.equal(name, float(measured[k]), float(expected[k]), tolerance, scale)


def mark(check: Check, conclusive: bool) -> str:
    """Return the word that precedes a check in a verdict."""
    return "ok" if check else "FAIL" if conclusive else "open"


def _excess(excess: float, bound: float) -> float:
    """Return the relative excess over a bound; NaN propagates, so that the check fails."""
    return 0.0 if excess <= 0.0 else excess / (abs(bound) or 1.0)
