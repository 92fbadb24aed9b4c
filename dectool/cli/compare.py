"""``dectool compare``: loss against time for a script, over strategies, settings and seeds."""

from __future__ import annotations

import functools
import itertools
import os
import pkgutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any

import typer

from dectool._runtime._run import DETECTION
from dectool._user_code.hashing._fingerprint import Fingerprint
from dectool._utils._optional import require
from dectool._utils._processes import pause_collection, start_method
from dectool._utils._system import require_posix, try_lock
from dectool._utils._text import format_count
from dectool.cli import _options as options, _recipe, _script, _specs as specs
from dectool.cli._errors import FAILED, describe, print_message
from dectool.cli._faults import check_detection, parse_faults
from dectool.cli._options import make_option
from dectool.cli._output import check_target, divert_prints, new_figure, save_figure
from dectool.cli._script_survey import format_row
from dectool.cli._study import DEFAULT_GPU, StudyRequest, count_spawned
from dectool.cli._tables import print_json, save_table
from dectool.cli.plan import _load_function
from dectool.comparison import Comparison
from dectool.errors import ArgumentError, DectoolError
from dectool.integrations.script._launch import import_strategies
from dectool.topology._parsing import parse_worker_topology

_RANKS = 4
_DIRECTORY = "dectool-study"


