"""The oracle of several runs, which passes the rows of each to the oracle of its seed."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NoReturn, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._values import Batched, stacked
from dectool._vectorizer._variants import list_by_member
from dectool._vectorizer._vectorize import VectorizedOracle
from dectool.communicator import Communicator
from dectool.problems import Oracle, Problem
from dectool.problems._calling_conventions import ProblemCall
from dectool.problems._oracle import COMPUTED, Batch
from dectool.problems.objectives._functions import FromFunctions

_GATHERED = 1 << 20
"""Elements up to which the minibatches of members with different seeds take one call."""


@final
class _SeedOracle(Oracle):
    """Notes what its last evaluation costs, instead of taking that time."""

    def _charge(self, call: ProblemCall, size: int | None, *, counted: bool = True) -> None:
        self.cost = call, size, counted


@final
class JointOracle(Oracle):
    """The oracle of members with these seeds; neighbors with one seed share their random draws."""

    def __init__(
        self,
        comm: Communicator,
        problem: Problem,
        seeds: Sequence[int],
        batch_size: int | None,
        sampler: str | None,
    ) -> None:
        super().__init__(comm, problem, batch_size)
        n = problem.size
        self._sizes = np.tile(self._sizes, len(seeds))
        self._by_seed: list[tuple[_SeedOracle, slice]] = []
        self._by_member: list[tuple[_SeedOracle, slice]] = []
        for seed, members in itertools.groupby(range(len(seeds)), seeds.__getitem__):
            clock = SimpleNamespace(own_seed=seed, virtual=True)
            ranks: Any = SimpleNamespace(rank=problem.ranks, _clock=clock)
            oracle = _SeedOracle(ranks, problem, batch_size, sampler=sampler)
            rows = [slice(member * n, (member + 1) * n) for member in members]
            self._by_member += [(oracle, member_rows) for member_rows in rows]
            self._by_seed.append((oracle, slice(rows[0].start, rows[-1].stop)))
        # This many consecutive members always have one seed, and so one minibatch.
        self._width = math.gcd(*(rows.stop // n for _, rows in self._by_seed))
        self._owners = np.tile(problem.ranks, len(seeds) // self._width)
        is_plain = self._bound[1] is not None and not problem.smooth._variance
        is_small = len(self._owners) * (batch_size or 0) * problem.dim <= _GATHERED
        self._gathers = is_plain and is_small and len(self._owners) < 2 * n * len(self._by_seed)
        # Exact gradients do not depend on the seed.
        is_exact = not (self._smooth._has_own_code or self._smooth._variance)
        self._by_value = [(oracle, slice(None))] if is_exact else self._by_seed
        # For the methods of Oracle, which then evaluate all rows in one call.
        tiled: Any = np.tile(problem.ranks, len(seeds))  # an index array in place of a slice
        self._rows = self._rank = tiled
        self._ranks = self._rank.tolist()
        self._lead = self._rank.shape
        self._shape = (*self._lead, self._dim)

    def _takes_rows(self, x: Any) -> bool:
        """Return whether one call of the user's function serves all members, at one point each."""
        is_usual = x.shape == self._shape and x.dtype in COMPUTED
        return is_usual and type(self._smooth) is FromFunctions

    def sample(self, size: int | None = None, *, client: Any = None) -> Batch:
        if client is not None:
            raise NotVectorized("samples from a client", "")
        if size is None and self.batch_size is None:  # nothing is drawn
            return super().sample()
        batches = {}
        for oracle, _ in self._by_seed:
            oracle.number = self.number
            batch = batches[oracle] = oracle.sample(size)
        self.number += 1
        if batch.indices is None:
            return batch
        indices = [batches[oracle].indices for oracle, _ in self._by_member]
        return replace(batch, indices=np.concatenate(indices))

    def __call__(self, x: Any, batch: Any = None) -> Any:
        is_usual = batch is None and x.shape[1:] == (self._dim,) and x.dtype == np.float64
        if is_usual and self.batch_size and self._gathers:
            return self._evaluate_minibatches(x, self.batch_size)
        if self._takes_rows(x):
            return super().__call__(x, batch)
        if batch is None:
            parts = self._by_seed if self.batch_size else self._by_value
            return self._evaluate_as_points("__call__", x, parts)
        return self._evaluate_by_member("__call__", x, batch)

    def of(self, problem: Problem, batch_size: int | None = None) -> NoReturn:
        raise NotVectorized("has a second problem", "")

    def hessian(self, *args: Any, **options: Any) -> NoReturn:
        raise NotVectorized("evaluates a Hessian", fallback="groups")

    hvp = hessian

    def full(self, x: Any) -> Any:
        if self._takes_rows(x):
            return super().full(x)
        return self._evaluate_as_points("full", x, self._by_value)

    def value(self, x: Any, batch: Any = None) -> Any:
        if self._takes_rows(x):
            return super().value(x, batch)
        return self._evaluate_by_member("value", x, batch)

    def per_sample(self, x: Any, batch: Any = None, *, pad: bool = False) -> Any:
        return self._evaluate_by_member("per_sample", x, batch)  # "stacked" always pads

    def _differentiate_each(
        self, x: Any, batch: Any, kept: int = 0
    ) -> tuple[ProblemCall, Any, Any]:
        results = []
        for oracle, rows in self._by_member:
            oracle.number = self.number
            results.append(oracle._differentiate_each(x[rows], batch, kept))
        self._charge_like(oracle, 1)
        calls, gradients, counts = zip(*results, strict=True)
        return calls[0], np.concatenate(gradients), np.concatenate(counts)

    def prox(self, v: Any, weight: Any) -> Any:
        return self._evaluate_by_member("prox", v, weight)

    def conjugate(self, y: Any, start: Any = None) -> Any:
        return self._evaluate_by_member("conjugate", y, start)

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """Return the proximal point of a batched value; the step size may be swept."""
        if self._problem.regularizer is None:
            return v
        V = stacked(v)
        steps = zip(self._by_member, list_by_member(step, len(self._by_member)), strict=True)
        points = [oracle.prox_regularizer(V[rows], size) for (oracle, rows), size in steps]
        return Batched(np.concatenate(points))

    def _evaluate_minibatches(self, x: Any, size: int) -> Any:
        """Evaluate new minibatches of all seeds in one call."""
        n = self._problem.size
        width = self._width
        chosen = self.sample().indices.reshape(-1, n, size)[::width].reshape(-1, size)
        by_rank = x.reshape(-1, width, n, self._dim).swapaxes(1, 2).copy()
        X = by_rank.reshape(-1, width, self._dim)
        G = self._smooth._batch_grads(X, self._owners, chosen)
        self._charge(self._enter(x), size)
        return np.ascontiguousarray(G.reshape(by_rank.shape).swapaxes(1, 2)).reshape(x.shape)

    def _evaluate_as_points(self, name: str, x: Any, parts: list[tuple[_SeedOracle, slice]]) -> Any:
        """Evaluate the members that share an oracle as further points of each rank."""
        G = np.empty(x.shape, x.dtype)
        for oracle, rows in parts:
            oracle.number = self.number
            points = x[rows].reshape(-1, self._problem.size, *x.shape[1:])
            result = getattr(oracle, name)(points.swapaxes(0, 1))
            np.copyto(G[rows].reshape(points.shape), result.swapaxes(0, 1), casting="no")
        self._charge_like(oracle, len(points))
        return G

    def _evaluate_by_member(self, name: str, x: Any, argument: Any) -> Any:
        results = []
        for oracle, rows in self._by_member:
            oracle.number = self.number
            results.append(getattr(oracle, name)(x[rows], _select(argument, rows)))
        self._charge_like(oracle, 1)
        return np.concatenate(results)

    def _charge_like(self, oracle: _SeedOracle, members: int) -> None:
        """Charge every member for what an oracle has evaluated for some members."""
        call, size, counted = oracle.cost
        self.number = oracle.number
        self._charge(call._replace(X=call.X[:, ::members]), size, counted=counted)


@final
class JointView(VectorizedOracle):
    """The oracle of a joint run, as a single rank would see it."""

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """Return the proximal point, for a step size that may differ between the members."""
        return self._oracle.prox_regularizer(v, step)


def _select(argument: Any, rows: slice) -> Any:
    if isinstance(argument, Batch):
        return replace(argument, indices=_select(argument.indices, rows))
    return None if argument is None else argument[rows]
