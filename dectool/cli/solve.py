"""``dectool solve``: run an algorithm on a problem."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated, Any, cast

import typer

import dectool
from dectool import algorithms
from dectool._runtime._arguments import default_backend
from dectool._runtime._file_objects import Named, find_named, names_file
from dectool._runtime._run import DETECTION
from dectool._solve.pilot._pilot import build_converging
from dectool._utils._text import nearest
from dectool._utils._units import seconds
from dectool.cli import (
    _data_options as data_options,
    _options as options,
    _problems,
    _specs as specs,
)
from dectool.cli._errors import FAILED
from dectool.cli._faults import check_detection, parse_faults
from dectool.cli._options import make_option
from dectool.cli._output import (
    check_distinct_files,
    check_target,
    console,
    format_number,
    new_figure,
    save_figure,
)
from dectool.cli._tables import TABLES, print_json, save_records
from dectool.errors import ArgumentError
from dectool.plotting import literal
from dectool.problems import L1, Averaging, Composite, Problem
from dectool.topology import Schedule, Topology

_RANKS = 16
_UNSAID = _problems.Choices()
_DRAWN = ("gap", "distance", "consensus_error")


def solve(
    algorithm: Annotated[
        str,
        typer.Argument(
            help=f"One of {', '.join(algorithms.ALGORITHMS)}; or your own, as FILE.py:NAME.",
            metavar="ALGORITHM",
        ),
    ],
    lr: Annotated[
        float | None,
        make_option(
            "NUMBER",
            "Learning rate (step size); default: 1 / (2 L_max), or the algorithm's suggestion, "
            "halved until a pilot run converges.",
            parse=specs.parse_float,
        ),
    ] = None,
    settings: Annotated[
        list[str] | None,
        make_option("NAME=VALUE", "Set an algorithm hyperparameter (repeatable).", "--set"),
    ] = None,
    problem: Annotated[
        str | None,
        make_option(
            "NAME|FILE",
            "breast_cancer, digits, quadratic:d=10,kappa=10, averaging:d=10, or a FILE of "
            "tabular or sparse data; default: breast_cancer, or averaging for algorithms without "
            "gradients.",
        ),
    ] = None,
    label: data_options.Label = None,
    features: data_options.Features = None,
    delimiter: data_options.Delimiter = None,
    decimal: data_options.Decimal = None,
    header: data_options.Header = None,
    gaps: data_options.Gaps = "error",
    na_values: data_options.NaValues = None,
    categories: data_options.Categories = "error",
    encoding: data_options.Encoding = None,
    topology: options.Graph = "ring",
    weights: options.Weights = None,
    n: options.Ranks = None,
    steps: Annotated[int | None, make_option("N", "Steps per rank; default: 500.")] = None,
    duration: Annotated[
        float | None,
        make_option(
            "TIME",
            "Run time, such as 500ms or 2 (seconds), instead of --steps.",
            parse=seconds,
        ),
    ] = None,
    stop: Annotated[
        list[str] | None,
        make_option(
            "METRIC=LIMIT",
            "Stop early when all listed metrics reach their thresholds (repeatable).",
        ),
    ] = None,
    backend: Annotated[
        str | None,
        make_option(
            "NAME",
            "stacked, sim or mpi; default: stacked, or sim with faults, a cluster file or preset.",
            parse=specs.plain,
        ),
    ] = None,
    network: options.Network = None,
    compute: options.Compute = None,
    fault: options.Faults = None,
    detection: options.Detection = DETECTION,
    missing: options.Missing = "error",
    seed: options.Seed = 0,
    loss: Annotated[
        str,
        make_option(
            "NAME",
            "Loss: logistic, softmax, least_squares, or auto (inferred from the labels).",
            parse=specs.plain,
        ),
    ] = _UNSAID.loss,
    l2: Annotated[
        float, make_option("NUMBER", "L2 regularization coefficient.", parse=specs.parse_float)
    ] = _UNSAID.l2,
    l1: Annotated[
        float,
        make_option(
            "NUMBER",
            "L1 regularization coefficient (supported by PGEXTRA and NIDS).",
            parse=specs.parse_float,
        ),
    ] = 0.0,
    partition: Annotated[
        str,
        make_option(
            "SPEC",
            "How to shard the data: contiguous, shuffled (IID), by_class:2 or dirichlet:0.1 "
            "(non-IID).",
        ),
    ] = _UNSAID.partition,
    objective: Annotated[
        str,
        make_option(
            "NAME",
            "How to combine shards of unequal size: mean_of_means or weighted.",
            parse=specs.plain,
        ),
    ] = _UNSAID.objective,
    bias: Annotated[bool, typer.Option(help="Add a constant (bias) feature.")] = _UNSAID.bias,
    standardize: Annotated[
        bool, typer.Option(help="Scale features to zero mean and unit variance.")
    ] = _UNSAID.standardize,
    device: Annotated[
        str | None,
        make_option("NAME", "Device to compute on: cpu (default) or cuda.", parse=specs.plain),
    ] = None,
    batch_size: Annotated[
        int | None, make_option("N", "Minibatch size per rank; default: the whole shard.")
    ] = None,
    sampler: Annotated[
        str | None,
        make_option(
            "NAME",
            "Generator of the minibatches: philox, epochs (without replacement), or legacy for "
            "those of dectool 0.4; default: philox, or that of --resume.",
            parse=specs.plain,
        ),
    ] = None,
    record_every: Annotated[
        int | None, make_option("N", "Logging interval in steps; default: 1.")
    ] = None,
    record_interval: Annotated[
        float | None,
        make_option(
            "TIME",
            "Logging interval for --duration; default: 1/100 of the duration.",
            parse=seconds,
        ),
    ] = None,
    ranks_per_node: options.RanksPerNode = None,
    hosts: options.Hosts = None,
    launcher: options.Launcher = None,
    check: Annotated[
        bool, typer.Option(help="Reject a topology that violates the algorithm's assumptions.")
    ] = True,
    resume: Annotated[
        Path | None, make_option("FILE", "Resume from a saved history or a checkpoint.")
    ] = None,
    checkpoint: Annotated[
        Path | None,
        make_option(
            "FILE", "Write checkpoints to this file during the run, for use with --resume."
        ),
    ] = None,
    checkpoint_every: Annotated[int | None, make_option("N", "Steps between checkpoints.")] = None,
    save: Annotated[
        Path | None,
        make_option(
            "FILE",
            "Save the history: a table of metrics (csv, json, md), or the full history (npz).",
        ),
    ] = None,
    plot: options.Plot = None,
    progress: Annotated[
        bool | None, typer.Option(help="Show a progress bar; default: on a terminal.")
    ] = None,
    as_json: options.Json = False,
    debug: options.Debug = False,
) -> None:
    """Solve a problem with ALGORITHM on N ranks (16 unless set by -n, topology or hosts)."""
    check_detection(detection, fault)
    check_target("--save", save)
    check_target("--plot", plot)
    data = Path(problem) if problem is not None and Path(problem).is_file() else None
    check_distinct_files(("--problem", data), ("--save", save), ("--plot", plot))
    check_distinct_files(("--problem", data), ("--checkpoint", checkpoint), ("--plot", plot))
    figure = None if plot is None else new_figure(plot, 7, 5)
    user_defined = find_named(algorithm, (algorithms.Algorithm,)) if names_file(algorithm) else None
    kind = _find_algorithm(algorithm) if user_defined is None else user_defined.kind
    network_model = specs.parse_network(network, n, ranks_per_node)
    if backend is None:
        backend = "sim" if kind.asynchronous or fault else default_backend(network_model)
    names, ranks = options.split_hosts(hosts, specs.count_ranks(network_model, _RANKS))
    graph = specs.parse_topology(topology, n, weights=weights, default=ranks)
    form = data_options.FileOptions(
        label, features, delimiter, decimal, header, gaps, categories, encoding, na_values
    )
    choices = _problems.Choices(loss, l2, partition, objective, bias, standardize, seed, form)
    name = problem or ("breast_cancer" if kind.uses_gradient else "averaging")
    task = _problems.build(name, graph.size, choices)
    if l1:
        task = Composite(task, L1(l1))
    chosen = _build_algorithm(kind, user_defined, lr, settings or [], task, graph, batch_size)
    history = dectool.solve(
        chosen,
        task,
        topology=graph,
        steps=500 if steps is None and duration is None else steps,
        duration=duration,
        backend=backend,
        device=device,
        network=network_model,
        compute=specs.parse_compute(compute),
        faults=parse_faults(fault),
        detection=detection,
        missing=missing,
        seed=seed,
        batch_size=batch_size,
        sampler=sampler,
        record_every=record_every,
        record_interval=record_interval,
        stop=specs.parse_assignments("--stop", stop, specs.parse_float) if stop else None,
        check=check,
        progress=progress,
        resume=resume,
        checkpoint=checkpoint,
        checkpoint_every=checkpoint_every,
        ranks_per_node=ranks_per_node,
        hosts=names,
        launcher=launcher,
    )
    title = f"{chosen} on {graph.name}"
    if save is not None:
        if save.suffix.lower() in TABLES:
            save_records(history.records, save)
        else:
            history.save(save)
    if plot is not None and figure is not None:
        axes = figure.subplots()
        for metric in _DRAWN:
            history.plot(metric, ax=axes, label=metric)
        axes.set_ylabel("")
        axes.set_title(literal(title), fontsize="medium")
        save_figure(figure, plot)
    files = {"history": save, "picture": plot}
    written = {what: str(path) for what, path in files.items() if path is not None}
    about = {
        "algorithm": str(chosen),
        "topology": graph.name,
        "backend": backend,
        "device": history.about["device"],
    }
    if as_json:
        report = None if history.faults is None else history.faults.to_dict()
        result = {"status": history.status, **history.last, "rate": history.rate()}
        print_json({**about, "problem": repr(task), **result, "faults": report, **written})
    else:
        where = backend if device is None else f"{backend}, {device}"
        _show(history, f"{title}, {where}", repr(task))
        lines = [] if history.faults is None else [str(history.faults)]
        lines += [f"{what}: {path}" for what, path in (("history", save), ("plot", plot)) if path]
        for line in lines:
            console().print(line, soft_wrap=True)
    if history.status == "diverged":
        raise typer.Exit(FAILED)


def _find_algorithm(name: str) -> type[algorithms.Algorithm]:
    by_name = {known.lower(): kind for known, kind in algorithms.ALGORITHMS.items()}
    kind = by_name.get(specs.plain(name).replace("_", ""))
    if kind is None:
        known = nearest(name, algorithms.ALGORITHMS)
        raise ArgumentError(
            f"algorithm {name!r} is unknown; {known} (name your own class as FILE.py:NAME)"
        )
    return kind


def _build_algorithm(
    kind: type[algorithms.Algorithm],
    user_defined: Named | None,
    lr: float | None,
    settings: list[str],
    problem: Problem,
    graph: Topology | Schedule,
    batch_size: int | None,
) -> algorithms.Algorithm:
    """Return the algorithm, with suggested values for parameters that were not given."""
    parameters: dict[str, Any] = specs.parse_assignments("--set", settings, specs.parse_value)
    if lr is not None:
        if "lr" in parameters:
            raise ArgumentError(
                f"--lr {lr:g} and --set lr={parameters['lr']} are mutually exclusive; omit one of "
                "them"
            )
        parameters["lr"] = lr
    if not kind.uses_gradient and not isinstance(problem, Averaging):
        raise ArgumentError(
            f"{kind.__name__} uses no gradient: it averages the initial values, which are zero "
            f"for {problem.name}; omit --problem, or use --problem averaging"
        )
    if user_defined is not None:
        written = user_defined.parse_options("algorithm", {})
        if twice := sorted(written.keys() & parameters.keys()):
            raise ArgumentError(
                f"{twice[0]} is given after {user_defined.label} and as an option; omit one of them"
            )
        parameters |= written
        if user_defined.value is not kind:  # an object has all its values
            return cast(algorithms.Algorithm, user_defined.build(**parameters))
    suggested = {
        name: float(f"{value:.6g}") if isinstance(value, float) else value
        for name, value in kind.suggested(problem, graph).items()
    }
    build = partial(algorithms.get, kind.__name__) if user_defined is None else user_defined.build
    chosen = build_converging(build, suggested, parameters, problem, graph, batch_size)
    return cast(algorithms.Algorithm, chosen)


def _show(history: dectool.History, title: str, problem: str) -> None:
    from rich.table import Column, Table

    last = history.last
    rank = int(last["worst_rank"])
    rows = {
        "problem": problem,
        "status": history.status,
        "step": format_number(history.step),
        "time": f"{format_number(last['time'])} s",
        "messages": format_number(int(last["messages"])),
        "bytes": format_number(int(last["bytes"])),
        "objective": format_number(last["objective"]),
        "gap": format_number(last["gap"]),
        "gradient norm": format_number(last["grad_norm"]),
        "consensus error": format_number(last["consensus_error"]),
        "distance to x*": format_number(last["distance"]),
        "worst rank": f"{rank}, at {format_number(last['worst_distance'])} from x*",
        "rate per step": format_number(history.rate()),
    }
    table = Table(Column(style="bold"), "", title=title, title_justify="left", show_header=False)
    for name, text in rows.items():
        table.add_row(name, text)
    console().print(table)
