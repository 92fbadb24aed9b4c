"""Whether a solve whose iterates are finite has diverged, or is on its way to."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from dectool._history_columns import main_column
from dectool._utils._warnings import Advice
from dectool.problems import Problem

_Columns = Mapping[str, np.ndarray[Any, Any]]

FAR = 1e3
"""Distance from the optimum, in lengths of the problem, beyond which a run has diverged."""
GROWTH = 1.5
"""Factor by which diverging iterates grow in the second half of a run; linear growth has 2."""
_RISE = 10.0
"""Multiple of its initial size by which an error has risen if the run gets advice."""
_FEWEST_STEPS = 20
"""Steps from which a rise is more than the first moves of a method."""
_LATE_SHARE = 0.1
"""Least share of such a rise in the last quarter of the run; growth like a square root has 0.13."""
_SLOWING = 0.6
"""Ratio of the last speed to that halfway below which iterates settle; 1 / √k gives 0.71."""
_SOLVED = 1e-6
"""Ratio of the first error to the last below which a run has started at a solution."""


class Scales(NamedTuple):
    """A problem's ``heterogeneity`` and ``_stiffness``, which depend on all shards."""

    heterogeneity: float
    stiffness: float


def find_far_away(
    columns: _Columns, problem: Problem, variance: float, scales: Scales | None = None
) -> str | None:
    r"""Describe the end of a run if it is where no convergent method comes.

    That is, farther from the optimum than at any record before, and more than :data:`FAR` times
    as far as the start, the origin, and the minima of the local functions, about
    :math:`\|\nabla f_i(x^*)\| / \mu`. A method with a bias stays among these wherever it
    starts, and a slow one near its start.

    Args:
        columns: All records of the run.
        problem: The problem of the ranks that are measured.
        variance: Expected squared norm of the noise in a gradient.
        scales: Those of the problem, if this process cannot compute them.
    """
    last, n = float(columns["distance"][-1]), problem.size
    if math.isnan(last):
        return None
    # The run may resume one that did not know the optimum.
    distances = columns["distance"][~np.isnan(columns["distance"])]
    known = max(distances[0], math.sqrt(n) * float(np.linalg.norm(problem.optimum)))
    if not last > FAR * known or last < distances.max():
        return None
    heterogeneity, stiffness = scales or Scales(problem.heterogeneity, problem._stiffness)
    has_constants = problem._has_curvature and not problem._redefined
    bounds = (problem.mu_min, problem.mu, problem.L) if has_constants else (stiffness,)
    curvature = next((c for c in bounds if c > 0.0), math.inf)
    minima = math.sqrt(n * (heterogeneity + variance)) / curvature
    if not last > FAR * max(known, minima) > 0.0:
        return None
    return (
        f"x of rank {columns['worst_rank'][-1]} at step {columns['step'][-1]:.0f} is "
        f"{columns['worst_distance'][-1]:.3g} from the optimum, the largest distance so far"
    )


def find_growth(columns: _Columns, first: float, early: float, last: float) -> str | None:
    """Describe the end of a run without a known optimum if its error and its iterates blow up.

    The error is the user's distance, else the objective, else the change of the iterates.
    The objective alone does not tell: it may rise on the way to a saddle point. There the iterates
    come to rest and the gradient shrinks, which shows even if only the two ends are recorded.
    Under bounded gradients, iterates that have blown up jump about instead of growing further.

    Args:
        columns: All records of the run.
        first: The norm of the initial iterates.
        early: Their largest norm in the first half of the run.
        last: Their norm at the end.
    """
    name = main_column(columns)
    gradient = columns["grad_norm"]
    if name == "objective":
        # An objective that starts at zero changes by the norm of its gradient over a unit length.
        scale = abs(columns[name][0]) or gradient[0]
    elif name == "distance":  # the user's, which a resumed run may lack at first
        distances = columns[name]
        scale = distances[np.argmax((distances > 0.0) & (distances < math.inf))]
        if not np.nan_to_num(columns["change"]).any():  # the variables are in the state, not in x
            early, last = distances[: max(1, len(distances) // 2)].max(), distances[-1]
    else:
        name = "change"
        moves = columns[name][1:-1]
        # Without a record in between, only a size that no solution has tells.
        scale = np.max(moves[: 1 + len(moves) // 4]) if len(moves) else FAR**2 * max(first, 1.0)
    has_risen = scale > 0.0 and not columns[name][-1] <= FAR * scale
    has_grown = last > GROWTH * early or FAR * first < last < FAR * columns["change"][-1]
    has_grown = has_grown or last == math.inf
    # Without a gradient, a run that leaves a tiny start looks like one that blows up.
    is_settling = gradient[-1] < gradient[0] if name == "objective" else not last > FAR
    if name == "objective" and columns[name][0] == 0.0 and not last > FAR:
        # A start at the minimizer has no scale, and the ranks leave it before they return.
        is_settling = gradient[-1] < gradient[: max(1, len(gradient) // 2)].max()
    if not (has_risen and has_grown) or is_settling:
        return None
    return (
        f"the {name} at step {columns['step'][-1]:.0f} is {columns[name][-1]:.3g}, more than "
        f"{FAR:g} times its initial size, and the iterates have grown"
    )


def describe_rise(method: str, columns: _Columns, about: Mapping[str, Any]) -> str | None:
    """Return advice if the objective rises steadily to the end.

    A right method may raise the objective too: towards a saddle point, where the gradient and the
    distance shrink, or from a good start to its bias or to a constraint, where the rise levels off
    or the iterates slow down.

    Args:
        method: Name of the algorithm.
        columns: All records of a run that has not diverged.
        about: Its "replaced" and "channel", if it has them.
    """
    # A user-defined objective may be one to maximize, and an attack is meant to do harm.
    if "objective" in about.get("replaced", ()) or "channel" in about:
        return None
    values = columns["objective"]
    steps = columns["step"]
    if len(values) < 3 or steps[-1] < _FEWEST_STEPS or not np.isfinite(values).all():
        return None
    rise = values[-1] - values[0]
    scale = abs(values[0]) or columns["grad_norm"][0]  # as in find_growth
    if not rise > _RISE * scale > 0.0:
        return None
    for errors in (columns["grad_norm"], columns["distance"]):
        if errors[-1] < errors[0] or errors[0] < _SOLVED * errors[-1]:
            return None
    eighths = np.linspace(steps[0], steps[-1], 9)
    levels = np.interp(eighths, steps, values)
    by_eighth = np.diff(levels)
    if by_eighth[2:].min() <= 0.0 or by_eighth[-2:].sum() < _LATE_SHARE * rise:
        return None
    speeds = columns["change"][1:] / np.maximum(np.diff(steps), 1)
    if speeds[-1] < _SLOWING * speeds[len(speeds) // 2]:
        return None
    return Advice(
        f"the objective of {method} has risen steadily from {values[0]:.3g} to {values[-1]:.3g} at "
        f"step {steps[-1]:.0f}; check the sign of its step, or use a smaller lr"
    )
