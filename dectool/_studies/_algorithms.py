"""A study of algorithms on a problem: a sweep of solves."""

from __future__ import annotations

import copy
import dataclasses
import itertools
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from dectool._io._lookup import UnreadableError, create_directory, is_directory
from dectool._runtime._arguments import checked_faults, default_backend
from dectool._runtime._pool import BaseCluster
from dectool._solve._inputs import Sources, collect_sources, find_inputs
from dectool._solve._options import Options
from dectool._solve._solve import solve
from dectool._solve.arguments._among import check_among, judged_by
from dectool._solve.arguments._channel import UsersChannel
from dectool._solve.arguments._checkpoint import check_checkpoint
from dectool._solve.arguments._device import DeviceError, check_device
from dectool._solve.arguments._no_problem import stand_in
from dectool._solve.arguments._optimum import find_optimum
from dectool._solve.arguments._record_interval import (
    advise_interval,
    check_numbers,
    usual_interval,
)
from dectool._solve.arguments._start import starting_points
from dectool._solve.arguments._stop import check_limits, stop_rule
from dectool._studies._arguments import (
    Sweep,
    check_seeds,
    check_sweep,
    combinations,
    format_swept,
    named,
)
from dectool._studies._checkpoints import CheckpointFinder, with_files
from dectool._studies._compare_arguments import CompareArguments, fit_networks, refuse
from dectool._studies._execution import Execution
from dectool._studies._groups import name_group, solve_group
from dectool._studies._solves import (
    describe_sources,
    record_warnings,
    run_solves,
    summarize,
)
from dectool._studies._storage import hash_optima
from dectool._studies._trial import Group, Outcome, Trial
from dectool._user_code._annotations import read_signature
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool._user_code.hashing._hashing import Unkeyed
from dectool._utils._checks import check_int, check_seconds
from dectool._utils._origin import is_builtin
from dectool._utils._text import nearest
from dectool._utils._warnings import warn
from dectool.backends._registry import backend_of, check_system
from dectool.communicator import seeded_process
from dectool.comparison import Comparison, Run
from dectool.comparison._tuning import OWN_TOLERANCE, TOLERANCE
from dectool.errors import ArgumentError, ArgumentTypeError, DectoolError
from dectool.metrics import _check_metrics, _select_measured
from dectool.problems import Problem
from dectool.problems._samplers import PHILOX, SAMPLERS, check_sampler
from dectool.problems.objectives._no_problem import NoProblem
from dectool.topology import Schedule, ring
from dectool.topology._study_seed import use_study_seeds
from dectool.topology.io._argument import convert_topology

_OF_SIZE = (
    "to sweep the number of ranks, pass functions of n, as in compare(algorithms, lambda n: ..., "
    "topologies=[topology.ring])"
)
# In place of a rank: with the problem's stream, an initial point would be a copy of its data.
_GRAPH_STREAM = -1
_START_STREAM = -2


def compare_algorithms(algorithms: Any, problem: Any, given: CompareArguments) -> Comparison:
    """Solve with every combination; see :func:`dectool.compare`."""
    refuse("training", {**given.judging, "control": given["control"] or None, **given.large})
    given.check_settings([field.name for field in dataclasses.fields(Options)])
    environments = given.places
    settings = dict(given.settings)
    execution = given.execution
    if settings.pop("trace", False):
        raise ArgumentError("compare keeps no traces; pass trace=True to dectool.solve")
    if settings.pop("on_record", None) is not None:
        raise ArgumentError(
            "compare has no on_record=, since it joins runs; use dectool.study, and pass on_record "
            "to the solve in its experiment"
        )
    if given["steps"] is given["duration"] is None:
        of_training = "; a training function needs two arguments, as in train(comm, strategy)"
        raise ArgumentTypeError(
            "a comparison on a problem needs steps= or duration=, such as steps=1000"
            + (of_training if callable(problem) else "")
        )
    seeds = (0,) if given["seeds"] is None else check_seeds(given["seeds"])
    if "seed" in settings and seeds != (0,):
        raise ArgumentError("seed= and seeds= are mutually exclusive; omit one of them")
    seeds = check_seeds([settings.pop("seed")]) if "seed" in settings else seeds
    backend = given["backend"]
    # A cluster's ranks belong to this process, and more processes would only share the same GPUs.
    is_local = isinstance(backend, BaseCluster) or given["device"] not in (None, "cpu")
    if is_local and execution.processes is execution.executor is None:
        execution = dataclasses.replace(execution, processes=1)
    options = {**given.of_solves, **given.common, "backend": backend, "check": given["check"]}
    options |= settings
    # The options are part of the key of a stored run, so those that are not given are left out.
    options |= {name: value for name, value in given.if_given.items() if value is not None}
    grid = environments, seeds, check_sweep(given["sweep"])
    return _solve_all(algorithms, problem, *grid, given["tolerance"], options, execution)


