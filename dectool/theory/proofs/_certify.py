"""Proves the convergence rate of an algorithm for a class of functions and mixing matrices."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import final

from dectool._utils._checks import check_real
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._arguments import check_algorithm, check_problem
from dectool.theory.proofs._certificate import Ansatz, Certificate
from dectool.theory.proofs._limit import find_limit
from dectool.theory.proofs._mixing import Mixing, enclose
from dectool.theory.proofs._proof import Proof
from dectool.theory.proofs._slowest import SlowestProblem, find_slowest
from dectool.theory.proofs._solver import Prover
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import LinearSystem
from dectool.theory.proofs._tracing import extract_system
from dectool.topology import Schedule, Topology, as_schedule

_TOLERANCE = 1e-4
"""Relative accuracy to which 1 - rate is maximized."""
_MOST_SIGNALS = 80
_MOST_WITH_MEMORY = 24
"""Signals in a window. The solver's time grows with the sixth power of their number."""


def certify(
    algorithm: Algorithm,
    *,
    topology: Topology | Schedule | None = None,
    rho: float | None = None,
    mu: float | None = None,
    L: float | None = None,
    problem: Problem | None = None,
) -> Proof:
    r"""Prove a linear convergence rate from an algorithm's own ``init`` and ``step``.

    The proof covers all L-smooth, μ-strongly convex local functions with full gradients, in any
    dimension and from any starting point:

    .. math:: \|X^k - X^\infty\| \le C\, r^k

    The step must be linear in its state, its gradients and its averages. It may have any number of
    each, special first steps, and a period. See :doc:`/proofs`.

    Args:
        algorithm: An algorithm with constant hyperparameters.
        topology: A doubly stochastic topology, or a periodic schedule.
        rho: Instead of a topology: every symmetric W with :math:`\|W - J\|_2 \le \rho`, on any
            number of ranks.
        mu: Strong convexity constant of each local function.
        L: Smoothness constant of each local function.
        problem: Instead of ``mu`` and ``L``: a problem whose ``mu_min`` and ``L_max`` are used.

    Returns:
        The proof, verified without the solver. If there is none, the result is false, its ``rate``
        is infinite, and its ``reason`` says why.

    Raises:
        ArgumentError: The graphs or the functions are not given or given twice, or a constant is
            out of range.
        ArgumentTypeError: An argument has the wrong type.
        MissingDependencyError: CVXPY is not installed.

    Example:
        >>> from dectool import algorithms, topology
        >>> proof = certify(algorithms.EXTRA(lr=0.1), topology=topology.ring(5), mu=1, L=10)
        >>> round(proof.rate, 4), round(proof.slowest.rate, 4), proof.exact
        (0.9, 0.9, True)

    References:
        A. Sundararajan, B. Van Scoy & L. Lessard, Analysis and design of first-order distributed
        optimization algorithms over time-varying graphs, IEEE Trans. Control Netw. Syst. 7(4),
        2020.
    """
    check_algorithm(algorithm)
    return prove(algorithm, define_class(topology, rho, mu, L, problem))


@final
@dataclass(frozen=True, eq=False)
class ProblemClass:
    """The graphs and functions that a proof is about, from the arguments of :func:`certify`."""

    graphs: Schedule | float
    mu: float
    L: float
    problem: Problem | None

    @cached_property
    def mixing(self) -> Mixing:
        """The class of the mixing matrices; raises a ``Refusal`` if none holds the graphs."""
        if isinstance(self.graphs, Schedule):
            return enclose(self.graphs)
        return Mixing(0.0 - self.graphs, self.graphs)


def define_class(
    topology: Topology | Schedule | None,
    rho: float | None,
    mu: float | None,
    L: float | None,
    problem: Problem | None,
) -> ProblemClass:
    """Check the arguments of :func:`certify`."""
    if (topology is None) == (rho is None):
        raise ArgumentError(
            f"topology={topology!r} and rho={rho!r}; pass one of them: a graph, or a bound on "
            "||W - J|| such as rho=0.9"
        )
    graphs: Schedule | float
    if topology is None:
        graphs = float(check_real("rho", rho, least=0, below=1))
    else:
        graphs = as_schedule(topology)
    if problem is None:
        if mu is None or L is None:
            raise ArgumentError(
                f"mu={mu!r} and L={L!r}; pass both, such as mu=1, L=10, or a problem that has them"
            )
        mu = float(check_real("mu", mu, above=0, hint="a linear rate needs strong convexity"))
        return ProblemClass(graphs, mu, float(check_real("L", L, least=mu)), None)
    if mu is not None or L is not None:
        raise ArgumentError(f"mu={mu!r} and L={L!r} are given with a problem; pass only one kind")
    check_problem(problem)
    if isinstance(graphs, Schedule) and graphs.size != problem.size:
        raise ArgumentError(
            f"topology is a {graphs.name} with {graphs.size} ranks, but the problem has "
            f"{problem.size}; build both for the same number of ranks"
        )
    return ProblemClass(graphs, problem.mu_min, problem.L_max, problem)


