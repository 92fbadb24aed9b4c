"""The default metrics of ranks whose iterates and data stay in their own processes or on GPUs.

The ranks all-reduce their iterates, and each evaluates the mean on its own shard. Only a few
numbers per rank reach the recorder. :func:`dectool.metrics.measure` defines the metrics.
"""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast, final

import numpy as np

from dectool._device_arrays._placement import current_device, to_host
from dectool._kernels import empty
from dectool._kernels._buffer_pool import clear_caches
from dectool._solve._rng_positions import SideStreams
from dectool._solve.records._divergence import Scales
from dectool._solve.records._side_effects import SideEffectCheck
from dectool._utils._unpickling import unpickle
from dectool.communicator._round_counts import ExchangeLog
from dectool.communicator.altered._access import unaltered
from dectool.communicator.operations._rounds import SMALL, choose_allreduce
from dectool.metrics import AGAINST_OPTIMUM, _find_worst, _list_origins, _widen
from dectool.problems import Among, Composite
from dectool.problems.objectives._on_demand import OnDemand
from dectool.problems.torch._evaluated_state import judged_model

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice
    from dectool._solve._signatures import Objective
    from dectool._solve.arguments._among import Judged
    from dectool.backends._jobs._records import WallClock
    from dectool.communicator import Communicator
    from dectool.problems import Problem
    from dectool.problems.torch.rounds._evaluated_model import Extras, JudgedModel, ModelJudge


_LARGE = 1 << 18
"""Variables from which the memory of a record matters more than its reuse."""


class Measurement(NamedTuple):
    """What the ranks measure.

    Attributes:
        problem: The problem of all ranks, as far as the built-in metrics refer to it.
        judged: The ranks to measure.
        optimum: Whether to measure against their optimum.
        needs_iterates: Whether the user's metrics need all iterates in one process anyway.
        expected: The objective at which a resumed run has ended, if the ranks are to check it.
        checks_effects: Whether to check that the records leave the user's gradient alone.
        needs_mean: Whether the recorder needs the point at which the objective is measured.
        saves_memory: Whether to free what the steps and a record keep for reuse, between the two.
    """

    problem: Problem
    judged: Judged
    optimum: bool
    needs_iterates: bool
    expected: Objective | None
    checks_effects: bool
    needs_mean: bool = False
    saves_memory: bool = False


class Summary(NamedTuple):
    """What the recorder needs to know of the iterates of one record.

    Attributes:
        columns: The default metrics.
        norm: The Frobenius norm of the judged iterates.
        nonfinite: The first judged rank whose iterate is not finite, if any.
        scales: Those of the local functions, if only the ranks can compute them.
        previous: At an extra record, this rank's iterate at the regular one before it, (dim,).
        warning: That of this rank's :class:`SideEffectCheck`.
        dtype: That of this rank's iterate.
        mean: On rank 0, the point at which the objective is measured, (dim,), if it is needed.
    """

    columns: dict[str, float]
    norm: float
    nonfinite: int | None
    scales: Scales | None
    previous: Any = None
    warning: str = ""
    dtype: Any = None
    mean: Any = None


def create_side_communicator(comm: Communicator, name: str) -> Communicator:
    """Return a communicator whose operations are no part of the algorithm."""
    side = unaltered(comm)._dup(name)
    side._exchanges = ExchangeLog()
    return side