def compare(
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE", help="A script, or FILE:FUNCTION for a function train(comm, strategy)."
        ),
    ],
    strategy: Annotated[
        list[str] | None,
        make_option(
            "SPEC",
            "A strategy (repeatable), such as ddp, diloco:every=50, awc@one_peer_exponential, or "
            "your own as FILE.py:NAME:OPTIONS. The first is the baseline. Default: DDP, and a few "
            "that the planner expects to be faster.",
        ),
    ] = None,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            help="The script's arguments, after --. {seed}, {dir} and each swept {NAME} are "
            "replaced.",
            metavar="[-- ARGS]",
        ),
    ] = None,
    n: options.Ranks = None,
    control: Annotated[
        bool, typer.Option("--control", help="Also train without any communication.")
    ] = False,
    seeds: Annotated[
        int | None,
        make_option("N", "Runs of each setting. Default: 3, and more where they matter.", min=1),
    ] = None,
    sweep: Annotated[
        list[str] | None,
        make_option("NAME=A,B", "Values of {NAME} in the arguments or a strategy (repeatable)."),
    ] = None,
    metric: Annotated[
        list[str] | None,
        make_option(
            "NAME",
            "A metric as the script prints or logs it (repeatable), or a regular expression such "
            r"as 'val loss (\S+)'. The first is ranked. Default: a validation metric, if there is "
            "one.",
        ),
    ] = None,
    target: Annotated[
        float | None, make_option("VALUE", "Compare the times to reach this value, not whole runs.")
    ] = None,
    maximize: Annotated[
        bool | None,
        typer.Option(
            "--maximize/--minimize",
            help="Whether higher values are better. Default: as the baseline's curve moves.",
        ),
    ] = None,
    output: Annotated[
        Path | None,
        make_option(
            "DIR",
            "Where to keep the runs, the report and the tables; the same command then resumes. "
            f"Default: {_DIRECTORY}.",
            "-o",
            "--output",
        ),
    ] = None,
    network: options.Network = None,
    gpu: Annotated[
        str | None,
        make_option(
            "SPEC",
            "Simulate this GPU (a100, h100, ..., or 'cluster'); implies --cuda-is-cpu unless "
            "--device is cuda. Default: the preset of that device; else "
            f"{DEFAULT_GPU} if the script asks for CUDA; with --strategy, only if it needs CUDA.",
        ),
    ] = None,
    compute: Annotated[
        str | None,
        make_option("SPEC", "Time of a pass, as constant:80ms. Default: a script's measured time."),
    ] = None,
    as_model: Annotated[
        str | None,
        make_option(
            "MODEL", "Charge the compute time and traffic of this model, such as llama-3-8b."
        ),
    ] = None,
    batch: Annotated[
        str | None,
        make_option("SIZE", "With --as-model, samples x tokens per GPU and pass: 2x4096."),
    ] = None,
    backend: Annotated[
        list[str] | None,
        make_option("NAME", "sim (default) or mpi; give both for one table and one figure."),
    ] = None,
    processes: Annotated[
        int | None,
        make_option(
            "N", "Runs at a time. Default: one per core; on mpi, one.", "-j", "--processes"
        ),
    ] = None,
    executor: Annotated[
        str | None,
        make_option(
            "MODULE:NAME",
            "Function or class that returns a concurrent.futures executor, such as "
            "mpi4py.futures:MPIPoolExecutor or cluster.py:executor.",
        ),
    ] = None,
    module: options.Module = False,
    cuda_is_cpu: Annotated[
        bool, typer.Option("--cuda-is-cpu", help="Show a script one virtual GPU per rank.")
    ] = False,
    device: Annotated[
        str | None,
        make_option(
            "NAME",
            "Where a script's simulated ranks compute: cpu (default), or cuda for one real GPU.",
            parse=specs.plain,
        ),
    ] = None,
    topology: options.Graph = "ring",
    ranks_per_node: options.RanksPerNode = None,
    ranks_per_worker: options.RanksPerWorker = None,
    worker_topology: options.WorkerTopology = None,
    hosts: options.Hosts = None,
    launcher: options.Launcher = None,
    fault: options.Faults = None,
    detection: options.Detection = DETECTION,
    missing: options.Missing = "error",
    plot: options.Plot = None,
    json: options.Json = False,
    debug: options.Debug = False,
    steps: Annotated[
        int | None,
        make_option("N", "The baseline's steps, which replace {steps} in the arguments."),
    ] = None,
    equal: Annotated[
        str | None,
        make_option(
            "time|steps",
            "With --steps, what all strategies get the same of. Default: time with --seeds or "
            "--target, and otherwise steps.",
        ),
    ] = None,
    shard: _recipe.Shard = None,
    checkpointing: _recipe.Checkpointing = None,
    accumulate: _recipe.Accumulate = None,
    dtype: _recipe.Dtype = None,
    autocast: _recipe.Autocast = None,
    master_weights: _recipe.MasterWeights = None,
    tf32: _recipe.TF32 = None,
    compile: _recipe.Compile = None,
    fused_attention: _recipe.FusedAttention = None,
    lora: _recipe.Lora = None,
    optimizer: _recipe.Optimizer = None,
    fused_loss: _recipe.FusedLoss = None,
    reduce_dtype: _recipe.ReduceDtype = None,
    margin: Annotated[
        float | None,
        make_option(
            "VALUE",
            "By how much the final metric may be worse than the baseline's, in its own units. "
            "Default: derived from the baseline's runs.",
        ),
    ] = None,
) -> None:
    """Tell whether another strategy would finish your training sooner than DDP, at its quality.

    Example: dectool compare train.py --network 1Gbps -- --epochs 6
    """
    require("torch", extra="torch", purpose="dectool compare")
    check_detection(detection, fault)
    if output is not None and output.exists() and not output.is_dir():
        raise ArgumentError(f"-o {output} is a file; name a directory, which need not exist")
    if plot is not None and (output is None or plot.parent.resolve() != output.resolve()):
        check_target("--plot", plot)
    figure = None if plot is None else new_figure(plot, 7.0, 4.2)
    backends = list(dict.fromkeys(map(specs.plain, backend or ["sim"])))
    simulated = {"--network": network, "--gpu": gpu, "--compute": compute, "--fault": fault}
    _check_backend_options("sim", backends, {**simulated, "--as-model": as_model})
    _check_backend_options("mpi", backends, {"--hosts": hosts, "--launcher": launcher})
    if not strategy:
        _check_defaults_apply(file, backends, network)
    model = specs.parse_network(network, n, ranks_per_node)
    names, ranks = options.split_hosts(hosts, specs.count_ranks(model, _RANKS))
    specs.apply_gpu_option(gpu, specs.parse_compute(compute), model, "sim")  # to refuse it early
    recipe = _recipe.collect(
        shard=shard,
        checkpointing=checkpointing,
        accumulate=accumulate,
        dtype=dtype,
        autocast=autocast,
        master_weights=master_weights,
        tf32=tf32,
        compile=compile,
        fused_attention=fused_attention,
        fused_loss=fused_loss,
        reduce_dtype=reduce_dtype,
        lora=lora,
        optimizer=optimizer,
    )
    of_simulation = {
        "networks": {network or "ideal": model},
        "faults": parse_faults(fault),
        "detection": detection,
        "missing": missing,
        "as_model": as_model,
        "batch": batch,
        "recipe": recipe,
    }
    if ".py:" not in file:
        require_posix("running a script")
    with divert_prints(json), ExitStack() as stack:
        directory = output or _claim_default_directory(stack)
        subject: Any = file
        common: dict[str, Any] = {
            "topology": specs.parse_topology(topology, n, default=ranks),
            "seeds": None if seeds is None else range(seeds),
            "sweep": _parse_sweep(sweep or [], typed=".py:" in file),
            "steps": steps,
            "equal": equal,
            "metric": metric,
            "target": target,
            "margin": margin,
            "maximize": maximize,
            "control": control,
            "directory": directory,
            "ranks_per_node": ranks_per_node,
            "processes": processes,
            "progress": True,
        }
        if ".py:" not in file:
            common |= {
                "args": arguments or (),
                "module": module,
                "cuda_is_cpu": cuda_is_cpu,
                "device": device,
                "ranks_per_worker": ranks_per_worker,
                "worker_topology": parse_worker_topology(worker_topology),
            }
        elif arguments or module or cuda_is_cpu or device or ranks_per_worker or worker_topology:
            raise ArgumentError(
                f"{file} is a function, but ARGS, -m, --cuda-is-cpu, --device, --ranks-per-worker "
                "and --worker-topology apply to scripts; a function gets the values of --sweep as "
                "arguments"
            )
        else:
            subject = _FromFile(os.path.abspath(file), stack)
        if executor is not None:
            common["executor"] = _create_executor(executor, stack)
        real = {"hosts": names, "launcher": launcher}
        request = StudyRequest(subject, common, of_simulation, real, gpu, compute)
        try:
            try:
                comparison = request.run(strategy or (), backends)
            except Exception as error:
                spawned = count_spawned(error)
                is_placed = n or hosts or ranks_per_node
                if is_placed or not spawned or not _resize(request, spawned, topology, network):
                    raise
                comparison = request.run(strategy or (), backends)
        except KeyboardInterrupt as interrupt:
            _show_partial(getattr(interrupt, "comparison", None), request, directory)
            raise
    comparison.about["command"] = request.format_command()
    _show(comparison, directory, as_json=json)
    if plot is not None and figure is not None:
        comparison.plot(ax=figure.add_subplot())
        save_figure(figure, plot)
    if any(run.status == "failed" for run in comparison):
        raise typer.Exit(FAILED)


