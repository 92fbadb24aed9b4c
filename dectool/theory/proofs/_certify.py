"""Proves the convergence rate of an algorithm for a class of functions and mixing matrices."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import final

import numpy as np

from dectool._display._progress import search_progress
from dectool._user_code._caches import holds_caches
from dectool._utils._warnings import advise
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._arguments import check_algorithm
from dectool.theory._linearize import local_gradients
from dectool.theory.proofs._block_analysis import BlockAnalysis, Floor, Restless
from dectool.theory.proofs._certificate import Ansatz, Certificate
from dectool.theory.proofs._conserved_quantities import find_limit
from dectool.theory.proofs._problem_class import ProblemClass, define_class
from dectool.theory.proofs._proof import Proof
from dectool.theory.proofs._rounds import merge_rounds
from dectool.theory.proofs._slowest import SlowestProblem, find_slowest
from dectool.theory.proofs._solver import Prover
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import LinearSystem
from dectool.theory.proofs._tracing import extract_system
from dectool.theory.proofs._validation import (
    check_constants,
    choose_example,
    confirm_bound,
    confirm_floor,
    confirm_rate,
)
from dectool.theory.proofs.sublinear._measured import measure_problem
from dectool.theory.proofs.sublinear._search import find_theorem
from dectool.topology import Schedule, Topology

_TOLERANCE = 1e-4
"""Relative accuracy to which 1 - rate is maximized."""
_MOST_SIGNALS = 80
_MOST_WITH_MEMORY = 24
"""Signals in a window. The solver's time grows with the sixth power of their number."""


@holds_caches
def certify(
    algorithm: Algorithm,
    *,
    topology: Topology | Schedule | None = None,
    rho: float | None = None,
    mu: float | None = None,
    L: float | None = None,
    problem: Problem | None = None,
) -> Proof:
    r"""Prove that an algorithm converges, from its own ``init`` and ``step``.

    Pass the graph as ``topology``, and the class of functions as ``mu`` and ``L``, or as a
    ``problem``. Print the result to read the theorem, or why there is none. :doc:`/proofs` is the
    guide, and :doc:`/reference/certify` has all conditions and size limits.

    Example:
        >>> from dectool import algorithms, topology
        >>> proof = certify(algorithms.EXTRA(lr=0.1), topology=topology.ring(5), mu=1, L=10)
        >>> round(proof.rate, 4), round(proof.slowest.rate, 4), proof.exact
        (0.9, 0.9, True)

    The proof covers all local functions with curvatures from μ to L, in any dimension. For μ > 0,
    it is a linear rate with full gradients, from any starting points:

    .. math:: \|X^k - X^\infty\| \le C\, r^k

    For μ < 0, it is a bound with stochastic gradients, which :meth:`Proof.bound` evaluates:

    .. math:: \frac1K \sum_{k < K} E \|\nabla f(\bar x^k)\|^2
       \le \frac{A (f(x^0) - f^\star) + \dots}K + B \frac{\sigma^2}n + C \sigma^2 + D \zeta^2

    For μ = 0, the left side has :math:`f(\bar x^k) - f^\star`.

    The step must be linear in its state, its gradients and its averages. It may have any number of
    each, special first steps, and a period. On a given topology, it may also have compressors,
    proximal steps, coins, delays and push-sum weights. Fewer of these are covered for μ ≤ 0.

    Args:
        algorithm: An algorithm with constant hyperparameters.
        topology: A topology, a periodic schedule, or a random one with few graphs.
        rho: Instead of a topology: every symmetric W with :math:`\|W - J\|_2 \le \rho` and row sums
            of 1, on any number n of ranks. J has all entries 1/n. W stays fixed in all steps,
            except for ``proof.changing_graph_rate``.
        mu: Least curvature of each local function: its strong convexity constant, 0 if it is
            convex, or ``-L`` if it is only smooth.
        L: Smoothness constant of each local function.
        problem: Instead of ``mu`` and ``L``: a problem whose ``mu_min`` and ``L_max`` are used.
            It also gives the number of variables for compressors, the regularizer, and the noise
            and heterogeneity for ``proof.floor``.

    Returns:
        The proof, verified without the solver. It is true only if it has a linear rate. If nothing
        is proved, its ``reason`` says why.

    Raises:
        ArgumentError: The graphs or the functions are not given or given twice, or a constant is
            out of range.
        ArgumentTypeError: An argument has the wrong type.
        MissingDependencyError: Clarabel is not installed, and μ is positive.

    Warns:
        AdviceWarning: The solver stalls at a step size below 1e-4 / L, so that the constants of a
            bound are true, but may be loose.

    References:
        A. Sundararajan, B. Van Scoy & L. Lessard, Analysis and design of first-order distributed
        optimization algorithms over time-varying graphs, IEEE Trans. Control Netw. Syst. 7(4),
        2020.
    """
    check_algorithm(algorithm)
    with search_progress(f"certify {algorithm.name}"):
        return prove(algorithm, define_class(topology, rho, mu, L, problem))


