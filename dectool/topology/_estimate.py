"""Numbers and arrays that come from a sample, and say so."""

from __future__ import annotations

from typing import Any, Self, final

import numpy as np


@final
class Estimate(float):
    """A float that is estimated from a sample. Arithmetic on it returns plain floats.

    Attributes:
        standard_error: Estimated root mean square of its error.
    """

    standard_error: float

    def __new__(cls, value: float, standard_error: float) -> Self:
        self = super().__new__(cls, value)
        self.standard_error = float(standard_error)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (float(self), self.standard_error)

    def __repr__(self) -> str:
        return f"{float(self)!r}{_describe(self.standard_error)}"


@final
class EstimatedCount(int):
    """An :class:`Estimate` of an integer, such as a number of steps."""

    standard_error: float

    def __new__(cls, value: int, standard_error: float) -> Self:
        self = super().__new__(cls, value)
        self.standard_error = float(standard_error)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (int(self), self.standard_error)

    def __repr__(self) -> str:
        return f"{int(self)}{_describe(self.standard_error)}"


@final
class EstimatedArray(np.ndarray[Any, np.dtype[np.float64]]):
    """An array that is estimated from a sample.

    Indexing and copying keep the standard errors. Arithmetic returns plain arrays.

    Attributes:
        standard_error: That of each entry, in the same shape; NaN after another rearrangement.
    """

    standard_error: np.ndarray[Any, np.dtype[np.float64]]

    def __new__(cls, values: Any, standard_error: Any) -> Self:
        self = np.array(values, np.float64).view(cls)
        self.standard_error = np.array(np.broadcast_to(standard_error, self.shape), np.float64)
        return self

    def __array_finalize__(self, source: Any) -> None:
        self.standard_error = np.broadcast_to(np.nan, self.shape)

    def __array_wrap__(self, array: Any, context: Any = None, return_scalar: bool = False) -> Any:
        plain = np.asarray(array)
        return plain if plain.ndim else plain[()]

    def __getitem__(self, index: Any) -> Any:
        part: Any = super().__getitem__(index)
        if isinstance(part, EstimatedArray):
            part.standard_error = self.standard_error[index]
        elif isinstance(part, float):
            return Estimate(part, float(self.standard_error[index]))
        return part

    def copy(self, order: Any = "C") -> Self:
        """Return a copy with the same standard errors."""
        other = super().copy(order)
        other.standard_error = self.standard_error.copy()
        return other

    def __copy__(self) -> Self:
        return self.copy()

    def __deepcopy__(self, memo: Any) -> Self:
        return self.copy()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (np.asarray(self), self.standard_error)

    def __repr__(self) -> str:
        return f"{np.asarray(self)!r}{self._describe()}"

    def __str__(self) -> str:
        return f"{np.asarray(self)}{self._describe()}"

    def _describe(self) -> str:
        return _describe(self.standard_error.max(initial=0.0), "up to ")


def _describe(error: float, bound: str = "") -> str:
    """Return what follows a value in its text; nothing if the value is exact."""
    return f" (estimate, standard error {bound}{error:.2g})" if error else ""
