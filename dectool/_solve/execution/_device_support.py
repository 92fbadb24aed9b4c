"""Decides whether a step may get arrays on a GPU, if the user has not asked for that."""

from __future__ import annotations

from typing import Any

from dectool._batched._graph_breaks import NotVectorized
from dectool._user_code._code import is_written, list_codes
from dectool._user_code._effects import is_stateless
from dectool._user_code._vectorized import is_vectorized
from dectool._user_code._walk import list_names
from dectool._utils._origin import is_builtin
from dectool._vectorizer._repeatable import may_repeat
from dectool.problems import Problem

_OF_NUMPY_ERRORS = {"FloatingPointError", "RuntimeWarning", "seterr"}
_MANY_RANKS = 16
"""Ranks from which a launch for each takes longer than the rest of a step."""
_FEW_VARIABLES = 500
"""Variables that the host copies and updates in about the time of a launch."""


def are_loops_slower(problem: Problem) -> bool:
    """Return whether a launch for each rank costs more than to keep the state on the host."""
    return problem.size >= _MANY_RANKS and problem.dim <= _FEW_VARIABLES


def check_for_device(reachable: list[Any]) -> None:
    """Decline code that may notice the device, or a restart on the host.

    Args:
        reachable: The objects that the algorithm refers to, beginning with itself.

    Raises:
        NotVectorized: The reason.
    """
    algorithm = reachable[0]
    if is_builtin(type(algorithm)):
        return
    if is_vectorized(algorithm) and not is_stateless(algorithm):
        raise NotVectorized("has vectorized = True, and may keep arrays outside of its state")
    if not may_repeat(reachable, changeable=[]):
        raise NotVectorized("may have an effect that cannot be repeated, such as a log")
    if any(map(_handles_numpy_errors, filter(is_written, reachable))):
        raise NotVectorized("handles floating-point errors, which a GPU does not report")


def _handles_numpy_errors(function: Any) -> bool:
    names = list_names(function)
    texts = [value for code in list_codes(function.__code__) for value in code.co_consts]
    return bool(_OF_NUMPY_ERRORS & names) or ("errstate" in names and "raise" in texts)
