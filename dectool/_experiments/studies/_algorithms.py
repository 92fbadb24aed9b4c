"""A study of algorithms on a problem: a sweep of solves."""

from __future__ import annotations

import dataclasses
import itertools
import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from dectool._experiments.solving._solve import check_numbers, solve, stop_rule, usual_interval
from dectool._experiments.studies._arguments import Sweep, combinations, format_swept, named
from dectool._experiments.studies._execution import Execution, Outcome, Trial
from dectool._runtime._run import checked_faults
from dectool._utils._text import nearest
from dectool.backends import backend_of
from dectool.comparison import Comparison, Run
from dectool.errors import ArgumentError, ArgumentTypeError, DectoolError
from dectool.metrics import KNOWN, check_known
from dectool.problems import Problem


def compare_algorithms(
    algorithms: Any,
    problem: Any,
    places: Mapping[str, Mapping[str, Any]],
    seeds: Sequence[int],
    sweep: Sweep,
    tolerance: Mapping[str, float] | None,
    options: dict[str, Any],
    execution: Execution,
) -> Comparison:
    """Solve with every combination; see :func:`dectool.compare` for the arguments.

    ``places`` has the "topologies", "networks" and "computes" by name, and ``options`` the other
    arguments of :func:`dectool.solve`.
    """
    backend_of(options["backend"])
    _check_tolerance(tolerance)
    problems = _problems(problem, seeds)
    # A fault common to all combinations is an error, not a table of refusals.
    first, steps = problems[seeds[0]], options["steps"]
    if options["record_every"] is None:
        options["record_every"] = usual_interval(first, steps)
    check_numbers(first, steps, options["record_every"], options["batch_size"])
    stop_rule(options["stop"])
    if isinstance(options["stop"], Mapping):
        check_known(first, options["stop"], "stop")
    usual = {"gap": 1e-6} if first.has_optimum else {}
    limits = usual if tolerance is None else dict(tolerance)
    check_known(first, limits, "tolerance")
    options["faults"] = checked_faults(options["faults"], options["backend"])
    algorithms = named("algorithms", algorithms, lambda a: a.name)
    trials = []
    grid = itertools.product(_swept(algorithms, sweep), *(one.items() for one in places.values()))
    for ((name, algorithm, values), *place), seed in itertools.product(grid, seeds):
        (graph, network, compute), models = zip(*place, strict=True)
        swept = {key: format_swept(one) for key, one in values.items()}
        run = Run(name, graph, network, compute, seed, "", settings=swept)
        own = dict(zip(("topology", "network", "compute"), models, strict=True), seed=seed)
        job = partial(_solve, run, algorithm, problems[seed], limits, {**options, **own})
        trials.append(Trial(run, job))
    kinds = {"algorithms": algorithms, **places, "problems": problems}
    parts = {f"{kind}[{k!r}]": one for kind, given in kinds.items() for k, one in given.items()}
    runs = execution.run(trials, lambda run, end: dataclasses.replace(run, **end), parts | options)
    about = {"problem": first.name, "backend": options["backend"], "steps": int(steps)}
    return Comparison(runs, {**about, "tolerance": limits})


def _swept(algorithms: Mapping[str, Any], sweep: Sweep) -> list[tuple[str, Any, dict[str, Any]]]:
    """Return each algorithm with each combination of the swept values that it has."""
    from dectool.algorithms import Algorithm

    found, known = [], set[str]()
    for name, one in algorithms.items():
        if not isinstance(one, Algorithm):
            raise ArgumentTypeError(
                f"algorithms[{name!r}] is {one!r}; pass an instance, such as "
                "algorithms.EXTRA(lr=0.1)"
            )
        own: Any = one
        fields = [f.name for f in dataclasses.fields(own)] if dataclasses.is_dataclass(own) else []
        known.update(fields)
        for values in combinations(sweep, fields):
            changed = dataclasses.replace(own, **values) if values else one
            found.append((name, changed, values))
    for name in sweep.keys() - known:
        raise ArgumentError(f"{name} is swept, but no algorithm has it; {nearest(name, known)}")
    return found


def _solve(
    run: Run,
    algorithm: Any,
    problem: Problem,
    tolerance: Mapping[str, float],
    options: Mapping[str, Any],
    _: Path | None,
) -> Outcome:
    """Return the fields of one run."""
    try:
        with warnings.catch_warnings():
            # The status column has it.
            warnings.filterwarnings("ignore", ".* diverged", RuntimeWarning)
            history = solve(algorithm, problem, progress=False, **options)
    except DectoolError as error:
        return {"status": "refused", "error": str(error)}
    except Exception as error:
        place = f"{run.topology}, {run.network}, {run.compute}"
        error.add_note(f"in the run of {run.algorithm} on {place}, seed={run.seed}")
        raise
    return {
        "status": history.status,
        "rate": history.rate(),
        "reached": history.first(**tolerance) if tolerance else None,
        "records": history.records,
    }


def _problems(problem: Any, seeds: Sequence[int]) -> dict[int, Problem]:
    """Return the problem of each seed, with its optimum computed once for all processes."""
    made = {}
    for seed in seeds:
        one = problem if isinstance(problem, Problem) or not callable(problem) else problem(seed)
        if not isinstance(one, Problem):
            raise ArgumentTypeError(
                f"problem is a {type(one).__name__}; expected a problem from dectool.problems, or "
                "a function that creates one from a seed"
            )
        if one.has_optimum:
            _ = one.optimum, one.optimal_value
        made[seed] = one
    return made


def _check_tolerance(tolerance: Mapping[str, float] | None) -> None:
    for metric in tolerance or {}:
        if metric not in KNOWN:
            raise ArgumentError(
                f"tolerance contains {metric!r}, which is not a metric; {nearest(metric, KNOWN)}"
            )
    if tolerance is not None and not tolerance:
        raise ArgumentError("tolerance is empty; specify a metric, such as {'gap': 1e-6}")