def _solve_all(
    algorithms: Any,
    problem: Any,
    places: Mapping[str, Mapping[str, Any]],
    seeds: Sequence[int],
    sweep: Sweep,
    tolerance: Mapping[str, float] | None,
    options: dict[str, Any],
    execution: Execution,
) -> Comparison:
    """Plan the runs, make them, and return their comparison.

    ``places`` has the "topologies", "networks" and "computes" by name, and ``options`` the other
    arguments of :func:`dectool.solve`.
    """
    has_backend = options["backend"] is not None
    if not has_backend:
        networks = places["networks"].values()
        has_faults = bool(checked_faults(options["faults"], "sim"))
        options["backend"] = "sim" if has_faults else default_backend(*networks)
    backend = options["backend"]
    backend = backend_of(backend.backend if isinstance(backend, BaseCluster) else backend).name
    check_system(backend)
    if tolerance is not None and not tolerance:
        raise ArgumentError("tolerance is empty; specify a metric, such as {'gap': 1e-6}")
    if problem is None:
        problem = _describe_absent(places["topologies"], options)
    algorithms = named(
        "algorithms", algorithms, lambda a: a.__name__ if isinstance(a, type) else a.name
    )
    sizes = _sizes(sweep, problem, places["topologies"], algorithms)
    problems = {(n, seed): _problem(problem, n, seed) for n in sizes for seed in seeds}
    first = problems[sizes[0], seeds[0]]
    if all(instance.size == 1 for instance in problems.values()):
        places = fit_networks(places, 1)  # stored runs of one rank name a fabric with its node
    derived = ["record_every"] if options["record_every"] is None else []
    limits = _check_options(first, tolerance, sweep, options)
    offload = options.pop("offload", None)
    check_device(
        options.get("device"), first, backend, offload=offload, has_channel="channel" in options
    )
    if not has_backend and all(getattr(a, "asynchronous", False) for a in algorithms.values()):
        backend = "sim"
    options["faults"] = checked_faults(options["faults"], backend)
    sampler = check_sampler(options.pop("sampler")) if "sampler" in options else None

    @cache
    def given(n: int | None, seed: int) -> dict[str, Any]:
        return _options_of(problems[n, seed], seed, [*limits], options)

    schedules: dict[str, Schedule] = {}

    @cache
    def graph_of(name: str, n: int, seed: int) -> Any:
        graph = places["topologies"][name]
        if graph is None:
            return ring(n)  # as in solve
        if callable(graph):
            graph = _create_graph(name, graph, n, seed)
            if isinstance(graph, Schedule) and graph._is_unseeded:  # runs on one object can join
                graph = schedules.setdefault(fingerprint(graph), graph)
        return graph if options["check"] else convert_topology(graph, connected=False)

    if tolerance is None and "distance" in options.get("metrics", ()):
        limits = dict(OWN_TOLERANCE)
    elif tolerance is None and given(sizes[0], seeds[0]).get("optimum", first.has_optimum):
        limits = dict(TOLERANCE)
    if derived and "duration" not in options:
        measured = _select_measured(first, options.get("metrics") or {})
        lengths = options["steps"], options["batch_size"], options.get("checkpoint_every")
        advise_interval(algorithms.values(), measured, *lengths)
    planned = []
    methods = _swept(algorithms, sweep, is_size=sizes != [None])
    grid = itertools.product(methods, *(choices.items() for choices in places.values()))
    for ((name, algorithm, values), *environment), seed in itertools.product(grid, seeds):
        (graph, network, compute), models = zip(*environment, strict=True)
        swept = {key: format_swept(value) for key, value in values.items()}
        run = Run(name, graph, network, compute, seed, "", settings=swept)
        n = None if sizes == [None] else values["n"]
        run_options = {**given(n, seed), "topology": graph_of(graph, problems[n, seed].size, seed)}
        run_options |= {"network": models[1], "compute": models[2], "seed": seed}
        if algorithm.asynchronous and not has_backend:
            run_options["backend"] = "sim"
            check_device(options.get("device"), first, "sim", offload=offload)
        planned.append((run, (algorithm, problems[n, seed]), run_options))
    execution = execution.join_job({one.size for one in problems.values()}, options)
    sampler, files = execution.decide(partial(_find_checkpoints, planned, sampler, derived))
    stop = dict(options["stop"]) if isinstance(options["stop"], Mapping) else None
    revision: dict[str, Any] = {"revision": 1} if "duration" in options else {}
    stored = {
        id(instance): instance for instance in problems.values() if execution.directory is not None
    }
    optima = {
        key: hash_optima([instance, options.get("metrics")]) for key, instance in stored.items()
    }
    trials = []
    for (run, solved, run_options), paths in zip(planned, files, strict=True):
        final = with_files(_with_sampler(solved, run_options, sampler), paths)
        if offload is not None and "device" in final:
            final["offload"] = Unkeyed(offload)
        job = partial(_solve, run, *solved, limits, final, **revision)
        key = name_group(*solved, final)
        group = None if key is None else Group(key, solve_group)
        named_run = dataclasses.replace(run, stop=stop)
        shared = solved[1], final["topology"]
        trials.append(
            Trial(named_run, job, group=group, optima=optima.get(id(solved[1]), ""), shared=shared)
        )
    by_seed = {seed: instance for (_, seed), instance in problems.items()}
    kinds = {"algorithms": algorithms, **places, "problems": by_seed}
    parts = {f"{kind}[{k!r}]": part for kind, many in kinds.items() for k, part in many.items()}
    timed = "duration" in options
    length = {"duration": float(options["duration"])} if timed else {"steps": int(options["steps"])}
    about = {"problem": first.name, "backend": backend, **length, "tolerance": limits}
    if starting_points(first, given(sizes[0], seeds[0]).get("x0")).dtype == np.float32:
        about["dtype"] = "float32"
    if "device" in options:
        about["device"] = options["device"]
    if "among" in options:
        about["among"] = given(sizes[0], seeds[0])["among"]
    return run_solves(
        execution, trials, parts | options, lambda runs, _, noted: Comparison(runs, about | noted)
    )


