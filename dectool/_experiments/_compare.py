""":func:`compare`, which runs algorithms, a training function or a script in many combinations."""

from __future__ import annotations

import inspect
import itertools
import math
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any

from dectool._display._html import shorten
from dectool._display._users_traceback import UsersTraceback
from dectool._experiments.solving._solve import Stop
from dectool._experiments.studies._arguments import (
    Sweep,
    check_seeds,
    check_sweep,
    named,
    placeholders,
)
from dectool._io._paths import expand_home
from dectool._runtime._arguments import checked_model, default_backend
from dectool._runtime._nodes import Nodes
from dectool._runtime._pool import BaseCluster
from dectool._runtime._run import DETECTION, run
from dectool._utils._checks import check_int
from dectool._utils._optional import require
from dectool._utils._system import require_posix
from dectool._utils._text import listing, nearest
from dectool.backends._table import check_system
from dectool.comparison import Comparison as Comparison
from dectool.comparison._ranking import check_margin
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.metrics import Metrics
from dectool.problems import Problem
from dectool.topology import Schedule, Topology
from dectool.topology.io._argument import convert_topology

if TYPE_CHECKING:
    import numpy as np

    from dectool._experiments.training._training import Study
    from dectool.sim import ComputeModel, Fault, NetworkModel

Graph = Topology | Schedule | Callable[..., Topology | Schedule]

_OF_SCRIPTS = ("args", "module", "cuda_is_cpu", "compat", "ranks_per_worker", "worker_topology")
_OF_PROCESSES = ("timeout", "env", "hosts", "launcher")

_SEEDS = 3
"""Seeds with which a study starts if it chooses its runs."""


