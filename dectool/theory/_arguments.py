"""Argument checks shared by the predictions."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import Any, TypeGuard

import numpy as np

from dectool._user_code._caches import check_caches
from dectool._utils._text import nearest
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.algorithms._torch_algorithm import refuse_torch_algorithm
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems import Problem


def as_floats(name: str, value: Any) -> Floats:
    """Convert an argument to a float64 array."""
    try:
        return np.asarray(value, np.float64)
    except TypeError, ValueError:
        raise ArgumentTypeError(f"{name} must be numbers, got {value!r}") from None


def check_seconds(
    name: str, value: float | Sequence[float] | Floats, n: int | None = None
) -> Floats:
    """Return positive times in seconds, shape (n,), from a scalar or one value per rank."""
    times = as_floats(name, value)
    if n is not None and times.ndim == 0:
        times = np.full(n, times)
    if times.ndim != 1 or not len(times) or n not in (None, len(times)):
        needed = "one number for each rank" if n is None else f"one number, or {n} for {n} ranks"
        raise ArgumentError(f"{name} must be {needed}, got shape {times.shape}")
    bad = np.flatnonzero(~((times > 0.0) & (times < math.inf)))
    if len(bad):
        raise ArgumentError(
            f"{name} must be finite and above 0 seconds, got {times[bad[0]]} for rank {bad[0]}"
        )
    return times


def check_algorithm(algorithm: object) -> None:
    """Raise ArgumentTypeError unless given an instance of Algorithm."""
    if not isinstance(algorithm, Algorithm):
        raise ArgumentTypeError(
            f"algorithm is {algorithm!r}; pass an instance, such as algorithms.EXTRA(lr=0.1)"
        )
    refuse_torch_algorithm(algorithm, "dectool.theory")


def describe_briefly(algorithm: Algorithm) -> str:
    """Return an algorithm for a message, without its fields if arrays would bury the rest."""
    text = repr(algorithm)
    return algorithm.name if len(text) > 200 or "array(" in text or "tensor(" in text else text


def check_fields(algorithm: Algorithm, names: Iterable[str]) -> None:
    """Raise ArgumentError unless each name is a hyperparameter of the algorithm."""
    known = [field.name for field in dataclasses.fields(algorithm)]
    for name in names:
        if name not in known:
            hint = nearest(str(name), known) if known else "it has none"
            raise ArgumentError(f"{algorithm.name} has no hyperparameter {name!r}; {hint}")


def check_problem(problem: object) -> None:
    """Raise ArgumentTypeError unless given a Problem; drop the caches of an edited one."""
    if not isinstance(problem, Problem):
        raise ArgumentTypeError(
            f"problem is a {type(problem).__name__}; expected a problem from dectool.problems"
        )
    check_caches(problem)


def is_floats(value: object) -> TypeGuard[Floats]:
    """Return whether a value of a state is an array of floats."""
    return isinstance(value, np.ndarray) and value.dtype.kind == "f"


def replace_fields(algorithm: Algorithm, /, **values: Any) -> Algorithm:
    """Return a copy with other hyperparameters, which the base class does not declare."""
    return dataclasses.replace(algorithm, **values)
