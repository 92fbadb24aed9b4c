"""The state of a real process that does not send it to the recorder, as with ``gather=False``."""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Any, final

from dectool._device_arrays._placement import to_host
from dectool._history_file import Part, write_part
from dectool._io._checkpoint_parts import name_part

if TYPE_CHECKING:
    from dectool._solve.execution._program import Program
    from dectool._solve.records._report import Report


@final
class KeptState:
    """Keeps the states at which the run may yet end, and writes the rank's part of a checkpoint.

    Args:
        checkpoint: The head of the checkpoint, if the run has one.
        returns_first: Whether the caller is no rank, and so gets the state of rank 0.
    """

    def __init__(self, checkpoint: Path | None, *, returns_first: bool) -> None:
        self._checkpoint = checkpoint
        self._returns_first = returns_first
        self._blocks: deque[dict[int, dict[str, Any]]] = deque()

    def keep(self, number: int, state: dict[str, Any]) -> None:
        """Keep the state of a resumed run that has no step left."""
        self._blocks.append({number: state})

    def take(self, number: int) -> dict[str, Any] | None:
        """Return the state at a report, if this process has it, and forget all."""
        states = [block[number] for block in self._blocks if number in block]
        self._blocks.clear()
        return states[-1] if states else None

    def withhold(self, program: Program, rank: int, reports: list[Report]) -> list[Report]:
        """Return a block of measured reports without their states."""
        if reports:
            self._blocks.append({})
        # A timed run ends at the step before the one that has passed its time.
        while len(self._blocks) > (1 if program.common_duration is None else 2):
            self._blocks.popleft()
        return [self._withhold(program, rank, report) for report in reports]

    def _withhold(self, program: Program, rank: int, report: Report) -> Report:
        assert program.measurement is not None
        summary = report.summary  # a timed run measures only some steps
        state = report.state
        number = report.number
        is_finite = summary is None or summary.nonfinite is None
        may_end = number == program.steps or program.may_stop
        is_last = (may_end and report.is_whole) or not is_finite
        if is_last:
            self._blocks[-1][number] = state
        part = None
        is_due = report.is_saved or (number > 0 and number % program.keep_every == 0)
        is_sound = report.is_whole and is_finite and not report.loss  # the recorder raises for it
        if self._checkpoint is not None and is_sound and (is_due or report.ends_run):
            part = name_part(self._checkpoint, number, rank)
            write_part(part, Part(state, summary and summary.previous, report.layout))
        return report._replace(
            state={"x": to_host(state["x"])} if program.measurement.needs_iterates else {},
            summary=summary and summary._replace(previous=None),
            part=part,
            local_state=state if is_last and self._returns_first and not rank else None,
        )
