"""The half of ``compare`` that trains with a function or a script."""

from __future__ import annotations

import inspect
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dectool._runtime._arguments import checked_model
from dectool._runtime._file_objects import refuse_namesakes
from dectool._runtime._nodes import Nodes
from dectool._runtime._run import run
from dectool._studies._arguments import (
    Sweep,
    check_seeds,
    check_sweep,
    placeholders,
)
from dectool._studies._compare_arguments import CompareArguments, fit_networks, refuse
from dectool._utils._checks import check_int
from dectool._utils._optional import require
from dectool._utils._system import require_posix
from dectool._utils._text import listing
from dectool.backends._registry import check_system
from dectool.comparison import Comparison
from dectool.comparison.verdict._ranking import check_margin
from dectool.errors import ArgumentError
from dectool.problems import Problem

if TYPE_CHECKING:
    from dectool._training.studies._study import Study

_OF_SCRIPTS = ("args", "module", "cuda_is_cpu", "compat", "ranks_per_worker", "worker_topology")

_SEEDS = 3
"""Seeds with which a study starts if it chooses its runs."""


def compare_training(
    strategies: Any,
    subject: Any,
    given: CompareArguments,
    execute: Callable[..., Comparison] | None = None,
) -> Comparison:
    """Train with every combination; see :func:`dectool.compare`.

    ``execute`` takes the place of ``Study.run``, as when the command line only probes a script.
    """
    _check_arguments(subject, given)
    judging, seeds, equal = dict(given.judging), given["seeds"], given["equal"]
    if judging["margin"] is not None:
        judging["margin"] = check_margin(judging["margin"])
    is_adaptive = seeds is None and equal is None and judging["target"] is None
    seeds = _SEEDS if seeds is None else seeds
    settings = {**given.settings, **given.common, "backend": given["backend"] or "sim"}
    swept = check_sweep(given["sweep"])
    steps = given["steps"]
    environments = given.places
    study = _study(
        strategies,
        subject,
        swept,
        judging["metric"],
        given["control"],
        environments,
        settings,
        steps,
    )
    study = _with_steps(study, steps, "steps" if is_adaptive else equal, swept)
    study = replace(
        study, seeds=check_seeds(seeds), execution=given.execution, is_adaptive=is_adaptive
    )
    environments = fit_networks(environments, settings["n"])
    if given["device"] is not None:
        study, environments = _on_device(given["device"], study, environments, settings)
    return _train(study, environments, settings, judging, given.large, execute or type(study).run)


def _check_arguments(subject: Any, given: CompareArguments) -> None:
    """Raise for an argument that does not apply to training."""
    if isinstance(subject, Problem):
        refuse("training", {"equal": given["equal"]})
    checks = {"tolerance": given["tolerance"], "check": None if given["check"] else False}
    refuse(
        "a problem", {**given.of_solves, **given.if_given, "steps": None, "device": None, **checks}
    )
    if callable(subject):
        refuse("a problem or a script", {"device": given["device"]})
    for name, graph in given.places["topologies"].items():
        refuse("a problem", {f"topologies[{name!r}]": graph if callable(graph) else None})
    require("torch", extra="torch", purpose="a comparison of training")
    known = inspect.signature(run).parameters.keys() - {"program", "seed", "args", "trace"}
    given.check_settings([*known, *(() if callable(subject) else _OF_SCRIPTS)])


