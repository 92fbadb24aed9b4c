"""The faults of a solve that can run for all ranks at once: messages that are lost at random."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast, final

from dectool._runtime._arguments import default_backend
from dectool._solve.arguments._channel import refuse
from dectool.communicator import Communicator, Outcome
from dectool.fault_report import FaultReport
from dectool.sim import Fault, MessageLoss
from dectool.sim.faults._plan import FaultPlan
from dectool.sim.stacked._lossy import LossyRows


@final
class RandomLosses:
    """Some ``MessageLoss`` faults, and the time after which a loss is detected [s]."""

    def __init__(self, faults: Sequence[Fault], detection: float) -> None:
        self._faults = faults
        self._detection = detection

    def attach(self, comm: Communicator) -> None:
        """Lose the messages of a run on "stacked"."""
        plan = FaultPlan(self._faults, comm.size, comm._clock.seed)
        self._rows = LossyRows(cast(Any, comm._operations), plan, self._detection, refuse)
        comm._operations = cast(Any, self._rows)

    def report(self, outcome: Outcome) -> FaultReport:
        """Return the fault report of the run that was attached last."""
        return self._rows.account.report(outcome.messages, outcome.bytes)


def find_losses(
    faults: Sequence[Fault], detection: float, missing: str, network: Any
) -> RandomLosses | None:
    """Return the faults of a run on "sim" if "stacked" can inject them, or else ``None``."""
    are_losses = bool(faults) and all(type(fault) is MessageLoss for fault in faults)
    if are_losses and missing == "self" and default_backend(network) == "stacked":
        return RandomLosses(faults, detection)
    return None
