"""What a script's run returns. Its totals and means cover the ranks that have finished."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean
from typing import TYPE_CHECKING, NamedTuple

from dectool._runtime._run import Result

if TYPE_CHECKING:
    from dectool.integrations.script.findings._findings import Observed
    from dectool.optim import Curves


class CallSite(NamedTuple):
    """The calls of one ``torch.distributed`` operation from one line, on one rank.

    Attributes:
        operation: Such as "allreduce".
        line: Such as "train.py, line 40".
        calls: Number of calls.
        seconds: Time spent waiting for them [s].
        steps: Number of a strategy's steps in which there were any.
        bytes: Under a strategy, the size of the inputs of those that involved other workers.
        within_worker: Whether they belong to the update, and were kept within the worker.
    """

    operation: str
    line: str
    calls: int
    seconds: float
    steps: int = 0
    bytes: int = 0
    within_worker: bool = False


class RankReport(NamedTuple):
    """What one rank observed; ``None`` where the script did not train.

    Attributes:
        seconds: Time at which the script ended [s].
        bytes: Payload that it had sent by then.
        collectives: Calls of ``torch.distributed``, by operation.
        collective_seconds: Time spent waiting for them [s].
        steps: Optimizer steps.
        step_seconds: Median time between two steps [s].
        mean_step_seconds: Their mean, which includes the rare long steps that end a round [s].
        exposed_seconds: Mean time per step in which the strategy, or PyTorch's DDP, ran or waited
            and the model did not compute [s].
        consensus_distance: See :meth:`dectool.optim.DistributedOptimizer.consensus_distance`.
        first_batch: Checksum of the first batch; 0 if unknown.
        call_sites: The calls of ``torch.distributed`` by line, the most expensive first.
        kept_lines: The lines of the script's own update whose collectives stayed in the worker.
    """

    seconds: float
    bytes: int
    collectives: dict[str, int]
    collective_seconds: float
    steps: int | None = None
    step_seconds: float | None = None
    mean_step_seconds: float | None = None
    exposed_seconds: float | None = None
    consensus_distance: float | None = None
    first_batch: int = 0
    call_sites: tuple[CallSite, ...] = ()
    kept_lines: tuple[str, ...] = ()


@dataclass(frozen=True, repr=False)
class ScriptReport:
    """Result of :func:`dectool.run_script`. Times are virtual in a simulation.

    Attributes:
        result: The run, with its trace and faults. Its ``values`` are each rank's
            :class:`RankReport`, or ``None`` for a rank that has crashed or left.
        warnings: What makes the run's times or models misleading, one sentence each.
        is_complete: False if an elastic run has finished without rank 0, where scripts save their
            results; ``dectool run`` then exits with status 1.
    """

    result: Result
    warnings: tuple[str, ...] = ()
    _observed: Sequence[Observed | None] = ()
    is_complete: bool = True
    _gpus: tuple[str, ...] = ()

    def __repr__(self) -> str:
        steps = "" if self.steps is None else f", {self.steps} steps"
        return (
            f"<ScriptReport of {len(self.result.values)} ranks: {self.time:.6g} s{steps}, "
            f"{self.bytes} bytes>"
        )

    @property
    def ranks(self) -> Sequence[RankReport]:
        """The reports of the ranks that have finished."""
        return [report for report in self.result.values if report is not None]

    @property
    def curves(self) -> Curves | None:
        """With ``curve=True``, the "loss" of each step, and "exposed" communication so far [s]."""
        from dectool._training.studies._logs import curves_of

        logs = [observed.log for observed in self._observed if observed and observed.log]
        return curves_of(logs, "training") if logs else None

    @property
    def time(self) -> float:
        """Time until the last rank finished the script [s]."""
        return max((report.seconds for report in self.ranks), default=self.result.time)

    @property
    def bytes(self) -> int:
        """Payload bytes that all ranks have sent."""
        return sum(report.bytes for report in self.ranks)

    @property
    def steps(self) -> int | None:
        """Optimizer steps of the first rank that trained."""
        return next((report.steps for report in self.ranks if report.steps is not None), None)

    @property
    def step_seconds(self) -> float | None:
        """Median time between two steps, averaged over the ranks [s]."""
        return self._mean("step_seconds")

    @property
    def mean_step_seconds(self) -> float | None:
        """Mean time between two steps [s]."""
        return self._mean("mean_step_seconds")

    @property
    def exposed_seconds(self) -> float | None:
        """Mean time per step that communication did not overlap with computation [s]."""
        return self._mean("exposed_seconds")

    @property
    def consensus_distance(self) -> float | None:
        """Root mean square distance of the ranks' final models from their mean."""
        return self._mean("consensus_distance")

    def _mean(self, name: str) -> float | None:
        values = [value for report in self.ranks if (value := getattr(report, name)) is not None]
        return float(mean(values)) if values else None