def _study(
    strategies: Any,
    subject: Any,
    sweep: Sweep,
    metric: Any,
    control: bool,
    environments: Mapping[str, Mapping[str, Any]],
    settings: dict[str, Any],
    steps: int | None,
) -> Study:
    """Return what is to be trained; leave the arguments of ``run`` in ``settings``, with ``n``."""
    from dectool._studies._execution import Execution
    from dectool._training.studies._strategies import entries
    from dectool._training.studies._study import Study
    from dectool._training.studies._training_function import TrainingFunction
    from dectool.integrations.script._launch import checked_options, count_ranks
    from dectool.integrations.script.study._length import lengthen
    from dectool.integrations.script.study._metrics import Metrics as Printed
    from dectool.optim._parsing import has_own_code, parse_candidate

    metrics = [metric] if isinstance(metric, str) else list(metric or ())
    more: dict[str, Any] = {}
    if callable(subject):
        trainer: Any = TrainingFunction(subject)
    else:
        require_posix("running a script")
        from dectool.integrations.script.study._study import ScriptRunner

        given = {name: settings.pop(name) for name in _OF_SCRIPTS if name in settings}
        trainer, printed = ScriptRunner.of(checked_options(subject, **given)), Printed(metrics)
        metrics = printed.names
        more = {"read": printed.read, "find_timed_metric": printed.find_timed}
        more["describe"] = partial(trainer.describe, printed)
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
    graph, network = (
        next(iter(environments[kind].values())) for kind in ("topologies", "networks")
    )
    network = checked_model("network", network, "NetworkModel")
    n = settings["n"] = count_ranks(
        settings.get("n"), {**settings, "topology": graph, "network": network}
    )
    nodes = Nodes.requested(n, settings["ranks_per_node"], network, settings.get("hosts")).count
    chosen = entries(
        strategies, sweep, trainer, lambda s: parse_candidate(s, n, nodes), control=control
    )
    listed = list(chosen)
    is_file = not (callable(subject) or trainer.options.module)
    if is_file and any(has_own_code(entry.text) for entry in listed):
        refuse_namesakes(Path(trainer.options.target))
    return Study(trainer, listed, (0,), Execution(), metrics, **more)


def _on_device(
    device: str, study: Study, environments: dict[str, dict[str, Any]], settings: dict[str, Any]
) -> tuple[Study, dict[str, dict[str, Any]]]:
    """Return the study of a script on a device, and its environments with a GPU's default clock."""
    from dectool.integrations.script._real_gpu import select_device

    runner: Any = study.trainer
    options = runner.options
    computes = {}
    for name, model in environments["computes"].items():
        with_model = {**settings, "compute": model}
        options, with_model = select_device(device, options, settings["backend"], with_model)
        computes[name if with_model["compute"] is model else with_model["compute"].name] = (
            with_model["compute"]
        )
    study = replace(study, trainer=replace(runner, options=options))
    return study, {**environments, "computes": computes}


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
    environments: Mapping[str, Mapping[str, Any]],
    settings: Mapping[str, Any],
    judging: Mapping[str, Any],
    large: Mapping[str, Any],
    execute: Callable[..., Comparison],
) -> Comparison:
    """Train in all environments, and note what their times rest on."""
    from dectool._training.studies._assumptions import list_assumptions, list_premises
    from dectool._training.studies._study import RunEnvironment
    from dectool._training.studies._training_function import TrainingFunction
    from dectool.backends._registry import backend_of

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
    run_environments, notes, links = [], [], {}
    for rows in itertools.product(*(one.items() for one in environments.values())):
        (graph, network, compute), models = zip(*rows, strict=True)
        by_kind = dict(zip(("topology", "network", "compute"), models, strict=True))
        names = graph, network if simulated or by_kind["network"] else "real", compute
        environment = RunEnvironment(names, {**settings, **by_kind})
        if simulated and (model := checked_model("network", by_kind["network"], "NetworkModel")):
            is_flat = max(model.node_sizes or [1]) == 1
            links[names[1]] = [settings["n"], model.message_cost(1, settings["n"])[1], is_flat]
        if as_model is not None:
            from dectool.planning import _proxy_training

            environment, note = _proxy_training.as_model(
                as_model, batch, recipe, environment, study
            )
            notes.append(note)
        run_environments.append(environment)
        notes += list_assumptions(
            environment, simulated=simulated, is_script=is_script, large=as_model is not None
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
        about["rests_on"] = list_premises(
            run_environments, is_script=is_script, large=as_model is not None
        )
        about["without_network"] = [name for name in environments["networks"] if name not in links]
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
    return execute(study, run_environments, about)
