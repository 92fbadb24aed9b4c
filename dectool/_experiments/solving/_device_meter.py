"""The default metrics of ranks whose iterates and data stay on their own GPUs.

The ranks all-reduce their iterates, and each evaluates the mean on its own shard. Only a few
numbers per rank reach the host. :func:`dectool.metrics.measure` defines the metrics.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, cast, final

import numpy as np

from dectool._device_arrays._placement import current_device, to_host
from dectool._experiments.solving._streams import SideStreams
from dectool.communicator._exchanges import ExchangeLog
from dectool.communicator.altered._access import unaltered
from dectool.metrics import AGAINST_OPTIMUM
from dectool.problems import Composite

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice
    from dectool._experiments.solving._among import Judged
    from dectool.backends.mpi.operations._clock import MPIClock
    from dectool.communicator import Communicator
    from dectool.problems import Problem


@final
@dataclass(frozen=True)
class Measurement:
    """What the ranks measure, and when.

    Attributes:
        judged: The ranks to measure.
        optimum: Whether to measure against their optimum.
        is_deferred: Whether to measure after the last step, so that no rank waits before that.
        needs_iterates: Whether the user's metrics need all iterates on the host anyway.
    """

    judged: Judged
    optimum: bool
    is_deferred: bool
    needs_iterates: bool


@final
@dataclass
class Summary:
    """What the recorder needs to know of the iterates of one record.

    Attributes:
        columns: The default metrics.
        norm: The Frobenius norm of the judged iterates.
        nonfinite: The first judged rank whose iterate is not finite, if any.
    """

    columns: dict[str, float] = field(default_factory=dict)
    norm: float = math.nan
    nonfinite: int | None = None


@final
class DeviceMeter:
    """Measures one rank's part of each record.

    Args:
        comm: The rank's communicator.
        device: Its device.
        problem: The problem of all ranks.
        measurement: What to measure.
        previous: The rank's iterate at the record before the first, (dim,), if there is one.
    """

    def __init__(
        self,
        comm: Communicator,
        device: ArrayDevice,
        problem: Problem,
        measurement: Measurement,
        previous: Any,
    ) -> None:
        self._comm = unaltered(comm)._dup("records")
        self._comm._exchanges = ExchangeLog()  # measuring is no part of the algorithm
        self._device = device
        self._problem = problem
        self._judged = measurement.judged.problem
        self._ranks = measurement.judged.rows(problem.ranks)
        self._optimum = device.upload(self._judged.optimum.ravel()) if measurement.optimum else None
        self._previous = device.upload(previous)
        self._streams = SideStreams(problem, comm._clock.seed, problem.size)

    def measure(self, x: Any, summary: Summary) -> None:
        """Fill in the summary of the iterates, of which this rank has x (dim,); collective."""
        clock = cast("MPIClock", self._comm._clock)
        # Waiting for a slower rank takes the run's time, since the two could otherwise drift apart.
        # It happens on the host, where a rank still serves the messages of the others.
        with clock.uncounted():
            _outside_step(self._comm.barrier)
            with clock.paused(), np.errstate(all="ignore"):
                self._measure(self._device.upload(x), summary)

    def _measure(self, x: Any, summary: Summary) -> None:
        wide = x.astype(np.float64, copy=False)
        mean = self._average(wide)
        X = mean.reshape(1, 1, -1)
        evaluate = partial(self._problem._local_metrics, X, self._comm.rank)
        own = self._streams.call(evaluate) if self._problem._has_own_code else evaluate()
        if "gradient" in own:
            gradient = self._average(own.pop("gradient"))
            if isinstance(self._judged, Composite):
                gradient = self._judged._map_gradient(X, gradient)
            own["grad_norm"] = np.linalg.norm(gradient)
        own["is_finite"] = np.isfinite(x).all()
        own["norm"] = np.linalg.norm(wide)
        own["consensus_error"] = np.linalg.norm(wide - mean)
        own["change"] = (
            math.nan if self._previous is None else np.linalg.norm(wide - self._previous)
        )
        self._previous = x
        if self._optimum is not None:
            own["distance"] = np.linalg.norm(wide - self._optimum)
            if (gap := self._judged._gap(X)) is not None:
                own["gap"] = gap[0, 0]
        numbers = np.array([*own.values()], np.float64, like=x)
        table = _outside_step(self._comm.allgather, to_host(numbers))
        self._combine(dict(zip(own, table.T, strict=True)), summary)

    def _average(self, vector: Any) -> Any:
        """Return the mean of the judged ranks' vectors."""
        term = vector if self._comm.rank in self._ranks else np.zeros_like(vector)
        total = _outside_step(self._comm.allreduce, term.read(), "sum")
        return self._device.wrap(total) / len(self._ranks)

    def _combine(self, by_rank: dict[str, Any], summary: Summary) -> None:
        """Fill in a summary from the numbers of all ranks, each (n,)."""
        judged = {name: values[self._ranks] for name, values in by_rank.items()}
        columns: dict[str, Any] = dict.fromkeys(AGAINST_OPTIMUM, math.nan)
        columns["change"] = np.linalg.norm(judged["change"])
        columns["alive"] = len(self._ranks)
        columns["objective"] = judged["objective"].mean()
        if "accuracy" in by_rank:
            columns["accuracy"] = by_rank["accuracy"].mean()
        if "grad_norm" in judged:
            columns["grad_norm"] = judged["grad_norm"][0]
        columns["consensus_error"] = np.linalg.norm(judged["consensus_error"])
        if "distance" in judged:
            subtracted = columns["objective"] - self._judged.optimal_value
            columns["gap"] = judged["gap"][0] if "gap" in judged else subtracted
            columns["distance"] = np.linalg.norm(judged["distance"])
            columns["worst_distance"] = judged["distance"].max()
        columns["worst_rank"] = self._ranks[
            judged.get("distance", judged["consensus_error"]).argmax()
        ]
        if not judged["is_finite"].all():
            columns["worst_rank"] = summary.nonfinite = int(
                self._ranks[judged["is_finite"].argmin()]
            )
        summary.columns = {name: np.asarray(value).item() for name, value in columns.items()}
        summary.norm = float(np.linalg.norm(judged["norm"]))


def _outside_step(operation: Callable[..., Any], *args: Any) -> Any:
    """Call the communicator without the conversions and the warnings that a step gets."""
    token = current_device.set(None)
    try:
        return operation(*args)
    finally:
        current_device.reset(token)
