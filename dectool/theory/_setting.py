"""The setting of a prediction: a problem or none, starting points, and the end of a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._solve.arguments._no_problem import stand_in
from dectool._utils._types import Floats
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.history import History
from dectool.problems import Problem
from dectool.theory._arguments import check_algorithm, check_problem
from dectool.topology import Schedule, Topology

At = History | Mapping[str, Any] | None


@final
@dataclass(frozen=True, eq=False)
class RunEnd:
    """The state of all ranks after a number of steps."""

    state: Mapping[str, Any]
    step: int


def resolve_setting(
    algorithm: object,
    problem: Problem | None,
    topology: Topology | Schedule,
    x0: Any,
    at: At = None,
) -> tuple[Problem, Any, RunEnd | None]:
    """Return the problem or its stand-in, x0, and the end of a run, given the public arguments.

    Raises:
        ArgumentError: There is no problem, and nothing gives the shape of x.
        ArgumentTypeError: ``at`` is neither a history nor a state.
    """
    check_algorithm(algorithm)
    end = None
    if isinstance(at, History):
        end = RunEnd(at.state, at.step)
        x0 = at.x0 if x0 is None else x0
    elif isinstance(at, Mapping) and "x" in at:
        end = RunEnd(at, 0)
        x0 = at["x"] if x0 is None and problem is None else x0
    elif at is not None:
        raise ArgumentTypeError(
            f"at is a {type(at).__name__}; pass a History, or the whole state of all ranks, such "
            "as history.state or State(x=X)"
        )
    if problem is None and x0 is None:
        raise ArgumentError(
            "problem is None, so x0 must give the number of variables; pass x0=np.zeros(d), or the "
            "x0 of your run"
        )
    if problem is None:
        problem = stand_in(x0, topology, None, None)
    check_problem(problem)
    if end is not None:
        x = np.asarray(end.state["x"])
        if x.size != problem.size * problem.dim or not np.isfinite(x).all():
            raise ArgumentError(
                f"at has an x of shape {x.shape}; expected {problem.size} points of {problem.dim} "
                "finite numbers, from a run of this problem that has converged without faults"
            )
    return problem, x0, end


def find_optimum(problem: Problem) -> Floats | None:
    """Return the minimizer, (d,), or ``None`` if there is no problem or it has none."""
    try:
        return np.reshape(problem.optimum, -1)
    except ArgumentError:
        return None
