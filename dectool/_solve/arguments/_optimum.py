"""The argument ``optimum`` of a solve, and the search for the minimizer."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from dectool._solve.arguments._shards import forbid_search, load_shards, loads_shards
from dectool._user_code._caches import holds_caches
from dectool._utils._warnings import warn
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.metrics import (
    NEED_OPTIMUM,
)
from dectool.problems import Problem


@holds_caches
def find_optimum(
    problem: Problem, wanted: Any, columns: Collection[str], *, on_ranks: bool = False
) -> bool:
    """Compute the optimum if it is wanted; return whether it is known.

    Args:
        problem: The problem.
        wanted: The argument ``optimum`` of :func:`solve`.
        columns: Metrics that the run must have.
        on_ranks: Whether shards that a function loads must stay with their ranks.

    Raises:
        ArgumentError: It is required, but was declined or cannot be found.
    """
    if not isinstance(wanted, bool | None):
        raise ArgumentTypeError(
            f"optimum is a {type(wanted).__name__}; expected True or False. To give a known "
            "minimizer, pass it to problems.from_functions"
        )
    needed = [name for name in columns if name in NEED_OPTIMUM]
    if wanted is False and needed:
        raise ArgumentError(f"optimum=False, but {needed[0]!r} needs it; use 'grad_norm' instead")
    if not (wanted or needed or (wanted is None and problem.has_optimum)):
        return False
    try:
        if on_ranks and loads_shards(problem):
            with forbid_search():
                _ = problem.optimum  # the ranks compute its value
        else:
            load_shards(problem)
            _ = problem.optimal_value
    except ArgumentError as error:
        if wanted or needed:
            raise
        warn(
            f"the gap and the distances are not recorded, because {error}. Pass optimum=False to "
            "skip the search"
        )
        return False
    return True
