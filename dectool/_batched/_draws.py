"""Draws from each rank's generator, with an array of parameters for each rank.

NumPy checks arrays of parameters with several reductions, which take as long as twenty draws of
single numbers. It then draws in C order, so the single draws give the same numbers.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, repeat
from typing import Any

import numpy as np

PARAMETERS = {
    "beta": ("a", "b"),
    "exponential": ("scale",),
    "gamma": ("shape", "scale"),
    "laplace": ("loc", "scale"),
    "lognormal": ("mean", "sigma"),
    "normal": ("loc", "scale"),
    "poisson": ("lam",),
    "uniform": ("low", "high"),
}
"""The distributions, and the names of their parameters."""

_MOST = 20
"""Numbers per rank up to which single draws are faster."""


def draw_singly(name: str, generators: Sequence[Any], *parameters: Any) -> Any:
    """Return the draws (n, ...) for parameters that broadcast to that shape, or ``None``."""
    parameters = np.broadcast_arrays(*parameters)
    count = parameters[0][0].size
    if not 0 < count <= _MOST or any(array.dtype.char not in "fdil" for array in parameters):
        return None
    owners = chain.from_iterable(map(repeat, generators, repeat(count)))
    columns = [array.ravel().tolist() for array in parameters]
    drawn = [*map(getattr(np.random.Generator, name), owners, *columns, strict=False)]
    return np.array(drawn).reshape(parameters[0].shape)
