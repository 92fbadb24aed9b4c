"""The argument ``stop`` of a solve."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any

from dectool._history_columns import read_error
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.metrics import (
    KNOWN,
    _check_known,
)
from dectool.problems import Problem

Stop = Mapping[str, float] | Callable[[dict[str, float]], bool]
"""Early stopping criterion: thresholds by metric (all must be met), or a function of a record."""


def stop_rule(
    stop: Any, problem: Problem | None = None, metrics: Collection[str] = ()
) -> Callable[[dict[str, float]], bool] | None:
    """Return the stop criterion as a function of a record.

    Raises:
        ArgumentError: A name is not a metric.
        ArgumentTypeError: It is neither a mapping of limits nor a function.
    """
    if stop is None:
        return None
    if callable(stop):
        return lambda record: bool(stop(record))
    if not isinstance(stop, Mapping) or not stop:
        raise ArgumentTypeError(
            f"stop is {stop!r}; expected thresholds by metric, such as {{'gap': 1e-6}}, or a "
            "function of a record"
        )
    limits = dict(stop)
    check_limits(limits, "stop", problem, metrics)
    for name, limit in limits.items():
        if isinstance(limit, bool) or not isinstance(limit, (int, float)) or math.isnan(limit):
            raise ArgumentTypeError(f"stop[{name!r}] is {limit!r}; it must be a number")
    return lambda record: all(read_error(record, name) <= limit for name, limit in limits.items())


def check_limits(
    limits: Mapping[str, Any], what: str, problem: Problem | None, metrics: Collection[str]
) -> None:
    """Check that the argument ``what`` has thresholds only for metrics that the run records.

    Raises:
        ArgumentError: It names another.
    """
    known = (*KNOWN, *metrics)
    for name in limits:
        if name not in known:
            raise ArgumentError(
                f"{what} contains {name!r}, which is not a metric; {nearest(str(name), known)}"
            )
    if problem is not None:
        _check_known(problem, {name: limits[name] for name in limits if name not in metrics}, what)
