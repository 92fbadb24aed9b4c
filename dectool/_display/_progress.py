"""Progress bar of long runs, on interactive terminals and in notebooks, or lines in a log."""

from __future__ import annotations

import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from html import escape
from typing import Any

from dectool._display._tracebacks import shell

_Advance = Callable[..., None]
"""Takes the step reached and what to say of it; by name, a new ``total`` and the time ``left``."""

_DELAY = 0.5
"""Seconds before a notebook shows a bar: a short run leaves no trace in its cell."""
_PERIOD = 0.2
"""Seconds between two pictures of a bar in a notebook, each a message to the browser."""
_LINES = (5.0, 300.0)
"""Least and most seconds between two lines of a log; in between, a tenth of the time so far."""

bar_status: ContextVar[Callable[[], str]] = ContextVar("dectool_status", default=str)
"""Returns the text that ends each new bar, such as the latest metrics."""
_is_hidden = ContextVar("dectool_hides_progress", default=False)
_redraw: ContextVar[Callable[[], None] | None] = ContextVar("dectool_redraw", default=None)
"""Draws the bar of the search that is under way."""
_open_bars: set[_Advance] = set()
"""The bars of a notebook. No context variable, since a bar may be closed in another cell."""


def hide_progress() -> AbstractContextManager[object]:
    """Draw no bar by default inside the block, which is part of something that has its own."""
    return _is_hidden.set(True)


def is_shown(show: bool | None) -> bool:
    """Return whether :func:`progress_bar` shows anything for this argument."""
    if show is None:
        return not _is_hidden.get() and (_in_notebook() or sys.stderr.isatty())
    return bool(show)


def progress_bar(
    show: bool | None, label: str, total: int, unit: str = "steps"
) -> AbstractContextManager[_Advance]:
    """Return a context that yields a function of the step reached, which draws it.

    Args:
        show: Whether to draw; ``None``: on an interactive terminal and in a notebook.
        label: What is under way.
        total: The last step.
        unit: What is counted.

    Example:
        >>> with progress_bar(False, "EXTRA", 10) as advance:
        ...     advance(5)
    """
    if not is_shown(show):
        return nullcontext(lambda step, note="", total=None, left=None: None)
    if _in_notebook():
        return _notebook_bar(label, total, unit)
    return (_terminal_bar if sys.stderr.isatty() else _log_lines)(label, total, unit)


@contextmanager
def search_progress(label: str, unit: str = "", total: int = 0) -> Iterator[Callable[[], None]]:
    """Show a search in a notebook, unless it is part of something that has its own bar.

    The loops of the search call :func:`refresh_progress`. A terminal shows nothing, since its bar
    appears at once, and would flicker in a loop of short searches.

    Args:
        label: What is under way.
        unit: What is counted, if anything.
        total: The last count, or 0 if it is unknown.

    Yields:
        A function that counts one unit.
    """
    if _open_bars or _is_hidden.get() or not _in_notebook():
        yield refresh_progress
        return
    began = time.monotonic()
    done = 0

    def redraw() -> None:
        advance(done, left=f"{_format_time(time.monotonic() - began)} elapsed")

    def count() -> None:
        nonlocal done
        done += 1
        redraw()

    with (
        _notebook_bar(label, total, unit) as advance,
        hide_progress(),
        _redraw.set(redraw),
    ):
        yield count


def refresh_progress() -> None:
    """Draw the bar of the enclosing :func:`search_progress`, if there is one and it is due."""
    if (redraw := _redraw.get()) is not None:
        redraw()


def _in_notebook() -> bool:
    """Return whether this is the process of a notebook, without importing IPython."""
    return getattr(shell(), "kernel", None) is not None


@contextmanager
def _log_lines(label: str, total: int, unit: str) -> Iterator[_Advance]:
    """Print a line now and then, and one at the end."""
    get_status = bar_status.get()
    stream = sys.stderr  # a simulation replaces it while a rank has its turn
    began = time.monotonic()
    due = began + _LINES[0]
    first: tuple[float, int] | None = None
    reached = 0, total

    def write(text: str) -> None:
        parts = [f"{label}: {reached[0]}/{reached[1]} {unit}", text, get_status()]
        print(", ".join(filter(None, parts)), file=stream, flush=True)

    def advance(step: int, note: str = "", total: int = total, left: str | None = None) -> None:
        nonlocal first, due, reached
        now = time.monotonic()
        first = first or (now, step)
        reached = step, total
        if now >= due and step < total:
            due = now + min(max(_LINES[0], (now - began) / 10), _LINES[1])
            if left is None:
                left = _left(now - first[0], step - first[1], total - step)
            write(", ".join(filter(None, [left, note])))

    yield advance
    if first is not None:
        write(f"{_format_time(time.monotonic() - began)} elapsed")


@contextmanager
def _terminal_bar(label: str, total: int, unit: str) -> Iterator[_Advance]:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, Task, TextColumn, TimeRemainingColumn
    from rich.text import Text

    class TimeLeft(TimeRemainingColumn):
        def render(self, task: Task) -> Text:
            left = task.fields["left"]
            return super().render(task) if left is None else Text(left, "progress.remaining")

    class Status(TextColumn):
        def render(self, task: Task) -> Text:
            return Text(get_status())

    get_status = bar_status.get()
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn(f"{{task.completed}}/{{task.total}} {unit}"),
        TimeLeft(),
        Status(""),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(label, total=total, left=None)
        yield lambda step, note="", total=None, left=None: progress.update(
            task, total=total, completed=step, description=f"{label} {note}".rstrip(), left=left
        )


@contextmanager
def _notebook_bar(label: str, total: int, unit: str) -> Iterator[_Advance]:
    """Draw with IPython alone: rich would need ipywidgets, and leave an empty widget behind."""
    import IPython.display

    screen: Any = IPython.display  # its functions have no types
    began = time.monotonic()
    first: tuple[float, int] | None = None
    drawn = began + _DELAY - _PERIOD
    name: str | None = None
    get_status = bar_status.get()

    def advance(step: int, note: str = "", total: int = total, left: str | None = None) -> None:
        nonlocal first, drawn, name
        now = time.monotonic()
        first = first or (now, step)
        if now - drawn < _PERIOD:
            return
        drawn = now
        if left is None:
            left = _left(now - first[0], step - first[1], total - step)
        left = ", ".join(filter(None, [left, get_status()]))
        picture = _picture(f"{label} {note}".rstrip(), step, total, unit, left)
        if name is None:
            name = f"dectool-{uuid.uuid4().hex}"
            screen.display(picture, raw=True, display_id=name)
        else:
            screen.update_display(picture, raw=True, display_id=name)

    try:
        _open_bars.add(advance)
        yield advance
    finally:
        _open_bars.discard(advance)
        if name is not None:
            screen.update_display({"text/plain": "", "text/html": ""}, raw=True, display_id=name)


def _left(seconds: float, done: int, remaining: int) -> str:
    return f"{_format_time(seconds / done * remaining)} left" if done else ""


def _format_time(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02}"


def _picture(label: str, step: int, total: int, unit: str, left: str) -> dict[str, Any]:
    """Return a bar as a notebook takes it: for the browser, and as text for all others."""
    reached = f"{step}/{total} {unit}" if total else f"{step} {unit}"
    count = ", ".join(filter(None, [reached if unit else "", left]))
    # Without a value, the browser draws a bar of unknown length.
    value = f'value="{step}" max="{total}" ' if total else ""
    bar = f'<progress {value}style="vertical-align: middle"></progress>'
    return {"text/plain": f"{label}: {count}", "text/html": f"{escape(label)} {bar} {count}"}
