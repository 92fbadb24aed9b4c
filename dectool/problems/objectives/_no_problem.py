"""The stand-in for the problem of a solve whose algorithm has its own data."""

from __future__ import annotations

from typing import Any, NoReturn, final

import numpy as np

from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, Rows
from dectool.problems._problem import Problem


@final
class NoProblem(Problem):
    """A number of ranks and the shape of x, without local functions.

    Args:
        size: Number of ranks n.
        shape: Shape of one rank's variable.
        run: What messages call the run.
    """

    def __init__(
        self, size: int, shape: tuple[int, ...], run: str = "a run without a problem"
    ) -> None:
        super().__init__(size, shape, "no problem")
        self._run = run

    def __repr__(self) -> str:
        return self._run

    def _values(self, X: FloatArray, rows: Rows) -> NoReturn:
        raise ArgumentError(
            "the algorithm calls grad, but solve has no problem for it to evaluate; pass one, as "
            "in solve(algorithm, problems.from_functions(loss, data, shape=...)), or compute the "
            "gradient from the algorithm's own data"
        )

    _grads = _values

    def _metrics(self, X: FloatArray) -> dict[str, Any]:
        return {"objective": np.full(X.shape[1], np.nan)}

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        return {"objective": np.nan}

    def _solve(self) -> NoReturn:
        raise ArgumentError(
            f"optimum=True, but {self._run} has no problem to minimize; omit optimum, and record "
            "the distance to a known solution with metrics={'distance': ...}"
        )