def compare(
    algorithms: Mapping[str, Any] | Sequence[Any],
    problem: Problem | Callable[..., Any] | str | os.PathLike[str] | None = None,
    *,
    topologies: Mapping[str, Graph] | Sequence[Graph] | None = None,
    steps: int | None = None,
    equal: str | None = None,
    duration: float | None = None,
    networks: Mapping[str, NetworkModel | None] | Sequence[NetworkModel | None] = (None,),
    computes: Mapping[str, ComputeModel | None] | Sequence[ComputeModel | None] = (None,),
    seeds: Sequence[int] | int | None = (0,),
    sweep: Mapping[str, Sequence[Any]] | None = None,
    metric: str | Sequence[str] | None = None,
    target: float | None = None,
    maximize: bool | None = None,
    control: bool = False,
    as_model: Any = None,
    batch: int | str | Sequence[int] | None = None,
    recipe: Mapping[str, Any] | None = None,
    faults: Sequence[Fault] = (),
    detection: float = DETECTION,
    missing: str = "error",
    channel: Callable[..., Any] | None = None,
    backend: str | BaseCluster | None = None,
    tolerance: Mapping[str, float] | None = None,
    stop: Stop | None = None,
    x0: Any = None,
    batch_size: int | None = None,
    sampler: str | None = None,
    device: Any = None,
    metrics: Metrics | None = None,
    among: Collection[int] | np.ndarray[Any, Any] | None = None,
    optimum: bool | None = None,
    record_every: int | None = None,
    record_interval: float | None = None,
    check: bool = True,
    resume: str | os.PathLike[str] | None = None,
    checkpoint: str | os.PathLike[str] | None = None,
    checkpoint_every: int | None = None,
    ranks_per_node: int | None = None,
    directory: str | os.PathLike[str] | None = None,
    processes: int | None = None,
    progress: bool | None = None,
    executor: Any = None,
    margin: float | None = None,
    **settings: Any,
) -> Comparison:
    r"""Run every combination of method, swept value, topology, network, compute model and seed.

    It compares algorithms on a problem, or training strategies on a function or an unchanged
    script; see :doc:`/comparing`. An invalid combination of an algorithm has the status "refused",
    and a training run that raises an exception "failed"; neither ends the study. The results do not
    depend on the number of processes. For a grid per algorithm, or several problems, see
    :func:`dectool.study`.

    Under ``mpiexec``, ``srun`` or torchrun, the tasks share a comparison of algorithms or of a
    training function on "mpi": all get every run, and only rank 0 uses ``directory``.

    The metrics of a training function are averaged over the ranks that report them and never crash.
    One named "loss" is taken to be the training loss. Blocks of ``optimizer.averaged()`` count
    toward neither time nor bytes.

    A script's metric belongs to the last optimizer step before it was reported, and is the mean
    over the ranks that report it. The default metric must change during the run, and have a value
    in its last quarter. Totals are preferred to the values of single batches, validation to test
    data, and an accuracy to a loss. A name that training and evaluation share means the
    evaluation's, but "loss" is always the training loss, as a trailing mean over a twentieth of the
    run.

    Args:
        algorithms: Algorithms or strategies, as a list or a mapping by name; the first is the
            baseline. For training, each may also be a pair with its topology, a text such as
            ``"diloco:every={h}"`` or ``"awc@ring"``, or a function of swept values.
        problem: A problem, or a function of ``seed``, of the swept number of ranks ``n``, or of
            both that returns one. Or the path of a script for ``torchrun``. Or a function
            ``train(comm, strategy)``, which yields a loss or a dict of metrics whenever it has one.
            It may instead return :meth:`dectool.optim.Record.curves`, a dict by step, a list with
            one loss per step, or a dict of final metrics. Omit it if the algorithms have their own
            data, and pass ``x0``, as for :func:`dectool.solve`.
        topologies: Topologies, as a list or a mapping; required for a problem. There, each may also
            be a function of ``n`` and optionally ``seed``, such as ``topology.ring``.
        steps: Number of steps per run; a problem needs this or ``duration``. For training, it
            replaces ``{steps}`` in a script's ``args``, or is the function's argument ``steps``.
        equal: For training with ``steps``: "time" gives each strategy the steps that fit into the
            baseline's time, which one more run of each setting measures; "steps" gives all the
            same. Default: "time", unless ``seeds`` is ``None`` and there is no ``target``. At equal
            time, a strategy gets whole rounds, and at most 100 times the baseline's steps.
        duration: Time per run on a problem [s]; see :func:`dectool.solve`.
        networks: Network models, as a list or a mapping; default: messages arrive instantly.
        computes: Compute-time models, as a list or a mapping; default: gradients take no time, and
            the work of a script takes its measured time.
        seeds: Random seeds; each combination runs once per seed. For training, also their number.
            ``None`` lets a study of training choose its runs: 3 seeds at your own length, then
            longer runs and up to 8 seeds where they can change the verdict. With ``equal`` or
            ``target``, it means 3 seeds.
        sweep: Values to try, by name: a hyperparameter of the algorithms, an argument of ``train``,
            or ``{name}`` in a strategy or in the ``args`` of a script. ``train`` and ``args`` may
            also take the ``seed``. For a problem, "n" is the number of ranks; figures and rankings
            keep its values apart, instead of choosing the best. In ``args``, double braces stand
            for literal ones.
        metric: For a function, the metric to rank by; default: the first whose name has "val" or
            "test", else "loss". For a script, names that it prints or logs, such as "Val Acc", or
            regular expressions such as ``r"val loss (\S+)"``; the first is ranked. Default: a
            held-out metric that the baseline reports, else the training loss.
        target: A value of the metric, to compare the times at which it is reached. Default: compare
            whole runs that are as good as the baseline's.
        maximize: Whether higher values of the metric are better; default: if training raises the
            baseline's.
        control: Whether to train also without any communication.
        as_model: A model as for :func:`dectool.plan`, such as "llama-3-8b", whose compute time and
            traffic are charged to the one that is trained.
        batch: The batch of ``as_model`` per GPU and backward pass, such as "2x4096".
        recipe: How ``as_model`` trains, as arguments of :func:`dectool.plan`: ``shard``,
            ``checkpointing``, ``accumulate``, ``dtype``, ``autocast``, ``master_weights``,
            ``tf32``, ``compile``, ``fused_attention``, ``fused_loss``, ``reduce_dtype``, ``lora``
            and ``optimizer``. With ``shard``, each rank stands for a node of that many GPUs; "node"
            means 8.
        faults: Faults to inject in every run ("sim" only); see :func:`dectool.solve`.
        detection: Failure detection delay [s]; see :func:`dectool.run`.
        missing: Policy for lost messages in neighbor averages: "error", "renormalize" or "self".
        channel: A function that alters the messages of every run on a problem; see
            :func:`dectool.solve`.
        backend: For a problem, as for :func:`dectool.solve`. For training, "sim" (default) or
            "mpi".
        tolerance: Thresholds by metric, all of which a record must meet to count as converged;
            default: ``{"gap": 1e-6, "consensus_error": 1e-3}``, or none if the optimum is not
            known, or ``{"distance": 1e-3}`` if that metric is yours. The gap is that of the mean
            iterate, and does not show that the ranks agree.
        stop: Early stopping criterion, as for :func:`dectool.solve`; default: none.
        x0: Initial iterates of all runs, as for :func:`dectool.solve`, or a function of ``seed``
            and optionally ``n`` that returns them.
        batch_size: Number of samples per stochastic gradient; default: the whole shard.
        device: "cpu" (default) or "cuda", for all runs on a problem; see :func:`dectool.solve`.
        sampler: Generator of the minibatches of all runs; see :func:`dectool.solve`. Default:
            "philox", or another if ``resume`` has only checkpoints of that.
        metrics: Further columns to record on a problem; see :func:`dectool.solve`.
        among: The ranks by which each run on a problem is judged; see :func:`dectool.solve`.
        optimum: Whether to compute the minimizer; see :func:`dectool.solve`.
        record_every: Logging interval in steps; default: as for :func:`dectool.solve`. The
            tolerance is checked only at recorded steps.
        record_interval: Logging interval [s] when ``duration`` is used.
        check: Whether to reject a topology that violates the algorithm's assumptions.
        resume: A directory of checkpoints to continue from; it need not exist if it is also
            ``checkpoint``. A run starts anew after a change of its code, or of any option other
            than its length and where it runs.
        checkpoint: A directory in which each run on a problem keeps a checkpoint.
        checkpoint_every: Steps between checkpoints, a multiple of ``record_every``.
        ranks_per_node: Ranks on each node; default: 1, or as a fabric places them.
        directory: Where to store each finished run, under a key of its code and settings. A later
            call repeats only the runs that are missing there.
        processes: Number of worker processes, or 1 to run in the calling process; default: one per
            core, and 1 for training on "mpi" and on a cluster. Functions and classes defined in a
            script or notebook are sent to the workers.
        progress: Whether to show a progress bar; default: on a terminal and in a notebook.
        executor: Any ``concurrent.futures`` executor to submit the runs to, for example on multiple
            machines: ``mpi4py.futures.MPIPoolExecutor()``, a Dask client's ``get_executor()``,
            submitit or joblib's loky. Its workers need dectool. Default: processes on this machine.
            For a script, the workers must share a file system with the caller.
        margin: By how much a strategy may end worse than the baseline and count as equal, in the
            metric's units; default: derived from the baseline's runs, and stated in the verdict.
        **settings: ``topology``, ``network`` or ``compute`` for a single one. For a problem,
            ``seed``, ``timeout``, ``env``, ``hosts`` and ``launcher``. For training, other
            arguments of :func:`dectool.run` and :func:`dectool.run_script`, such as ``n``,
            ``hosts``, ``args`` and ``cuda_is_cpu``.

    Returns:
        One row per run; see :class:`dectool.Comparison`.

    Raises:
        ArgumentError: An argument is invalid, or cannot be sent to another process.
        BackendError: A process died while it ran an algorithm.
        Exception: That of the baseline's first training run, if it fails in all its settings.
        KeyboardInterrupt: For training, its attribute ``comparison`` has the finished runs, if any.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic.random(4, 2, seed=1)
        >>> c = dectool.compare([algorithms.DGD(lr=0.05), algorithms.EXTRA(lr=0.05)], q,
        ...                     topologies={"ring": topology.ring(4)}, steps=500, processes=1)
        >>> [(run.algorithm, run.reached is not None) for run in c]
        [('DGD', False), ('EXTRA', True)]
    """
    from dectool._experiments.studies._execution import Execution

    resume = expand_home(resume)
    checkpoint = expand_home(checkpoint)
    directory = expand_home(directory)
    execution = Execution(processes, executor, progress, directory)
    places = {
        "topologies": _dimension("topologies", topologies, "topology", settings, "ring"),
        "networks": _dimension("networks", networks, "network", settings, "ideal"),
        "computes": _dimension("computes", computes, "compute", settings, "none"),
    }
    common = {"faults": faults, "detection": detection, "missing": missing}
    common["ranks_per_node"] = ranks_per_node
    solving = {"steps": steps, "stop": stop, "batch_size": batch_size, "record_every": record_every}
    more = {
        "duration": duration,
        "record_interval": record_interval,
        "channel": channel,
        "x0": x0,
        "sampler": sampler,
        "device": None if device is None else str(device),
        "metrics": metrics,
        "among": among,
        "optimum": optimum,
        "resume": resume,
        "checkpoint": checkpoint,
        "checkpoint_every": checkpoint_every,
    }
    judging = {"metric": metric, "target": target, "maximize": maximize, "margin": margin}
    large = {"as_model": as_model, "batch": batch, "recipe": recipe or None}
    if equal is not None or _is_training(problem, duration if steps is None else steps):
        unchecked = None if check else False
        if isinstance(problem, Problem):
            _refuse("training", {"equal": equal})
        del solving["steps"]
        _refuse("a problem", {**solving, **more, "tolerance": tolerance, "check": unchecked})
        for name, graph in places["topologies"].items():
            _refuse("a problem", {f"topologies[{name!r}]": graph if callable(graph) else None})
        require("torch", extra="torch", purpose="a comparison of training")
        if margin is not None:
            judging["margin"] = check_margin(margin)
        is_adaptive = seeds is None and equal is None and target is None
        seeds = _SEEDS if seeds is None else seeds
        if type(seeds) is int and seeds > 0:
            seeds = range(seeds)
        settings = {**settings, **common, "backend": backend or "sim"}
        # The command line passes a function in place of Study.run, to probe a script.
        execute = settings.pop("_execute", None)
        swept = check_sweep(sweep)
        study = _study(algorithms, problem, swept, metric, control, places, settings, steps)
        study = _with_steps(study, steps, "steps" if is_adaptive else equal, swept)
        study = replace(
            study, seeds=check_seeds(seeds), execution=execution, is_adaptive=is_adaptive
        )
        with UsersTraceback():
            return _train(study, places, settings, judging, large, execute or type(study).run)
    from dectool._experiments.studies._algorithms import compare_algorithms

    _refuse("training", {**judging, "control": control or None, **large})
    _check_known(settings, ["seed", *_OF_PROCESSES])
    if (steps is None and duration is None) or None in places["topologies"].values():
        raise ArgumentTypeError(
            "a comparison on a problem needs steps= and topologies=; a training function needs two "
            "arguments, as in train(comm, strategy)"
        )
    seeds = (0,) if seeds is None else seeds
    if "seed" in settings and seeds != (0,):
        raise ArgumentError("seed= and seeds= are mutually exclusive; omit one of them")
    seeds = [settings.pop("seed")] if "seed" in settings else seeds
    if isinstance(backend, BaseCluster) and processes is executor is None:
        execution = replace(execution, processes=1)  # its ranks belong to this process
    if more["device"] not in (None, "cpu") and processes is executor is None:
        execution = replace(execution, processes=1)  # more would only share the same GPUs
    backend = default_backend(*places["networks"].values()) if backend is None else backend
    options = {**solving, **common, "backend": backend, "check": check, **settings}
    # The options are part of the key of a stored run, so those that are not given are left out.
    options |= {name: value for name, value in more.items() if value is not None}
    seeds, swept = check_seeds(seeds), check_sweep(sweep)
    with UsersTraceback():
        return compare_algorithms(
            algorithms, problem, places, seeds, swept, tolerance, options, execution
        )


