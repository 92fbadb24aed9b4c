"""The matrix M of a period, known only by its products with vectors, and when to prefer that.

A product costs one period of the algorithm, whereas the dense matrix costs N periods and 8 N²
bytes, and its eigenvalues a time that is cubic in the size of its blocks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import final

import numpy as np

from dectool._utils._memory import ALWAYS_FITS, memory_limit
from dectool._utils._types import Floats
from dectool.problems._memory import check_memory
from dectool.theory._diagonal_blocks import EIGENVALUE_SECONDS, BasisChange
from dectool.topology.spectra._arnoldi import RateEstimate, estimate_rate

_BUILD_SECONDS = 4e-7
"""Time in seconds per entry to build a dense matrix and split it into blocks."""

_SAMPLES = 8
"""Entries of the state whose blocks are measured."""

_COPIES = 4
"""Dense matrices that exist at a time."""


@final
class Operator:
    """Stands for a matrix in ``M @ v`` and ``M[rows]``.

    Args:
        multiply: Returns the product with a vector of shape (N,).
        fields: Names and shapes of the arrays that make up that vector.
        period: Number of steps that a product covers.
        rows: The rows of the product that are kept.
    """

    def __init__(
        self,
        multiply: Callable[[Floats], Floats],
        fields: Mapping[str, tuple[int, ...]],
        period: int,
        rows: slice = slice(None),
    ) -> None:
        self._multiply = multiply
        self._fields = fields
        self._period = period
        self._rows = rows
        self._sizes = [math.prod(shape) for shape in fields.values()]
        self.size = sum(self._sizes)

    def __matmul__(self, v: Floats) -> Floats:
        with np.errstate(all="ignore"):
            return self._multiply(v)[self._rows]

    def __getitem__(self, rows: slice) -> Operator:
        return Operator(self._multiply, self._fields, self._period, rows)

    @cached_property
    def rate(self) -> RateEstimate:
        """The rate per step, to 1% of its distance from 1 if it ``is_certain``."""
        return self.estimate_rate(0.0)

    def estimate_rate(self, margin: float) -> RateEstimate:
        """Return the rate per step, for which an error up to ``margin`` is accepted too."""
        is_active = self._find_active()
        return estimate_rate(lambda v: self @ v * is_active, self.size, self._period, margin)

    def _find_active(self) -> np.typing.NDArray[np.bool_]:
        """Return a mask of the arrays that x depends on; a running average for a plot is none."""
        owners = np.repeat(np.arange(len(self._fields)), self._sizes)
        v = np.random.default_rng(0).normal(size=self.size)
        responses = [self @ (v * (owners == field)) != 0.0 for field in range(len(self._fields))]
        is_active = owners == [*self._fields].index("x")
        for _ in self._fields:
            for field, responds in enumerate(responses):
                if responds[is_active].any():
                    is_active |= owners == field
        return np.asarray(is_active)

    def is_cheap_to_build(self, seconds: float, choose_turn: Callable[[], BasisChange]) -> bool:
        """Return whether the dense matrix and its eigenvalues take at most this nominal time.

        Args:
            seconds: The time [s].
            choose_turn: Returns the basis in which the matrix would be split into blocks.
        """
        if seconds == math.inf:
            return True
        if _BUILD_SECONDS * self.size**2 > seconds or not matrix_fits(self.size):
            return False
        largest_block = math.sqrt(seconds / EIGENVALUE_SECONDS / self.size)
        if self.size <= largest_block:
            return True
        # Some variables may decouple although most do not.
        entries = np.random.default_rng(0).integers(self.size, size=_SAMPLES)
        return all(self._has_block(int(entry), largest_block, choose_turn()) for entry in entries)

    def _has_block(self, entry: int, largest: float, turn: BasisChange) -> bool:
        """Return whether an entry of the state affects at most ``largest`` entries, ever."""
        rng = np.random.default_rng(0)
        reached = np.arange(self.size) == entry
        while np.count_nonzero(reached) <= largest:
            response = np.abs(turn.into(self @ turn.back(rng.uniform(1, 2, self.size) * reached)))
            grown = reached | (response > 1e-11 * response.max())
            if np.array_equal(grown, reached):
                return True
            reached = grown
        return False


Matrix = Floats | Operator


def matrix_fits(size: int) -> bool:
    """Return whether memory holds the dense matrix of a state, and the copies that it takes."""
    needed = _COPIES * 8 * size**2
    return needed <= ALWAYS_FITS or needed <= memory_limit()


def check_matrix_fits(size: int) -> None:
    """Raise ArgumentError unless :func:`matrix_fits`."""
    check_memory(
        _COPIES * 8 * size**2,
        f"the iteration matrix of at least {size:,} state variables",
        "use fewer ranks or variables, or a function that needs no matrix: theory.rate, predict, "
        "fixed_point, largest_stable_lr and compare without noise, or theory.certify and bounds",
    )
