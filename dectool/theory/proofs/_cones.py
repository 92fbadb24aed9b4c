"""Turns inequalities with named unknowns into the cones of ``_interior.py``."""

from __future__ import annotations

import math
from typing import Any, final

import numpy as np

from dectool._utils._grouping import group_by
from dectool._utils._types import Floats
from dectool.theory.proofs._block_certificate import Inequality, Key, Unknown
from dectool.theory.proofs._interior import Cones, maximize


@final
class ConeProgram:
    """Inequalities that must hold by a margin. Their solutions are not verified.

    All unknowns are entries of one vector, whose first entry is the margin.

    Attributes:
        gap: The relative duality gap of the last solve.
    """

    def __init__(self, unknowns: dict[Key, Unknown], inequalities: list[Inequality]) -> None:
        self.gap = math.inf
        self._places: dict[Key, Any] = {}
        positive = []
        self._count = 1
        for key, unknown in unknowns.items():
            indices = self._count + _number_entries(unknown)
            self._places[key] = indices
            self._count = int(indices.max()) + 1
            if unknown.kind == "positive":
                positive += list(np.diag(indices) if indices.ndim == 2 else indices)
        self._margin = self._select([0])
        self._size = self._select(positive) / len(positive)
        alike = group_by(map(self._expand, inequalities), lambda cone: cone[1].shape[1:])
        self._cones = [[*map(np.concatenate, zip(*cones, strict=True))] for cones in alike.values()]

    def _select(self, indices: Any) -> Floats:
        return np.bincount(indices, minlength=self._count).astype(np.float64)

    def _expand(self, inequality: Inequality) -> tuple[Any, Floats]:
        """Return the unknowns (k, v) of its cones, and their matrices (k, 2, v, s, s) for 1, r²."""
        keys = {product.key for product in inequality.products}
        used = np.unique(np.concatenate([[0], *(self._places[key].ravel() for key in keys)]))
        size = inequality.products[0].left.shape[1]
        entry = "i" if inequality.diagonal else "ij"
        parts = np.zeros((2, len(used), *[size] * len(entry)))
        parts[0, 0] = 1.0 if inequality.diagonal else np.eye(size)
        for left, key, right, discounted in inequality.products:
            indices = np.searchsorted(used, self._places[key])
            axes = "ab"[: indices.ndim]
            outer = np.einsum(f"ai,{axes[-1]}{entry[-1]}->{axes}{entry}", left, right)
            rows = np.broadcast_to(indices, outer.shape[: indices.ndim])
            for row, matrices in zip(rows, outer, strict=True):
                parts[int(discounted), row] += matrices
        if inequality.diagonal:
            distinct = np.unique(np.moveaxis(parts, 2, 0).round(15), axis=0)
            return np.tile(used, (len(distinct), 1)), distinct[..., None, None]
        return used[None], (parts + parts.swapaxes(2, 3))[None] / 2

    def maximize_margin(self, rate: float) -> dict[Key, Floats] | None:
        """Return unknowns of mean size 1 for a rate, or ``None`` if the solver overflows."""
        return self._solve(rate, self._margin, [self._size], accuracy=0.1, least=0.0)

    def minimize(self, costs: dict[Key, float], margin: float) -> dict[Key, Floats] | None:
        """Minimize a weighted sum of traces, with ("error",) at 1 and a relative margin."""
        total = sum(costs.values()) or 1.0
        traces = {key: np.diag(np.atleast_2d(self._places[key])) for key in costs}
        cost = sum(weight / total * self._select(traces[key]) for key, weight in costs.items())
        rows = [self._select(self._places["error",]), self._margin - margin * self._size]
        return self._solve(1.0, -self._margin - cost, rows, accuracy=1e-3, least=-math.inf)

    def _solve(
        self, rate: float, objective: Floats, rows: list[Floats], **ends: float
    ) -> dict[Key, Floats] | None:
        """Maximize an objective while the first row is 1 and any other 0."""
        cones = []
        for indices, A in self._cones:
            discounted = rate**2 * A[:, 1]
            coefficients = A[:, 0] + discounted
            cones.append(Cones(indices, coefficients))
        vector, self.gap = maximize(objective, cones, np.array(rows), np.eye(len(rows))[0], **ends)
        values = {key: vector[indices] for key, indices in self._places.items()}
        return values if np.isfinite(vector).all() else None


def _number_entries(unknown: Unknown) -> Any:
    """Return a number from 0 on for each entry; those that symmetry makes equal share theirs."""
    numbers = np.arange(math.prod(unknown.shape)).reshape(unknown.shape)
    if unknown.kind != "free":
        numbers = np.minimum(numbers, numbers.T)
    return np.unique(numbers, return_inverse=True)[1].reshape(unknown.shape)


def estimate_seconds(
    unknowns: dict[Key, Unknown], inequalities: list[Inequality], phases: int
) -> float:
    """Return the nominal time [s] of one solve."""
    seconds = 0.06
    coupling = 1.5e-6 if phases == 1 else 5e-6
    for products, diagonal in inequalities:
        size = 1 if diagonal else products[0].left.shape[1]
        used = [unknowns[key] for key in {product.key for product in products}]
        count = sum(math.prod(shape) / (1 if kind == "free" else 2) for shape, kind in used)
        seconds += 1e-3 + count**2 * (coupling + 5e-10 * size**2) + 4e-9 * count * size**3
    return seconds