def _dimension(
    what: str, many: Any, one: str, settings: dict[str, Any], none: str
) -> dict[str, Any]:
    """Return the topologies or models by name, which may also be given as a single one."""
    if one in settings and not (many is None or many == (None,)):
        raise ArgumentError(f"{one}= and {what}= are mutually exclusive; omit one of them")
    if one in settings or many is None:
        many = [settings.pop(one, None)]
    if one == "topology":
        if isinstance(many, Mapping):
            many = {name: _convert_graph(graph) for name, graph in many.items()}
        elif isinstance(many, list | tuple):
            graphs = [*map(_convert_graph, many)]
            pairs = zip(graphs, many, strict=True)
            names = [graph.name for graph, given in pairs if graph is not given]
            many = graphs
            if len(set(names)) < len(names):  # matrices have no names to tell them apart
                many = {f"{k}: {_name_graph(graph)}": graph for k, graph in enumerate(graphs)}
        return named(what, many, lambda graph: none if graph is None else _name_graph(graph))
    return named(what, many, lambda model: none if model is None else repr(model))


def _convert_graph(graph: Any) -> Any:
    with suppress(ArgumentTypeError):  # a function or None, or else the checks name the argument
        return convert_topology(graph)
    return graph


def _name_graph(graph: Any) -> str:
    if callable(graph):
        return str(getattr(graph, "func", graph).__name__).strip("<>")
    return str(graph.name)


