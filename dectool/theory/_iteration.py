"""The exact affine map s⁺ = M s + c of one period of an algorithm on quadratics.

Steps may differ, for example with a global average every H steps and gossip or no communication in
between. ``Algorithm.at(k)`` derives the phase within ``period`` from k, so states need no step
counter and a resumed run keeps its phase. The map covers the least common multiple of the periods
of the algorithm and the schedule. Probing also gives the iterates within this period.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, cast, final

import numpy as np
import scipy.linalg

from dectool._user_code._caches import holds_caches
from dectool._utils._types import Floats, Ints
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._affine_map import ProbedMap, probe_algorithm
from dectool.theory._diagonal_blocks import (
    LONG,
    BasisChange,
    diagonal_blocks,
    split_fields,
    warn_if_slow,
)
from dectool.theory._operator import Operator, matrix_fits
from dectool.theory._setting import At, resolve_setting
from dectool.theory._slow_modes import check_graphs, check_matrix
from dectool.theory.random_graphs._distribution import predict_on
from dectool.topology import Schedule, Topology
from dectool.topology.spectra._conserved import CONSERVED, count_near_zero, nonconserved_basis
from dectool.topology.spectra._rounding_error import (
    EPS,
    Spectrum,
    compute_spectrum,
    confirm,
    refuse_uncertain,
    split_and_scale,
)

_Complex = np.ndarray[Any, np.dtype[np.complex128]]

_EDGE = 1e-6
"""Error of a rate that a search accepts, since it comes arbitrarily close to 1."""


@dataclass(frozen=True, eq=False)
class Iteration:
    r"""One period of an algorithm on a quadratic problem, :math:`s^+ = M s + c`.

    For a step that is not affine, this is its linearization at the limit of the run. In the
    :class:`Prediction` for a large state, ``matrix``, ``blocks``, ``eigenvalues`` and ``conserved``
    are computed when they are read.

    Attributes:
        matrix: M, shape (N, N).
        constant: c, shape (N,).
        fields: Names and shapes (n, ...) of the arrays that make up s, in order.
        period: Number of steps that M covers: the least common multiple of the periods of the
            algorithm and the schedule, usually 1.
    """

    matrix: Floats
    constant: Floats
    fields: Mapping[str, tuple[int, ...]]
    period: int
    _turn: BasisChange | None = field(default=None, repr=False)
    _tolerance: float = field(default=CONSERVED, repr=False)
    _units: Floats | float = field(default=1.0, repr=False)
    _graphs: tuple[Topology, ...] = field(default=(), repr=False)

    @classmethod
    def of(cls, found: ProbedMap, period: int) -> Iteration:
        """Build an iteration from the map extracted from an algorithm."""
        if isinstance(found.matrix, Operator):
            return _LargeIteration(found, found.matrix, period)
        tolerance = CONSERVED if found.rest is None else found.rest.tolerance
        matrix = _change_units(found.matrix, 1.0 / found.units)
        constant = found.constant * found.units
        return cls(
            matrix, constant, found.fields, period, found.turn, tolerance, found.units, found.graphs
        )

    @cached_property
    def blocks(self) -> list[tuple[Ints, Floats]]:
        """The (indices, entries) of each block of M, in a basis that makes it block diagonal."""
        blocks = diagonal_blocks(_change_units(self.matrix, self._units), self._turn)
        warn_if_slow(max(len(part) for part, _ in blocks))
        return blocks

    @cached_property
    def _active_blocks(self) -> list[tuple[Ints, Floats]]:
        is_active = self._find_active()
        if is_active.all():
            return self.blocks
        matrix = _change_units(self.matrix, self._units)
        blocks = diagonal_blocks(matrix * is_active[:, None], self._turn)
        warn_if_slow(max(len(part) for part, _ in blocks))
        return blocks

    @cached_property
    def _cores(self) -> list[Floats]:
        return [_core(block) for _, block in self._active_blocks]

    def _find_active(self) -> np.ndarray[Any, np.dtype[np.bool_]]:
        """Return a mask of the arrays that x depends on; a running average for a plot is none."""
        if "x" not in self.fields:
            return np.ones(len(self.constant), bool)
        owners = np.repeat(np.arange(len(self.fields)), [*map(math.prod, self.fields.values())])
        is_active = owners == [*self.fields].index("x")
        is_linked = self.matrix != 0.0
        for _ in self.fields:
            is_active |= np.isin(owners, owners[is_active @ is_linked])
        return np.asarray(is_active)

    @cached_property
    def conserved(self) -> int:
        """Number of independent conserved quantities: left null vectors of M - I."""
        return sum(_count_conserved(core, self._tolerance) for core in self._cores)

    @property
    def eigenvalues(self) -> _Complex:
        """Eigenvalues of M by decreasing modulus, excluding zeros and conserved quantities.

        Arrays of the state that do not affect x are excluded too.

        Raises:
            TopologyError: The largest one is uncertain, as for ``rate``.
        """
        values: _Complex = self._spectrum.check("the rate").values
        return values

    @property
    def rate(self) -> float:
        """Asymptotic contraction factor per step: the spectral radius to the power 1/period.

        Raises:
            TopologyError: It may be off by more than 1% of 1 - rate; the message has the estimate.
        """
        return self._spectrum.check("the rate").rate

    @cached_property
    def _spectrum(self) -> Spectrum:
        return self._compute_spectrum(0.0)

    def _converges(self) -> bool:
        """Return whether the rate is below 1; that is often known of an uncertain rate too."""
        return (self.rate if _is_undecided(self._spectrum) else self._spectrum.rate) < 1.0

    def _describe_rate(self, digits: int) -> str:
        """Return the rate for a display, which goes on without a certain one."""
        return f"{self.rate:.{digits}g}" if self._spectrum.is_certain else "unknown"

    def _compute_spectrum(self, margin: float) -> Spectrum:
        """Return the eigenvalues, even if uncertain; a search accepts an error up to a margin."""
        parts = [
            (self._omit_conserved(core), EPS * float(np.linalg.norm(block)))
            for core, (_, block) in zip(self._cores, self._active_blocks, strict=True)
        ]
        ones = sum(map(len, self._cores)) - sum(len(part) for part, _ in parts)
        if ones:
            check_graphs(self._graphs, is_trial=margin > 0.0)
        if ones and not margin:
            check_matrix(self.matrix, ones)
        first = compute_spectrum(parts, self.period, margin)
        return confirm(first, partial(self._compute_rescaled, margin), margin)

    def _compute_rescaled(self, margin: float) -> Spectrum:
        sizes = [(shape[0], math.prod(shape[1:])) for shape in self.fields.values()]
        ranks = np.concatenate([np.repeat(np.arange(n), each) for n, each in sizes])
        # Each column of M is a difference of two steps, of which one is c.
        noise = EPS * max(1.0, float(np.abs(self.constant / self._units).max()))
        parts = [
            (self._omit_conserved(_core(piece)), error)
            for rows, block in self._active_blocks
            for piece, error in split_and_scale(block, ranks[rows], noise)
        ]
        return compute_spectrum(parts, self.period, margin)

    def _omit_conserved(self, core: Floats) -> Floats:
        basis = nonconserved_basis(core, self._tolerance)
        return cast("Floats", basis.T @ core @ basis)

    def pack(self, state: Mapping[str, Any]) -> Floats:
        """Flatten a state into the vector s."""
        return np.concatenate([np.asarray(state[name]).ravel() for name in self.fields])

    def unpack(self, s: Floats) -> dict[str, Floats]:
        """Split the vector s into the named arrays of a state."""
        return split_fields(self.fields, s)

    def _advance(self, s: Floats) -> Floats:
        """Return M s + c."""
        return cast("Floats", self.matrix @ s + self.constant)


@final
class _LargeIteration(Iteration):
    """An iteration that uses products with M, and builds M only if it has to."""

    def __init__(self, found: ProbedMap, operator: Operator, period: int) -> None:
        constant = found.constant * found.units
        vars(self).update(constant=constant, fields=found.fields, period=period, _units=found.units)
        self._found = found
        self._operator = operator

    def __repr__(self) -> str:
        return f"<Iteration of {len(self.constant):,} state variables, period {self.period}>"

    @cached_property
    def _dense(self) -> Iteration:
        return Iteration.of(self._found.dense, self.period)

    @property
    def matrix(self) -> Floats:
        return self._dense.matrix

    @cached_property
    def blocks(self) -> list[tuple[Ints, Floats]]:
        return self._dense.blocks

    @cached_property
    def conserved(self) -> int:
        return self._dense.conserved

    @property
    def eigenvalues(self) -> _Complex:
        return self._dense.eigenvalues

    def _compute_spectrum(self, margin: float) -> Spectrum:
        if not self._is_estimated():
            return self._dense._compute_spectrum(margin)
        if self._operator.rate.has_conserved:
            check_graphs(self._found.graphs, is_trial=margin > 0.0)
        return Spectrum((), self._operator.rate.value, True)

    def _is_estimated(self) -> bool:
        """Return whether the products give a certain rate, or else the matrix is needed."""
        estimate = self._operator.rate
        if estimate.is_certain or matrix_fits(len(self.constant)):
            return estimate.is_certain
        raise ArgumentError(
            f"the rate is about {estimate.value:.9g}, with an error of {estimate.error:.2g} or "
            "more, so 1 - rate is not known to 1%; and the iteration matrix of "
            f"{len(self.constant):,} state variables does not fit into memory. Many modes decay "
            "almost equally slowly: use fewer ranks or variables, a larger lr or more "
            "regularization, or measure the rate with dectool.solve and history.rate()"
        )

    def _advance(self, s: Floats) -> Floats:
        return self._units * (self._operator @ (s / self._units)) + self.constant


ComputeSpectrum = Callable[[Iteration], Spectrum]


def search_rates[Result](search: Callable[[ComputeSpectrum], Result], what: str) -> Result:
    """Run a search, given a function for its trials; refuse it if an instability is uncertain.

    ``what`` formats the result for that error.
    """
    doubts = []

    def compute(iteration: Iteration) -> Spectrum:
        spectrum = iteration._compute_spectrum(_EDGE)
        if _is_undecided(spectrum):
            doubts.append(spectrum.rate)
        return spectrum

    try:
        result = search(compute)
    except ArgumentError:
        if doubts:
            refuse_uncertain(f"no stable values were found: the rate is about {min(doubts):.6g}")
        raise
    if doubts:
        refuse_uncertain(what.format(result))
    return result


def _is_undecided(spectrum: Spectrum) -> bool:
    """Return whether rounding errors, which move a rate outward, may have moved it beyond 1."""
    return not spectrum.is_certain and 1.0 <= spectrum.rate < 1.5


def _change_units(matrix: Floats, units: Floats | float) -> Floats:
    """Return the matrix that acts on s / units."""
    if np.all(units == 1.0):
        return matrix
    scaled: Floats = matrix * units / np.reshape(units, (-1, 1))
    return scaled


def _core(matrix: Floats) -> Floats:
    """Restrict M to its range, removing zero eigenvalues caused by stored past iterates."""
    Q, R, _ = scipy.linalg.qr(matrix, mode="economic", pivoting=True, check_finite=False)
    rank = len(R) - count_near_zero(R, 1e-14)
    basis = Q[:, :rank]
    return cast("Floats", basis.T @ (matrix @ basis))


def _count_conserved(core: Floats, tolerance: float) -> int:
    if not len(core):
        return 0
    R = scipy.linalg.qr(core - np.eye(len(core)), mode="r", pivoting=True, check_finite=False)[0]
    return count_near_zero(R, tolerance)


@holds_caches
def iteration(algorithm: Algorithm, problem: Problem, topology: Topology | Schedule) -> Iteration:
    r"""Return the affine map of one period of an algorithm, by running it on unit states.

    The map is extracted from the algorithm's code, so no derivation is needed. Weights that do not
    depend on x, as in push-sum, are taken at their limit. Non-quadratic problems are approximated
    with :func:`linearize`. As in :func:`dectool.solve`, your own ``step`` sees a single rank.

    If the step is not affine everywhere, as with a projection, a clip or a regularizer, the
    algorithm runs from the problem's starting points until it comes to rest. M is then the Jacobian
    at that fixed point, from finite differences with the problem's own gradients. For other
    starting points, use :func:`predict`.

    M takes 8 N² bytes for a state of N numbers. :func:`rate` and :func:`predict` do not need it.

    Args:
        algorithm: An algorithm with constant hyperparameters.
        problem: n local functions of d variables.
        topology: A topology, or a periodic schedule.

    Raises:
        ArgumentError: The algorithm is asynchronous, selects samples, or is time-varying (it draws
            random numbers, counts steps, or reads ``grad.step`` without having a ``period``); the
            schedule has no period; or :func:`linearize` fails. Or the step is not affine, and its
            run diverges, cycles, is not at rest after about 30,000 steps, or ends at a kink. Or M
            does not fit into memory.
        ArgumentTypeError: An argument has the wrong type.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> iteration(algorithms.ATC(lr=0.5), q, topology.ring(2)).matrix
        array([[0.25, 0.25],
               [0.25, 0.25]])
    """
    found, period = probe_algorithm(algorithm, problem, topology)
    return Iteration.of(found, period)


@holds_caches
def iteration_matrix(
    algorithm: Algorithm, problem: Problem, topology: Topology | Schedule
) -> Floats:
    """Return the matrix M of :func:`iteration`, shape (N, N).

    Args:
        algorithm: An algorithm with constant hyperparameters.
        problem: n local functions of d variables.
        topology: A topology, or a periodic schedule.

    Raises:
        ArgumentError: :func:`iteration` does not support the algorithm or the schedule.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> iteration_matrix(algorithms.EXTRA(lr=0.05), q, topology.ring(2)).shape
        (8, 8)
    """
    return iteration(algorithm, problem, topology).matrix


@holds_caches
def rate(
    algorithm: Algorithm,
    problem: Problem | None,
    topology: Topology | Schedule,
    x0: Any = None,
    *,
    at: At = None,
) -> float:
    r"""Return the predicted asymptotic contraction factor per step near the limit.

    .. math:: \max |\lambda(M)|^{1/p}

    for a period p. The unit eigenvalues of conserved quantities are excluded, because the
    algorithm's initialization fixes these quantities. For a step that is not affine, M is the
    Jacobian at the limit of the run; see :func:`iteration`. For a large state, the result is an
    estimate whose error is at most 1% of 1 - rate; see :doc:`/reference/predictions`.

    On random graphs or with a shared coin, where the step has the matrix :math:`M_k` with
    probability :math:`p_k`, it is the factor of the root mean square distance:

    .. math:: \max |\lambda(\textstyle\sum_k p_k M_k \otimes M_k)|^{1/2}

    If the error has a floor, as that of DGD has, this is the rate at which a run forgets its start
    and reaches the floor. The step must be affine in its state. On a problem that is not quadratic,
    the optimum must be a fixed point on every graph.

    Unless the graphs can be listed, the result is a float with the attribute ``standard_error``.
    That is 0 if the schedule's law gives the exact result; see :doc:`/reference/random_graphs`.

    Args:
        algorithm: An algorithm with constant hyperparameters.
        problem: n local functions of d variables; if not quadratic, approximated with
            :func:`linearize`. ``None`` if the algorithm has its own data.
        topology: A topology, a periodic schedule, or a schedule of independent random graphs.
        x0: Starting points, as for :func:`dectool.solve`; required without a problem or ``at``.
        at: A history or a state that is at rest; the step is linearized there.

    Raises:
        ArgumentError: :func:`iteration` does not support the algorithm; or, on random graphs, a
            condition above fails, or the sample or memory is too small; or ``at`` is not at rest.
        TopologyError: The rate may be off by more than 1% of 1 - rate, as on some long directed
            chains; the message has the estimate. Or the graphs of a schedule without a period are
            evidently not independent.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> round(rate(algorithms.ATC(lr=0.5), q, topology.ring(2)), 9)
        0.5
        >>> pairs = topology.random_pair(topology.complete(3))
        >>> values = problems.Averaging([[0.0], [1.0], [5.0]])
        >>> round(rate(algorithms.Gossip(), values, pairs) ** 2, 9)
        0.5
    """
    task, start, end = resolve_setting(algorithm, problem, topology, x0, at)

    def on_period(schedule: Topology | Schedule) -> float:
        found, period = probe_algorithm(
            algorithm, task, schedule, start, seconds=LONG, end=end, may_be_sparse=True
        )
        return Iteration.of(found, period).rate

    if end is not None:
        return on_period(topology)
    return predict_on(
        "rate",
        algorithm,
        task,
        topology,
        on_period,
        lambda graphs: graphs.analyze(algorithm, x0=start).estimate_rate(),
    )
