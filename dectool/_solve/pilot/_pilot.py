"""Pilot runs, with which ``Algorithm.for_problem`` checks the values that it suggests.

A value changes only if it fails on the user's own problem. The length of a run follows from sizes
and counts, never from a clock, so that the result is reproducible.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._solve._solve import solve
from dectool._solve.pilot._trend import Trend
from dectool._utils._origin import is_builtin
from dectool._utils._warnings import warn
from dectool._vectorizer._fallbacks import note_hidden
from dectool.problems import Problem, Quadratic
from dectool.topology import Schedule, Topology, as_schedule

if TYPE_CHECKING:
    from dectool.algorithms import Algorithm
    from dectool.history import History


_STRIDE = 11
"""Steps between records; a prime, so that short cycles do not look like rest."""
_FEWEST_RECORDS = 8
"""Two in each quarter of a run, which the trend compares."""
_MOST_RECORDS = 32
"""Records of a run whose trend is clear; one in doubt is extended anyway."""
_BUDGET = 0.5
"""Nominal time [s] of a run whose trend is clear."""
_MOST_SIMULATED = 64
"""Number of ranks up to which asynchronous algorithms are checked."""
_MOST_ALL_TO_ALL = 24
"""The same for compressed methods that ignore the graph; most send n² messages per step."""
_HALVINGS = 12
"""Halvings after which the step size is not the cause of a divergence."""
_HALVINGS_TO_REST = 5
"""Halvings after which iterates that still hover do so because of noise."""
_CALM = 0.1
"""Factor by which the bend per step size falls, at least, when an instability ends."""
_WORST_CASE_DIM = 16
"""Variables of the quadratic that stands in for a large problem, enough for a spectrum."""
_WORST_CASE_RATIO = 0.01
"""Ratio of its smallest curvature to its largest, so that slow and fast modes both occur."""

# Nominal times [s], which only set the length of a run.
_PER_STEP = 1e-4
_PER_VARIABLE = 1e-8
_PER_BYTE = 2e-10
_PER_GRADIENT_ENTRY = 1e-9
_PER_USERS_CALL = 3e-5
_PER_SIMULATED_RANK = 5e-5
_PER_ASYNCHRONOUS_RANK = 5e-4


def build_converging[A: Algorithm](
    build: Callable[..., A],
    suggested: Mapping[str, Any],
    given: Mapping[str, Any],
    problem: object,
    topology: Topology | Schedule,
    batch_size: int | None = None,
) -> A:
    """Create an algorithm, with a smaller step size if the suggested one does not converge.

    Args:
        build: Creates the algorithm from keyword arguments.
        suggested: The suggested hyperparameters.
        given: The user's hyperparameters, which override them and never change.
        problem: The problem; bare curvature constants cannot be checked.
        topology: The topology.
        batch_size: That of the intended run, if it is known.
    """
    values = {**suggested, **given}
    algorithm = build(**values)
    is_chosen = "lr" in given or set(suggested or vars(algorithm)) <= set(given)
    if is_chosen or not isinstance(problem, Problem) or not _needs_pilot(algorithm, problem):
        return algorithm
    try:
        found = _search(_Pilot(problem, topology, batch_size), build, values)
    except Exception as error:  # it may need further arguments; if not, solve reports the error
        note_hidden(error)
        return algorithm
    if found is None:
        warn(_explain(algorithm, problem, topology))
    return algorithm if found is None or found is values else build(**found)


def _needs_pilot(algorithm: Algorithm, problem: Problem) -> bool:
    if algorithm.asynchronous:
        return problem.size <= _MOST_SIMULATED
    if not is_builtin(type(algorithm)):
        return True
    if algorithm.needs.weights == "any" and hasattr(algorithm, "compressor"):
        return problem.size <= _MOST_ALL_TO_ALL
    # The built-in dual methods provably converge, and each of their steps is an optimization.
    return algorithm.oracle in ("gradient", "samples")


def _search(
    pilot: _Pilot, build: Callable[..., Algorithm], values: dict[str, Any]
) -> dict[str, Any] | None:
    """Return ``values``, or a copy with a smaller step size; ``None`` if all of them diverge."""
    algorithm = build(**values)
    records = pilot.count_records(algorithm)
    if records < _FEWEST_RECORDS and pilot.passes_worst_case(algorithm):
        return values

    # Iterates hover because of an instability, which a smaller step removes, or because of noise,
    # which it only scales. So the first step size that hovers stands unless a later one is calm.
    hovering: list[dict[str, Any]] = []
    calm = math.inf
    most = _HALVINGS if isinstance(values.get("lr"), int | float | np.floating) else 0
    for halvings in range(most + 1):
        values = _halve(values) if halvings else values
        calm /= 2
        trend = pilot.watch(build(**values), records)
        if trend.verdict == "settles" and trend.bend <= calm:
            # Near the limit, stability depends on the samples that a seed draws.
            return _halve(values) if halvings and algorithm.oracle == "samples" else values
        if trend.verdict != "diverges":
            calm = calm if hovering else _CALM * trend.bend
            hovering.append(values)
            if len(hovering) > _HALVINGS_TO_REST or not pilot.should_rest(algorithm):
                break
    return hovering[0] if hovering else None


def _halve(values: dict[str, Any]) -> dict[str, Any]:
    return values | {"lr": values["lr"] / 2}


def _explain(algorithm: Algorithm, problem: Problem, topology: Topology | Schedule) -> str:
    schedule = as_schedule(topology)
    parameters = algorithm.parameters()
    if schedule.period != 1 or schedule.at(0).is_directed:
        fixes = [f"use a fixed undirected graph, such as topology.ring({schedule.size})"]
    else:
        fixes = ["use a better connected graph or its lazy() weights"]
    if others := [name for name in parameters if name != "lr"]:
        fixes.append(f"pass another {' or '.join(others)}")
    has_step_size = isinstance(parameters.get("lr"), float)
    smaller = ", also with much smaller step sizes" if has_step_size else ""
    return (
        f"{algorithm!r} diverges in a pilot run on {problem.name} and {schedule.name}{smaller}; "
        f"{', or '.join(fixes)}"
    )


@final
@dataclass(frozen=True)
class _Pilot:
    """The setting in which algorithms are tried."""

    problem: Problem
    topology: Topology | Schedule
    batch_size: int | None

    def should_rest(self, algorithm: Algorithm) -> bool:
        """Return whether the iterates of a converging run stop moving."""
        is_sampled = self.batch_size is not None and algorithm.oracle != "samples"
        return algorithm.exact and not (is_sampled or self.problem._variance)

    def count_records(self, algorithm: Algorithm) -> int:
        """Return the number of records that fit the budget, from nominal times of a step."""
        problem = self.problem
        probe = self._run(algorithm, steps=1)
        seconds = _PER_STEP + _PER_VARIABLE * problem.size * problem.dim
        seconds += _PER_BYTE * probe.last["bytes"]
        seconds += _PER_GRADIENT_ENTRY * probe.last["gradients"] * problem.dim
        if problem._has_own_code:
            seconds += _PER_USERS_CALL * problem.size
        if probe.about["backend"] == "sim":
            each = _PER_ASYNCHRONOUS_RANK if algorithm.asynchronous else _PER_SIMULATED_RANK
            seconds += each * problem.size
        return int(_BUDGET / (_STRIDE * seconds))

    def passes_worst_case(self, algorithm: Algorithm) -> bool:
        """Return whether it converges on a small quadratic with the problem's largest curvature."""
        if algorithm.oracle != "gradient":  # single samples have a larger curvature
            return False
        shape = (self.problem.size, min(self.problem.dim, _WORST_CASE_DIM))
        rng = np.random.default_rng(0)
        curvatures = self.problem.L_max * np.geomspace(1.0, _WORST_CASE_RATIO, shape[1])
        h = np.broadcast_to(curvatures, shape)
        small = replace(self, problem=Quadratic(h, h * rng.normal(1, 0.1, shape)), batch_size=None)
        try:
            records = small.count_records(algorithm)
            return (
                records >= _FEWEST_RECORDS and small.watch(algorithm, records).verdict != "diverges"
            )
        except Exception:  # it may be written for the shape of the user's problem
            return False

    def watch(self, algorithm: Algorithm, records: int) -> Trend:
        """Run the algorithm for about ``records`` records, or longer if its trend is in doubt."""
        records = min(max(records, _FEWEST_RECORDS), _MOST_RECORDS)
        trend = Trend(records, should_rest=self.should_rest(algorithm))
        self._run(
            algorithm,
            steps=trend.most_records * _STRIDE,
            record_every=_STRIDE,
            metrics={"bend": trend.measure_bend},
            stop=trend.is_decided,
        )
        return trend

    def _run(self, algorithm: Algorithm, **options: Any) -> History:
        from dectool._solve.pilot._silenced_run import hide_effects

        own_problem = self.problem if self.problem._has_own_code else None
        with hide_effects((algorithm, own_problem, self.topology)):
            return solve(
                algorithm,
                self.problem,
                topology=self.topology,
                backend="sim" if algorithm.asynchronous else "stacked",
                batch_size=self.batch_size,
                optimum=False,
                progress=False,
                **options,
            )
