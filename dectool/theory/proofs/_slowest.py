"""Searches quadratic problems of a class for the one on which a system converges most slowly.

Its rate is the lower bound (R14) of ``_certificate.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from typing import Any, final

import numpy as np

from dectool._display._progress import refresh_progress
from dectool._utils._types import Floats
from dectool.problems import Curvature, Problem
from dectool.theory._iteration import Iteration
from dectool.theory.proofs._conserved_quantities import Limit
from dectool.theory.proofs._mixing import EXACT_MEAN, Mixing
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import Average, LinearSystem
from dectool.topology import Schedule, Topology, as_schedule, from_matrix

_WORK = 3e7
"""Budget for problems with unequal curvatures, in cubes of the size of their matrices."""
_MOST_PROBLEMS = 40
_CURVATURES = 5
_MOST_DENSE = 20_000
"""Vectors of all ranks that the eigenvectors of W do not decouple; each matrix then has 3 GB."""


@final
class SlowestProblem(Problem):
    r"""The slowest problem that was found: :math:`f_i(x) = \frac{h_i}2 (x - c_i)^2`.

    Attributes:
        h: The curvatures, shape (n,).
        topology: The topology on which it is slowest.
        rate: The asymptotic contraction factor per step, as from :func:`dectool.theory.rate`.
            With random draws, it is that of the root mean square. Compressors, proximal steps and
            delays are the slowest linear ones of their class, so a real run can be faster.
    """

    def __init__(
        self,
        h: Floats,
        topology: Topology | Schedule,
        rate: float,
        *,
        uses_gradient: bool,
        common_start: bool,
    ) -> None:
        super().__init__(len(h), (1,), "slowest quadratic")
        self.h = h
        self.topology = topology
        self.rate = rate
        # Arbitrary values excite every mode. Gossip solves the problem only from the minimizers.
        self._centers, offsets = np.random.default_rng(0).normal(size=(2, len(h)))
        self._x0 = 4.0 + (not common_start) * offsets if uses_gradient else self._centers

    def __repr__(self) -> str:
        h = np.array2string(self.h, precision=6, threshold=10, separator=", ")
        return f"<quadratics with curvatures {h} on {self.topology.name}: rate {self.rate:.6g}>"

    def _values(self, X: Any, rows: Any) -> Any:
        return (self._grads(X, rows) ** 2)[..., 0] / (2 * self.h[rows, None]).astype(X.dtype)

    def _grads(self, X: Any, rows: Any) -> Any:
        gradients = self.h[rows, None, None] * (X - self._centers[rows, None, None])
        return gradients.astype(X.dtype)

    def _hessians(self, X: Any, rows: Any) -> Any:
        return self.h[rows, None, None, None] * np.ones((*X.shape, 1))

    def _curvature(self) -> Curvature:
        mean = float(self.h.mean())
        return Curvature(L=mean, L_max=float(self.h.max()), mu=mean, mu_min=float(self.h.min()))

    def _solve(self) -> Any:
        return np.array([self.h @ self._centers / self.h.sum()])

    def _starts(self, rows: Any) -> Any:
        return self._x0[rows, None].copy()


def represent(rho: float) -> Topology:
    """Return a topology of four ranks with the eigenvalues 1, rho, -rho and -rho²."""
    fast, slow = (np.array([[1 + x, 1 - x], [1 - x, 1 + x]]) / 2 for x in (-rho, rho))
    return from_matrix(np.kron(slow, fast), name=f"4 ranks with rho = {rho:.6g}")


def find_slowest(
    system: LinearSystem, limit: Limit, mixing: Mixing, mu: float, L: float, *, unequal: bool = True
) -> SlowestProblem:
    """Return the quadratic with the largest (R14), among some with curvatures from mu to L.

    Args:
        system: A normalized system.
        limit: Its limit.
        mixing: The class of the run's mixing matrix.
        mu: Smallest curvature.
        L: Largest curvature.
        unequal: Whether to try ranks with different curvatures, which costs more.
    """
    schedule = mixing.graphs or as_schedule(represent(mixing.high))
    search = _Search(system, mixing, schedule)
    for curvature in np.geomspace(mu, L, _CURVATURES if system.uses_gradient else 1):
        refresh_progress()
        search.try_equal(curvature)
    if unequal and system.uses_gradient and mu < L:
        search.try_unequal(mu, L)
    topology = schedule if mixing.changes else schedule.at(0)
    return SlowestProblem(
        search.h,
        topology,
        search.rate,
        uses_gradient=system.uses_gradient,
        common_start=limit.common_start,
    )


@final
class _Search:
    """Keeps the slowest curvatures ``h`` so far, and their ``rate``."""

    def __init__(self, system: LinearSystem, mixing: Mixing, schedule: Schedule) -> None:
        self._system = system
        self._mixing = mixing
        self._schedule = schedule
        self._steps = math.lcm(len(system.period), schedule.period or 1)
        self._fields = len(system.period[0].fields)
        steps = (*system.warm_up, *system.period)
        self._mixings = {
            mixing for step in steps for mixing in step.mixings if isinstance(mixing, Mixing)
        }
        self.h = np.zeros(0)
        self.rate = -1.0

    def try_equal(self, curvature: float) -> None:
        """Evaluate (R14) with the same curvature on all ranks."""
        h = np.full(self._schedule.size, curvature)
        if (
            self._mixing.changes
            or self._mixings - {self._mixing, EXACT_MEAN}
            or not self._mixing.symmetric
        ):
            self._try(h)
            return
        # The eigenvectors of W decouple, so three ranks with the extreme eigenvalues stand for
        # a graph of any size.
        modes = [1.0, self._mixing.low, self._mixing.high] if len(h) > 1 else [1.0]
        matrices = {self._mixing: np.diag(modes), EXACT_MEAN: np.diag(np.eye(len(modes))[0])}
        self._keep(h, self._compute_rate(np.full(len(modes), curvature), [matrices]))

    def try_unequal(self, mu: float, L: float) -> None:
        """Evaluate (R14) for patterns of mu and L, and then for single changes to the slowest."""
        size = self._schedule.size
        budget = min(_MOST_PROBLEMS, int(_WORK / (size * self._fields) ** 3))
        calls = max(len(step.mixings) for step in self._system.period)
        budget = min(budget, int(3 * _WORK / (size * max(calls, 1)) ** 2))
        for _, is_steep in zip(range(budget), self._list_patterns(L), strict=False):
            refresh_progress()
            self._try(np.where(is_steep, L, mu))

    def _list_patterns(self, L: float) -> Iterator[Any]:
        """Yield masks of the ranks that get the curvature L in (R14), each mask once."""
        size = self._schedule.size
        W = self._schedule.at(0).to_dense()
        vectors = np.linalg.eigh(W + W.T)[1]
        ranks = np.arange(size)
        seen = {np.full(size, is_steep).tobytes() for is_steep in (False, True)}

        def propose() -> Iterator[Any]:
            for pattern in (vectors[:, size - 2] > 0, vectors[:, 0] > 0, ranks == 0):
                yield from (pattern, ~pattern)
            for rank in [*ranks, *ranks]:
                yield (self.h == L) ^ (ranks == rank)

        for pattern in propose():
            if pattern.tobytes() not in seen:
                seen.add(pattern.tobytes())
                yield pattern

    def _try(self, h: Floats) -> None:
        """Evaluate (R14) for the curvatures h with dense matrices, and keep the slowest."""

        def to_dense(mixing: Mixing, k: int) -> Floats:
            if mixing is EXACT_MEAN:
                return np.full((len(h), len(h)), 1.0 / len(h))
            return (mixing.graphs or self._schedule).at(k).to_dense()

        if len(h) * self._fields > _MOST_DENSE:
            raise Refusal(
                "no proof found",
                f"the ranks of {self._schedule.name} hold more than {_MOST_DENSE} vectors, which "
                "needs one fixed symmetric W; use fewer ranks",
            )
        steps = range(self._schedule.period or 1)
        self._keep(
            h, self._compute_rate(h, [{m: to_dense(m, k) for m in self._mixings} for k in steps])
        )

    def _keep(self, h: Floats, rate: float) -> None:
        if rate > self.rate + 1e-12:
            self.h = h
            self.rate = rate

    def _compute_rate(self, h: Floats, matrices: list[dict[Mixing, Floats]]) -> float:
        """Return (R14) for some curvatures, and the matrices of each step of the schedule."""
        size = self._fields * len(h)
        first = self._system.first_step

        def average_at(k: int) -> Average:
            return lambda mixing, sent: matrices[k % len(matrices)][mixing] @ sent

        # The columns are the starting points and the minimizers.
        x0, b = np.split(np.eye(2 * len(h)), 2)
        run = self._system.run(x0, h[:, None], h[:, None] * b, average_at)
        state = np.eye(size).reshape(self._fields, len(h), size)
        pushed = np.zeros((self._fields, len(h), len(h)))
        scaled = h[:, None] / self._system.gradient_unit
        with np.errstate(all="ignore"):
            for k in range(self._steps):
                step = self._system.period[k % len(self._system.period)]
                signals = step.compute_signals(state, scaled, 0.0, average_at(first + k))
                state = np.tensordot(step.next, signals, 1)
                if first:
                    shift = scaled * np.eye(len(h))
                    signals = step.compute_signals(pushed, scaled, shift, average_at(first + k))
                    pushed = np.tensordot(step.next, signals, 1)
            ends = islice(run, first + 1, first + 2 + self._steps, self._steps)
            before, after = (signals[: self._fields].reshape(size, -1) for _, signals in ends)
            matrix = state.reshape(size, size)
            if not np.isfinite([matrix.sum(), after.sum()]).all():
                return math.inf
        # A mode that init leaves at rest, such as the disagreement after an all-reduce, is no rate.
        # A warm-up may converge, so the gradients are perturbed after it, or else the state.
        basis = _find_excited(matrix, np.hstack([after - before, pushed.reshape(size, -1)]))
        if first and not basis.size:
            basis = _find_excited(matrix, matrix - np.eye(size))
        if not basis.size:
            return 0.0
        linear = Iteration(basis.T @ matrix @ basis, np.zeros(len(basis.T)), {}, self._steps)
        spectrum = linear._compute_spectrum(1e-9)
        # An uncertain rate is no lower bound, and a proof does not depend on it.
        return spectrum.rate if spectrum.is_certain else 0.0


def _find_excited(matrix: Floats, motions: Floats) -> Floats:
    """Return an orthonormal basis for (R14): the smallest invariant span with some columns."""
    basis = np.zeros((len(matrix), 0))
    new = motions / max(1.0, np.abs(motions).max())
    while new.size and len(basis.T) < len(matrix):
        for _ in range(2):  # the second pass removes the rounding error of the first
            new = new - basis @ (basis.T @ new)
        left, values, _ = np.linalg.svd(new, full_matrices=False)
        directions = left[:, values > 1e-11]
        basis = np.hstack([basis, directions])
        new = matrix @ directions
    return basis if len(basis.T) < len(matrix) else np.eye(len(matrix))
