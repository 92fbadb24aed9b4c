"""Refuses faults that cannot happen, since a method would look robust in a run without them."""

from __future__ import annotations

from collections.abc import Sequence

from dectool._utils._text import listing
from dectool.errors import ArgumentError
from dectool.sim.faults._fault import Fault
from dectool.sim.faults._triggers import begins_from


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