def prove(algorithm: Algorithm, setting: ProblemClass) -> Proof:
    """Return the best proof for a class, or the reason that there is none."""
    result = partial(Proof, algorithm, setting.mu, setting.L, setting.graphs)
    if not setting.is_strongly_convex:
        return _prove_bound(algorithm, setting)
    find_floor = partial(_prove_floor, algorithm, setting)
    slowest = None
    try:
        for analysis in list_analyses(algorithm, setting):
            slowest = analysis.slowest
            try:
                best, changing_rate = analysis.find_best()
                break
            except Refusal as refusal:
                failure = refusal
        else:
            raise failure
        confirm_rate(
            algorithm,
            *choose_example(setting.graphs, setting.mu, setting.L, setting.problem),
            best.rate,
            period=analysis.period,
            first_step=analysis.system.first_step,
            common_start=analysis.limit.common_start,
        )
    except Refusal as refusal:
        reason = f"{refusal.obstacle}: {refusal.detail}"
        has_floor = isinstance(refusal, Restless) and analysis.system.uses_gradient
        return result(reason, slowest, _find_floor=find_floor if has_floor else None)
    # Eigenvalues of defective matrices are inaccurate, and the proof is not.
    analysis.slowest.rate = min(analysis.slowest.rate, best.rate)
    return result(
        slowest=slowest,
        certificate=best,
        changing_graph_rate=changing_rate,
        _limit=analysis.limit,
        _find_floor=find_floor if analysis.system.uses_gradient else None,
        _is_noisy=setting.variance > 0.0 and analysis.system.uses_gradient,
    )


def _prove_bound(algorithm: Algorithm, setting: ProblemClass) -> Proof:
    """Return the theorem for convex or nonconvex functions, or the reason that there is none."""
    result = partial(Proof, algorithm, setting.mu, setting.L, setting.graphs)
    try:
        if setting.problem is not None:
            check_constants(setting.problem.smooth, setting.mu, setting.L)
        theorem = find_theorem(algorithm, setting)
        example = choose_example(setting.graphs, setting.mu, setting.L, setting.problem)
        confirm_bound(algorithm, *example, theorem, setting.L)
    except Refusal as refusal:
        return result(f"{refusal.obstacle}: {refusal.detail}")
    if setting.problem is not None:
        theorem = replace(theorem, measured=measure_problem(setting.problem, theorem))
    if theorem.is_loose:
        advise(
            f"the bound for {algorithm!r} is true, but its constants may be loose by orders of "
            "magnitude, because the solver stalls at such a small step size; to see how they "
            "scale, certify with step sizes above 1e-4 / L"
        )
    return result(_theorem=theorem)


