"""Second moments of the iterates on random graphs: after some steps, and in the steady state.

States are measured from the limit of their mean. Otherwise, a small error would be the difference
of large moments, and be lost to rounding.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import cast, final

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats, Ints
from dectool.theory.random_graphs._decay import Decay, restrict
from dectool.theory.random_graphs._moments import Operator, compose, multiply
from dectool.theory.random_graphs._solvers import apply_matrix_power, apply_power, solve_stationary
from dectool.theory.random_graphs._steps import Step
from dectool.theory.random_graphs._subspaces import draw_periods, remove_conserved
from dectool.topology.spectra._conserved import nonconserved_basis


def find_limit(mean: Floats, z: Floats) -> Floats:
    """Return the fixed point (s, 1) of a mean period that has the conserved quantities of z."""
    M = mean[:-1, :-1]
    basis = nonconserved_basis(M)
    way = np.linalg.solve(basis.T @ (basis - M @ basis), basis.T @ (mean @ z - z)[:-1])
    return np.append(z[:-1] + basis @ way, 1.0)


@final
class StepMaps:
    """All steps of a run, as maps of (s - center, 1).

    Args:
        first: The special first steps.
        period: The steps that repeat after them.
        p: The probabilities that define the centers.

    Attributes:
        steps: The first steps and one period.
        start: Number of first steps.
        centers: The center of the state after each of ``steps``.
        moving: Basis of the states at the end of a period whose conserved quantities are zero.
    """

    def __init__(self, first: Sequence[Step], period: Sequence[Step], p: Floats) -> None:
        steps = [*first, *period]
        self.start = len(first)
        means = [step.linear.combine(p) for step in steps]
        z = np.ones(1)
        centers = [z[:-1]]
        for done, mean in enumerate(means, 1):
            z = mean @ z
            if done == self.start:
                z = find_limit(multiply(means[done:]), z)
            centers.append(z[:-1])
        centers[-1] = centers[self.start]
        self.centers = centers[1:]
        self.steps = [
            replace(step, linear=step.linear.shift(*centers[j : j + 2]))
            for j, step in enumerate(steps)
        ]
        periods = draw_periods([step.linear for step in period])
        self.moving = remove_conserved([A[:-1, :-1] for A in periods])


@final
class Moments:
    """The recursion of S = E[z zᵀ] in a run, for the probabilities p.

    Args:
        run: The steps.
        p: The probability of each graph.
        tolerance: Relative accuracy of the solvers.
    """

    def __init__(self, run: StepMaps, p: Floats, tolerance: float) -> None:
        self._run = run
        self._p = p
        self._tolerance = tolerance
        self._length = len(run.steps) - run.start
        self._noises = [step.noise.average_square(p) for step in run.steps]
        # Before step 0, z is the number 1.
        self._early = [np.ones((1, 1)), run.steps[0].linear.average_square(p) + self._noises[0]]
        self._operators = {j: self._build_step(j) for j in range(1, len(run.steps))}
        for j in range(1, run.start):
            self._early.append(self._operators[j](self._early[-1]))
        unit = np.zeros_like(self._early[-1])
        unit[-1, -1] = 1.0
        # What a period adds to a run that sits at the center.
        self._source = self._advance(unit, self._length)[:-1, :-1]
        self._rounding = (1e-13 * float(np.linalg.norm(run.centers[-1]))) ** 2
        # Rounding errors in conserved quantities never decay, so they are projected out, unless
        # the run really has a share of them.
        self._basis = np.eye(len(unit))
        if self._stays_in(run.moving, np.arange(len(self._source))):
            self._basis = scipy.linalg.block_diag(run.moving, np.ones((1, 1)))
        self._conserved = scipy.linalg.null_space(self._basis.T)

    def compute_error(self, steps: int, optimum: Floats, *, explicit: bool = False) -> float:
        """Return the mean squared distance of a rank from the optimum, after at least one step.

        Args:
            steps: The number of steps.
            optimum: Shape (d,).
            explicit: Whether to square the Kronecker matrix, which suits very many steps.
        """
        if steps <= self._run.start:
            return self._measure(self._early[steps], steps, optimum)
        periods, rest = divmod(steps - self._run.start, self._length)
        S = self._square(periods) if explicit else self._iterate(periods)
        return self._measure(self._advance(S, rest), steps, optimum)

    def is_damped(self, decay: Decay) -> bool:
        """Return whether all randomness enters modes that decay, so that a run forgets it."""
        has_neutral = decay.decaying.shape != decay.moving.shape
        return not has_neutral and self._stays_in(decay.moving, decay.active)

    def compute_covariance(self, decay: Decay) -> Floats:
        """Return the steady-state covariance of x at the start of a period, (n d, n d).

        It solves Σ = T(Σ) + Q, where Q is the covariance after one period from the mean's limit.
        """
        run = self._run
        mean = self._mean_period
        z = find_limit(mean, self._early[-1][-1])
        S = np.outer(z, z)
        basis = np.zeros((len(z), decay.moving.shape[1]))
        basis[decay.active] = decay.moving
        T = restrict(lambda S: self._advance(S, self._length), basis)
        source = basis.T @ (self._advance(S, self._length) - S) @ basis
        S += basis @ solve_stationary(T, basis.T @ mean @ basis, source, self._tolerance) @ basis.T
        rest = -run.start % self._length
        S = self._advance(S, rest)
        x = run.steps[run.start + rest - 1].after.locate("x")
        return np.asarray(S[np.ix_(x, x)] - np.outer(S[-1, x], S[-1, x]))

    def _build_step(self, j: int) -> Operator:
        linear = self._run.steps[j].linear.build_operator(self._p)
        noise = self._noises[j]
        # The last entry of S is 1, so this factor makes the recursion linear.
        return lambda S: linear(S) + S[-1, -1] * noise

    def _advance(self, S: Floats, count: int) -> Floats:
        """Apply the first steps of a period."""
        return compose(self._operators[self._run.start + j] for j in range(count))(S)

    def _stays_in(self, basis: Floats, entries: Ints) -> bool:
        """Return whether these entries of s start in an invariant subspace, and stay there."""
        outside = np.eye(len(basis)) - basis @ basis.T
        parts = (S[np.ix_(entries, entries)] for S in (self._early[-1], self._source))
        return all(np.vdot(outside, S) <= 1e-13 * S.trace() + self._rounding for S in parts)

    def _project(self, S: Floats) -> Floats:
        S = S - self._conserved @ (self._conserved.T @ S)
        S -= (S @ self._conserved) @ self._conserved.T
        return cast("Floats", (S + S.T) / 2)

    def _iterate(self, periods: int) -> Floats:
        """Return S after some periods."""
        # The constant of z gets the size of the floor, or it would hide an error that tends to 0.
        scales = np.ones(len(self._basis))
        scales[-1] = math.sqrt(max(self._source.trace(), self._rounding, 1e-200))
        units = np.outer(scales, scales)

        def advance(S: Floats) -> Floats:
            return self._project(units * self._advance(S / units, self._length))

        def correct(S: Floats, count: int) -> Floats:
            S[-1] = S[:, -1] = units[-1] * self._compute_mean(count)
            return S

        S = apply_power(advance, units * self._early[-1], periods, self._tolerance, correct)
        return S / units

    def _compute_mean(self, periods: int) -> Floats:
        """Return E[z] after some periods, which is the last row of S."""
        B = self._basis
        mean = B.T @ self._mean_period @ B
        mean[-1, -1] = 1.0  # the sum of the probabilities, without rounding
        return cast("Floats", B @ apply_matrix_power(mean, periods, B.T @ self._early[-1][-1]))

    @cached_property
    def _mean_period(self) -> Floats:
        return multiply(step.linear.combine(self._p) for step in self._run.steps[self._run.start :])

    def _square(self, periods: int) -> Floats:
        """Return S after some periods, from the Kronecker matrix on the upper triangle of S."""
        matrices = []
        for j in range(self._run.start, len(self._run.steps)):
            matrices.append(self._run.steps[j].linear.build_kronecker(self._p))
            matrices[-1][:, -1] += self._noises[j].ravel()
        B = self._basis
        tensor = multiply(matrices).reshape([len(B)] * 4)
        for _ in range(4):
            tensor = np.tensordot(tensor, B, (0, 0))
        row, column = np.triu_indices(B.shape[1])
        tensor = tensor[row, column]
        matrix = tensor[:, row, column] + tensor[:, column, row]
        matrix[:, row == column] /= 2
        matrix[-1, -1] = 1.0  # the sum of the probabilities, without rounding
        S = B.T @ self._early[-1] @ B
        S[row, column] = apply_matrix_power(matrix, periods, S[row, column])
        S[column, row] = S[row, column]
        return np.asarray(B @ S @ B.T)

    def _measure(self, S: Floats, steps: int, optimum: Floats) -> float:
        """Return the error after these steps, which is linear in their second moment S."""
        run = self._run
        j = steps - 1 if steps <= run.start else run.start + (steps - 1 - run.start) % self._length
        layout = run.steps[j].after
        x = layout.locate("x")
        n = len(x) // len(optimum)
        distance = np.eye(layout.size + 1)[x]
        distance[:, -1] = run.centers[j][x] - np.tile(optimum, n)
        error = float(np.vdot(distance.T @ distance / n, S))
        return max(error, 0.0) if math.isfinite(error) else math.inf