def _is_training(problem: Any, steps: float | None) -> bool:
    if isinstance(problem, Problem) or not callable(problem):
        return (isinstance(problem, (str, os.PathLike)) and steps is None) or _is_file(problem)
    parameters = list(inspect.signature(problem).parameters.values())
    if steps is not None and {one.name for one in parameters[:2]} == {"n", "seed"}:
        return False
    if len(parameters) > 1 and parameters[1].default is inspect.Parameter.empty:
        return parameters[1].kind is inspect.Parameter.POSITIONAL_OR_KEYWORD or steps is None
    # A function of a seed may have further arguments with defaults.
    spread = any(one.kind is one.VAR_POSITIONAL for one in parameters)
    return steps is None and (spread or len(parameters) > 1)


def _is_file(problem: Any) -> bool:
    return isinstance(problem, (str, os.PathLike)) and os.fspath(problem).endswith(".py")


def _refuse(kind: str, given: Mapping[str, Any]) -> None:
    for name, value in given.items():
        if value is not None:
            raise ArgumentError(
                f"{name}={shorten(repr(value), 60)} applies only to {kind}; omit it"
            )


def _check_known(settings: Mapping[str, Any], known: Sequence[str]) -> None:
    for name in settings.keys() - {*known}:
        choices = [*known, *inspect.signature(compare).parameters]
        raise ArgumentTypeError(f"compare has no argument {name!r} here; {nearest(name, choices)}")


