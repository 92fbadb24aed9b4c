"""A problem whose values and gradients are computed on a device, wherever its points are."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, final

import numpy as np
from numpy.typing import NDArray

from dectool._device_arrays._placement import current_device, to_host
from dectool.problems._arrays import FloatArray, IndexArray, Rows
from dectool.problems._hessian_products import products_of
from dectool.problems._problem import Problem
from dectool.problems._sampling import Draw
from dectool.problems.objectives._composite import Composite
from dectool.problems.objectives._modified import _Modified
from dectool.problems.objectives._no_problem import NoProblem

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice


def evaluate_on(open_device: Callable[[], ArrayDevice], problem: Problem) -> Problem:
    """Return a problem that computes on the device that a function returns in each process."""
    if isinstance(problem, NoProblem):
        return problem
    if not isinstance(problem, Composite):
        return DeviceProblem(problem, open_device)
    composite = copy.copy(problem)  # keeps the optimum, if that has been computed
    composite._smooth = DeviceProblem(problem.smooth, open_device)
    return composite


@final
class DeviceProblem(_Modified):
    """Passes device arrays to another problem, whose formulas then run there.

    Results stay on the device if the algorithm's step runs there, and otherwise return to the host.
    """

    def __init__(self, base: Problem, open_device: Callable[[], ArrayDevice]) -> None:
        super().__init__(base, "device")
        self._name = base.name
        self._open_device = open_device
        if "optimal_value" in vars(base):  # computing it again would put all shards on one device
            self.optimal_value = base.optimal_value

    def __repr__(self) -> str:
        return repr(self._base)

    def _evaluate(self, method: Callable[..., Any], X: FloatArray, *arguments: Any) -> Any:
        if (device := current_device.get()) is not None:
            return method(device.upload(X), *arguments)
        result = method(self._open_device().upload(X), *arguments)
        if isinstance(result, dict):
            return {name: to_host(value) for name, value in result.items()}
        return to_host(result)

    def _values(self, X: FloatArray, rows: Rows) -> Any:
        return self._evaluate(self._base._values, X, rows)

    def _grads(self, X: FloatArray, rows: Rows) -> Any:
        return self._evaluate(self._base._grads, X, rows)

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> Any:
        return self._evaluate(self._base._batch_values, X, rows, chosen)

    def _estimates(self, X: FloatArray, rows: Rows, draw: Draw) -> Any:
        return self._evaluate(self._base._estimates, X, rows, draw)

    def _objective(self, X: FloatArray) -> Any:
        return self._evaluate(self._base._objective, X)

    def _gradient(self, X: FloatArray) -> Any:
        return self._evaluate(self._base._gradient, X)

    def _metrics(self, X: FloatArray) -> Any:
        return self._evaluate(self._base._metrics, X)

    def _local_metrics(self, X: FloatArray, rank: int) -> Any:
        return self._evaluate(self._base._local_metrics, X, rank)

    def _products(self, X: FloatArray, V: FloatArray, rows: Rows, chosen: IndexArray | None) -> Any:
        return self._evaluate(
            lambda X: products_of(self._base, X, np.asarray(V, like=X), rows, chosen), X
        )

    def _hessians(self, X: FloatArray, rows: Rows) -> FloatArray:
        return self._base._hessians(X, rows)

    def _inverses(self, Y: Any, weight: Any, near: Any, rows: Rows) -> Any:
        return self._base._invert(Y, weight, near, rows)

    def _gap(self, X: FloatArray) -> FloatArray | None:
        return self._base._gap(X)

    def _solve(self) -> NDArray[np.float64]:
        return np.array(self._base.optimum, np.float64)
