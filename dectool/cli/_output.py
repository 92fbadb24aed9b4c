"""Formatting of output on the terminal, and checks of output files."""

from __future__ import annotations

import errno
import math
import sys
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING

from dectool._io._atomic import written_whole
from dectool._utils._optional import require
from dectool.errors import ArgumentError

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from rich.console import Console

_PIPED_WIDTH = 160


def console() -> Console:
    """Return a console for standard output, with a wide layout if that is not a terminal.

    Text is printed literally: rich's markup and emoji codes are disabled.
    """
    from rich.console import Console

    width = None if sys.stdout.isatty() else _PIPED_WIDTH
    return Console(width=width, highlight=False, markup=False, emoji=False)


def divert_prints(as_json: bool) -> AbstractContextManager[object]:
    """Send what the user's code prints to standard error, if standard output is for JSON."""
    return redirect_stdout(sys.stderr) if as_json else nullcontext()


def print_verdict(works: bool, good: str, bad: str) -> None:
    """Print the last line of a check, in green or red."""
    console().print(good if works else bad, style="bold green" if works else "bold red")


def format_number(value: float) -> str:
    """Format a float with six significant digits, or an integer with thousands separators.

    Example:
        >>> format_number(1234567), format_number(0.25), format_number(float("nan"))
        ('1,234,567', '0.25', '-')
    """
    if isinstance(value, int):
        return f"{value:,}"
    return "-" if math.isnan(value) else f"{value:.6g}"


def check_target(option: str, path: Path | None) -> None:
    """Check that a file can be written before anything runs.

    Raises:
        FileNotFoundError: Its directory does not exist.
        ArgumentError: It is a directory.
    """
    if path is None:
        return
    if path.is_dir():
        raise ArgumentError(f"{option} {path} is a directory; expected a file name")
    if not path.parent.is_dir():
        raise FileNotFoundError(
            errno.ENOENT, f"the output directory does not exist ({option})", str(path.parent)
        )


def check_distinct_files(*files: tuple[str, Path | None]) -> None:
    """Check that no two options name the same file, which would be overwritten.

    Args:
        files: Pairs of an option, such as "--save", and its file or ``None``.

    Raises:
        ArgumentError: Two options name the same file.

    Example:
        >>> check_distinct_files(("--save", Path("run.npz")), ("--plot", Path("run.png")))
    """
    purposes: dict[Path, str] = {}
    for purpose, path in files:
        if path is not None:
            other = purposes.setdefault(path.resolve(), purpose)
            if other != purpose:
                raise ArgumentError(
                    f"{purpose} {path} would overwrite the file of {other}; choose another name"
                )


def new_figure(path: Path, width: float, height: float) -> Figure:
    """Create a figure for saving to a file, without opening a window.

    Raises:
        MissingDependencyError: matplotlib is not installed.
        ArgumentError: matplotlib cannot write this format.
    """
    require("matplotlib", extra="plot", purpose="--plot")
    from dectool.plotting._figure import TrueTypeFigure

    figure = TrueTypeFigure(figsize=(width, height), layout="constrained")
    formats = figure.canvas.get_supported_filetypes()
    if path.suffix.lstrip(".").lower() not in formats:
        raise ArgumentError(
            f"--plot {path} has no supported image extension; use one of "
            f"{', '.join(sorted(formats))}"
        )
    return figure


def save_figure(figure: Figure, path: Path) -> None:
    """Save a figure atomically."""
    with written_whole(path) as temporary:
        figure.savefig(temporary, dpi=140, bbox_inches="tight")  # a legend may be wider