def _study(
    strategies: Any,
    subject: Any,
    sweep: Sweep,
    metric: Any,
    control: bool,
    places: Mapping[str, Mapping[str, Any]],
    settings: dict[str, Any],
    steps: int | None,
) -> Study:
    """Return what is to be trained; leave the arguments of ``run`` in ``settings``, with ``n``."""
    from dectool._experiments.studies._execution import Execution
    from dectool._experiments.training._function import TrainingFunction
    from dectool._experiments.training._strategies import entries
    from dectool._experiments.training._training import Study
    from dectool.integrations.script._launch import checked_options, count_ranks
    from dectool.integrations.script.study._length import lengthen
    from dectool.integrations.script.study._metrics import Metrics as Printed
    from dectool.optim._parsing import parse_candidate

    known = inspect.signature(run).parameters.keys() - {"program", "seed", "args", "trace"}
    _check_known(settings, [*known, *(() if callable(subject) else _OF_SCRIPTS)])
    metrics = [metric] if isinstance(metric, str) else list(metric or ())
    more: dict[str, Any] = {}
    if callable(subject):
        trainer: Any = TrainingFunction(subject)
    else:
        require_posix("running a script")
        from dectool.integrations.script.study._study import ScriptRunner

        given = {name: settings.pop(name) for name in _OF_SCRIPTS if name in settings}
        trainer, found = ScriptRunner.of(checked_options(subject, **given)), Printed(metrics)
        metrics = found.names
        more = {"read": found.read, "find_timed_metric": found.find_timed}
        more["describe"] = partial(trainer.describe, found)
        more["lengthen"] = partial(lengthen, trainer.options.args)
        for name in (name for text in trainer.options.args for name in placeholders(text)):
            if name == "steps" and name not in sweep and steps is None:
                raise ArgumentError(
                    "the arguments have {steps}; pass steps (--steps), such as 1000"
                )
            if name not in (*sweep, "seed", "dir", "steps"):
                raise ArgumentError(
                    f"the arguments have {{{name}}}, but the sweep has {listing([*sweep])}; add "
                    f"it, as in --sweep {name}=1,2, or write {{{{{name}}}}} to pass the braces on"
                )
    graph, network = (next(iter(places[kind].values())) for kind in ("topologies", "networks"))
    network = checked_model("network", network, "NetworkModel")
    n = settings["n"] = count_ranks(
        settings.get("n"), {**settings, "topology": graph, "network": network}
    )
    nodes = Nodes.requested(n, settings["ranks_per_node"], network, settings.get("hosts")).count
    chosen = entries(
        strategies, sweep, trainer, lambda s: parse_candidate(s, n, nodes), control=control
    )
    return Study(trainer, list(chosen), (0,), Execution(), metrics, **more)


