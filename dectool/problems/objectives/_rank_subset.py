"""Restriction of a problem to a subset of the ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, final

import numpy as np
from numpy.typing import NDArray

from dectool._utils._checks import is_int
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems._arrays import FloatArray, Rows
from dectool.problems._optimum import Vector
from dectool.problems._overrides import grads_of, hessians_of, overrides, values_of
from dectool.problems._problem import Curvature, Problem
from dectool.problems.objectives._composite import Composite
from dectool.problems.objectives._data_problem import DataProblem
from dectool.problems.objectives._derived import Derived
from dectool.problems.objectives._no_problem import NoProblem


def among(problem: Problem, ranks: Iterable[int]) -> Problem:
    """Restrict a problem to a subset of the ranks, keeping its regularizer."""
    if isinstance(problem, NoProblem):
        return NoProblem(len([*ranks]), problem.shape, repr(problem))
    if isinstance(problem, Composite):
        return Composite(Among(problem.smooth, ranks), problem.regularizer)
    return Among(problem, ranks)


@final
class Among(Derived):
    r"""Minimize the mean of the local functions of a subset A of the ranks, such as the survivors.

    .. math:: \min_x \frac{1}{|A|} \sum_{i \in A} f_i(x)

    Rank j of this problem is the j-th chosen rank, in ascending order.

    Args:
        problem: The problem of all ranks.
        ranks: The ranks to keep, each once, in any order.

    Raises:
        ArgumentError: ``ranks`` is empty, or has a duplicate or a rank that does not exist.
        ArgumentTypeError: ``ranks`` contains a non-integer.

    Example:
        >>> from dectool import problems
        >>> problems.Among(problems.Averaging([[1.0], [3.0], [8.0]]), [0, 1]).optimum
        array([2.])
    """

    def __init__(self, problem: Problem, ranks: Iterable[int]) -> None:
        named = list(ranks)
        for rank in named:
            if not is_int(rank):
                raise ArgumentTypeError(f"Among: ranks contains {rank!r}; expected integer ranks")
        chosen = np.array(sorted(named), dtype=np.intp)
        broken = chosen.size == 0 or len(set(chosen.tolist())) < chosen.size
        if broken or chosen[0] < 0 or chosen[-1] >= problem.size:
            raise ArgumentError(
                f"Among: ranks={chosen.tolist()} must list some of the ranks 0 to "
                f"{problem.size - 1}, each once"
            )
        if problem.regularizer is not None:
            raise ArgumentError(
                f"Among: {problem!r} has a common term; add it after selecting the ranks, as in "
                "Composite(Among(p.smooth, ranks), p.regularizer)"
            )
        super().__init__(chosen.size, problem.shape, f"{problem.name} among {chosen.size} ranks")
        self._whole = problem
        self._chosen = chosen
        self._is_costly = problem._is_costly

    @property
    def _inner(self) -> Problem:
        return self._whole

    @property
    def _caches_data(self) -> bool:
        return overrides(self._whole, "grad") and not self._whole._redefined

    def __repr__(self) -> str:
        return f"Among({self._whole!r}, {self._chosen.tolist()})"

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        return values_of(self._whole, X, self._chosen[rows])

    def _grads(self, X: FloatArray, rows: Rows) -> FloatArray:
        return grads_of(self._whole, X, self._chosen[rows], exact=True)

    def _hessians(self, X: FloatArray, rows: Rows) -> FloatArray:
        return hessians_of(self._whole, X, self._chosen[rows])

    def _inverses(
        self,
        Y: NDArray[np.float64],
        weight: NDArray[np.float64],
        near: NDArray[np.float64],
        rows: Rows,
    ) -> NDArray[np.float64]:
        return np.asarray(self._whole._invert(Y, weight, near, self._chosen[rows]), np.float64)

    def _metrics(self, X: FloatArray) -> dict[str, Any]:
        if self._whole._is_costly:
            counts = self._whole._count_samples(self._chosen)
            if counts is not None and not counts.all():  # a server has no objective
                ranks = self._chosen[counts > 0]
                return (Among(self._whole, ranks) if len(ranks) else self._whole)._metrics(X)
            return {**self._whole._metrics(X), "objective": float(self._objective(X)[0, 0])}
        return super()._metrics(X)

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        terms = self._whole._local_metrics(X, int(self._chosen[rank]))
        if terms.keys() & {"accuracy", "correct"}:  # it includes the omitted ranks' samples
            whole = self._whole._metrics(X)
            terms |= {name: whole[name] for name in whole.keys() & {"accuracy"}}
        return terms

    def _starts(self, rows: Rows) -> FloatArray:
        return self._whole._starts(self._chosen[rows])

    def _product(self) -> Callable[[Vector, Vector], Vector] | None:
        whole = self._whole
        if not isinstance(whole, DataProblem) or not whole.sparse or whole._redefined:
            return None

        def product(x: Vector, v: Vector) -> Vector:
            X, V = (np.repeat(u.reshape(1, 1, -1), self.size, axis=0) for u in (x, v))
            return np.asarray(whole._products(X, V, self._chosen, None).mean(axis=0)[0])

        return product

    def _curvature(self) -> Curvature:
        # Valid bounds for any subset.
        L, mu_min = self._whole.L_max, self._whole.mu_min
        return Curvature(L=L, L_max=L, mu=max(0.0, mu_min), mu_min=mu_min)
