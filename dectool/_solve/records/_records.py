"""The records of one run while they grow, and the rules by which the run ends.

``solve`` adds them one at a time, since it needs the state at which it ends. A study that joins
several runs needs no state, so it adds blocks, and cuts off what lies beyond the end.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._device_arrays._placement import map_arrays, metric_device, to_host
from dectool._history_columns import read_error, require_number, select_numbers
from dectool._solve.arguments._among import Judged, judged_by
from dectool._solve.arguments._device import SolveDevice
from dectool._solve.arguments._start import find_previous
from dectool._solve.records._costs import COSTS
from dectool._solve.records._device_meter import DeviceMeter
from dectool._solve.records._divergence import Scales, find_far_away, find_growth
from dectool._solve.records._iterate_rows import LARGE, Rows
from dectool._solve.records._lazy_state import LazyFields, call_with_state
from dectool._solve.records._meter import Columns, Meter, join_columns
from dectool._solve.records._report import Reports
from dectool._solve.records._shard_meter import Summary
from dectool._solve.records._side_effects import SideEffectCheck
from dectool._utils._types import Array
from dectool.errors import ArgumentError
from dectool.history import History
from dectool.metrics import (
    Metrics,
    _average_rows,
    _is_of_mean,
    _measure_user_metrics,
    _norms,
    _takes_state,
    _widen,
)
from dectool.problems import Problem
from dectool.problems.torch._evaluated_state import judged_model

if TYPE_CHECKING:
    from dectool.problems.torch.rounds._evaluated_model import JudgedModel, ModelJudge


_MANY = 1 << 18
"""Numbers in the iterates from which it pays to avoid a copy of them in float64."""


@dataclass(slots=True)
class Row:
    """What the meter does not keep of a record; ``norm`` is that of the evaluated iterates."""

    number: int
    norm: float
    costs: tuple[float, ...]
    own: dict[str, Any]

    @property
    def steps(self) -> float:
        """The column "step"."""
        return self.costs[0]


@final
@dataclass(eq=False, repr=False)
class Records:
    """The columns of a history, and its status.

    A record's *number* is its step, or its index if the run is timed.

    Args:
        problem: The problem that the built-in metrics refer to.
        among: The ranks to measure, as long as they are alive.
        optimum: Whether to measure against the optimum.
        steps: Number of the last record.
        start: The starting points, (n, dim), or one for all ranks, (1, dim).
        metrics: The user's metrics, by name.
        limits: The thresholds at which the run stops, if it has any.
        stop: Function of a record that returns whether to stop.
        resume: History that the run resumes.
        device: The device of the run, on which a metric may evaluate a model.
        call: Calls a function that runs the user's code, and returns its result.
        defers: Whether nothing changes the problem during the run; see :class:`Meter`.
        may_repeat: Whether consecutive records may be of the same step.
        checks_effects: Whether to check that the records leave the user's gradient alone.
        check_size: Raises if arrays of some size would not fit; see ``RecordCount.check_arrays``.
        is_model: Whether the variables are those of a `Network`.
        is_measured: Whether the ranks compute the default metrics.
        judge: That of a ``TorchAlgorithm``.

    Attributes:
        status: That of the history, if the run were to end now.
        cause: How it has diverged, if it has.
        first: The step at which the run starts or resumes.
        rows: The records since the start or the resume.
        latest: The number of the latest, or -1.
        x: Its iterates, if this process has them.
        previous: Those of the resumed history's last record.
        effects: Has the warning of ``checks_effects``.
    """

    problem: Problem
    among: Judged
    optimum: bool
    steps: int
    start: Array
    metrics: Metrics
    limits: Mapping[str, float]
    stop: Callable[[dict[str, float]], bool] | None = None
    resume: History | None = None
    device: SolveDevice | None = None
    call: Callable[..., Any] = operator.call
    defers: bool = True
    may_repeat: bool = False
    checks_effects: bool = False
    check_size: Callable[[int, int], float] | None = None
    is_model: bool = False
    is_measured: bool = False
    judge: ModelJudge | None = None

    def __post_init__(self) -> None:
        self.status = "completed"
        self.cause = ""
        self.first = 0 if self.resume is None else self.resume.step
        self.rows: list[Row] = []
        self._next_check = math.inf
        self.latest = -1
        self.x: Any = None
        self._before: Array | None = None
        self.previous = None if self.resume is None else find_previous(self.resume)
        rank = int(self.among.rows(self.problem.ranks)[0])
        self.effects = SideEffectCheck(self.problem, rank, is_active=self.checks_effects)
        evaluate = partial(self.effects.watch, self.call)
        self._device_meter: DeviceMeter | None = None
        wide: Any = None
        if self.device is not None and (self.device.stacks_ranks or self.device.most_pending):
            self._device_meter = DeviceMeter(self.device.open(), self.among, self.optimum, evaluate)
        elif self.previous is not None and self.is_large:
            wide = Rows(self.previous)
        elif self.previous is not None and not self.is_measured:
            wide = np.ascontiguousarray(self.previous, np.float64)
        self._meter = Meter(self.among, self.optimum, evaluate, wide, defers=self.defers)
        self._of_state = {name for name, one in self.metrics.items() if _takes_state(one)}
        self._of_mean = [name for name, metric in self.metrics.items() if _is_of_mean(metric)]
        past = {} if self.resume is None else self.resume.records
        self._shapes = {  # of the user's metrics that have had a value
            name: past[name].shape[1:]
            for name in self.metrics
            if name in past and (past[name].ndim > 1 or not np.isnan(past[name]).all())
        }
        self._blanks: dict[str, Array] = {}  # NaN in the shape of each that is an array
        self._survivors: dict[tuple[int, ...], Judged] = {}

    @property
    def is_large(self) -> bool:
        """Whether the iterates are large models on the host, which it keeps as `Rows`."""
        has_large_models = self.is_model and self.problem.size * self.problem.dim > LARGE
        return has_large_models and not (self._device_meter or self.optimum)

    @property
    def takes_rows(self) -> bool:
        """Whether :meth:`add` takes the ranks' iterates as they are, and not stacked."""
        return self.is_large or bool(self.device and self.device.most_pending)

    def move_to_host(self) -> None:
        """Measure further records on the host; there must be one already."""
        self._device_meter = None
        self._before = None
        self.truncate(len(self.rows), to_host(self.x))

    @property
    def needs_state(self) -> bool:
        """Whether a metric reads the whole state."""
        return bool(self._of_state)

    @property
    def starts(self) -> Array:
        """The starting points of all ranks, (n, dim); a common one is not repeated in memory."""
        shape = self.problem.size, self.problem.dim
        return self.start if len(self.start) > 1 else np.broadcast_to(self.start, shape)

    @property
    def has_ended(self) -> bool:
        """Whether no further record follows."""
        return self.status != "completed" or self.latest == self.steps

    def add(
        self,
        number: int,
        costs: tuple[float, ...],
        x: Any,
        reports: Reports | None,
        state: Mapping[str, Any] | None = None,
    ) -> None:
        """Add a record of the iterates x, (n, dim), or of the summary that the reports have.

        Without reports, the metrics read ``state``.
        """
        evaluated = self.among if reports is None else self._find_survivors(reports.alive)
        summary = None if reports is None else reports.first.summary
        if self.is_large and x is not None:
            x = Rows(x)
        if self._device_meter is not None:
            x, summary = self._measure_on_device(x, reports)
        norm = 0.0
        nonfinite = None
        if summary is not None:
            self._meter.add_measured(summary.columns)
            norm = summary.norm
            nonfinite = summary.nonfinite
        elif evaluated is None:
            alive = (
                0
                if reports is None or reports.alive is None
                else self.among.rows(reports.alive).sum()
            )
            self._meter.add_unjudged(x, int(alive))
        else:
            rows = evaluated.models(x)
            if self.judge is None or reports is None:
                self._meter.add(x, evaluated)
            else:  # the meter evaluates a `Network` at once
                with judged_model.set(self._choose_model(reports, evaluated, x)):
                    self._meter.add(x, evaluated)
            norm = _norm(rows)
            if not norm < math.inf and not (is_finite := _find_finite(rows)).all():
                nonfinite = evaluated.models(self.problem.ranks)[np.argmin(is_finite)]
        user_metrics = {}
        if self.metrics:
            if self._of_state and reports:
                state = LazyFields(reports.list_fields(), partial(self._gather, reports))
            mean = None if summary is None else summary.mean
            evaluated = evaluated if nonfinite is None else None
            mask = None if reports is None else reports.alive
            is_needed = mean is None or len(self._of_mean) < len(self.metrics)
            points = to_host(x) if is_needed else None
            user_metrics = self.measure_user_metrics(points, evaluated, state, mean, alive=mask)
        # No call comes between these, at which Python would raise an interrupt.
        self.rows += [Row(number, norm, costs, user_metrics)]
        self.latest = number
        self._before = self.x if "change" in self.limits else None
        self.x = x
        if nonfinite is not None:
            self.status = "diverged"
            self.cause = f"x of rank {nonfinite} at step {costs[0]:.0f} is not finite"

    def _measure_on_device(self, x: Any, reports: Reports | None) -> tuple[Any, Summary]:
        """Return the iterates on the device, and their summary."""
        assert self.device is not None
        assert self._device_meter is not None
        upload = self.device.open().upload
        x = np.stack([*map(upload, x)]) if type(x) is list else upload(x)
        self.device.records += 1
        with judged_model.set(reports and self._choose_model(reports, self.among, x)):
            return x, self._device_meter.measure(x, self.x if self.rows else self.previous)

    def _choose_model(self, reports: Reports, evaluated: Judged, x: Any) -> JudgedModel | None:
        """Return the buffers and attributes with which a ``TorchAlgorithm`` is evaluated."""
        if self.judge is None:
            return None
        given = reports.observation.values
        extras = [given[rank].extras for rank in evaluated.models(self.problem.ranks)]
        return self.judge.choose(extras, evaluated.models(x))

    def gather_state(self, reports: Reports) -> dict[str, Any]:
        """Return the state that some reports have, on the host."""
        return {name: self._gather(reports, name) for name in reports.list_fields()}

    def _gather(self, reports: Reports, name: str) -> Any:
        field = reports.gather(name)
        return field if self._device_meter is None else map_arrays(to_host, field)

    def check_stop_rule(self, *, has_iterates: bool) -> None:
        """Decide whether the run stops at the latest record."""
        if self.stop is not None and self.status == "completed":
            is_waiting = has_iterates and self._device_meter is None
            is_far = is_waiting and self._exceeds_limits(self.x, self._before)
            if not is_far and self.stop(self.complete_last()):
                self.status = "stopped"

    def has_stopped_falsely(self) -> bool:
        """Return whether a gap near 0 has stopped the run at a start that is no solution.

        Near a minimizer, the gap is about ‖∇f‖ times the distance, and at least ‖∇f‖² / 2L if there
        are several. That of a game can vanish anywhere.
        """
        if self.status != "stopped" or self.latest != 0 or "gap" in self.metrics:
            return False
        if self.limits.keys() - {"gap", "objective", "consensus_error"}:
            return False  # the start has also passed a test that suits a game
        columns = select_numbers(self.complete())
        start = {name: abs(float(column[-1])) for name, column in columns.items()}
        slope = start["grad_norm"]
        expected = slope * start["distance"]
        negligible = max(self.limits.get("gap", 0.0), 1e-6 * max(start["objective"], 1.0))
        return expected > negligible and start["gap"] < 1e-4 * min(expected, slope * slope)

    def extend(
        self, X: Array, costs: Columns, user_metrics: list[dict[str, Any]] | None = None
    ) -> None:
        """Add the iterates (records, n, dim) and their costs, up to the end of the run.

        ``user_metrics`` has the user's metrics of each record, if they have needed its state.
        """
        mask = self.among.mask if self.among.rank is None else np.array([self.among.rank])
        iterates = np.asarray(X if mask is None else X[:, mask], np.float64)
        is_finite = np.isfinite(iterates).all(axis=(1, 2))
        finite = len(X) if is_finite.all() else int(is_finite.argmin())
        X = X[: finite + 1]
        if not self.metrics:
            user_metrics = [{}] * finite
        elif user_metrics is None and self._of_mean:
            user_metrics = [self.measure_user_metrics(x, self.among, None) for x in X[:finite]]
        elif user_metrics is None:  # what that method prepares takes longer than a simple metric
            points = X[:finite].reshape(finite, self.problem.size, *self.problem.shape)
            of_x: Any = self.metrics  # none takes the state here
            user_metrics = [_measure_user_metrics(of_x, x, self.among.mask) for x in points]
            for values in user_metrics:
                self._check_shapes(values)
        user_metrics = user_metrics[:finite] + [
            self.measure_user_metrics(x, None, None) for x in X[finite:]
        ]
        spent = zip(*(costs[name].tolist() for name in COSTS), strict=True)
        first = len(self.rows)
        self.rows += map(
            Row, costs["step"].tolist(), _norms(iterates), spent, user_metrics, strict=False
        )
        self.latest = self.rows[-1].number
        block = self._meter.extend(X, at_once=bool(self.limits))
        block = costs | block | self._tabulate_user_metrics(user_metrics)
        are_met = [read_error(block, name)[:finite] <= most for name, most in self.limits.items()]
        if are_met and (is_met := np.all(are_met, axis=0)).any():
            self.truncate(first + int(is_met.argmax()) + 1, None)
            self.status = "stopped"
            for name in [*self._blanks]:  # a metric's first array may have come after the end
                if all(type(row.own[name]) is float for row in self.rows):
                    del self._blanks[name]
        elif finite < len(X):
            self.status = "diverged"
        self.judge_end()

    def judge_end(self, scales: Scales | None = None) -> None:
        """If the latest record is the last, decide whether its finite iterates have diverged."""
        if self.status != "completed" or self.latest != self.steps:
            return
        if self.optimum:
            variance = self.problem.smooth._variance
            cause = find_far_away(self.complete(), self.among.problem, variance, scales)
        else:
            first = self._measure_norm(self.starts)
            early = [row.norm for row in self.rows if 2 * row.number <= self.steps]
            if self.previous is not None and 2 * self.first <= self.steps:
                early.insert(0, self._measure_norm(self.previous))
            elif self.resume is not None and self.resume._norm and 2 * self.first <= self.steps:
                early.insert(0, self.resume._norm)
            cause = find_growth(self.complete(), first, max([first, *early]), self.rows[-1].norm)
        if cause:
            self.status = "diverged"
            self.cause = cause

    def _measure_norm(self, X: Array) -> float:
        """Return the norm of the evaluated iterates, given those of all ranks on the host."""
        rows: Any = X if X.size <= _MANY else Rows(X)
        return _norm(self.among.models(rows))

    @np.errstate(over="ignore", invalid="ignore")
    def truncate(self, count: int, x: Any) -> None:
        """Keep the first ``count`` records, the last of which has the iterates x."""
        if self.is_large and x is not None:
            x = Rows(x)
        del self.rows[count:]
        self.latest = self.rows[-1].number if self.rows else -1
        self.x = x
        self._meter.truncate(count, x)

    @np.errstate(over="ignore", invalid="ignore")
    def complete(self) -> Columns:
        """Return all records so far, with those of the resumed history, by column."""
        spent = zip(*(row.costs for row in self.rows), strict=True)
        new = dict(zip(COSTS, map(np.array, spent), strict=False)) | self._meter.complete()
        if self.may_repeat:  # where no step has ended, 0 would pass for convergence
            new["change"] = np.where(np.diff(new["step"], prepend=-1), new["change"], math.nan)
        new |= self._tabulate_user_metrics([row.own for row in self.rows])
        past = {} if self.resume is None else self.resume.records
        if (
            self.resume is not None
            and self.resume._previous is not None
            and self.first < self.steps
        ):
            past = {name: column[:-1] for name, column in past.items()}  # its last one is extra
        return join_columns([past, new])  # their metrics may differ

    def fill_last_record(self, history: History) -> None:
        """Evaluate the metrics that the last record of a finished run lacks, on its state."""
        last = history.last
        missing = [name for name in self.metrics if np.isnan(last.get(name, math.nan)).all()]
        if not missing:
            return
        if history._has_state:
            values = self.measure_user_metrics(history.state["x"], self.among, history.state)
        else:
            values = self.measure_user_metrics(None, self.among, None, history.mean)
        for name, new in self._tabulate_user_metrics([values]).items():
            if name in missing:
                old = history.records.get(name, np.full(len(history), math.nan))
                history.records |= join_columns([{name: old[:-1]}, {name: new}])

    def complete_last(self) -> dict[str, Any]:
        """Return the latest record, with copies of its arrays."""
        row = self.rows[-1]
        record = dict(zip(COSTS, row.costs, strict=True)) | self._meter.complete_last()
        if self.may_repeat and len(self.rows) > 1 and self.rows[-2].steps == row.steps:
            record["change"] = math.nan
        arrays = {
            name: np.broadcast_to(row.own[name], self._shapes[name]).copy() for name in self._blanks
        }
        return record | row.own | arrays

    def _exceeds_limits(self, x: Any, before: Array | None) -> bool:
        """Return whether the run surely goes on, so that its record can wait for its block."""
        user_metrics = self.rows[-1].own
        for name, limit in self.limits.items():
            if (
                user_metrics[name] > limit
                if name in user_metrics
                else self._meter.exceeds(name, limit, x, before)
            ):
                return True
        return False

    def _find_survivors(self, alive: Array | None) -> Judged | None:
        """Return the ranks to measure, given those that live; ``None`` if none of them is left."""
        chosen = self.among.mask
        if alive is not None and (rank := self.among.rank) is not None:
            mask = alive if chosen is None else alive & chosen
            return self.among._replace(mask=mask) if alive[rank] and mask.any() else None
        if alive is None or (chosen is not None and alive[chosen].all()):
            return self.among
        ranks = tuple(np.flatnonzero(alive if chosen is None else alive & chosen).tolist())
        if ranks and ranks not in self._survivors:
            self._survivors[ranks] = judged_by(self.problem, ranks)
        return self._survivors.get(ranks)

    def measure_user_metrics(
        self,
        x: Any,
        evaluated: Judged | None,
        state: Mapping[str, Any] | None,
        mean: Any = None,
        alive: Array | None = None,
    ) -> dict[str, Any]:
        """Return the user's metrics; they are NaN without iterates or ranks to evaluate."""
        if not self.metrics or evaluated is None:
            return dict.fromkeys(self.metrics, math.nan)
        of_iterates: dict[str, Any] = dict(self.metrics)
        for name in self._of_state:
            assert state is not None
            of_iterates[name] = partial(call_with_state, of_iterates[name], state, alive=alive)
        of_mean = {name: of_iterates.pop(name) for name in self._of_mean}
        shape = -1, *self.problem.shape
        if of_mean and mean is None:
            rows: Any = Rows(x)
            mean = _average_rows(evaluated.models(rows))

        def measure() -> dict[str, Any]:
            record = dict.fromkeys(self.metrics, math.nan)
            if x is not None:
                X = x if isinstance(x, Rows) else x.reshape(shape)
                record |= _measure_user_metrics(of_iterates, X, evaluated.mask)
            if of_mean:
                record |= _measure_user_metrics(of_mean, to_host(mean).reshape(shape))
            return record

        with metric_device.set(None if self.device is None else self.device.open):
            values = dict(self.call(measure))
        known = len(self._blanks)
        self._check_shapes(values)
        is_due = len(self._blanks) > known or len(self.rows) >= self._next_check
        if is_due and self.check_size is not None:
            nbytes = sum(blank.nbytes for blank in self._blanks.values())
            self._next_check = self.check_size(nbytes, len(self.rows))
        return values

    def _check_shapes(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            if type(value) is not float or self._shapes.get(name) != ():
                self._check_shape(name, value)

    def _check_shape(self, name: str, value: Any) -> None:
        """Check that a metric keeps its shape; a single NaN may stand for any."""
        shape = np.shape(value)
        if not shape and math.isnan(value):
            return
        if shape != (usual := self._shapes.setdefault(name, shape)):
            raise ArgumentError(
                f"metrics[{name!r}] returned shape {shape}, but its earlier records have {usual}; "
                "pad it with NaN to one shape, or use a new name for a changed metric"
            )
        if name in self.limits:
            require_number("stop", name, shape)
        if shape and name not in self._blanks:
            self._blanks[name] = np.broadcast_to(value.dtype.type(math.nan), shape)

    def _tabulate_user_metrics(self, user_metrics: list[dict[str, Any]]) -> Columns:
        columns = {name: [record[name] for record in user_metrics] for name in self.metrics}
        for name, blank in self._blanks.items():
            columns[name] = [blank if type(value) is float else value for value in columns[name]]
        return {name: np.array(values) for name, values in columns.items()}


def _norm(X: Array | Rows) -> float:
    if isinstance(X, Rows):
        return X.measure_norm()
    if X.size > _MANY and X.dtype != np.float64:  # without a wide copy
        return math.sqrt(np.einsum("ij,ij->", X, X, dtype=np.float64))
    X = _widen(X)
    return math.sqrt(np.vdot(X, X))


def _find_finite(X: Array | Rows) -> Any:
    return X.find_finite() if isinstance(X, Rows) else np.isfinite(X).all(axis=1)
