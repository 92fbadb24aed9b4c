"""What a run has spent up to a record, including its lost ranks and the run that it resumes."""

from __future__ import annotations

import copy
import math
from typing import TYPE_CHECKING, Any, NamedTuple, final

import numpy as np

from dectool._solve._timing import SIMULATORS
from dectool.problems.objectives._on_demand import OnDemand

if TYPE_CHECKING:
    from dectool.history import History
    from dectool.problems import Problem

COSTS = ("step", "time", "bytes", "messages", "gradients", "communication_rounds")
_NONE_SPENT = {"time": 0.0, "bytes": 0, "messages": 0, "gradients": 0, "communication_rounds": 0}


def _count_gradients(history: History, problem: Problem) -> int:
    """Return the number of per-sample gradients of all ranks at the end of a history."""
    if not math.isnan(total := history.last["gradients"]):
        return int(total)
    sizes = problem.smooth._shard_sizes  # format 1 has only draws
    b = history.about.get("batch_size")
    each = problem.size * (b or 1) if b or sizes is None else int(sizes.sum())
    return int(history.about["gradients"] * each)


def infer_evaluations(history: History, problem: Problem) -> History:
    """Return a history with each rank's number of gradients, if it has stored only their sum.

    What the minibatches do not explain is taken to be gradients on whole shards.
    """
    if history._evaluations is not None:
        return history
    source = problem._source
    whole = source._loader.whole if isinstance(source, OnDemand) else None
    sizes = (whole or problem).smooth._shard_sizes
    if sizes is None or len(sizes) != problem.size:
        sizes = np.ones(problem.size, np.int64)
    streams = history._streams if len(history._streams) == problem.size else [{}] * problem.size
    draws = np.array([rank.get("draws", history.about["gradients"]) for rank in streams])
    total = _count_gradients(history, problem)
    sampled = draws * (history.about.get("batch_size") or 0)
    passes, rest = divmod(total - int(sampled.sum()), int(sizes.sum()))
    completed = copy.copy(history)
    if passes >= 0 and rest == 0:
        completed._evaluations = sampled + passes * sizes
    else:
        completed._evaluations = np.full(problem.size, total // problem.size)
    return completed


class Counts(NamedTuple):
    """What a rank reports at a step without a record, if a fault may end it before the next one."""

    gradients: int
    rounds: int


@final
class Total:
    """The sum of a counter that each rank has; no crash or restart lowers it.

    With ``fills_in``, a lost rank goes on at the mean pace of the others. The counters begin at
    ``start``, which the sum leaves out.
    """

    def __init__(self, size: int, *, fills_in: bool, start: Any = 0) -> None:
        self._start = np.full(size, start, np.int64)
        self._counts = self._start.copy()
        self._fills_in = fills_in
        self._total: float = 0

    def update(self, counts: list[int], alive: np.ndarray[Any, Any] | None) -> float:
        """Return the sum, given the live ranks' counts, and their mask unless all live."""
        size = len(self._counts)
        ranks = slice(None) if alive is None else alive
        now = np.ravel(counts)
        before = self._counts[ranks]
        increase = int(np.where(now < before, now, now - before).sum())  # a restart counts from 0
        self._counts[ranks] = now
        self._total += increase * size / len(now) if self._fills_in else increase
        return self._total

    def end(self, rank: int, count: int, *, is_back: bool) -> None:
        """Add the last count of a rank's process; ``is_back`` if another one reports already."""
        if is_back or not self._fills_in:
            self._total += max(count - int(self._counts[rank]), 0)
        self._counts[rank] = self._start[rank]

    def restart(self, ranks: np.ndarray[Any, Any]) -> None:
        """Expect the ranks in a mask to count from 0 again."""
        self._counts[ranks] = 0


@final
class Costs:
    """Turns the ranks' counters into the columns :data:`COSTS`."""

    def __init__(self, problem: Problem, resume: History | None, backend: str) -> None:
        self._size = size = problem.size
        self._past: dict[str, Any] = dict(_NONE_SPENT if resume is None else resume.last)
        self._is_simulated = backend in SIMULATORS
        if resume is not None and self._is_simulated:  # their clocks continue
            self._past["time"] = 0.0
        # Sums over the ranks are integers, so that a resumed run is bitwise identical.
        self._past_rounds = float(np.round(self._past["communication_rounds"] * size))
        self._past_gradients = 0 if resume is None else _count_gradients(resume, problem)
        start = 0 if resume is None or resume._evaluations is None else resume._evaluations
        self._resumed_gradients = int(np.sum(start))
        self._gradients = Total(size, fills_in=False, start=start)
        self._rounds = Total(size, fills_in=True)

    def count(
        self, gradients: list[int], rounds: list[int], alive: np.ndarray[Any, Any] | None
    ) -> tuple[float, float]:
        """Return the sums of all ranks, given the counts of those in ``alive`` after a step."""
        if alive is not None and self._is_simulated:  # a real process may only be late
            self._gradients.restart(~alive)
            self._rounds.restart(~alive)
        return self._gradients.update(gradients, alive), self._rounds.update(rounds, alive)

    def end(self, rank: int, gradients: int, rounds: int, *, is_back: bool) -> None:
        """Add what a process has done after its last record; see :meth:`Total.end`."""
        self._gradients.end(rank, gradients, is_back=is_back)
        self._rounds.end(rank, rounds, is_back=is_back)

    def add_up(
        self,
        steps: float,
        time: float,
        sent: int,
        messages: int,
        gradients: Any,
        rounds: Any,
        alive: np.ndarray[Any, Any] | None = None,
    ) -> tuple[float, ...]:
        """Return the costs of one record.

        ``gradients`` and ``rounds`` are lists with the counts of the ranks in ``alive``. On
        "stacked", where no rank fails, each is an array, or one number for all ranks.
        """
        size = self._size
        if type(gradients) is list:
            gradients, rounds = self.count(gradients, rounds, alive)
        else:
            gradients = int(gradients.sum() if type(gradients) is np.ndarray else gradients * size)
            gradients -= self._resumed_gradients
            rounds = int(rounds.sum() if type(rounds) is np.ndarray else rounds * size)
        past = self._past
        return (
            steps,
            time + past["time"],
            sent + past["bytes"],
            messages + past["messages"],
            self._past_gradients + gradients,
            (self._past_rounds + rounds) / size,
        )