def prove(algorithm: Algorithm, setting: ProblemClass) -> Proof:
    """Return the best proof for a class, or the reason that there is none."""
    slowest = None
    try:
        analysis = Analysis(algorithm, setting)
        slowest = analysis.slowest
        analysis.check_provable()
        changing = None
        if analysis.allows_changes:
            changing = analysis.improve(None, changing=True)
        best = changing if setting.mixing.changes else analysis.improve(changing, changing=False)
        if best is None:
            raise Refusal("no proof found", _explain_failure(analysis.system))
    except Refusal as refusal:
        reason = f"{refusal.obstacle}: {refusal.detail}"
        return Proof(algorithm, setting.mu, setting.L, setting.graphs, reason, slowest)
    # Eigenvalues of defective matrices are inaccurate, and the proof is not.
    slowest.rate = min(slowest.rate, best.rate)
    return Proof(
        algorithm,
        setting.mu,
        setting.L,
        setting.graphs,
        slowest=slowest,
        certificate=best,
        changing_graph_rate=math.inf if changing is None else changing.rate,
        _limit=analysis.limit,
    )


def _explain_failure(system: LinearSystem) -> str:
    if any(max(-mixing.low, mixing.high) >= 1.0 - 1e-12 for mixing in system.mixings):
        return "a mixing matrix has rho = 1, and a proof needs every single matrix to contract"
    return (
        "all quadratics that were tried converge, but no Lyapunov function of the searched form "
        "decreases; that is common with large step sizes, large momentum or a tiny spectral gap"
    )


@final
class Analysis:
    """The stages of a proof, for one algorithm and class.

    With ``quick``, the slowest problem is searched only among ranks with equal curvatures.

    Raises:
        Refusal: No linear system describes the algorithm, or the class has no linear rate.
    """

    def __init__(self, algorithm: Algorithm, setting: ProblemClass, *, quick: bool = False) -> None:
        problem = setting.problem
        if problem is not None and problem.regularizer is not None:
            raise Refusal(
                "not linear",
                f"the regularizer of {problem.name} needs a proximal step; use problem.smooth",
            )
        if not setting.mu > 1e-12 * setting.L:
            raise Refusal(
                "no proof found",
                f"a local function is not strongly convex (mu_min = {setting.mu:.3g}); add an l2 "
                "penalty",
            )
        self._setting = setting
        self._quick = quick
        self._mixing = setting.mixing
        dim = 3 if problem is None else problem.dim
        self.system = extract_system(algorithm, self._mixing, setting.mu, setting.L, dim)
        self.limit = find_limit(self.system, self._mixing)

    @cached_property
    def slowest(self) -> SlowestProblem:
        """The slowest quadratic problem that a search finds."""
        mu, L = self._setting.mu, self._setting.L
        return find_slowest(self.system, self.limit, self._mixing, mu, L, unequal=not self._quick)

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
            prover = Prover(self.system, self.limit, self._setting.mu, ansatz)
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
            yield Prover(self.system, self.limit, self._setting.mu, ansatz)

    def _list_forms(self, changing: bool) -> list[Ansatz]:
        """Return the forms of Lyapunov functions that are small enough, the simplest first."""
        period = self.system.period
        fields = max(len(step.fields) for step in period)
        calls = max(len(step.mixings) for step in period)
        if fields + calls > _MOST_SIGNALS:
            return []
        # In a biased method, a gradient can be compared only with the one a period earlier.
        longer = [1, max(2, len(period))]
        memories = [0, *(m for m in longer if fields + (m + 1) * calls <= _MOST_WITH_MEMORY)]
        forms = [Ansatz(memory, self._mixing if changing else None) for memory in memories]
        varying = [mixing for mixing in self.system.mixings if not mixing.is_scalar]
        if changing or len(varying) != 1 or len(memories) == 1:
            return forms
        if not varying[0].symmetric or varying[0].high > 1.0 - 1e-12:
            return forms
        return [*forms[:2], Ansatz(1, bands=varying[0].split()), *forms[2:]]
