"""The records of a solve that an interrupt, a deadlock or a failed save ends."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dectool.history import History


def attach_history(error: BaseException, history: History | None) -> None:
    """Give an exception the attribute ``history``, and a note that says so."""
    error.history = history  # type: ignore[attr-defined]
    if history is not None:
        error.add_note(
            f"The records up to step {history.step} are in this exception's .history; in a "
            "notebook, sys.last_value.history"
        )