def _check_options(
    problem: Problem, tolerance: Mapping[str, float] | None, sweep: Sweep, options: dict[str, Any]
) -> dict[str, float]:
    """Raise for a mistake that all runs share, instead of refusing each; return the tolerance."""
    steps = options["steps"]
    if "duration" in options:
        if steps is not None:
            raise ArgumentError("steps= and duration= are mutually exclusive; omit one of them")
        check_seconds("duration", options["duration"])
        check_numbers(problem, 0, 1, options["batch_size"])
    else:
        if options["record_every"] is None:
            options["record_every"] = usual_interval(problem, steps)
        check_numbers(problem, steps, options["record_every"], options["batch_size"])
    metrics = _check_metrics(
        options.get("metrics"), taken=[*Run("", "", "", "", 0, "").row(), *sweep]
    )
    measured = _select_measured(problem, metrics)
    stop_rule(options["stop"], measured, metrics)
    check_limits(tolerance or {}, "tolerance", measured, metrics)
    if "channel" in options:
        UsersChannel(options["channel"])
    if "checkpoint" in options:
        options["checkpoint"] = Path(options["checkpoint"]).absolute()
        create_directory(options["checkpoint"])
    check_checkpoint(
        options.get("checkpoint"), options.get("checkpoint_every"), options["record_every"] or 1
    )
    if "resume" in options:
        given = options["resume"]
        if not isinstance(given, (str, os.PathLike)) or not is_directory(Path(given)):
            raise ArgumentError(
                f"resume={given!r} is not a directory; pass the checkpoint= of an earlier compare"
            )
        options["resume"] = Path(given).absolute()
    return dict(tolerance or {})


