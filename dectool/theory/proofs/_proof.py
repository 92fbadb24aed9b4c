"""The result of a proof, and its statement in words and formulas."""

from __future__ import annotations

import copy
import math
import os
import re
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from decimal import ROUND_CEILING, Context
from functools import cached_property, partial
from pathlib import Path
from typing import Any, final

import numpy as np

from dectool._display._html import display
from dectool._utils._checks import check_int, check_scalar
from dectool._utils._text import make_printable
from dectool.algorithms import Algorithm
from dectool.problems import Quadratic
from dectool.theory._arguments import describe_briefly
from dectool.theory._bound import Bound
from dectool.theory._bounds import bounds
from dectool.theory.proofs._block_analysis import Floor
from dectool.theory.proofs._block_certificate import BlockCertificate, Program
from dectool.theory.proofs._certificate import Certificate
from dectool.theory.proofs._compressors import describe_operators
from dectool.theory.proofs._conserved_quantities import Limit
from dectool.theory.proofs._export import Script, write_bound
from dectool.theory.proofs._mixing import DEFINITION_OF_J, Mixing, enclose
from dectool.theory.proofs._slowest import SlowestProblem, represent
from dectool.theory.proofs._system import LinearSystem
from dectool.theory.proofs.sublinear._theorem import Theorem
from dectool.topology import Schedule

_MEAN = "is the average of the iterates of the n ranks"


