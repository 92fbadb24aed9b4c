"""Prediction of a run: every iterate on quadratics, rate and limit otherwise."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_count
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.metrics import measure
from dectool.problems import Problem
from dectool.theory._affine_map import ProbedMap, probe_algorithm
from dectool.theory._diagonal_blocks import LONG
from dectool.theory._fixed_point import FixedPoint, solve_fixed_point
from dectool.theory._iteration import Iteration
from dectool.theory._linearize import is_quadratic
from dectool.theory._setting import At, resolve_setting
from dectool.topology import Schedule, Topology, as_schedule

COLUMNS = ("distance", "consensus_error", "gap")
"""The history columns that a prediction provides."""


@final
@dataclass(frozen=True, eq=False)
class Prediction:
    """The prediction of a run, as returned by :func:`predict`.

    Attributes:
        algorithm: The algorithm, with its hyperparameters.
        problem: The n local functions, or a stand-in for a prediction without them.
        topology: Name of the topology.
        iteration: The affine map of a period.
        limit: The fixed point, to which the iterates converge if the rate is below 1.
        exact: Whether the problem is quadratic and the step affine everywhere, so that every
            iterate is predicted, not only the behavior near the limit. With gradient noise, the
            prediction is that of the mean.
        x0: Starting points, shape (n, d).
    """

    algorithm: Algorithm
    problem: Problem
    topology: str
    iteration: Iteration
    limit: FixedPoint
    exact: bool
    x0: Floats
    _found: ProbedMap

    def __repr__(self) -> str:
        bias = f", bias {self.bias:.9g}" if self._has_optimum else ""
        rate = self.iteration._describe_rate(9)
        return f"<Prediction of {self.algorithm.name} on {self.topology}: rate {rate}{bias}>"

    @property
    def _has_optimum(self) -> bool:
        return not math.isnan(self.bias)

    @property
    def _origin(self) -> Floats:
        """What distances refer to: the optimum, (d,), or the limit, (n, d), if there is none."""
        if self._has_optimum:
            return np.reshape(self.problem.optimum, -1)
        return self.limit.x.reshape(self.x0.shape)

    def _measure(self, X: Floats) -> dict[str, float]:
        """Return the metrics of iterates, (n, d)."""
        row = measure(self.problem, X, optimum=self._has_optimum)
        if not self._has_optimum:
            row["distance"] = float(np.linalg.norm(X - self._origin))
        return row

    @property
    def rate(self) -> float:
        """Asymptotic contraction factor per step; see :func:`dectool.theory.rate`."""
        return self.iteration.rate

    @property
    def bias(self) -> float:
        r"""Distance :math:`\|X_\infty - 1 x^{*\top}\|_F` of the limit from the optimum, or NaN."""
        return self.limit.bias

    @property
    def period(self) -> int:
        """Number of steps that ``iteration`` covers."""
        return self.iteration.period

    def iterates(self, steps: Sequence[int]) -> Floats:
        r"""Return the iterates of all ranks at the given steps, shape (K, n, d).

        .. math:: s_{mp} - s_\infty = M^m (s_0 - s_\infty)

        after m periods of p steps; the steps within a period use separate maps.

        Args:
            steps: Step counts, in ascending order.

        Raises:
            ArgumentError: The problem is not quadratic, or a step is negative or out of order.
        """
        if not self.exact:
            what = f"{self.problem.name} is not quadratic"
            if not self._found.is_global:
                what = f"{self.algorithm.name} is not affine everywhere, or was linearized with at="
            raise ArgumentError(f"{what}, so only rate and limit are predicted")
        M, c = self._found.matrix, self._found.constant
        s, done, last, found = self._found.warm, len(self._found.first) - 1, 0, []
        for given in steps:
            step = last = check_count("steps", given, last)
            if step < len(self._found.first):
                found.append(self._found.first[step])
                continue
            while done + self.period <= step:
                s, done = M @ s + c, done + self.period
            if step == done:
                found.append(self.iteration.unpack(s)["x"])
            else:
                to_x, offset = self._found.within[step - done - 1]
                found.append(to_x @ s + offset)
        return np.reshape([np.ravel(x) for x in found], (len(found), *self.x0.shape))

    def trajectory(self, steps: Sequence[int]) -> Mapping[str, Floats]:
        """Return the predicted history columns at the given steps.

        Args:
            steps: Step counts, in ascending order.

        Returns:
            One array (K,) each for "distance", "consensus_error" and "gap". Without a problem, the
            distance is that from the limit, and the gap is NaN.

        Raises:
            ArgumentError: The problem is not quadratic, or a step is negative or out of order.
        """
        rows = [self._measure(X) for X in self.iterates(steps)]
        return {name: np.array([row[name] for row in rows]) for name in COLUMNS}


@holds_caches
def predict(
    algorithm: Algorithm,
    problem: Problem | None,
    topology: Topology | Schedule,
    x0: Any = None,
    *,
    at: At = None,
) -> Prediction:
    r"""Predict the trajectory, rate and limit of an algorithm.

    On quadratics every iterate is predicted: with M and c of :func:`dectool.theory.iteration`,

    .. math:: s_{k+1} = M s_k + c, \qquad s_k - s_\infty = M^k (s_0 - s_\infty)

    On other problems, only the rate near the limit and, to first order, the bias are predicted.

    A step that is not affine, as with a projection, a clip or a regularizer, runs from ``x0`` until
    it comes to rest. The prediction is that limit and the rate of the Jacobian there. If you
    have that run already, pass it as ``at``.

    A large state needs no matrix, and its rate is an estimate; see :doc:`/reference/predictions`.

    Whether a step is affine is tested on random states and, for your own code, on states along the
    run. A nonlinearity that acts only between those states is missed, whereas
    :func:`dectool.theory.compare` checks every record.

    Args:
        algorithm: An algorithm with constant hyperparameters.
        problem: n local functions of d variables; ``None`` if the algorithm has its own data.
        topology: A topology, or a periodic schedule. For random graphs, use
            :func:`dectool.theory.rate` and :func:`dectool.theory.mean_square_error`.
        x0: Starting points, as for :func:`dectool.solve`; default: those of the history ``at``, or
            the problem's own.
        at: A history or a state that is at rest. The step is linearized there, with the problem's
            own gradients.

    Raises:
        ArgumentError: :func:`dectool.theory.iteration` does not support the algorithm, the map has
            no fixed point, ``x0`` has the wrong shape, or ``at`` is not at rest or at a kink.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> found = predict(algorithms.DGD(lr=0.5), q, topology.ring(2))
        >>> found
        <Prediction of DGD on ring of 2: rate 0.5, bias 0.471404521>
        >>> found.trajectory([0, 10, 20])["distance"].round(6)
        array([1.414214, 0.470946, 0.471404])
    """
    problem, x0, end = resolve_setting(algorithm, problem, topology, x0, at)
    found, period = probe_algorithm(
        algorithm, problem, topology, x0, within=True, seconds=LONG, end=end
    )
    iteration = Iteration.of(found, period)
    exact = found.is_global and (
        found.quadratic is None
        or not algorithm.uses_gradient
        or is_quadratic(problem, found.quadratic, found.start)
    )
    return Prediction(
        algorithm=algorithm,
        problem=problem,
        topology=as_schedule(topology).name,
        iteration=iteration,
        limit=solve_fixed_point(algorithm, problem, found, iteration),
        exact=exact,
        x0=found.start,
        _found=found,
    )