def _prove_floor(algorithm: Algorithm, setting: ProblemClass) -> Floor | str:
    """Return the floor on the problem of a class, or the reason that there is none."""
    problem = setting.problem
    if problem is None or not isinstance(setting.graphs, Schedule):
        return "a floor needs problem= and topology="
    try:
        optimum = np.tile(np.ravel(problem.optimum), (problem.size, 1))
    except ArgumentError as error:
        return str(error)
    heterogeneity = float(local_gradients(problem.smooth, optimum).var(axis=0).sum())
    features = setting.features._replace(noisy=setting.variance > 0.0)
    try:
        system = extract_system(algorithm, setting.mixing, setting.mu, setting.L, features)
        analysis = BlockAnalysis(system, setting.graphs, setting.mu, setting.L, quick=True)
        floor = analysis.prove_floor(setting.variance, heterogeneity)
        confirm_floor(
            algorithm,
            problem,
            setting.graphs,
            floor.value,
            rate=analysis.slowest.rate,
            first_step=system.first_step,
        )
    except Refusal as refusal:
        return refusal.detail
    return floor


def list_analyses(
    algorithm: Algorithm, setting: ProblemClass, *, quick: bool = False
) -> Iterator[Analysis | BlockAnalysis]:
    """Yield the ways to a proof: for a class of matrices, and then for the given graphs.

    With ``quick``, the slowest problem is searched only among ranks with equal curvatures.

    Raises:
        Refusal: No linear system describes the algorithm, or the class has no linear rate.
    """
    _check_functions(algorithm, setting, quick=quick)
    mixing = setting.mixing
    system = extract_system(algorithm, mixing, setting.mu, setting.L, setting.features)
    never_mixes = mixing.changes and mixing.high > 1.0 - 1e-12 and system.mixings == [mixing]
    if system.is_enclosed and mixing.is_enclosed and not never_mixes:
        analysis = Analysis(system, setting, quick=quick)
        yield analysis
        if mixing.graphs is None or analysis.slowest.rate >= 1.0:
            return
        is_plain = len(system.mixings) <= 1 and all(used.symmetric for used in system.mixings)
        if is_plain and not mixing.changes:
            # An interval loses little here, unless a conserved quantity depends on W.
            with suppress(Refusal):
                blocks = BlockAnalysis(system, mixing.graphs, setting.mu, setting.L, quick=quick)
                if blocks.count_conserved() > analysis.count_conserved():
                    yield blocks
            return
    if mixing.graphs is None:
        raise Refusal(
            "no proof found",
            "a compressor, a draw or a regularizer needs topology= instead of rho=",
        )
    yield BlockAnalysis(system, mixing.graphs, setting.mu, setting.L, quick=quick)


def _check_functions(algorithm: Algorithm, setting: ProblemClass, *, quick: bool) -> None:
    if setting.features.regularized and not (algorithm.composite and algorithm.uses_gradient):
        raise Refusal(
            "not linear",
            f"the regularizer needs a proximal step, and {algorithm.name} has composite = False; "
            "set composite = True if its step calls grad.prox_regularizer, or else use "
            "problem.smooth",
        )
    if not setting.is_strongly_convex:
        raise Refusal(
            "no proof found",
            f"a rate needs strongly convex local functions, and mu_min = {setting.mu:.3g}; add an "
            "l2 penalty",
        )
    if setting.problem is not None:
        check_constants(setting.problem.smooth, setting.mu, setting.L, quick=quick)


def _explain_failure(system: LinearSystem) -> str:
    if any(max(-mixing.low, mixing.high) >= 1.0 - 1e-12 for mixing in system.mixings):
        return "a mixing matrix has rho = 1, and a proof needs every single matrix to contract"
    return (
        "all quadratics that were tried converge, but no Lyapunov function of the searched form "
        "decreases; that is common with large step sizes, large momentum or a tiny spectral gap"
    )


