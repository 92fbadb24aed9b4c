"""Minibatch sampling, identical for one rank and for all ranks at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from dectool.communicator import entry_for_each
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._overrides import by_point, by_rank, grads_of, overrides, values_of

if TYPE_CHECKING:
    from dectool.problems._problem import Problem

_RESTRICTED: ContextVar[tuple[Problem, IndexArray] | None] = ContextVar("minibatch", default=None)

pass_generator: ContextVar[Callable[[int], Any] | None] = ContextVar("pass", default=None)
"""While an oracle calls a model, returns a rank's new generator of the seeds for that pass."""


class IntegerSource(Protocol):
    """The part of a random generator that `DataProblem.sample_grad` uses: ``integers``."""

    def integers(self, low: Any, high: Any, *, size: int) -> Any:
        """Return ``size`` integers from low to high - 1; (k, size) if high has shape (k,)."""


class Draw(NamedTuple):
    """The randomness of one stochastic gradient of k ranks.

    Attributes:
        size: Number of samples b; ``None`` for the whole shard.
        indices: Their positions in each rank's shard, (k, b); ``None`` for the whole shard, or if
            the problem draws them itself.
        generator: Function of a row and a purpose that returns a new generator. Its numbers are the
            same each time, so the draw can be evaluated at several points.
        generators: Function of a purpose other than "minibatch" that returns those of all rows,
            if that is faster.
    """

    size: int | None
    indices: IndexArray | None
    generator: Callable[[int, str], Any]
    generators: Callable[[str], Iterable[Any]] | None = None

    def standard_normal(self, purpose: str, rows: int, dim: int) -> FloatArray:
        """Return ``dim`` standard normal numbers from the generator of each row."""
        by_row = (self.generator(j, purpose) for j in range(rows))
        generators = by_row if self.generators is None else self.generators(purpose)
        numbers = np.empty((rows, dim))
        for rng, row in zip(generators, numbers, strict=True):
            rng.standard_normal(out=row)
        return numbers


def estimates_of(problem: Problem, X: FloatArray, rows: Rows, draw: Draw) -> FloatArray:
    """Return the gradients (k, batch, dim) on a minibatch, through the user's overrides."""
    if draw.size is None:
        return grads_of(problem, X, rows)
    if overrides(problem, "sample_grad"):
        own: Any = problem

        def call(x: Any, rank: int, j: int) -> Any:
            return own.sample_grad(x, rank, draw.generator(j, "minibatch"), draw.size)

        return by_point(problem, "sample_grad", X, rows, problem.shape, call).reshape(X.shape)
    assert draw.indices is not None
    return batch_grads_of(problem, X, rows, draw.indices)


def batch_grads_of(problem: Problem, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
    """Return the gradients (k, batch, dim) on the samples ``chosen`` (k, b) of each rank."""
    if overrides(problem, "grad"):
        return _restricted(grads_of, problem, X, rows, chosen)
    return by_rank(problem, problem._batch_grads, X, rows, chosen)


def batch_values_of(problem: Problem, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
    """Return the values (k, batch) on the samples ``chosen`` (k, b) of each rank."""
    if overrides(problem, "value"):
        return _restricted(values_of, problem, X, rows, chosen)
    return by_rank(problem, problem._batch_values, X, rows, chosen)


def _restricted(
    local: Callable[[Problem, FloatArray, Rows], FloatArray],
    problem: Problem,
    X: FloatArray,
    rows: Rows,
    chosen: IndexArray,
) -> FloatArray:
    """Call an override while ``super().grad`` and ``super().value`` see only the minibatch."""
    found = []
    for j, rank in enumerate(problem.ranks[rows].tolist()):
        with _RESTRICTED.set((problem, chosen[j : j + 1])):
            found.append(local(problem, X[j : j + 1], slice(rank, rank + 1)))
    return np.concatenate(found)


def current_batch(problem: Problem) -> IndexArray | None:
    """Return the samples (1, b) to which the running override of the problem is restricted."""
    found = _RESTRICTED.get()
    return found[1] if found is not None and found[0] is problem else None


def draw_indices(
    rng: IntegerSource, counts: IndexArray, batch_size: int, *, single: bool
) -> IndexArray:
    """Return the indices of random samples in the shards of k ranks, (k, batch_size).

    Args:
        rng: A generator; for an array of ranks, one that draws for each of them.
        counts: Number of samples of each rank, (k,).
        batch_size: Number of samples to draw, with replacement.
        single: Whether a single rank was requested, not an array of ranks.

    Raises:
        ArgumentError: The generator's result has the wrong shape.

    Example:
        >>> draw_indices(np.random.default_rng(0), np.array([1]), 3, single=True)
        array([[0, 0, 0]])
    """
    # A rank without samples draws its one row, which has weight zero.
    high = entry_for_each(np.maximum(counts, 1))
    chosen = np.asarray(rng.integers(0, int(high[0]) if single else high, size=batch_size))
    expected = (batch_size,) if single else (counts.size, batch_size)
    if chosen.shape != expected:
        raise ArgumentError(
            f"rng.integers returned shape {chosen.shape}; for these ranks and "
            f"batch_size={batch_size} it must be {expected}"
        )
    return chosen.reshape(counts.size, batch_size)
