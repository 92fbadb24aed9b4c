"""Keeps the work of a call that an interrupt, a deadlock or a failed save ends."""

from __future__ import annotations

import itertools
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from dectool._display._tracebacks import shell
from dectool.errors import DectoolError

if TYPE_CHECKING:
    from dectool.comparison import Comparison
    from dectool.history import History

_expects_errors = ContextVar("expects_errors", default=False)


def attach_history(error: BaseException, history: History | None) -> None:
    """Give an exception the attribute ``history``, and a note that says where the records are."""
    vars(error)["history"] = history
    if history is not None:
        error.add_note(f"The records up to step {history.step} are in {_keep(error, 'history')}")


def attach_comparison(error: BaseException, comparison: Comparison) -> None:
    """Give an exception the attribute ``comparison``, and a note that says where the runs are."""
    vars(error)["comparison"] = comparison
    count = len(comparison.runs)
    runs_are = "1 finished run is" if count == 1 else f"{count} finished runs are"
    error.add_note(f"{runs_are} in {_keep(error, 'comparison')}")


def expect_errors() -> AbstractContextManager[object]:
    """Create no variables for the errors of dectool in a block, which handles them."""
    return _expects_errors.set(True)


def _keep(error: BaseException, attribute: str) -> str:
    """Return where to find an exception's attribute; in a notebook, bind it to an unused name.

    There, the next error of any cell replaces ``sys.last_value``.
    """
    place = f"this exception's .{attribute}"
    notebook = shell()
    if notebook is None or (_expects_errors.get() and isinstance(error, DectoolError)):
        return place
    stem = f"interrupted_{attribute}"
    names = itertools.chain([stem], (f"{stem}_{number}" for number in itertools.count(2)))
    name = next(name for name in names if name not in notebook.user_ns)
    notebook.push({name: vars(error)[attribute]})
    return f"{place}, and in the variable {name}"
