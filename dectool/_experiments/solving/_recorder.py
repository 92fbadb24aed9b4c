"""The observer of a solve: takes its records, stops it, and writes its checkpoints."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any, final

import numpy as np

from dectool._experiments.solving._checkpoint import Checkpoint
from dectool.communicator import Observation
from dectool.fault_report import FaultReport
from dectool.history import UNFINISHED, History
from dectool.metrics import KNOWN, measure
from dectool.problems import Problem
from dectool.problems.objectives._among import among

_Array = np.ndarray[Any, Any]

FAR = 1e3
"""Distance from the optimum, in lengths of the problem, beyond which a run has diverged."""


@final
class HistoryRecorder:
    """Collects the metrics of recorded steps; a single process has it.

    Args:
        problem: The problem to solve.
        steps: Number of the last step.
        start: The starting points, flat.
        about: Description of the run; see :class:`dectool.History`.
        stop: Function of a record that returns whether to stop.
        resume: History that the run resumes.
        checkpoint: File and interval of checkpoints.
        interval: Time between records [s], if the run has a duration.
    """

    def __init__(
        self,
        problem: Problem,
        steps: int,
        start: _Array,
        about: Mapping[str, Any],
        *,
        stop: Callable[[dict[str, float]], bool] | None,
        resume: History | None,
        checkpoint: Checkpoint | None,
        interval: float | None = None,
    ) -> None:
        self._problem = problem
        self._steps = steps
        self._start = start
        self._about = about
        self._stop = stop
        self._checkpoint = checkpoint
        self._interval = interval
        self.live = stop is not None or checkpoint is not None
        self._new: list[dict[str, float]] = []
        self._columns: dict[str, _Array] = {}
        self._offset = dict.fromkeys(("time", "bytes", "messages"), 0.0)
        self._previous: _Array | None = None
        self._among: dict[tuple[int, ...], Problem] = {}
        self.faults: FaultReport | None = None
        self.first = 0
        self._state: dict[str, Any] = {}
        self.gradients = 0
        if resume is not None:
            self._columns = dict(resume.records)
            self._offset = {name: resume.last[name] for name in self._offset}
            self._previous = np.asarray(resume.state["x"], np.float64)
            self.first = resume.step
            self._state = dict(resume.state)
            self.gradients = int(resume.about["gradients"])
        self.advance: Callable[[int], None] = _unseen
        self._status = "completed"
        self._where = ""

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without the progress bar, which cannot go to another process."""
        return {**self.__dict__, "advance": _unseen}

    def collect(self, observation: Observation) -> bool:
        """Measure one step; return whether to stop."""
        self._state, self.gradients, alive = _gather_state(observation)
        X = np.asarray(self._state["x"], np.float64)
        record: dict[str, float] = {
            "step": observation.step,
            "time": self._time_of(observation),
            "bytes": observation.bytes + int(self._offset["bytes"]),
            "messages": observation.messages + int(self._offset["messages"]),
        }
        finite = np.isfinite(X).all(axis=1)
        if alive is None:
            record.update(measure(self._problem, X, self._previous))
        else:
            finite |= ~alive
            record.update(self._measure_among(X, alive))
        self._previous = X
        self._new.append(record)
        self.advance(observation.step)
        if not finite.all():
            # The last finite checkpoint stays, as this state cannot be resumed.
            self._status = "diverged"
            rank = int(np.argmin(finite))
            self._where = f"x of rank {rank} at step {observation.step} is not finite"
            return True
        if self._stop is not None and self._stop(record):
            self._status = "stopped"
        elif observation.step == self._steps and self._far_away():
            self._status = "diverged"
            self._where = (
                f"x of rank {record['worst_rank']} at step {observation.step} is "
                f"{record['worst_distance']:.3g} from the optimum, the largest distance so far"
                if self._problem.has_optimum
                else f"the objective at step {observation.step} is {record['objective']:.3g}, "
                f"more than {FAR:g} times its initial value"
            )
        self._write_checkpoint(observation.step)
        return self._status == "stopped"

    def _far_away(self) -> bool:
        r"""Return whether the run ends where no convergent method comes.

        That is, farther from the optimum than at any record before, and more than :data:`FAR` times
        as far as the start, the origin, and the minima of the local functions, about
        :math:`\|\nabla f_i(x^*)\| / \mu`. A method with a bias stays among these wherever it
        starts, and a slow one near its start.

        Where the optimum is not known, the objective is compared with that of the start.
        """
        problem = self._problem
        if not problem.has_optimum:
            before = self._columns["objective"][0] if self._columns else self._new[0]["objective"]
            return bool(self._new[-1]["objective"] > FAR * before > 0.0)
        earlier = self._columns["distance"].tolist() if self._columns else []
        distances = [*earlier, *(record["distance"] for record in self._new)]
        last, n = distances[-1], problem.size
        known = max(distances[0], math.sqrt(n) * float(np.linalg.norm(problem.optimum)))
        if not last > FAR * known or last < np.nanmax(distances):
            return False
        curvature = next((c for c in (problem.mu_min, problem.mu, problem.L) if c > 0.0), math.inf)
        minima = math.sqrt(n * problem.heterogeneity) / curvature
        return bool(last > FAR * max(known, minima) > 0.0)

    def _time_of(self, observation: Observation) -> float:
        if self._interval is not None:
            return observation.step * self._interval
        return observation.time + self._offset["time"]

    def _measure_among(self, X: _Array, alive: _Array) -> dict[str, float]:
        """Measure the surviving ranks; rows of the others are NaN."""
        ranks = np.flatnonzero(alive)
        key = tuple(ranks.tolist())
        if key not in self._among:
            self._among[key] = among(self._problem, key)
        record = measure(self._among[key], X[ranks])
        record["worst_rank"] = int(ranks[int(record["worst_rank"])])
        if self._previous is not None:
            moved = (X - self._previous)[ranks]
            record["change"] = float(np.linalg.norm(moved[np.isfinite(moved).all(axis=1)]))
        return record

    def _write_checkpoint(self, step: int) -> None:
        if self._checkpoint is None:
            return
        ends = step == self._steps or self._status == "stopped"
        if ends or (step > 0 and step % self._checkpoint.every == 0):
            self._history(self._status if ends else UNFINISHED).save(self._checkpoint.path)

    def history(self) -> History:
        """Return the history; warn if the run has diverged."""
        if self._status == "diverged":
            warnings.warn(
                f"{self._about['algorithm']} diverged: {self._where}; use a smaller lr",
                RuntimeWarning,
                stacklevel=3,
            )
        return self._history(self._status)

    def _history(self, status: str) -> History:
        if self._new:
            names = [name for name in KNOWN if name in self._new[0]]
            new = {name: np.array([record[name] for record in self._new]) for name in names}
            old = self._columns
            self._columns = (
                {name: np.concatenate([old[name], new[name]]) for name in names} if old else new
            )
            self._new = []
        x0 = self._start.reshape(self._problem.size, *self._problem.shape)
        about = {**self._about, "gradients": self.gradients}
        return History(self._columns, self._state, x0, status, about, self.faults)


