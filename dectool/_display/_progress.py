"""Progress bar of long runs, on interactive terminals and in notebooks."""

from __future__ import annotations

import sys
import time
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

_is_hidden = ContextVar("dectool_hides_progress", default=False)


@contextmanager
def hide_progress() -> Iterator[None]:
    """Draw no bar by default inside the block, which is part of something that has its own."""
    token = _is_hidden.set(True)
    try:
        yield
    finally:
        _is_hidden.reset(token)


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
    notebook = _in_notebook()
    if show is None:
        show = not _is_hidden.get() and (notebook or sys.stderr.isatty())
    if not show:
        return nullcontext(lambda step, note="", total=None, left=None: None)
    return (_notebook_bar if notebook else _terminal_bar)(label, total, unit)


def _in_notebook() -> bool:
    """Return whether this is the process of a notebook, without importing IPython."""
    return getattr(shell(), "kernel", None) is not None


@contextmanager
def _terminal_bar(label: str, total: int, unit: str) -> Iterator[_Advance]:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, Task, TextColumn, TimeRemainingColumn
    from rich.text import Text

    class TimeLeft(TimeRemainingColumn):
        def render(self, task: Task) -> Text:
            left = task.fields["left"]
            return super().render(task) if left is None else Text(left, "progress.remaining")

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn(f"{{task.completed}}/{{task.total}} {unit}"),
        TimeLeft(),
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

    def advance(step: int, note: str = "", total: int = total, left: str | None = None) -> None:
        nonlocal first, drawn, name
        now = time.monotonic()
        first = first or (now, step)
        if now - drawn < _PERIOD:
            return
        drawn = now
        if left is None:
            left = _left(now - first[0], step - first[1], total - step)
        picture = _picture(f"{label} {note}".rstrip(), step, total, unit, left)
        if name is None:
            name = f"dectool-{id(first)}"
            screen.display(picture, raw=True, display_id=name)
        else:
            screen.update_display(picture, raw=True, display_id=name)

    try:
        yield advance
    finally:
        if name is not None:
            screen.update_display({"text/plain": "", "text/html": ""}, raw=True, display_id=name)


def _left(seconds: float, done: int, remaining: int) -> str:
    if not done:
        return ""
    left = round(seconds / done * remaining)
    return f"{left // 60}:{left % 60:02} left"


def _picture(label: str, step: int, total: int, unit: str, left: str) -> dict[str, Any]:
    """Return a bar as a notebook takes it: for the browser, and as text for all others."""
    count = ", ".join(filter(None, [f"{step}/{total} {unit}", left]))
    bar = f'<progress value="{step}" max="{total}" style="vertical-align: middle"></progress>'
    return {"text/plain": f"{label}: {count}", "text/html": f"{escape(label)} {bar} {count}"}
