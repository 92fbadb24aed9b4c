"""The graphs and functions that a proof is about."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import final

from dectool._utils._checks import check_real
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._arguments import check_problem
from dectool.theory.proofs._mixing import Mixing, enclose
from dectool.theory.proofs._tracer import Features
from dectool.topology import Schedule, Topology, as_schedule

_ROUNDING = 1e-12
"""Share of L below which a computed curvature counts as 0."""


@final
@dataclass(frozen=True, eq=False)
class ProblemClass:
    """The graphs and functions that a proof is about, from the arguments of :func:`certify`."""

    graphs: Schedule | float
    mu: float
    L: float
    problem: Problem | None

    @property
    def is_strongly_convex(self) -> bool:
        """Whether a linear rate is searched, or else a bound of order 1/K."""
        return self.mu > _ROUNDING * self.L

    @property
    def features(self) -> Features:
        """What the trace for a rate must know of the problem."""
        if self.problem is None:
            return Features()
        return Features(self.problem.dim, self.problem.regularizer is not None)

    @property
    def variance(self) -> float:
        """The expected squared norm of the gradients' noise, as a mean over the ranks."""
        return 0.0 if self.problem is None else self.problem.smooth._variance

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
        graphs.at(0)  # an imperfect network has no matrices, and says so
    if problem is None:
        if mu is None or L is None:
            raise ArgumentError(
                f"mu={mu!r} and L={L!r}; pass both, such as mu=1, L=10, or a problem that has them"
            )
        mu = float(check_real("mu", mu))
        L = check_real("L", L, least=mu) if mu > 0 else check_real("L", L, above=0)
        return ProblemClass(graphs, mu, float(L), None)
    if mu is not None or L is not None:
        raise ArgumentError(f"mu={mu!r} and L={L!r} are given with a problem; pass only one kind")
    check_problem(problem)
    if isinstance(graphs, Schedule) and graphs.size != problem.size:
        raise ArgumentError(
            f"topology is a {graphs.name} with {graphs.size} ranks, but the problem has "
            f"{problem.size}; build both for the same number of ranks"
        )
    is_convex = abs(problem.mu_min) <= _ROUNDING * problem.L_max
    return ProblemClass(graphs, 0.0 if is_convex else problem.mu_min, problem.L_max, problem)