def _unseen(step: int) -> None:
    del step


def _gather_state(observation: Observation) -> tuple[dict[str, Any], int, _Array | None]:
    """Return the state with a leading rank axis, the number of gradients, and the alive ranks.

    The latter are ``None`` if all are alive; rows of lost ranks are NaN.
    """
    if observation.stacked:
        state, gradients = observation.values
        return dict(state), gradients, None
    alive = np.array([value is not None for value in observation.values])
    states, counts = zip(*(v for v in observation.values if v is not None), strict=True)
    if alive.all():
        return _stack_states(states), counts[0], None
    rows = _stack_states(states)
    for name, value in rows.items():
        if isinstance(value, np.ndarray):
            whole = np.full((len(alive), *value.shape[1:]), _nothing(value.dtype), value.dtype)
            whole[alive] = value
            rows[name] = whole
    return rows, max(counts), alive


def _stack_states(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    return {name: _stack_values([state[name] for state in states]) for name in states[0]}


def _stack_values(values: Sequence[Any]) -> Any:
    """Return arrays stacked as rows; other values as one if all are equal."""
    first = values[0]
    if isinstance(first, np.ndarray):
        return np.stack(values)
    return first if all(value == first for value in values) else np.array(values)


def _nothing(dtype: np.dtype[Any]) -> Any:
    return np.nan if dtype.kind in "fc" else 0
