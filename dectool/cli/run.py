"""``dectool run``: run a script, or a function of a Python file, on many ranks."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Annotated, Any

import typer

import dectool
from dectool._runtime._command import describe_script, hash_used
from dectool._runtime._run import DETECTION
from dectool._user_code._loading import annotate_errors, extend_path, import_file
from dectool._utils._optional import require
from dectool._utils._scopes import set_attribute
from dectool._utils._spec import plain
from dectool._utils._text import nearest
from dectool.cli import _check, _elastic, _options as options, _script, _specs as specs
from dectool.cli._faults import check_detection, parse_faults
from dectool.cli._options import make_option
from dectool.cli._output import (
    check_distinct_files,
    check_target,
    console,
    divert_prints,
    format_number,
)
from dectool.cli._tables import print_json
from dectool.errors import ArgumentError
from dectool.integrations.script import _source
from dectool.integrations.script._launch import launch_on
from dectool.integrations.script._real_gpu import select_device
from dectool.integrations.script._state import Options
from dectool.topology._parsing import parse_worker_topology

_RANKS = 4
_SHOWN = 16
_WIDTH = 72


def run(
    file: Annotated[Path, typer.Argument(help="A script, or a file that defines program(comm).")],
    arguments: Annotated[
        list[str] | None, typer.Argument(help="Its arguments, after --.", metavar="[-- ARGS]")
    ] = None,
    n: options.Ranks = None,
    module: options.Module = False,
    function: Annotated[
        str, make_option("NAME", "Function to run; it receives the communicator.")
    ] = "program",
    strategy: Annotated[
        str | None,
        make_option(
            "SPEC",
            "Strategy that replaces a script's DDP, or runs between FSDP's workers, "
            "such as allreduce, awc, diloco:every=50, or your own as FILE.py:NAME:OPTIONS.",
        ),
    ] = None,
    cuda_is_cpu: Annotated[
        bool,
        typer.Option(
            "--cuda-is-cpu", help="Show a script one virtual GPU per rank; it runs on the CPU."
        ),
    ] = False,
    device: Annotated[
        str | None,
        make_option(
            "NAME",
            "Where a script's simulated ranks compute: cpu, or cuda for one real GPU that they "
            "share. Default: cuda if the script fails without it.",
            parse=plain,
        ),
    ] = None,
    compat: Annotated[
        str | None,
        make_option("NAME", "Provide the library that a script imports: bluefog or bagua."),
    ] = None,
    topology: options.Graph = "ring",
    weights: options.Weights = None,
    backend: _elastic.Backend = None,
    network: options.Network = None,
    compute: options.Compute = None,
    gpu: Annotated[
        str | None,
        make_option(
            "SPEC",
            "Simulate this GPU (a100, h100, rtx4090, ...), or with 'cluster' those of the "
            "network: it times a script's operators. Without --device cuda, it implies "
            "--cuda-is-cpu.",
        ),
    ] = None,
    fault: options.Faults = None,
    detection: options.Detection = DETECTION,
    missing: Annotated[
        str | None,
        make_option(
            "POLICY",
            "Policy for lost messages and ranks: error, renormalize or self. Default: error; "
            "on elastic, self, except for a script with PyTorch's own DDP.",
            parse=plain,
        ),
    ] = None,
    min_workers: Annotated[
        int, make_option("N", "Pause training while fewer ranks are alive.")
    ] = 1,
    seed: options.Seed = 0,
    ranks_per_node: options.RanksPerNode = None,
    ranks_per_worker: options.RanksPerWorker = None,
    worker_topology: options.WorkerTopology = None,
    hosts: options.Hosts = None,
    launcher: options.Launcher = None,
    trace: Annotated[
        Path | None, make_option("FILE", "Save a timeline trace for Perfetto (not on stacked).")
    ] = None,
    curve: Annotated[
        Path | None,
        make_option(
            "FILE", "Save the training loss by step, time and bytes (csv, json, npz, png, svg)."
        ),
    ] = None,
    as_json: options.Json = False,
    debug: options.Debug = False,
    deterministic: Annotated[
        bool,
        typer.Option(
            "--deterministic",
            help="On GPUs, reduce in the simulator's order instead of with NCCL's collectives.",
        ),
    ] = False,
    join: _elastic.Join = None,
    slots: _elastic.Slots = None,
    timeout: options.Timeout = None,
    stall_timeout: options.StallTimeout = None,
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            help="Only check that the strategy trains the script correctly, in a few simulated "
            "steps that write none of its files.",
        ),
    ] = False,
    name: _elastic.Name = None,
    resume: _elastic.Resume = False,
    restart: _elastic.Restart = False,
) -> None:
    """Run FILE on N ranks (4 unless set by -n, topology or hosts).

    If FILE defines program(comm), that function is called. Otherwise FILE runs as a script, as
    under torchrun; in a simulation its work takes its measured time, unless --compute is given.
    """
    chosen = _elastic.parse_backend(backend, join, slots, name=name, resume=resume, restart=restart)
    backend = chosen if isinstance(chosen, str) else chosen.backend
    if check:
        _check.refuse_outputs(trace=trace, curve=curve, fault=fault)
    check_detection(detection, fault)
    check_target("--trace", trace)
    check_distinct_files(("FILE", file), ("--trace", trace), ("--curve", curve))
    _script.check_curve(curve)
    if strategy and "@" in strategy:  # as in the command that a comparison advises
        require("torch", extra="torch", purpose="--strategy")
        from dectool.optim._parsing import split_candidate

        strategy, strategy_topology = split_candidate(strategy)
        topology = strategy_topology or topology
    network_model = specs.parse_network(network, n, ranks_per_node)
    names, ranks = options.split_hosts(hosts, specs.count_ranks(network_model, _RANKS))
    graph = specs.parse_topology(topology, n, weights=weights, default=ranks)
    settings = {
        "topology": graph,
        "network": network_model,
        "compute": specs.apply_gpu_option(
            gpu, specs.parse_compute(compute), network_model, "sim" if check else backend
        ),
        "faults": parse_faults(fault),
        "detection": detection,
        "min_workers": min_workers,
        "seed": seed,
        "ranks_per_node": ranks_per_node,
        "hosts": names,
        "launcher": launcher,
        "deterministic": deterministic,
        "trace": trace is not None,
    }
    timeouts = {"timeout": timeout, "stall_timeout": stall_timeout}
    settings.update({key: value for key, value in timeouts.items() if value is not None})
    tree = _source.parse(source := _source.locate(file, module=module))
    compat = _source.library(tree, compat)
    if module and function != "program":
        raise ArgumentError(f"-m runs {file} as a script; omit --function, or pass its file")
    args, report = tuple(arguments or ()), None
    is_script = function == "program" and bool(module or compat or _source.is_script(tree))
    uses_dectool = bool(strategy) or not is_script or _source.imports(tree, "dectool")
    settings["missing"] = missing or ("self" if backend == "elastic" and uses_dectool else "error")
    script = Options(
        str(file),
        args,
        module,
        strategy or None,
        cuda_is_cpu,
        compat,
        curve=curve is not None,
        ranks_per_worker=ranks_per_worker,
        worker_topology=parse_worker_topology(worker_topology),
    )
    if check:
        if not is_script:
            raise ArgumentError(
                f"--check applies to scripts, but {file} has a function that takes the "
                "communicator; omit --check"
            )
        script, settings = select_device(device, script, "sim", settings)
        _check.check(script, settings, backend, as_json=as_json)
        return
    ending: AbstractContextManager[None] = nullcontext()
    if not isinstance(chosen, str):
        workers = ranks_per_worker, worker_topology
        what = module and file, args, function, strategy, compat, workers, curve, trace
        _elastic.set_fingerprint(chosen, Path(source).read_bytes(), *what)
        ending = _elastic.report_ending(as_json=as_json, debug=debug)
    with ending, divert_prints(as_json), _elastic.print_log():
        if is_script:
            report = launch_on(device, script, None, chosen, settings, last=_script.owns_process)
            result = report.result
        elif compat:
            raise ArgumentError(f"{file} uses {compat}, so it runs as a script; omit --function")
        elif strategy or cuda_is_cpu or device or ranks_per_worker or worker_topology:
            raise ArgumentError(
                "--strategy, --cuda-is-cpu, --device, --ranks-per-worker and --worker-topology "
                f"apply to scripts, but {file} has a function that takes the communicator; choose "
                "the strategy there, with optim.DistributedOptimizer"
            )
        else:
            result = _call(file, function, (str(file), *args), chosen, settings)
    if curve is not None:
        _script.save_curve(report.curves if report else result.values[0], curve, strategy)
    written = None
    if trace is not None and result.trace is not None:
        written = result.trace.to_chrome(trace)
    if as_json:
        about = _summarize_result(result, written)
        print_json(about if report is None else {**about, **_script.summarize_script(report)})
        _script.check_complete(report)
        return
    if report is not None:
        where = "simulated" if backend.startswith("sim") else backend
        title = f"{file.name}: {strategy or 'run'} on {graph.size} ranks, {where}"
        assumed = _script.describe_hardware(network, compute, report._gpus)
        _script.show(report, title, assumed if where == "simulated" else {})
    else:
        _show(result, f"{file.name}: {function} on a {graph.name}, {backend}")
    if result.faults is not None:
        console().print(str(result.faults), soft_wrap=True)
        if result.faults.outages:
            replay = _elastic.format_replay(result.faults)
            console().print(f"to reproduce it in the simulator: {replay}", soft_wrap=True)
    if written is not None:
        console().print(f"trace: {written} (open it in ui.perfetto.dev)", soft_wrap=True)
    _script.check_complete(report)


def _call(
    file: Path, function: str, argv: tuple[str, ...], backend: Any, settings: dict[str, Any]
) -> dectool.Result:
    """Run a function defined in a file on every rank."""
    with extend_path(file), annotate_errors(file), set_attribute(sys, "argv", list(argv)):
        program = _bind_argv(_find_function(file, function), argv, backend)
        if not isinstance(backend, str):
            command = describe_script(file, argv[1:], function=function, seed=settings["seed"])
            # Workers get this file's code and values from the launcher, so no edit reaches them.
            sent_code = command.hash_code([command.script]) | hash_used(program, ())
            backend = backend._with_command(command._replace(script="", sent_code=sent_code))
        return dectool.run(program, backend=backend, **settings)


def _summarize_result(result: dectool.Result, trace: Path | None) -> dict[str, Any]:
    """Return the JSON output, with the return values of all ranks."""
    return {
        "values": list(result.values),
        "seconds": result.times,
        "time": result.time,
        "messages": result.messages,
        "bytes": result.bytes,
        "faults": None if result.faults is None else result.faults.to_dict(),
        "trace": None if trace is None else str(trace),
    }


def _find_function(file: Path, name: str) -> Callable[..., Any]:
    """Import a file and return its function with the given name."""
    module = import_file(file)
    function = getattr(module, name, None)
    if callable(function):
        return function  # type: ignore[no-any-return]
    defined = [
        k for k, v in vars(module).items() if getattr(v, "__module__", "") == module.__name__
    ]
    there = nearest(name, defined) if defined else f"define one: def {name}(comm): ..."
    raise ArgumentError(f"{file} has no function {name!r} (--function); {there}")


def _bind_argv(program: Callable[..., Any], argv: tuple[str, ...], backend: Any) -> Any:
    """Wrap a program so that MPI worker processes see the same ``sys.argv``."""

    @functools.wraps(program)  # cloudpickle chooses by __module__ how to pickle it
    def call(comm: dectool.Communicator) -> Any:
        sys.argv = list(argv)
        return program(comm)

    return call if backend not in ("sim", "stacked") and argv[1:] else program


def _show(result: dectool.Result, title: str) -> None:
    import numpy as np
    from rich.markup import escape
    from rich.table import Column, Table

    table = Table(
        Column("rank", justify="right"),
        "value",
        Column("seconds", justify="right"),
        title=escape(title),
        title_justify="left",
    )
    with np.printoptions(threshold=8, edgeitems=3, precision=6):
        for rank in range(min(len(result.values), _SHOWN)):
            seconds = format_number(float(result.times[rank]))
            table.add_row(str(rank), _abbreviate(result.values[rank]), seconds)
    if len(result.values) > _SHOWN:
        table.add_row("...", f"({len(result.values)} ranks in total)", "")
    out = console()
    out.print(table)
    out.print(
        f"time {format_number(result.time)} s, {format_number(result.messages)} messages, "
        f"{format_number(result.bytes)} bytes"
    )


def _abbreviate(value: Any) -> str:
    text = " ".join(repr(value).split())
    return text if len(text) <= _WIDTH else f"{text[: _WIDTH - 4]} ..."
