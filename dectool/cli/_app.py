"""The Typer application: its subcommands and global options."""

from __future__ import annotations

import functools
import io
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

import dectool
from dectool._io._paths import expand_home
from dectool.cli import _errors, _options as options, _script
from dectool.cli.calibrate import calibrate
from dectool.cli.compare import _share_imports, compare
from dectool.cli.data import data
from dectool.cli.doctor import doctor
from dectool.cli.plan import plan
from dectool.cli.run import run
from dectool.cli.solve import solve
from dectool.cli.status import status
from dectool.cli.topology import topology


def _expand_paths(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command so that it expands ``~``, which shells keep in quotes and after ``=``."""

    @functools.wraps(command)
    def wrapped(**arguments: Any) -> None:
        for name, value in arguments.items():
            if isinstance(value, Path) or name in ("file", "problem"):
                arguments[name] = expand_home(value)
        command(**arguments)

    return wrapped


app = typer.Typer(
    no_args_is_help=True,
    # At 80 columns, rich's help panels truncate the option names.
    rich_markup_mode=None,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
# Summaries for the list of commands; a command's own help comes from its docstring.
_COMMANDS: dict[Callable[..., None], str] = {
    run: "Run a script, or a function of a file, on each rank.",
    compare: "Compare strategies on a script: loss against time, over seeds.",
    plan: "Predict which training strategy is fastest on a cluster.",
    solve: "Solve a problem with an algorithm.",
    topology: "Compare topologies and weights: mixing, messages, time.",
    data: "Show how a data file is parsed.",
    calibrate: "Measure a cluster, or read its logs, for the simulator.",
    doctor: "Check the installation, a cluster or the links between sites.",
    status: "Show the workers, rates and checkpoints of an elastic run.",
}
for _command, _summary in _COMMANDS.items():
    _reporting = _errors.report_errors(_command)
    # In this order, the runs of a study do not inherit the command's handling of warnings.
    app.command(short_help=_summary)(
        _expand_paths(_share_imports(_reporting) if _command is compare else _reporting)
    )


def _print_version(asked: bool) -> None:
    if asked:
        typer.echo(f"dectool {dectool.__version__}")
        raise typer.Exit


@app.callback()
def _entry(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version."
        ),
    ] = False,
    debug: options.Debug = False,
) -> None:
    """Decentralized optimization and data parallel training, simulated or on real processes."""
    _errors.shows_tracebacks = debug


def main() -> None:
    """Run the ``dectool`` command."""
    _script.owns_process = True
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")  # names may have any characters
    app(prog_name="dectool")
