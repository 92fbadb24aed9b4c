"""A proved bound of order 1/K, with its value and its statement."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple, final

from dectool.errors import ArgumentError
from dectool.theory.proofs._exact_recursion import Data
from dectool.theory.proofs._mixing import DEFINITION_OF_J
from dectool.theory.proofs.sublinear._exact_theorem import define_heterogeneity, write_bound

_TERMS = {
    "(f(x0) - f*) / K": ("gap", r"\frac{f(x^0) - f^\star}{K}"),
    "|x0 - x*|^2 / K": ("distance", r"\frac{\|x^0 - x^\star\|^2}{K}"),
    "|x0|^2 / K": ("start_norm", r"\frac{\|x^0\|^2}{K}"),
    "zeta0^2 / K": ("heterogeneity", r"\frac{\zeta_0^2}{K}"),
    "zeta^2 / K": ("heterogeneity", r"\frac{\zeta^2}{K}"),
    "sigma^2 / K": ("noise", r"\frac{\sigma^2}{K}"),
    "sigma^2 / n": ("noise", r"\frac{\sigma^2}{n}"),
    "sigma^2": ("noise", r"\sigma^2"),
    "zeta^2": ("heterogeneity", r"\zeta^2"),
}
"""For each term, the argument of ``Proof.bound`` that it needs, and its LaTeX."""
_UNITS = {
    "noise": "pass the root of a rank's variance summed over all coordinates, which is "
    "std * sqrt(dim) for with_noise(std)",
    "heterogeneity": "pass zeta as the theorem defines it; problem.heterogeneity is its square "
    "at the optimum",
}
_TOLERANCE = 0.005
"""Relative error of an argument that is rounded to three digits."""


class Measured(NamedTuple):
    """The arguments of ``Proof.bound`` that a problem has. Pickled proofs name this class."""

    n: int
    noise: float
    heterogeneity: float


@final
@dataclass(frozen=True, eq=False)
class Theorem:
    """A bound that has passed the exact check. Pickled proofs name this class and its fields.

    Attributes:
        data: The claim, the class and the recursion, as a saved script has them.
        certificate: The reference and the multipliers, likewise.
        conditions: The assumptions on the graphs and then on the operators, in words.
        covers_noise: Whether it holds with stochastic gradients.
        measured: The values of the proof's problem, if it has one.
        is_loose: Whether the solver stalled before the smallest constants, at a tiny step size.
    """

    data: Data
    certificate: Data
    conditions: tuple[str, ...]
    covers_noise: bool
    measured: Measured | None = None
    is_loose: bool = False

    @property
    def is_convex(self) -> bool:
        """Whether it bounds f - f*, or else the squared norm of the gradient."""
        return bool(self.data["claim"]["error"] == "value")

    @property
    def terms(self) -> dict[str, float]:
        """The constant of each term."""
        return {term: float(Fraction(text)) for term, text in self.data["claim"]["bound"].items()}

    def needs(self, argument: str) -> bool:
        """Return whether a term depends on an argument of ``Proof.bound``."""
        return any(_TERMS[term][0] == argument for term in self.terms)

    def evaluate(self, steps: int, n: int | None, **values: float | None) -> float:
        """Return the right side, for the arguments of ``Proof.bound``."""
        ranks = self.data["class"].get("ranks")
        if n is not None and ranks not in (None, n):
            raise ArgumentError(
                f"n={n}, but the theorem is about {ranks} ranks; leave n out, or certify with rho= "
                "for any number of ranks"
            )
        if values["noise"] and not self.covers_noise:
            return math.inf
        divisors = {"K": steps, "n": ranks or n or 1}
        total = 0.0
        for term, constant in self.data["claim"]["bound"].items():
            name = _TERMS[term][0]
            if (value := values[name]) is None:
                raise ArgumentError(f"the bound has the term {constant} {term}; pass {name}=")
            size = value if name == "gap" else value * value
            total += float(Fraction(constant)) * size / divisors.get(term[-1], 1)
        self._compare_with_problem(n, values)
        return total

    def _compare_with_problem(self, n: int | None, values: dict[str, float | None]) -> None:
        """Refuse arguments that give a smaller bound than those of the proof's problem."""
        if self.measured is None:
            return
        for name, remedy in _UNITS.items():
            value = values[name] or 0.0
            least = getattr(self.measured, name)
            if value >= (1.0 - _TOLERANCE) * least:
                continue
            is_excluded = name == "noise" and not self.covers_noise
            raise ArgumentError(
                f"{name}={value:.3g} is below the problem's {least:.3g}, so a run on it may exceed "
                f"this bound; {'the theorem needs full gradients' if is_excluded else remedy}. For "
                "other problems, certify with mu= and L= instead of problem="
            )
        if n is not None and n > self.measured.n and "sigma^2 / n" in self.terms:
            raise ArgumentError(
                f"n={n} is above the problem's {self.measured.n} ranks, so a run on it may exceed "
                "this bound; for other sizes, certify with mu= and L= instead of problem="
            )

    def write_claim(self) -> str:
        """Return the inequality as text."""
        return write_bound(self.data["claim"])

    def write_formula(self) -> str:
        """Return the inequality in LaTeX."""
        error = r"f(\bar x^k) - f^\star" if self.is_convex else r"\|\nabla f(\bar x^k)\|^2"
        terms = (
            re.sub(r"e\+?(-?)0*(\d+)", r" \\cdot 10^{\1\2}", constant) + rf"\,{_TERMS[term][1]}"
            for term, constant in self.data["claim"]["bound"].items()
        )
        return rf"$$\frac1K \sum_{{k < K}} E\,{error} \le {' + '.join(terms)}$$"

    def list_assumptions(self) -> list[str]:
        """Return the assumptions in words."""
        mu, L = (float(Fraction(self.data["class"][name])) for name in ("mu", "L"))
        functions = f"with curvatures from {mu:.6g} to {L:.6g}, whose mean f is at least f*"
        if self.is_convex:
            functions = f"that are convex and {L:.6g}-smooth, whose mean f has a minimizer x*"
        noise = "with full gradients"
        if not self.covers_noise:
            noise += "; no bound was found for stochastic ones"
        elif self.needs("noise"):
            noise = (
                "with gradient noise that has mean 0 given the past, has variance at most sigma^2 "
                "on each rank, and is independent between ranks, as with minibatches drawn with "
                "replacement"
            )
        graphs, *operators = self.conditions
        if "ranks" not in self.data["class"]:
            graphs += f", if W has row sums of 1 and stays fixed in all steps; {DEFINITION_OF_J}"
        return [
            f"for all local functions f_i {functions}",
            noise,
            *(f"with heterogeneity {line}" for line in define_heterogeneity(self.data["claim"])),
            graphs,
            *operators,
            "from any starting point x0 that all ranks share",
        ]