def _options_of(
    problem: Problem, seed: int, needed: Sequence[str], options: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the options for a problem, whose optimum is computed here once for all processes."""
    resolved = dict(options)
    stop = options["stop"]
    metrics = options.get("metrics", ())
    limited = (*needed, *(stop if isinstance(stop, Mapping) else ()))
    columns = [name for name in limited if name not in metrics]
    if "among" in resolved:
        resolved["among"] = check_among(resolved["among"], problem.size)
    evaluated = judged_by(_select_measured(problem, metrics), resolved.get("among")).problem
    on_ranks = getattr(resolved["backend"], "backend", resolved["backend"]) in ("mpi", "elastic")
    known = find_optimum(evaluated, resolved.get("optimum"), columns, on_ranks=on_ranks)
    if known != problem.has_optimum:
        resolved["optimum"] = known
    if callable(resolved.get("x0")):
        resolved["x0"] = _create_start(resolved["x0"], problem.size, seed)
    if "x0" in resolved:
        starting_points(problem, resolved["x0"])
    return resolved


def _describe_absent(topologies: Mapping[str, Any], options: Mapping[str, Any]) -> Any:
    """Return a function of the seed, and of n if that is swept, in place of the problem."""
    x0 = options.get("x0")
    graphs = [graph for graph in topologies.values() if graph is not None]
    fixed = next((graph for graph in graphs if not callable(graph)), None)

    @cache  # runs are joined only if they have the same problem
    def share(size: int, shape: tuple[int, ...]) -> Problem:
        return NoProblem(size, shape)

    def create(seed: int, n: int | None = None) -> Problem:
        graph = fixed if n is None else ring(n)
        size = None if graph is None else graph.size
        if callable(x0) and size is None and "n" in read_signature(x0).parameters:
            raise ArgumentError("x0 takes n, but nothing gives it; pass a topology, or sweep n")
        start = _create_start(x0, size or 0, seed) if callable(x0) else x0
        absent = stand_in(start, graph, None, options["batch_size"])
        return share(absent.size, absent.shape)

    return create


def _sizes(
    sweep: Sweep, problem: Any, topologies: Mapping[str, Any], algorithms: Mapping[str, Any]
) -> list[int | None]:
    """Return the swept numbers of ranks, or ``[None]``; "n" may also be a hyperparameter."""
    if "n" not in sweep:
        return [None]
    given = {name: graph for name, graph in topologies.items() if graph is not None}
    is_field = any(hasattr(method, "n") for method in algorithms.values())
    if not any(map(callable, given.values())) and (given or is_field):
        return [None]
    fixed = [f"topologies[{name!r}]" for name, graph in given.items() if not callable(graph)]
    if not callable(problem):
        fixed.insert(0, "problem")
    if fixed:
        raise ArgumentError(f"n is swept, but {fixed[0]} has a fixed size; {_OF_SIZE}")
    return [check_int("sweep['n']", n, 1) for n in sweep["n"]]


def _create_graph(name: str, function: Callable[..., Any], n: int, seed: int) -> Any:
    with seeded_process(seed, _GRAPH_STREAM):
        graph = _call(f"topologies[{name!r}]", function, "n", n, seed)
    if seed == 0 and isinstance(graph, Schedule) and "_has_own_seed" in vars(graph):
        graph = graph._freeze()
        del vars(graph)["_has_own_seed"]  # it affects no graph of this run, so its key omits it
    return graph


def _create_start(function: Callable[..., Any], n: int, seed: int) -> Any:
    with seeded_process(seed, _START_STREAM):
        return _call("x0", function, "seed", n, seed)


def _call(what: str, function: Callable[..., Any], usual: str, n: int, seed: int) -> Any:
    """Call a function with those of ``n`` and ``seed`` that it names, and always with ``usual``."""
    values = {"n": n, "seed": seed}
    signature = read_signature(function)
    names = signature.parameters.keys() - getattr(function, "keywords", {}).keys()
    named = {name: value for name, value in values.items() if name in names}
    first = next(iter(signature.parameters), None)
    unnamed = [] if usual in named or first in named else [values[usual]]
    try:
        signature.bind(*unnamed, **named)
    except TypeError as error:
        raise ArgumentTypeError(
            f"{what} cannot be called with only n and seed: {error}; pass a function such as "
            "lambda n, seed: ..."
        ) from None
    return function(*unnamed, **named)


def _swept(
    algorithms: Mapping[str, Any], sweep: Sweep, *, is_size: bool
) -> list[tuple[str, Any, dict[str, Any]]]:
    """Return each algorithm with each combination of its swept values, and of "n" if a size."""
    from dectool.algorithms import Algorithm

    variants = []
    known = set[str]()
    for name, algorithm in algorithms.items():
        if not isinstance(algorithm, Algorithm):
            raise ArgumentTypeError(
                f"algorithms[{name!r}] is {algorithm!r}; pass an instance, such as "
                "algorithms.EXTRA(lr=0.1)"
            )
        instance: Any = algorithm
        fields = (
            [f.name for f in dataclasses.fields(instance)]
            if dataclasses.is_dataclass(instance)
            else []
        )
        used = [*fields, "n"] if is_size else fields
        known.update(used)
        for field in sweep.keys() & fields:
            if callable(getattr(instance, field)) and not any(map(callable, sweep[field])):
                warn(
                    f"sweep replaces the schedule that algorithms[{name!r}] has as {field} with "
                    "constants; to tune a schedule, sweep functions, or create it in the "
                    "experiment of dectool.study"
                )
        for values in combinations(sweep, used):
            changes = {key: value for key, value in values.items() if key in fields}
            variant = dataclasses.replace(instance, **changes) if changes else algorithm
            variants.append((name, variant, values))
    for name in sweep.keys() - known:
        hint = nearest(name, known) if known else "declare it as a field of a dataclass"
        hint = _OF_SIZE if name == "n" else hint
        raise ArgumentError(f"{name} is swept, but no algorithm has it; {hint}")
    return variants


def _solve(
    run: Run,
    algorithm: Any,
    problem: Problem,
    tolerance: Mapping[str, float],
    options: Mapping[str, Any],
    store_path: Path | None,
    revision: int = 0,
) -> Outcome:
    """Return the fields of one run.

    ``revision`` only changes the key: in timed runs of version 0.5, "step" is a record's index.
    """
    options = {name: o.value if type(o) is Unkeyed else o for name, o in options.items()}
    sources = Sources(is_keyed=True, is_stored=store_path is not None)
    try:
        with record_warnings() as warned, collect_sources(sources), use_study_seeds([run.seed]):
            history = solve(copy.copy(algorithm), problem, progress=False, **options)
    except DeviceError, UnreadableError:  # facts of the machine must not be stored
        raise
    except DectoolError as error:
        sources.inputs.add(find_inputs(problem))  # a shard may be the cause
        return {"status": "refused", "error": str(error), **describe_sources(sources)}
    except Exception as error:
        setting = f"{run.topology}, {run.network}, {run.compute}"
        error.add_note(f"in the run of {run.algorithm} on {setting}, seed={run.seed}")
        raise
    return {**summarize(history, tolerance, warned), **describe_sources(sources)}


def _with_sampler(solved: Any, options: Mapping[str, Any], sampler: str) -> dict[str, Any]:
    """Return the options, with the sampler if the run may draw minibatches.

    It is then part of the key of the stored run; other runs keep their keys.
    """
    algorithm, problem = solved
    selects = algorithm.oracle == "samples" or not is_builtin(type(algorithm))
    draws = options["batch_size"] is not None or (selects and problem.smooth._has_samples)
    return {**options, "sampler": sampler} if draws else dict(options)


def _find_checkpoints(
    planned: Sequence[tuple[Run, Any, Mapping[str, Any]]],
    sampler: str | None,
    derived: Collection[str],
) -> tuple[str, list[dict[str, Path]]]:
    """Return the sampler of a study, and the files of each run's checkpoints."""
    finder = CheckpointFinder(derived)
    sampler = sampler or _resumed_sampler(planned, finder)
    finder.reasons.clear()
    files = [
        finder.find_files(run, solved, _with_sampler(solved, options, sampler))
        for run, solved, options in planned
    ]
    for reason, count in finder.reasons.items():
        runs = "1 run starts" if count == 1 else f"{count} runs start"
        warn(f"{runs} at step 0 although resume= has a checkpoint of that name, because {reason}")
    return sampler, files


def _resumed_sampler(
    planned: Sequence[tuple[Run, Any, Mapping[str, Any]]], finder: CheckpointFinder
) -> str:
    """Return the sampler of a study's checkpoints, which its remaining runs must use too."""
    for sampler in SAMPLERS:
        for run, solved, options in planned:
            resolved = _with_sampler(solved, options, sampler)
            may_resume = {"sampler", "resume"} <= resolved.keys()
            if may_resume and "resume" in finder.find_files(run, solved, resolved):
                return sampler
    return PHILOX


def _problem(problem: Any, n: int | None, seed: int) -> Problem:
    """Return the problem of a seed, and of a number of ranks if that is swept."""
    if callable(problem) and not isinstance(problem, Problem):
        try:
            with seeded_process(seed, 0):  # as for the experiment of a study
                problem = problem(seed) if n is None else _call("problem", problem, "n", n, seed)
        except (ArgumentError, TypeError) as error:
            if n is None and [*read_signature(problem).parameters][:1] == ["n"]:
                raise ArgumentTypeError(
                    "problem takes n, but nothing gives it; pass sweep={'n': [4, 8]}, or a "
                    "function of the seed alone"
                ) from error
            raise
    if not isinstance(problem, Problem):
        raise ArgumentTypeError(
            f"problem is a {type(problem).__name__}; expected a problem from dectool.problems, or "
            "a function that creates one from a seed"
        )
    if n not in (None, problem.size):
        raise ArgumentError(f"n={n} is swept, but the problem has {problem.size} ranks; {_OF_SIZE}")
    return problem
