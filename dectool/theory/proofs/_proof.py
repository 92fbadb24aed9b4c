"""The result of a proof, and its statement in words and formulas."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import final

import numpy as np

from dectool._display._html import display
from dectool.algorithms import Algorithm
from dectool.problems import Quadratic
from dectool.theory._bound import Bound
from dectool.theory._bounds import bounds
from dectool.theory.proofs._certificate import Certificate
from dectool.theory.proofs._limit import Limit
from dectool.theory.proofs._mixing import Mixing, enclose
from dectool.theory.proofs._slowest import SlowestProblem, represent
from dectool.topology import Schedule


@final
@dataclass(frozen=True, eq=False, repr=False)
class Proof:
    """The result of :func:`certify`; true only if a rate was proved.

    ``print(proof)`` gives the statement with its assumptions.

    Attributes:
        algorithm: The algorithm, with its hyperparameters.
        mu: Strong convexity constant of the local functions.
        L: Their smoothness constant.
        reason: Why there is no proof; otherwise empty. It begins with "not linear", "random",
            "depends on the rank", "changes from step to step", "diverges" or "no proof found".
        slowest: The slowest quadratic problem of the class that was found, with its ``rate`` and
            ``topology``, for :func:`dectool.solve`; ``None`` if the step is no linear system.
        certificate: The Lyapunov matrices and multipliers, with a method ``verify``.
        changing_graph_rate: The rate that is proved if W is any other matrix of the class in each
            step; infinite if none is.
    """

    algorithm: Algorithm
    mu: float
    L: float
    _graphs: Schedule | float
    reason: str = ""
    slowest: SlowestProblem | None = None
    certificate: Certificate | None = None
    changing_graph_rate: float = math.inf
    _limit: Limit | None = None

    @property
    def rate(self) -> float:
        """No problem of the class contracts more slowly per step; infinite without a proof."""
        return math.inf if self.certificate is None else self.certificate.rate

    @property
    def exact(self) -> bool:
        """Whether the limit is proved to be the optimum, or for gossip the mean of the starts."""
        return self._limit is not None and self._limit.exact

    @cached_property
    def bounds(self) -> tuple[Bound, ...]:
        """The published bounds of :func:`dectool.theory.bounds` for the class.

        With ``rho``, bounds that depend on the number of ranks are those for four.
        """
        if not self.mu > 0:
            return ()
        graphs = self._graphs if isinstance(self._graphs, Schedule) else represent(self._graphs)
        h = np.tile([self.mu, self.L], (graphs.size, 1))
        published = bounds(self.algorithm, Quadratic(h=h, b=0 * h), graphs)
        # The size of a neighborhood depends on the heterogeneity, which the class leaves open.
        return tuple(bound for bound in published if bound.kind != "neighborhood")

    def __bool__(self) -> bool:
        """Whether a rate was proved."""
        return self.certificate is not None

    def __repr__(self) -> str:
        if not self:
            return f"<No proof for {self.algorithm!r}. {self.reason}>"
        return f"<Proof that {self.algorithm!r} converges with rate {_round_up(self.rate)}>"

    def __str__(self) -> str:
        """Return the statement, or the reason that there is none."""
        if not self:
            return f"No proof for {self.algorithm!r}.\n{self.reason}"
        claim = f"{self._claim(repr(self.algorithm))} with rate {_round_up(self.rate)} or faster"
        return "\n".join([claim, *(f"- {line}" for line in self._assumptions()), *self._remarks()])

    def _claim(self, name: str) -> str:
        assert self.certificate is not None
        limit = "the optimum"
        if not self.certificate.system.uses_gradient:
            limit = "the mean of the starting points"
        return f"{name} converges to {limit if self.exact else f'a limit that may not be {limit}'}"

    def _assumptions(self) -> list[str]:
        assert self.certificate is not None
        assert self._limit is not None
        system = self.certificate.system
        lines = []
        if system.uses_gradient:
            lines.append(
                f"for all {self.L:.6g}-smooth, {self.mu:.6g}-strongly convex local functions, with "
                f"full gradients{' and no regularizer' if system.has_prox else ''}"
            )
        if not isinstance(self._graphs, Schedule):
            lines.append(f"on every {Mixing(0.0 - self._graphs, self._graphs).describe()}")
        elif system.reads_graph:
            lines.append(f"on {self._graphs.name}, whose properties the step reads")
        else:
            lines.append(f"on {self._graphs.name}, and every {enclose(self._graphs).describe()}")
        if self._limit.common_start:
            return [*lines, "from any starting point that all ranks share"]
        return [*lines, "from any starting points"]

    def _remarks(self) -> list[str]:
        assert self.slowest is not None
        if self.changing_graph_rate == self.rate:
            changes = "The proof also holds if W changes in every step."
        elif self.changing_graph_rate < 1.0:
            changes = (
                f"If W changes in every step, rate {_round_up(self.changing_graph_rate)} is proved."
            )
        else:
            changes = "Nothing is proved for a W that changes."
        return [changes, f"The slowest problem found has rate {self.slowest.rate:.6g}."]

    @display
    def _repr_markdown_(self) -> str:
        """Return the notebook view: the theorem, and the published bounds."""
        if not self:
            parts = [f"**No proof** for `{self.algorithm!r}`.", f"```text\n{self.reason}\n```"]
        else:
            parts = [
                f"**Theorem.** {self._claim(f'`{self.algorithm!r}`')}, with",
                self._formula(),
                "\n".join(f"- {line}" for line in self._assumptions()),
                " ".join(self._remarks()),
            ]
        if self.bounds:
            rows = [
                f"| {bound.kind} | {_describe_value(bound)} | {bound.source} |"
                for bound in self.bounds
            ]
            parts.append(
                "\n".join(["| published bound | value | source |", "|---|---|---|", *rows])
            )
        return "\n\n".join(parts)

    def _formula(self) -> str:
        assert self.certificate is not None
        limit = r"x_i^\infty"
        if self.exact:
            limit = r"x^\star" if self.certificate.system.uses_gradient else r"\bar x^0"
        return (
            rf"$$\|x_i^k - {limit}\| \le C\,r^k, \qquad V_{{k+1}} \le r^2\,V_k, \qquad "
            rf"r = {_round_up(self.rate)}$$"
        )


def _describe_value(bound: Bound) -> str:
    if bound.applies:
        return f"{bound.value:.6g}"
    needs = next(assumption.text for assumption in bound.assumptions if not assumption)
    return f"needs `{needs}`"


def _round_up(rate: float) -> str:
    """Return a rate with four digits of 1 - rate, rounded so that the statement stays true."""
    digits = 3 - math.floor(math.log10(1.0 - rate))
    return f"{math.ceil(rate * 10**digits) / 10**digits:.{digits}f}"