def _with_steps(study: Study, steps: int | None, equal: str | None, sweep: Sweep) -> Study:
    """Return the study with the length of its runs."""
    if equal not in (None, "steps", "time"):
        raise ArgumentError(f"equal={equal!r} must be 'time' or 'steps'")
    if steps is None:
        if equal == "time":
            raise ArgumentError("equal='time' needs the baseline's steps (--steps), such as 1000")
        return study
    if "steps" in sweep:
        raise ArgumentError(f"steps={steps} contradicts the sweep of steps; omit one of them")
    if not study.trainer.uses("steps"):
        raise ArgumentError(
            f"steps={steps} applies only to a problem, to a script with {{steps}} in its "
            "arguments, as in `-- --max-steps {steps}`, or to a function with an argument steps"
        )
    return replace(study, steps=check_int("steps", steps, 1), equal_time=equal != "steps")


def _find_steps_option(args: Sequence[str]) -> str:
    """Return the option of a script whose value is ``{steps}``; "steps" if none is."""
    for before, text in itertools.pairwise(["", *args]):
        if text == "{steps}" and before.startswith("-"):
            return before
        if text.endswith("={steps}"):
            return text.removesuffix("={steps}")
    return "steps"


def _train(
    study: Study,
    places: Mapping[str, Mapping[str, Any]],
    settings: Mapping[str, Any],
    judging: Mapping[str, Any],
    large: Mapping[str, Any],
    execute: Callable[..., Comparison],
) -> Comparison:
    """Train in all places, and note what their times rest on."""
    from dectool._experiments.training._assumptions import list_assumptions, list_premises
    from dectool._experiments.training._function import TrainingFunction
    from dectool._experiments.training._training import RunEnvironment
    from dectool.backends import backend_of

    backend, target = backend_of(settings["backend"]).name, judging["target"]
    check_system(backend)
    if backend == "stacked":
        raise ArgumentError("training needs backend='sim' or 'mpi'; 'stacked' runs only algorithms")
    if not (target is None or (isinstance(target, Real) and math.isfinite(target))):
        raise ArgumentError(f"target={target!r} must be the value to reach, such as 2.5")
    as_model, batch, recipe = large.values()
    if batch is not None and as_model is None:
        raise ArgumentError(f"batch={batch!r} (--batch) applies only with as_model (--as-model)")
    if recipe is not None and as_model is None:
        raise ArgumentError(f"the recipe {recipe!r} applies only with as_model (--as-model)")
    simulated, is_script = (
        backend.startswith("sim"),
        not isinstance(study.trainer, TrainingFunction),
    )
    if not simulated and study.execution.processes is study.execution.executor is None:
        study.execution = replace(study.execution, processes=1)  # runs would slow each other down
    if not is_script:  # a script runs in a process of its own, which is no rank of a job
        study.execution = study.execution.join_job([settings["n"]], settings)
    found, notes, links = [], [], {}
    for rows in itertools.product(*(one.items() for one in places.values())):
        (graph, network, compute), models = zip(*rows, strict=True)
        own = dict(zip(("topology", "network", "compute"), models, strict=True))
        names = graph, network if simulated or own["network"] else "real", compute
        place = RunEnvironment(names, {**settings, **own})
        if simulated and (model := checked_model("network", own["network"], "NetworkModel")):
            is_flat = max(model.node_sizes or [1]) == 1
            links[names[1]] = [settings["n"], model.message_cost(1, settings["n"])[1], is_flat]
        if as_model is not None:
            from dectool.planning import _training

            place, note = _training.as_model(as_model, batch, recipe, place, study)
            notes.append(note)
        found.append(place)
        notes += list_assumptions(
            place, simulated=simulated, is_script=is_script, large=as_model is not None
        )
    if is_script:
        notes.append(
            "Time counts from the first backward pass, and includes the script's evaluation."
        )
        if study.metrics:
            notes.append(
                "Printed metrics are those of the model that the script evaluates: usually one "
                "rank's, not the mean of all."
            )
    about = {"backend": backend, **judging, "links": links, "ranks": settings["n"]}
    if simulated:
        about["rests_on"] = list_premises(found, is_script=is_script, large=as_model is not None)
        about["without_network"] = [name for name in places["networks"] if name not in links]
    if as_model is not None:
        about["extrapolated"] = str(as_model) if isinstance(as_model, str) else "the large model"
    if study.steps is not None:
        about["equal"] = "time" if study.equal_time else "steps"
        arguments = getattr(study.trainer, "options", None)
        option = _find_steps_option(arguments.args) if arguments else "steps"
        about["length"] = {"option": option, "value": study.steps}
    if study.equal_time:
        notes.append(
            f"Equal time: the baseline takes {study.steps} steps, and each other strategy as many "
            "as fit into that time."
        )
    about["assumptions"] = list(dict.fromkeys(notes))
    return execute(study, found, about)
