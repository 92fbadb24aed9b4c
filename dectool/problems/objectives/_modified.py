"""A problem with a smooth penalty or with gradient noise; see ``Problem.with_penalty``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast, final

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dectool._utils._checks import check_float
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray, IndexArray, Rows, real_array
from dectool.problems._differentiable import Differentiable
from dectool.problems._finite_sum import FiniteSum
from dectool.problems._hessian_products import differentiate_along, products_of
from dectool.problems._overrides import (
    difference_hessians,
    gradient_of,
    hessians_of,
    objective_of,
    values_of,
)
from dectool.problems._problem import MODIFIERS, Curvature, Problem
from dectool.problems._sampling import Draw, batch_grads_of, batch_values_of
from dectool.problems.objectives._composite import Composite
from dectool.problems.objectives._derived import Derived

_CONSTANTS = ("L", "L_max", "mu", "mu_min")


class _Modified(Derived, FiniteSum):
    """A problem that equals another one, except for what a subclass overrides."""

    def __init__(self, base: Problem, name: str) -> None:
        super().__init__(base.size, base.shape, f"{base.name} + {name}")
        self._base, self._variance = base, base._variance
        self._noises: int = getattr(base, "_noises", 0) + isinstance(self, Noisy)
        self._shard_sizes, self._is_costly = base._shard_sizes, base._is_costly

    def __getattr__(self, name: str) -> Any:
        """Return a public attribute of the base problem, such as ``accuracy``."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._base, name)

    def initial(self, rank: Any) -> FloatArray:
        """Return the initial point of the base problem."""
        if np.ndim(rank):
            return np.stack([self._base.initial(int(one)) for one in rank])
        return self._base.initial(rank)

    @property
    def _inner(self) -> Problem:
        return self._base

    @property
    def _takes_tiles(self) -> bool:
        return self._base._takes_tiles

    @property
    def _has_samples(self) -> bool:
        return self._base._has_samples

    @property
    def _has_curvature(self) -> bool:
        base = self._base
        return base._has_curvature and not any(map(base._is_outdated, _CONSTANTS))

    def _count_samples(self, rows: Rows | Sequence[int]) -> IndexArray | None:
        return self._base._count_samples(rows)

    def _count_largest(self) -> int:
        return self._base._count_largest()

    def _values(self, X: FloatArray, rows: Rows) -> FloatArray:
        return values_of(self._base, X, rows)

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        return batch_values_of(self._base, X, rows, chosen)

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> FloatArray:
        return batch_grads_of(self._base, X, rows, chosen)

    def _products(self, X: FloatArray, V: FloatArray, rows: Rows, chosen: IndexArray | None) -> Any:
        return products_of(self._base, X, V, rows, chosen)

    def _objective(self, X: FloatArray) -> FloatArray:
        return objective_of(self._base, X)

    def _gradient(self, X: FloatArray) -> FloatArray:
        return gradient_of(self._base, X)


@final
class Noisy(_Modified):
    """The result of :meth:`Problem.with_noise`."""

    def __init__(self, base: Problem, std: ArrayLike) -> None:
        given, shape = real_array(std, "std"), (base.size, *base.shape)
        if (given < 0.0).any():
            raise ArgumentError(f"std={std!r} is a standard deviation and must be at least 0")
        try:
            self._std = np.broadcast_to(given, shape).reshape(base.size, base.dim)
        except ValueError:
            raise ArgumentError(
                f"std has shape {given.shape}; pass a scalar, or an array that broadcasts to "
                f"{shape}, with one row per rank"
            ) from None
        self._given = std
        super().__init__(base, "noise")
        self._variance += float(np.square(self._std).sum()) / base.size

    def __repr__(self) -> str:
        return f"{self._base!r}.with_noise({self._given!r})"

    def _estimates(self, X: FloatArray, rows: Rows, draw: Draw) -> FloatArray:
        purpose = f"noise {self._noises}"  # nested problems have independent noise
        xi = draw.standard_normal(purpose, len(X), self.dim)
        scaled = self._std[rows] * xi
        noise = np.asarray(scaled, X.dtype, like=X)
        return cast("FloatArray", self._base._estimates(X, rows, draw) + noise[:, None])

    def _inverses(self, Y: Any, weight: Any, near: Any, rows: Rows) -> Any:
        return self._base._invert(Y, weight, near, rows)

    def _metrics(self, X: FloatArray) -> dict[str, Any]:
        return self._base._metrics(X)

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        return self._base._local_metrics(X, rank)

    def _gap(self, X: FloatArray) -> FloatArray | None:
        return None if self._base._redefined else self._base._gap(X)

    def _solve(self) -> NDArray[np.float64]:
        return np.array(self._base.optimum, np.float64)


