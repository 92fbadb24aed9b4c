"""Chooses how a prediction covers the graphs: as a period, as a list, by their law, or by draws."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import numpy as np

from dectool._utils._origin import is_builtin
from dectool._utils._types import T
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems.objectives._no_problem import NoProblem
from dectool.theory._arguments import check_algorithm, check_problem
from dectool.theory._shared_coin import NoSingleMatrixError
from dectool.theory.random_graphs._analysis import RandomGraphs, find_coin
from dectool.theory.random_graphs._law_moments import Variance
from dectool.theory.random_graphs._moments import check_size
from dectool.theory.random_graphs._steps import NeedsSampleError
from dectool.topology import Schedule, Topology, as_schedule
from dectool.topology.schedules._links import find_links, open_links
from dectool.topology.schedules._sample import Sample, draw_graphs, find_law, list_graphs

_LISTED = 4096
"""Largest number of graphs that are listed exactly."""
_DRAWS = 2000
_CHECKED = 30
"""Draws on which a step is tested, if the law gives its moments."""
_CHECKS_OF_LAW = 500
"""Draws against which a user's moments are tested."""


def predict_on(
    who: str,
    algorithm: Algorithm,
    problem: Problem,
    topology: Topology | Schedule,
    fixed: Callable[[Schedule], T],
    random: Callable[[RandomGraphs], T],
) -> T:
    """Return a prediction, from ``random`` if the graphs or a coin are random, else from ``fixed``.

    Raises:
        ArgumentError: The problem is too large for memory, or has no quadratic model.
        TopologyError: The draws are evidently not independent.
    """
    check_algorithm(algorithm)
    check_problem(problem)
    schedule = open_links(as_schedule(topology), needs_period=True)
    if isinstance(problem, NoProblem):
        if schedule.period is None:
            raise ArgumentError(
                f"{who} on the random graphs of {schedule.name} needs a problem, but problem is "
                "None; if the algorithm never calls grad, pass problems.Averaging(X) for its "
                "starting points X"
            )
        return fixed(schedule)
    listed = None
    if schedule.period is None:
        check_size(problem.size * problem.dim)
        listed = list_graphs(schedule, _LISTED)
    if listed is not None and len(listed.graphs) == 1:
        make = listed.graphs.__getitem__
        schedule = Schedule(make, size=schedule.size, period=1, name=schedule.name)

    def predict(has_coin: bool) -> T:
        if schedule.period is not None and not has_coin:
            return fixed(schedule)
        if find_links(schedule) is not None:
            raise ArgumentError(
                f"{algorithm.name} draws random numbers, which no prediction on {schedule.name} "
                "covers; measure it with dectool.solve"
            )
        known = listed if schedule.period is None else Sample((schedule.at(0),), np.ones(1))
        if known is None and (found := _find_moments(who, schedule)):
            with suppress(NeedsSampleError):
                return random(RandomGraphs(problem, schedule, *found, has_coin=has_coin))
        sample = known or draw_graphs(who, schedule, _DRAWS)
        return random(RandomGraphs(problem, schedule, sample, has_coin=has_coin))

    # A periodic step may read its number, so a coin that is numbered by it raises no error.
    if algorithm.period != 1 and not is_builtin(type(algorithm)):
        has_coin = False
        with suppress(Exception):  # the prediction reports it
            has_coin = find_coin(algorithm, problem, schedule).is_drawn
        return predict(has_coin)
    try:
        return predict(has_coin=False)
    except NoSingleMatrixError as error:
        refusal = error
    try:
        has_coin = find_coin(algorithm, problem, schedule).is_drawn
    except NoSingleMatrixError:
        raise
    except Exception:  # it needs the step's number as a real integer
        has_coin = False
    if not has_coin:
        raise refusal
    return predict(has_coin=True)


def _find_moments(who: str, schedule: Schedule) -> tuple[Sample, Variance] | None:
    """Return the mean graph and some of probability 0, and the variance; if the law is known."""
    law = find_law(schedule)
    if law is None:
        return None
    is_trusted = is_builtin(type(getattr(law._forward, "__self__", None)))
    drawn = draw_graphs(who, schedule, _CHECKED if is_trusted else _CHECKS_OF_LAW)
    try:
        variance = Variance(law)
        if not (is_trusted or variance.fits([drawn.graphs[k] for k in np.asarray(drawn.draws)])):
            return None
        mean = Topology(law.mean, name=schedule.name, require_connected=False)
    except AssertionError, ValueError:  # a user's function may insist on a symmetric X
        return None
    # A step may treat a rank without neighbors specially, which few draws would show.
    empty = Topology(np.eye(law.size), name=schedule.name, require_connected=False)
    graphs = (mean, empty, *drawn.graphs[:_CHECKED])
    return Sample(graphs, np.eye(len(graphs))[0]), variance