def _resize(request: StudyRequest, ranks: int, topology: str, network: str | None) -> bool:
    """Give a study another number of ranks; return whether its topology and network allow it."""
    try:
        request.common["topology"] = specs.parse_topology(topology, ranks, default=ranks)
        request.simulated["networks"] = {network or "ideal": specs.parse_network(network, ranks)}
    except ArgumentError:
        return False
    typer.echo(format_row("ranks", f"{ranks}, as many as the script spawns", "-n"))
    return True


def _share_imports(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap the command so that its fork servers inherit PyTorch instead of importing it again."""

    @functools.wraps(command)
    def wrapped(**arguments: Any) -> None:
        from dectool.backends._jobs._forkserver import serve
        from dectool.backends._jobs._process_template import keep_template

        with ExitStack() as stack:
            # The command reports a missing PyTorch or an invalid variable.
            with suppress(DectoolError, OSError):
                if _script.owns_process and start_method() == "fork":
                    with pause_collection():
                        import_strategies()
                    stack.enter_context(keep_template(functools.partial(serve, forks=True)))
            command(**arguments)

    return wrapped


class _FromFile:
    """A function given as FILE:FUNCTION, pickled by path because workers cannot import it."""

    def __init__(self, text: str, stack: ExitStack) -> None:
        self._function = functools.update_wrapper(
            self, _load_function(text, "train", stack)
        ).__wrapped__
        # A fingerprint of this object adds the rest, through __wrapped__.
        self._arguments = text, Fingerprint(self._function).earlier_key

    def __call__(self, *args: Any, **named: Any) -> Any:
        return self._function(*args, **named)

    def __reduce__(self) -> tuple[Any, ...]:
        return _import_function, self._arguments


@functools.cache
def _import_function(text: str, key: str) -> Any:
    """Import FILE:FUNCTION; ``key`` makes the function's code part of a run's cache key."""
    sys.path.insert(0, os.path.dirname(text))  # for the imports in its body
    with ExitStack() as stack:
        return _load_function(text, "train", stack)


def _check_backend_options(backend: str, backends: list[str], given: dict[str, Any]) -> None:
    for option, value in given.items():
        if value and not any(one.startswith(backend) for one in backends):
            both = " ".join(f"--backend {one}" for one in (*backends, backend))
            raise ArgumentError(
                f"{option} applies only to --backend {backend}; omit it, or pass {both} to run the "
                "study in both ways"
            )


def _parse_sweep(texts: list[str], *, typed: bool) -> dict[str, list[Any]]:
    """Parse the values of ``--sweep``; unless ``typed``, they stay strings, as scripts expect."""
    sweep: dict[str, list[Any]] = {}
    for text in texts:
        name, _, rest = text.partition("=")
        values = [one.strip() for one in rest.split(",")]
        if not all(values) or name in sweep:
            raise ArgumentError(f"--sweep {text!r} must be like lr=1e-3,3e-3, once for each name")
        sweep[name] = [specs.parse_value(one) for one in values] if typed else values
    return sweep


def _create_executor(text: str, stack: ExitStack) -> Any:
    try:
        make = (
            _load_function(text, "executor", stack) if ".py" in text else pkgutil.resolve_name(text)
        )
    except (ImportError, AttributeError, ValueError) as error:
        raise ArgumentError(
            f"--executor {text}: {error}; expected MODULE:NAME or FILE.py:FUNCTION"
        ) from None
    made = make()
    return stack.enter_context(made) if isinstance(made, AbstractContextManager) else made


def _claim_default_directory(stack: ExitStack) -> Path:
    """Return the first default directory that no other command is using."""
    for number in itertools.count(1):
        directory = Path(_DIRECTORY if number == 1 else f"{_DIRECTORY}-{number}")
        try:
            directory.mkdir(exist_ok=True)
            # Git ignores a directory whose own .gitignore excludes everything.
            lock = stack.enter_context((directory / ".gitignore").open("wb", buffering=0))
            lock.write(b"*\n")
        except OSError as error:
            directory = Path(tempfile.mkdtemp(prefix=f"{_DIRECTORY}-"))
            print_message(
                "Warning", f"{describe(error)}; the study is kept in {directory}", "bold yellow"
            )
            break
        if try_lock(lock.fileno()):
            break
    return directory


def _check_defaults_apply(file: str, backends: list[str], network: str | None) -> None:
    """Raise unless the command can choose the strategies."""
    if ".py:" in file or not any(name.startswith("sim") for name in backends) or len(backends) > 1:
        raise ArgumentError(
            "strategies are chosen only for a simulated script; name them, as in --strategy ddp "
            "--strategy localsgd:8"
        )
    if network is None:
        raise ArgumentError(
            "the answer depends on your network; pass its bandwidth, as in --network 1Gbps, or a "
            "cluster file"
        )


def _show_partial(comparison: Comparison | None, request: StudyRequest, directory: Path) -> None:
    """Print what an interrupted study has found, and how to go on."""
    if comparison is not None:
        comparison.about["command"] = request.format_command()
        count = len(comparison.runs)
        typer.echo(f"\nInterrupted. From {format_count(count, 'finished run')}:\n", err=True)
        typer.echo(comparison.ranking()._summarize(), err=True)
    typer.echo(f"\nFinished runs are kept in {directory}. To go on, repeat the command.", err=True)


def _show(comparison: Comparison, directory: Path, *, as_json: bool) -> None:
    ranking = comparison.ranking()
    if as_json:
        results = {
            "ranking": ranking.to_records(),
            "runs": [run.row() for run in comparison],
            "decision": ranking.decision,
            "verdict": ranking.verdict,
            "target": ranking.target,
            "margin": ranking.margin,
            "notes": ranking.notes,
        }
        print_json({**comparison.about, **results})
    else:
        typer.echo(ranking._summarize())
    for note in comparison.about.get("assumptions", ()):
        if note.startswith("Warning: "):
            print_message("Warning", note.removeprefix("Warning: "), "bold yellow")
    if not os.access(directory, os.W_OK):
        print_message("Warning", f"{directory} is read-only, so no report is saved", "bold yellow")
        return
    comparison.save(directory / "comparison.json")
    comparison.to_csv(directory / "runs.csv")
    save_table(ranking.to_records(), directory / "ranking.csv")
    if find_spec("matplotlib") is None:
        (directory / "report.txt").write_text(f"{comparison}\n", encoding="utf-8")
        text = f"Report: {directory / 'report.txt'}; install matplotlib for one with figures"
        typer.echo(text, err=as_json)
    else:
        typer.echo(f"Report: {comparison.to_html(directory / 'report.html')}", err=as_json)