@final
class Analysis:
    """The stages of a proof for a class of mixing matrices."""

    def __init__(self, system: LinearSystem, setting: ProblemClass, *, quick: bool = False) -> None:
        self._setting = setting
        self._quick = quick
        self._mixing = setting.mixing
        self.system = system
        self.limit = find_limit(system, self._mixing)
        self.period = len(system.period)

    def count_conserved(self) -> int:
        """Return the number of conserved quantities."""
        return len(self.limit.conserved_mean[0]) + len(self.limit.conserved_disagreement[0])

    def find_best(self) -> tuple[Certificate, float]:
        """Return the best certificate and the rate for a changing W, or raise a ``Refusal``."""
        self.check_provable()
        changing = self.improve(None, changing=True) if self.allows_changes else None
        best = changing if self._mixing.changes else self.improve(changing, changing=False)
        if best is None:
            raise Refusal("no proof found", _explain_failure(self.system))
        return best, math.inf if changing is None else changing.rate

    @cached_property
    def slowest(self) -> SlowestProblem:
        """The slowest quadratic problem that a search finds."""
        mu, L = self._setting.mu, self._setting.L
        return find_slowest(self.system, self.limit, self._mixing, mu, L, unequal=not self._quick)

    @cached_property
    def _merged(self) -> LinearSystem:
        return merge_rounds(self.system)

    @property
    def allows_changes(self) -> bool:
        """Whether the limit and the coefficients stay the same when W changes."""
        is_fixed = self._mixing not in self.system.mixings or self._mixing.is_scalar
        return (is_fixed or self.limit.independent_of_graph) and not self.system.reads_graph

    def check_provable(self) -> None:
        """Raise a ``Refusal`` if the solver need not be asked."""
        if self.slowest.rate >= 1.0:
            raise Refusal("diverges", f"proof.slowest does not converge: {self.slowest!r}")
        if self._mixing.changes and not self.allows_changes:
            raise Refusal("no proof found", "the limit may move when the topology changes")
        if not self._list_forms(changing=False):
            raise Refusal(
                "no proof found",
                f"a step has more than {_MOST_SIGNALS} vectors, gradients and averages",
            )

    def improve(self, best: Certificate | None, *, changing: bool) -> Certificate | None:
        """Return a certificate of a smaller rate than ``best``, or else ``best``."""
        lower = self.slowest.rate
        for ansatz in self._list_forms(changing):
            upper = 1.0 if best is None else best.rate
            # Larger programs are solved only where there is much to gain.
            enough = 0.02 if ansatz.bands or ansatz.memory > 1 else 2 * _TOLERANCE
            if upper - lower <= enough * (1.0 - lower):
                break
            prover = Prover(self._merged, self.limit, self._setting.mu, ansatz)
            best = prover.minimize(lower, upper, _TOLERANCE) or best
        return best

    def prove_roughly(self, tolerance: float) -> float:
        """Return the rate of the first form that has a proof, or infinity; for searches."""
        for prover in self._build_provers():
            if (certificate := prover.minimize(self.slowest.rate, 1.0, tolerance)) is not None:
                return certificate.rate
        return math.inf

    def converges(self) -> bool:
        """Return whether some rate below 1 can be proved."""
        rate = 1.0 - 1e-3 * (1.0 - self.slowest.rate)
        return any(prover.prove(rate) for prover in self._build_provers())

    def _build_provers(self) -> Iterator[Prover]:
        try:
            self.check_provable()
        except Refusal:
            return
        forms = self._list_forms(self._mixing.changes)
        # A form with memory includes the one without.
        for ansatz in forms[1:] or forms:
            yield Prover(self._merged, self.limit, self._setting.mu, ansatz)

    def _list_forms(self, changing: bool) -> list[Ansatz]:
        """Return the forms of Lyapunov functions that are small enough, the simplest first."""
        period = self._merged.period
        fields = max(len(step.fields) for step in period)
        calls = max(len(step.mixings) for step in period)
        if fields + calls > _MOST_SIGNALS:
            return []
        # In a biased method, a gradient can be compared only with the one a period earlier.
        longer = [1, max(2, len(period))]
        memories = [0, *(m for m in longer if fields + (m + 1) * calls <= _MOST_WITH_MEMORY)]
        forms = [Ansatz(memory, self._mixing if changing else None) for memory in memories]
        varying = [mixing for mixing in self._merged.mixings if not mixing.is_scalar]
        if changing or len(varying) != 1 or len(memories) == 1:
            return forms
        if not varying[0].symmetric or varying[0].high > 1.0 - 1e-12:
            return forms
        return [*forms[:2], Ansatz(1, bands=varying[0].split()), *forms[2:]]