@final
@dataclass(frozen=True, eq=False, repr=False)
class Proof:
    """The result of :func:`certify`; true only if a linear rate was proved.

    ``print(proof)`` gives the statement with its assumptions. For μ ≤ 0 there is no linear rate:
    the theorem is proved if ``reason`` is empty, and :meth:`bound` evaluates it.

    Attributes:
        algorithm: The algorithm, with its hyperparameters.
        mu: Least curvature of the local functions.
        L: Their smoothness constant.
        reason: Why there is no proof; otherwise empty. It begins with "not linear", "random",
            "depends on the rank", "changes from step to step", "diverges" or "no proof found".
        slowest: The slowest quadratic problem of the class that was found, with its ``rate`` and
            ``topology``, for :func:`dectool.solve`; ``None`` if the step is no linear system,
            or μ ≤ 0.
        certificate: The Lyapunov matrices and multipliers of the rate, with a method ``verify``.
        changing_graph_rate: The rate that is proved if W is any other matrix of the class in each
            step; infinite if none is.
    """

    algorithm: Algorithm
    mu: float
    L: float
    _graphs: Schedule | float
    reason: str = ""
    slowest: SlowestProblem | None = None
    certificate: Certificate | BlockCertificate | None = None
    changing_graph_rate: float = math.inf
    _limit: Limit | None = None
    _find_floor: Callable[[], Floor | str] | None = None
    _is_noisy: bool = False
    _theorem: Theorem | None = None

    @property
    def rate(self) -> float:
        """No problem of the class contracts more slowly per step; infinite without a proof.

        It holds without gradient noise, and for the root mean square if there are random draws.
        """
        return math.inf if self.certificate is None else self.certificate.rate

    @property
    def exact(self) -> bool:
        """Whether the limit is proved to be the optimum, or for gossip the mean of the starts."""
        return self._limit is not None and self._limit.exact

    @property
    def floor(self) -> float:
        r"""A bound on the long-run mean squared distance from the optimum, or infinity.

        .. math:: \limsup_{K \to \infty} \frac1{K n} \sum_{k < K} \sum_i E \|x_i^k - x^\star\|^2

        It covers the noise of ``problem.with_noise``, and the bias from the problem's
        heterogeneity. It is computed at the first use, and verified without the solver. A method
        that never rests, such as QSGD, can have a floor and no rate. Minibatches are not covered.
        If a method never averages its iterates, all ranks must start at the same point. Without
        noise, a proof that has a rate neither prints nor saves its floor.
        """
        if self._find_floor is not None and self.exact and not self._is_noisy:
            return 0.0
        return self._floor.value if isinstance(self._floor, Floor) else math.inf

    @property
    def terms(self) -> dict[str, float]:
        """The constant of each term of the bound for μ ≤ 0, by its printed name.

        A term that the theorem does not have is left out. Without such a theorem, it is empty.

        Example:
            >>> from dectool import algorithms, theory
            >>> proof = theory.certify(algorithms.AllReduceGD(lr=0.1), rho=0, mu=-1, L=1)
            >>> round(proof.terms["sigma^2 / n"], 2)
            0.05
        """
        return {} if self._theorem is None else self._theorem.terms

    def bound(
        self,
        steps: float,
        *,
        gap: float | None = None,
        distance: float | None = None,
        noise: float | None = None,
        heterogeneity: float | None = None,
        n: int | None = None,
        start_norm: float | None = None,
    ) -> float:
        r"""Evaluate the printed theorem for μ ≤ 0. Values that it does not need are ignored.

        Args:
            steps: The number K of steps, such as ``10_000`` or ``1e4``.
            gap: :math:`f(x^0) - f^\star`.
            distance: :math:`\|x^0 - x^\star\|`, for μ = 0.
            noise: σ, whose square bounds the variance of each rank's stochastic gradient, summed
                over all d coordinates. For ``problem.with_noise(std)``, it is √d times ``std``.
            heterogeneity: ζ, whose square bounds the variance of the local gradients over the
                ranks: at the optimum for μ = 0, and else at every point, or at :math:`x^0` if the
                theorem has only ``zeta0``. ``problem.heterogeneity`` is ζ² at the optimum.
            n: The number of ranks, if the proof is for ``rho``. By default, the result holds for
                any number.
            start_norm: :math:`\|x^0\|`, for methods whose replicas start at 0, such as CHOCO.

        Returns:
            A bound on the mean over the first K steps of :math:`E \|\nabla f(\bar x^k)\|^2`, or
            for μ = 0 of :math:`E f(\bar x^k) - f^\star`. It is infinite if no such theorem was
            proved, as for μ > 0, or if there is noise and the theorem needs full gradients.

        Raises:
            ArgumentError: A value is negative, the theorem needs one that is missing, or ``n`` is
                not the size of the proof's topology. Or the proof was made with ``problem=``, and
                ``noise`` or ``heterogeneity`` is below that problem's, or ``n`` above. For μ < 0,
                ζ is measured only at the problem's initial point and its optimum. The noise of
                minibatches is not checked, nor are ``gap``, ``distance`` and ``start_norm``, which
                depend on your start.

        Example:
            >>> from dectool import algorithms, theory
            >>> proof = theory.certify(algorithms.ATC(lr=0.01), rho=0.5, mu=-1, L=1)
            >>> round(proof.bound(10_000, gap=1.0, noise=1.0, heterogeneity=1.0, n=16), 2)
            0.01
        """
        steps = _check_count("steps", steps)
        if n is not None:
            n = _check_count("n", n)
        given = {"gap": gap, "distance": distance, "noise": noise, "heterogeneity": heterogeneity}
        values = {
            name: None if value is None else check_scalar(name, value, least=0, finite=False)
            for name, value in (given | {"start_norm": start_norm}).items()
        }
        return math.inf if self._theorem is None else self._theorem.evaluate(steps, n, **values)

    @cached_property
    def _floor(self) -> Floor | str:
        return "" if self._find_floor is None else self._find_floor()

    @property
    def _missing(self) -> str:
        return "proof" if self._find_floor is None else "rate"

    @property
    def _program(self) -> Program | None:
        """The program of a rate that holds for the given graphs only."""
        return self.certificate.program if isinstance(self.certificate, BlockCertificate) else None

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

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write a Python script that checks the proof in exact arithmetic, and return its path.

        The script has the rate, floor or bound that ``print(proof)`` states, the recursion, and
        the Lyapunov matrices. It needs no packages. The write is atomic. See :doc:`/proofs`.

        The script exits with status 1 if an inequality fails, or if its data has a field that the
        check does not read. It does not verify these assumptions:

        - The recursion is your code. Each coefficient is a fraction within rounding error of the
          code's float.
        - Your topology is in the class of matrices. Its computed eigenvalues are rounded outward.
        - The limit of a biased method exists.
        - A compressor has the constants that it declares.
        - Push-sum weights have converged.

        A proof on given graphs is checked on all ranks at once, so the number of ranks times the
        number of state vectors, gradients and other operators of a step must not exceed 400. A
        proof whose coefficients cancel only up to rounding fails the check.

        Raises:
            UnsupportedOperation: There is no proof, or it is too large, or it fails the exact
                check. Nothing is written.
        """
        if self._theorem is not None:
            return write_bound(path, self._theorem.data, self._theorem.certificate)
        script = Script(self.algorithm, self.mu, self.L)
        if self.certificate is not None:
            assert self._limit is not None
            changes = self.changing_graph_rate == self.rate
            script.add_rate(self.certificate, self._limit, _round_up(self.rate), changes=changes)
        if self._state_floor() and isinstance(self._floor, Floor):
            script.add_floor(self._floor)
        elif not self:
            script.refuse(f"there is none ({self.reason})")
        return script.write(path)

    def __getstate__(self) -> dict[str, Any]:
        """Keep the floor instead of the problem, which may be large or impossible to pickle."""
        if self._find_floor is None:
            return vars(self)
        floor = "" if self.exact and not self._is_noisy else self._floor
        return {**vars(self), "_find_floor": partial(copy.copy, floor)}

    def __bool__(self) -> bool:
        """Whether a rate was proved."""
        return self.certificate is not None

    def __repr__(self) -> str:
        if self._theorem is not None:
            return f"<Proof that {self.algorithm!r} has {self._theorem.write_claim()}>"
        if not self:
            return make_printable(
                f"<No proof for {describe_briefly(self.algorithm)}. {self.reason}>"
            )
        return f"<Proof that {self.algorithm!r} converges with rate {_round_up(self.rate)}>"

    def __str__(self) -> str:
        """Return the statement, or the reason that there is none."""
        return make_printable(self._state())

    def _state(self) -> str:
        if self._theorem is not None:
            lines = (f"- {line}" for line in self._theorem.list_assumptions())
            headline = f"{self.algorithm!r} has, as a mean over its first K steps, for every K,"
            claim = f"  {self._theorem.write_claim()}"
            return "\n".join([headline, claim, *lines, f"Here, mean x {_MEAN}."])
        if not self:
            headline = f"No {self._missing} for {describe_briefly(self.algorithm)}."
            return "\n".join([headline, self.reason, *self._state_floor()])
        claim = f"{self._claim(repr(self.algorithm))} with rate {_round_up(self.rate)} or faster"
        return "\n".join(
            [
                claim,
                *(f"- {line}" for line in self._assumptions()),
                *self._remarks(),
                *self._state_floor(),
            ]
        )

    @property
    def _cycle(self) -> int:
        """The number of steps after which the limit repeats."""
        assert self.certificate is not None
        steps = self._program.phases if self._program else self.certificate.system
        return 1 if self.exact else len(steps.period)

    def _claim(self, name: str) -> str:
        assert self.certificate is not None
        limit = "the optimum"
        if not self.certificate.system.uses_gradient:
            limit = "the mean of the starting points"
        if self._is_noisy:
            name = f"Without noise, {name}"
        sense = " in root mean square" if self._program and self._program.phases.is_random else ""
        if self._program and self._program.phases.weight_rate is not None:
            sense += ", asymptotically"
        if self._cycle > 1:
            cycle = f"a cycle of {self._cycle} steps that may not contain {limit}"
            return f"{name} approaches {cycle}{sense}"
        if not self.exact:
            limit = f"a limit that may not be {limit}"
        return f"{name} converges to {limit}{sense}"

    def _state_floor(self) -> list[str]:
        """Return the lines on the floor, if there is noise or no rate."""
        if self._find_floor is None or (self and not self._is_noisy):
            return []
        floor = self._floor
        if isinstance(floor, str):
            return [f"No floor is proved: {floor}."]
        program = floor.certificate.program
        stated = self._assumptions() if self else []
        lines = self._describe_program(program)
        if floor.variance:
            lines.append(
                "with independent noise added to the gradients, of mean 0 and mean square "
                f"{floor.variance:.6g}"
            )
        if program.orbit.heterogeneous:
            lines.append(
                f"if the local gradients at the optimum have variance {floor.heterogeneity:.6g}"
            )
        value = float(Context(4, ROUND_CEILING).create_decimal(floor.value))
        return [
            f"The long-run average of E‖xᵢ - x*‖² over steps and ranks is at most {value:g}"
            + (", as above and" if self else ""),
            *(f"- {line}" for line in lines if line not in stated),
        ]

    def _describe_functions(self, system: LinearSystem) -> list[str]:
        if not system.uses_gradient:
            return []
        regularizer = " and no regularizer" if system.has_prox else ""
        if system.regularized:
            regularizer = " and any convex regularizer"
        return [
            f"for all {self.L:.6g}-smooth, {self.mu:.6g}-strongly convex local functions, with "
            f"full gradients{regularizer}"
        ]

    def _describe_program(self, program: Program) -> list[str]:
        phases = program.phases
        lines = self._describe_functions(phases.system)
        drawn = "" if phases.schedule.period else ", drawn independently in each step"
        lines.append(f"on {phases.schedule.name}{drawn}")
        lines += describe_operators(phases.system.operators)
        if phases.weight_rate is not None:
            lines.append(f"with push-sum weights that converge with rate {phases.weight_rate:.6g}")
        return [*lines, _describe_start(program.orbit.common_start)]

    def _assumptions(self) -> list[str]:
        assert self.certificate is not None
        assert self._limit is not None
        if self._program:
            return self._describe_program(self._program)
        system = self.certificate.system
        lines = self._describe_functions(system)
        if not isinstance(self._graphs, Schedule):
            lines.append(f"on every {_describe_class(Mixing(0.0 - self._graphs, self._graphs))}")
        elif self._limit.single_rank:
            lines.append("on a single rank")
        elif system.reads_graph:
            lines.append(f"on {self._graphs.name}, whose properties the step reads")
        else:
            lines.append(
                f"on {self._graphs.name}, and every {_describe_class(enclose(self._graphs))}"
            )
        return [*lines, _describe_start(self._limit.common_start)]

    def _remarks(self) -> list[str]:
        assert self.slowest is not None
        slowest = f"The slowest problem found has rate {self.slowest.rate:.6g}"
        if self._program:
            if any(operator.spread for operator in self._program.phases.system.operators):
                slowest += ", with the slowest operators found in their classes"
            return [f"{slowest}."]
        if self.changing_graph_rate == self.rate:
            changes = "The proof also holds if W changes within this class in every step."
        elif self.changing_graph_rate < 1.0:
            changes = (
                "If W changes within this class in every step, rate "
                f"{_round_up(self.changing_graph_rate)} is proved."
            )
        else:
            changes = "Nothing is proved for a W that changes."
        return [changes, f"{slowest}."]

    @display
    def _repr_markdown_(self) -> str:
        """Return the notebook view: the theorem, and the published bounds."""
        name = _quote(repr(self.algorithm))
        if self._theorem is not None:
            parts = [
                f"**Theorem.** For every K, {name} has",
                self._theorem.write_formula(),
                _list_items(self._theorem.list_assumptions()),
                rf"Here, $\bar x^k$ {_MEAN}.",
            ]
        elif not self:
            parts = [
                f"**No {self._missing}** for {_quote(describe_briefly(self.algorithm))}.",
                textwrap.indent(self.reason, "    "),
            ]
        else:
            parts = [
                f"**Theorem.** {self._claim(name)}, with",
                self._formula(),
                _list_items(self._assumptions()),
                " ".join(self._remarks()),
            ]
        if floor := self._state_floor():
            parts.append("\n".join(map(_escape, [floor[0], "", *floor[1:]])))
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
        limit = r"x_i^\infty" if self._cycle == 1 else rf"c_i^{{k \bmod {self._cycle}}}"
        if self.exact:
            limit = r"x^\star" if self.certificate.system.uses_gradient else r"\bar x^0"
        claim = rf"\|x_i^k - {limit}\| \le C\,r^k"
        decrease = r"V_{k+1} \le r^2\,V_k"
        if self._program and self._program.phases.is_random:
            claim = rf"E\,\|x_i^k - {limit}\|^2 \le C\,r^{{2k}}"
            decrease = r"E\,V_{k+1} \le r^2\,E\,V_k"
        if self._program and self._program.phases.weight_rate is not None:
            decrease += r" \text{ at the limit of the weights}"
        return rf"$${claim}, \qquad {decrease}, \qquad r = {_round_up(self.rate)}$$"


def _escape(text: str) -> str:
    """Return a line of Markdown in which names and formulas stay text."""
    return re.sub(r"([\\`*_$<>|~&]|\](?=[(\[]))", r"\\\1", " ".join(text.splitlines()))


def _list_items(lines: list[str]) -> str:
    return "\n".join(f"- {_escape(line)}" for line in lines)


def _quote(code: str) -> str:
    """Return a Markdown code span, also of text with backticks."""
    fence = "`" * (1 + max(map(len, re.findall("`+", code)), default=0))
    padding = " " if len(fence) > 1 else ""
    return f"{fence}{padding}{' '.join(code.splitlines())}{padding}{fence}"


def _describe_class(mixing: Mixing) -> str:
    text = mixing.describe()
    if mixing.symmetric:
        text += " and row sums of 1"
    return f"{text}; {DEFINITION_OF_J}" if "W - J" in text else text


def _check_count(name: str, value: object) -> int:
    """Return a positive integer, which may be written as a float such as 1e4."""
    if isinstance(value, float | np.floating) and float(value).is_integer():
        value = int(value)
    return check_int(name, value, 1)


def _describe_start(is_common: bool) -> str:
    return (
        "from any starting point that all ranks share" if is_common else "from any starting points"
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
