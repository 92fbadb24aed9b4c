"""The records of a solve that an interrupt or a failed save ends."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, final

if TYPE_CHECKING:
    from dectool._experiments.solving.records._recorder import HistoryRecorder
    from dectool.history import History


@final
class KeepRecords:
    """Gives a ``KeyboardInterrupt`` that passes this context the attribute ``history``.

    The interrupt is still raised, so that it also ends a loop over several runs.

    Args:
        recorders: A list whose last item is the recorder of the run, once that has begun.
    """

    def __init__(self, recorders: Sequence[HistoryRecorder]) -> None:
        self._recorders = recorders

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, place: object) -> None:
        if not isinstance(error, KeyboardInterrupt):
            return
        history = self._recorders[-1].interrupted() if self._recorders else None
        attach_history(error, history)


def attach_history(error: BaseException, history: History | None) -> None:
    """Give an exception the attribute ``history``, and a note that says so."""
    error.history = history  # type: ignore[attr-defined]
    if history is not None:
        error.add_note(
            f"The records up to step {history.step} are in this exception's .history; in a "
            "notebook, sys.last_value.history"
        )
