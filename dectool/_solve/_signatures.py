"""A few numbers that tell graphs and shards apart, but not the rounding of different processors."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from dectool._solve._rng_positions import SideStreams
from dectool._user_code._effects import may_draw
from dectool._utils._types import Array
from dectool.problems import Network, Problem
from dectool.problems._finite_sum import FiniteSum
from dectool.problems._overrides import values_of
from dectool.topology import Schedule

GRAPHS = 8
"""Number of steps whose graphs are compared."""
_SAMPLES = 8
REMEDY = (
    "pass the same arguments to resume that run, another file to start a new one, or check=False "
    "if the change is intended"
)


class Objective(NamedTuple):
    """The last objective of a history, and the relative error up to which it is reproduced."""

    stored: float
    tolerance: float

    def describe_other(self, evaluate: Callable[[], float]) -> str | None:
        """Return a message if a problem has another objective there, which is not random."""
        with np.errstate(all="ignore"):
            now = evaluate()
            is_close = math.isclose(now, self.stored, rel_tol=self.tolerance, abs_tol=1e-7)
            if is_close or not math.isfinite(self.stored) or evaluate() != now:
                return None
        return f"resume ends with the objective {self.stored:.6g}, but this problem has {now:.6g}"


def project(matrix: Any) -> Array:
    """Return two numbers that change with any entry of a matrix, and with their order."""
    rows, columns = matrix.shape
    left = np.sin(np.arange(1.0, rows + 1))
    right = 2.0 + np.cos(np.arange(columns))
    product = matrix @ right
    return np.array([left @ product, np.linalg.norm(product)])


def probe_graphs(schedule: Schedule, steps: Sequence[int]) -> Array:
    """Return two numbers for each of the first graphs of some steps, without repeating a period."""
    graphs = map(schedule.at, steps[: min(schedule.period or GRAPHS, GRAPHS)])
    return np.array([project(graph.W) for graph in graphs])


def probe_shards(
    problem: Problem, point: Array, ranks: slice, *, repeats: bool = True
) -> list[Array] | None:
    """Return numbers that depend on the shard of each rank, or ``None`` if there are none.

    Args:
        problem: The problem, as it is evaluated on the CPU.
        point: An initial point, (dim,).
        ranks: The ranks; no other rank's shard is read.
        repeats: Whether to evaluate twice, and return ``None`` for random numbers.
    """
    source, chosen = problem._source, range(problem.size)[ranks]
    if source.size != problem.size and isinstance(source, Network):
        return None

    def evaluate() -> list[Array]:
        if isinstance(source, Network):  # a pass of the model may be slow, or need a GPU
            return [source._sketch_shard(rank) for rank in chosen]
        # At the origin, many losses do not depend on the data.
        x = point + np.random.default_rng(0).uniform(0.0, 0.1, point.size).astype(point.dtype)
        return [*values_of(problem.smooth, np.tile(x, (len(chosen), 1, 1)), ranks)]

    def confirm() -> list[Array] | None:
        values = evaluate()
        is_random = repeats and [*map(bytes, values)] != [*map(bytes, evaluate())]
        return None if is_random else values

    code = problem if problem._has_own_code else None
    streams = SideStreams(code, 0, problem.size, reaches_globals=may_draw(code), repeats=False)
    # The point may lie outside the domain of a user's function.
    with np.errstate(all="ignore"), suppress(ArithmeticError, AssertionError, ValueError):
        return streams.call(confirm)
    return None


def probe_order(problem: Problem) -> list[float]:
    """Return numbers that depend on where the samples of a built-in problem lie in its shards."""
    # The probe of a network has its order already, and a user's gradient may count its calls.
    if problem._has_own_code or isinstance(problem._source, Network):
        return []
    if not isinstance(problem, FiniteSum) or not problem.samples.all():
        return []
    rng = np.random.default_rng(0)
    X = rng.uniform(0.0, 0.1, (problem.size, 1, problem.dim))
    chosen = rng.integers(problem.samples[:, None], size=(problem.size, _SAMPLES))
    gradients = problem._batch_grads(X, slice(None), chosen)
    return [*map(float, project(gradients.reshape(problem.size, -1)))]


def condense(shards: list[Array]) -> Array:
    """Return two numbers for the probes of all ranks, in the precision that those have."""
    values = np.concatenate(shards)
    return project(np.nan_to_num(values, posinf=0.0, neginf=0.0)[:, None]).astype(_narrow(values))


def _narrow(values: Array) -> Any:
    """Return the dtype in which some values were computed; a function may return a wider one."""
    with np.errstate(over="ignore"):
        is_single = np.array_equal(values, values.astype(np.float32), equal_nan=True)
    return np.float32 if is_single else np.float64


def differ(first: Array, second: Array) -> bool:
    """Return whether two probes differ by more than rounding."""
    # Data in float32 may be rounded differently even if the values are in float64.
    precision = 1e-5 if _narrow(first) is np.float32 else 3e-8
    tolerance = precision * np.abs(first[np.isfinite(first)]).max(initial=0.0)
    return first.shape != second.shape or not np.allclose(first, second, 0.0, tolerance, True)
