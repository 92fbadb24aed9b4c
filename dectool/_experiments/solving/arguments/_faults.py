"""Refuses faults that cannot happen, since a method would look robust in a run without them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dectool._experiments.solving.records._interrupt import attach_history
from dectool._utils._text import listing
from dectool.errors import ArgumentError
from dectool.sim.faults._triggers import begins_from, needs_time

if TYPE_CHECKING:
    from dectool.history import History
    from dectool.sim.faults._fault import Fault


def check_fault_steps(faults: Sequence[Fault], steps: int) -> None:
    """Check that each fault that is given in steps begins before the run ends.

    Raises:
        ArgumentError: One does not.
    """
    if late := [fault for fault in faults if steps and begins_from(fault, steps)]:
        raise ArgumentError(
            f"faults=[{listing(late, 3)}] can never happen, because the run ends after "
            f"steps={steps}; use an earlier step or more steps. If this is intended, pass "
            "check=False"
        )


def check_fault_times(faults: Sequence[Fault], history: History) -> None:
    """Check that no fault has waited for a time that does not pass.

    Only the run can show that, since a step may call ``comm.elapse``.

    Raises:
        ArgumentError: One has.
    """
    if history.faults is None or not history.step:
        return
    end = history.last["time"]
    if end > 0.0 and not history.about.get("untimed"):
        return
    if idle := [fault for fault in faults if needs_time(fault, history.faults, end)]:
        error = ArgumentError(
            f"faults=[{listing(idle, 3)}] can never happen, because the steps take no simulated "
            "time; pass compute= or network=, such as compute=sim.Constant(0.1), or give the time "
            "of a fault in steps, such as sim.Steps(10). If this is intended, pass check=False"
        )
        attach_history(error, history)
        raise error