@final
class Penalized(_Modified):
    """The result of :meth:`Problem.with_penalty`."""

    def __init__(
        self,
        base: Problem,
        weight: float,
        penalty: Callable[[Any], Any] | None,
        grad: Callable[[Any], Any] | None,
        check: bool,
    ) -> None:
        self._weight = check_float("weight", weight, least=0)
        if penalty is None and grad is not None:
            raise ArgumentError("grad= is the gradient of penalty=; pass both, or neither")
        self._own = None if penalty is None else Differentiable("penalty", penalty, grad)
        if self._own is not None:
            self._own.check(base.shape, compare=check)
        super().__init__(base, "penalty")

    def __repr__(self) -> str:
        return f"{self._base!r}.with_penalty({self._weight:g})"

    @property
    def has_optimum(self) -> bool:
        """False, because the penalty may be nonconvex."""
        return False

    @property
    def _has_curvature(self) -> bool:
        return self._own is None and super()._has_curvature

    @property
    def _takes_batches(self) -> bool:
        return self._own is None and super()._takes_batches

    @property
    def _is_editable(self) -> bool:
        return self._own is not None or self._base._is_editable

    def _penalty(self, X: FloatArray) -> Any:
        """Return the weighted penalty (k, batch)."""
        if self._own is None:
            return self._weight * (X * X / (1.0 + X * X)).sum(axis=-1)
        values = [self._own.value(x) for x in X.reshape(-1, *self._shape)]
        return self._weight * np.array(values, X.dtype, like=X).reshape(X.shape[:2])

    def _slope(self, X: FloatArray) -> Any:
        """Return the gradient of the weighted penalty (k, batch, dim)."""
        if self._own is None:
            return 2.0 * self._weight * X / np.square(1.0 + X * X)
        gradients = [self._own.gradient(x) for x in X.reshape(-1, *self._shape)]
        return self._weight * np.array(gradients, X.dtype, like=X).reshape(X.shape)

    def _values(self, X: FloatArray, rows: Rows) -> Any:
        return super()._values(X, rows) + self._penalty(X)

    def _grads(self, X: FloatArray, rows: Rows) -> Any:
        return super()._grads(X, rows) + self._slope(X)

    def _batch_values(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> Any:
        return super()._batch_values(X, rows, chosen) + self._penalty(X)

    def _batch_grads(self, X: FloatArray, rows: Rows, chosen: IndexArray) -> Any:
        return super()._batch_grads(X, rows, chosen) + self._slope(X)

    def _estimates(self, X: FloatArray, rows: Rows, draw: Draw) -> Any:
        return self._base._estimates(X, rows, draw) + self._slope(X)

    def _objective(self, X: FloatArray) -> Any:
        return super()._objective(X) + self._penalty(X)

    def _gradient(self, X: FloatArray) -> Any:
        return super()._gradient(X) + self._slope(X)

    def _value_and_gradient(self, X: FloatArray) -> tuple[Any, Any]:
        value, gradient = self._base._value_and_gradient(X)
        return value + self._penalty(X), gradient + self._slope(X)

    def _hessians(self, X: FloatArray, rows: Rows) -> Any:
        if self._own is not None:
            return difference_hessians(self, X, rows)
        bends = self._compute_bends(X)
        return hessians_of(self._base, X, rows) + bends[..., None] * np.eye(self.dim, dtype=X.dtype)

    def _compute_bends(self, X: FloatArray) -> Any:
        """Return the second derivatives of the default penalty, weighted, (k, batch, dim)."""
        return self._weight * (2.0 - 6.0 * X * X) / (1.0 + X * X) ** 3

    def _products(self, X: FloatArray, V: FloatArray, rows: Rows, chosen: IndexArray | None) -> Any:
        base = super()._products(X, V, rows, chosen)
        if self._own is None:
            return base + self._compute_bends(X) * V
        if self._own._grad is not None:
            return base + differentiate_along(self._slope, X, V)
        pairs = zip(X.reshape(-1, *self._shape), V.reshape(-1, self.dim), strict=True)
        products = [self._own.gradient(x, (), v) for x, v in pairs]
        return base + self._weight * np.array(products, X.dtype, like=X).reshape(X.shape)

    def _metrics(self, X: FloatArray) -> dict[str, Any]:
        if not self._is_costly:
            return super()._metrics(X)
        base_metrics = self._base._metrics(X)
        return {
            **base_metrics,
            "objective": base_metrics["objective"] + float(self._penalty(X)[0, 0]),
        }

    def _local_metrics(self, X: FloatArray, rank: int) -> dict[str, Any]:
        if not self._is_costly:
            return super()._local_metrics(X, rank)
        terms = self._base._local_metrics(X, rank)
        return {**terms, "objective": terms["objective"] + self._penalty(X)[0, 0]}

    def _curvature(self) -> Curvature:
        # The second derivative of x^2 / (1 + x^2) lies in [-1/2, 2].
        (L, L_max, mu, mu_min), w = super()._curvature(), self._weight
        return Curvature(L + 2 * w, L_max + 2 * w, max(0.0, mu - w / 2), mu_min - w / 2)


def _modify(kind: Callable[..., Problem], problem: Problem, *arguments: Any) -> Problem:
    """Modify the smooth part of ``problem``, and keep its regularizer."""
    smooth = kind(problem.smooth, *arguments)
    return smooth if problem.regularizer is None else Composite(smooth, problem.regularizer)


MODIFIERS.update(penalty=partial(_modify, Penalized), noise=partial(_modify, Noisy))