@final
class ShardMeter:
    """Measures one rank's part of each record; creating and calling it are collective.

    Args:
        comm: The rank's communicator.
        device: The device of the iterates, or ``None`` for the host.
        measurement: What to measure.
        previous: The rank's iterate at the record before the first, (dim,), if there is one.
        judge: That of a ``TorchAlgorithm``.
        interrupts: Whether it may be called while a blocking collective of the step waits.
    """

    def __init__(
        self,
        comm: Communicator,
        device: ArrayDevice | None,
        measurement: Measurement,
        previous: Any,
        judge: ModelJudge | None,
        *,
        interrupts: bool,
    ) -> None:
        self._comm = create_side_communicator(comm, "records")
        self._clock = cast("WallClock", comm._clock)
        self._device = device
        problem = self._problem = measurement.problem
        self._judge = judge
        self._interrupts = interrupts
        self._saves_memory = measurement.saves_memory and problem.dim >= _LARGE
        self._needs_mean = measurement.needs_mean and not comm.rank
        self._judged = measurement.judged.problem
        self._ranks = measurement.judged.rows(problem.ranks)
        self._models = measurement.judged.models(problem.ranks)
        self._optimum = self._upload(self._judged.optimum.ravel()) if measurement.optimum else None
        self._previous = self._upload(previous)
        self._streams = SideStreams(problem, comm._clock.seed, problem.size)
        self._effects = SideEffectCheck(problem, comm.rank, is_active=measurement.checks_effects)
        self._optimal_value = math.nan
        self._scales: Scales | None = None
        if measurement.optimum and isinstance(problem._source, OnDemand):
            self._call(None, self._measure_optimum)
        elif measurement.optimum:
            self._optimal_value = self._judged.optimal_value

    def measure(self, x: Any, extras: Extras, *, is_extra: bool = False) -> Summary:
        """Return the summary of the iterates, of which this rank has x (dim,) and some extras.

        The next "change" does not refer to a record that ``is_extra``.
        """
        return self.measure_block([x], [extras], [is_extra])[0]

    def find_latest(self, *times: float) -> list[float]:
        """Return the maximum over the ranks of each of some times [s]."""
        latest = self._call(None, partial(self._communicate, "allreduce", np.array(times), "max"))
        return latest.tolist()  # type: ignore[no-any-return]

    def measure_block(
        self, iterates: Sequence[Any], extras: Sequence[Extras], are_extra: Sequence[bool]
    ) -> list[Summary]:
        """Return what :meth:`measure` would for each of some records, in the exchanges of one."""
        if not iterates:
            return []
        iterates = [*map(self._upload, iterates)]
        earlier = []
        previous = self._previous
        for x, is_extra in zip(iterates, are_extra, strict=True):
            earlier.append(previous)
            previous = previous if is_extra else x
        summaries = self._call(self._device, partial(self._measure, iterates, extras, earlier))
        self._previous = previous
        return [
            summary._replace(previous=to_host(before)) if is_extra else summary
            for summary, before, is_extra in zip(summaries, earlier, are_extra, strict=True)
        ]

    def _upload(self, x: Any) -> Any:
        return x if self._device is None else self._device.upload(x)

    def _call(self, device: ArrayDevice | None, function: Callable[[], Any]) -> Any:
        with self._clock.paused(), self._clock.uncounted(), np.errstate(all="ignore"):
            return _call_on(device, function)

    def _evaluate(self, function: Callable[[], Any]) -> Any:
        if not self._problem._has_own_code:
            return function()
        return self._effects.watch(self._streams.call, function)

    def _measure_optimum(self) -> None:
        """Find the optimal value and the scales, for which no process has all shards."""
        X, rank = self._judged.optimum.reshape(1, 1, -1), self._comm.rank
        own = self._evaluate(partial(self._problem._local_metrics, X, rank))
        stiffness = self._evaluate(lambda: Among(self._problem.smooth, [rank])._stiffness)
        numbers = [own["objective"], np.vdot(own["gradient"], own["gradient"]), stiffness]
        values, squares, stiffnesses = self._communicate("allgather", np.array(numbers))[
            self._ranks
        ].T
        self._optimal_value = values.mean()
        self._scales = Scales(float(squares.mean()), float(stiffnesses.max()))

    def _measure(
        self, iterates: list[Any], extras: Sequence[Extras], earlier: list[Any]
    ) -> list[Summary]:
        """Return the summaries of some records; ``earlier`` has the origins of their "change"."""
        if self._device is not None:
            _call_on(None, self._comm.barrier)  # on the host, where a rank still serves the others
        self._free_caches()
        centers = self._average([*map(self._widen, iterates)], self._ranks)
        judged = centers
        if not np.array_equal(self._models, self._ranks):
            judged = self._average([*map(self._widen, iterates)], self._models)
        self._free_caches()
        means = [mean.reshape(1, 1, -1) for mean in judged]
        records = []
        for X, x, of_rank in zip(means, iterates, extras, strict=True):
            with judged_model.set(self._choose_model(of_rank, X[0, 0], x)):
                records.append(self._evaluate_shard(X, is_last=X is means[-1]))
        if "gradient" in records[0]:
            gradients = self._average([own.pop("gradient") for own in records], self._ranks)
            for own, X, gradient in zip(records, means, gradients, strict=True):
                if isinstance(self._judged, Composite):
                    gradient = self._judged._map_gradient(X, gradient)
                own["grad_norm"] = np.linalg.norm(gradient)
            del gradients, gradient
            self._free_caches()
        rows = []
        wide = map(self._widen, iterates)
        for own, x, X, center, previous in zip(records, wide, means, centers, earlier, strict=True):
            own["is_finite"] = np.isfinite(x).all()
            own["norm"] = np.linalg.norm(x)
            origins = _list_origins(center, previous, self._optimum)
            own |= {name: self._measure_distance(x, origin) for name, origin in origins.items()}
            if self._optimum is not None and (gap := self._judged._gap(X)) is not None:
                own["gap"] = gap[0, 0]
            rows.append(to_host(np.array([*own.values()], np.float64, like=x)))
        self._free_caches()
        tables = self._communicate("allgather", np.array(rows)).transpose(1, 2, 0)
        return [
            self._combine(dict(zip(own, table, strict=True)), origins)._replace(
                dtype=x.dtype, mean=mean if self._needs_mean else None
            )
            for own, table, x, mean in zip(records, tables, iterates, judged, strict=True)
        ]

    def _choose_model(self, extras: Extras, mean: Any, x: Any) -> JudgedModel | None:
        """Return the model of a ``TorchAlgorithm`` that a record judges; it is collective."""
        if (judge := self._judge) is None:
            return None
        # Unlike a broadcast, a reduction outlives the loss of the rank that has the data.
        rank = self._comm.rank
        own = np.frombuffer(pickle.dumps(extras) if rank == self._models[0] else b"", np.uint8)
        length = self._communicate("allreduce", np.array([own.size]), "max").item()
        data = self._communicate("allreduce", np.pad(own, (0, length + 1 - own.size)), "max")
        first = unpickle(data, "communicator") if data[0] else None
        are_shared = np.array(judge.compare(first, extras, mean, x), np.uint8)
        are_shared |= rank not in self._models
        return judge.create(first, self._communicate("allreduce", are_shared, "min"))

    def _widen(self, x: Any) -> Any:
        return _widen(x) if self._device is None else x.astype(np.float64, copy=False)

    def _free_caches(self) -> None:
        if self._saves_memory:
            clear_caches()

    def _evaluate_shard(self, X: Any, *, is_last: bool) -> dict[str, Any]:
        """Return this rank's terms of the metrics at a mean (1, 1, dim) of a block."""
        own: dict[str, Any]
        own = self._evaluate(partial(self._problem._local_metrics, X, self._comm.rank))
        if "gradient" in own and not is_last:  # the user's function may reuse its result
            own["gradient"] = own["gradient"].copy()
        return cast("dict[str, Any]", own)

    def _measure_distance(self, x: Any, origin: Any) -> Any:
        if origin is None:
            return math.nan
        if self._device is not None:
            return np.linalg.norm(x - origin)
        return np.linalg.norm(np.subtract(x, origin, out=empty(x.shape, np.float64)))

    def _average(self, vectors: list[Any], ranks: Any) -> list[Any]:
        """Return the means of some ranks' vectors, each bitwise as if it were sent alone."""
        if self._comm.rank not in ranks:
            vectors = [np.zeros_like(vector) for vector in vectors]
        count = len(ranks)
        if self._device is not None:
            totals = [self._communicate("allreduce", vector.read(), "sum") for vector in vectors]
            return [self._device.wrap(total) / count for total in totals]
        # The order of a sum depends on the size of the message, unless that is small.
        length = SMALL // vectors[0].nbytes
        if len(vectors) == 1 or length == 0:
            totals = [self._communicate("allreduce", vector, "sum") for vector in vectors]
            return [np.divide(total, count, out=total) for total in totals]
        algorithm = "auto"
        # Without nodes, the algorithm for small messages has a name, and so serves any size.
        if self._comm._operations.placement is None:
            algorithm = choose_allreduce(vectors[0].nbytes, self._comm.size)
            length = len(vectors)
        parts = [np.array(vectors[k : k + length]) for k in range(0, len(vectors), length)]
        totals = [self._communicate("allreduce", part, "sum", algorithm) for part in parts]
        return [row / count for total in totals for row in total]

    def _communicate(self, operation: str, *args: Any) -> Any:
        """Call a collective without the conversions and the warnings that a step gets."""
        if self._interrupts:
            return getattr(self._comm, f"i{operation}")(*args).wait()
        return _call_on(None, partial(getattr(self._comm, operation), *args))

    def _combine(self, by_rank: dict[str, Any], distances: Iterable[str]) -> Summary:
        """Return the summary of the numbers of all ranks, each (n,)."""
        judged = {name: values[self._models] for name, values in by_rank.items()}
        columns: dict[str, Any] = dict.fromkeys(AGAINST_OPTIMUM, math.nan)
        columns |= {name: np.linalg.norm(judged[name]) for name in distances}
        columns["alive"] = len(self._ranks)
        columns["consensus_error"] = np.linalg.norm(by_rank["consensus_error"][self._ranks])
        counted = self._ranks
        if "counts" in by_rank:
            with_samples = np.flatnonzero(by_rank["counts"])
            counted = np.intersect1d(counted, with_samples)
            counted = counted if len(counted) else with_samples
        columns["objective"] = by_rank["objective"][counted].mean()
        if "accuracy" in by_rank:
            columns["accuracy"] = by_rank["accuracy"].mean()
        elif "correct" in by_rank and ("counts" not in by_rank or by_rank["labeled"].any()):
            columns["accuracy"] = sum(by_rank["correct"]) / sum(by_rank["labeled"])
        if "grad_norm" in judged:
            columns["grad_norm"] = judged["grad_norm"][0]
        worst = judged["consensus_error"].argmax()
        if self._optimum is not None:
            subtracted = columns["objective"] - self._optimal_value
            columns["gap"] = judged["gap"][0] if "gap" in judged else subtracted
            columns |= _find_worst(judged["distance"])
            worst = columns["worst_rank"]
        columns["worst_rank"] = self._models[worst]
        nonfinite = None
        if not judged["is_finite"].all():
            columns["worst_rank"] = nonfinite = int(self._models[judged["is_finite"].argmin()])
        columns = {name: np.asarray(value).item() for name, value in columns.items()}
        norm = float(np.linalg.norm(judged["norm"]))
        return Summary(columns, norm, nonfinite, self._scales, None, self._effects.warning)


def _call_on(device: ArrayDevice | None, function: Callable[[], Any]) -> Any:
    """Call a function, in which the problem and the communicator return arrays of a device."""
    with current_device.set(device):
        return function()
