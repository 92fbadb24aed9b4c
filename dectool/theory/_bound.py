"""Published convergence bounds and the assumptions of their theorems.

A bound stores each assumption with its value, so that violations are visible, and its check rejects
runs that the theorem does not cover. If a proof gives more than a rate, the bound applies to every
record instead of a fitted slope: for EXTRA through the initial dual variable, for gradient tracking
through its three error terms.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Literal, final

import numpy as np

from dectool._utils._text import make_printable
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.history import History
from dectool.metrics import NEED_OPTIMUM
from dectool.problems import Problem
from dectool.theory._evidence import Check
from dectool.theory._linearize import noise_of

Kind = Literal["step size", "contraction", "neighborhood"]
# Rounding error of a rate fitted to the logarithms of a few float64 records.
_ROUNDING = 1e-9


@final
@dataclass(frozen=True)
class Assumption:
    """An assumption of a theorem, evaluated for a problem and a topology.

    Attributes:
        text: The assumption in words.
        value: The actual value, as a string.
        holds: Whether the assumption holds.
    """

    text: str
    value: str
    holds: bool

    def __bool__(self) -> bool:
        """Whether it holds."""
        return self.holds

    def __str__(self) -> str:
        """Return a one-line summary."""
        return f"{'ok  ' if self.holds else 'FAIL'} {self.text}: {self.value}"


@final
@dataclass(frozen=True, eq=False)
class BoundSetting:
    """The algorithm, problem and topology name that a bound refers to."""

    algorithm: Algorithm
    problem: Problem
    topology: str


@final
@dataclass(frozen=True, eq=False)
class Bound:
    """A published convergence bound, with its assumptions evaluated.

    Attributes:
        kind: Meaning of ``value``: the largest "step size" (exclusive), the asymptotic
            "contraction" factor per step, or the radius of a "neighborhood" of the optimum.
        statement: The guarantee in words.
        value: Value of the bound; NaN if the theorem does not cover the problem or the topology.
        source: Authors and publication.
        assumptions: Assumptions of the theorem.
        column: The history column that is bounded.
    """

    kind: Kind
    statement: str
    value: float
    source: str
    assumptions: tuple[Assumption, ...]
    column: str
    _run: BoundSetting
    _envelope: Callable[[History], Floats] | None = field(default=None, repr=False)

    @property
    def applies(self) -> bool:
        """Whether all assumptions hold."""
        return all(self.assumptions)

    def __repr__(self) -> str:
        met = "" if self.applies else ", whose conditions are not all met"
        return f"<Bound on the {self.kind} of {self._run.algorithm.name}: {self.value:.9g}{met}>"

    def __str__(self) -> str:
        """Return the statement, its source, and one line per assumption."""
        lines = [f"{self.statement} ({self.source})", *(str(one) for one in self.assumptions)]
        return make_printable("\n".join(lines))

    def envelope(self, history: History) -> Floats:
        """Return the upper bound on ``column`` at each record, shape (K,).

        Args:
            history: A run of the same algorithm, problem and topology, with full gradients and no
                faults. With random compression, the bound holds in expectation.

        Raises:
            ArgumentError: An assumption is violated, the history is from a different run, or the
                theorem does not bound individual iterates (:meth:`check` then fits a rate).
        """
        self._check_applicable(history)
        if self._envelope is None:
            raise ArgumentError(
                f"{self.statement}: this does not bound individual iterates; check(history) fits "
                "a rate"
            )
        return self._envelope(history)

    def check(self, history: History) -> Check:
        """Compare a run with the guarantee.

        For a "step size", the run's lr must be below ``value`` and its fitted rate at most 1. For
        an asymptotic "contraction", the fitted rate is inexact and may exceed ``value`` by the
        smaller of 1e-3 and half the distance to 1. All other bounds apply to ``column`` at each
        record, and the worst record is reported.

        Args:
            history: A run of the same algorithm, problem and topology, as for :meth:`envelope`.

        Raises:
            ArgumentError: An assumption is violated, the history is from a different run, its step
                size varies or is too large, or it has too few records to fit a rate.

        Example:
            >>> import dectool
            >>> from dectool import algorithms, problems, theory, topology
            >>> q = problems.Quadratic.random(8, 2, kappa=4.0, seed=0)
            >>> nids, ring = algorithms.NIDS(lr=1 / q.L_max), topology.ring(8)
            >>> history = dectool.solve(nids, q, topology=ring, steps=100)
            >>> all(bound.check(history) for bound in theory.bounds(nids, q, ring))
            True
        """
        self._check_applicable(history)
        if self._envelope is not None:
            return self._check_envelope(history, self._envelope(history))
        limit, slack = self.value, min(1e-3, max(0.0, 1.0 - self.value) / 2.0)
        if self.kind == "step size":
            self._check_step_size(history.about["parameters"]["lr"])
            limit, slack = 1.0, _ROUNDING
        if history.status == "diverged":
            return Check(f"{self.kind}: rate per step", math.inf, limit, math.inf, slack, "<=")
        rate = history.rate(self.column)
        if not math.isfinite(rate):
            raise ArgumentError(
                "the history has too few records to fit a rate; take more steps, or record more "
                "often"
            )
        return Check.at_most(f"{self.kind}: rate per step", rate, limit, slack)

    def _check_envelope(self, history: History, most: Floats) -> Check:
        measured = history[self.column].astype(np.float64)
        finite = np.isfinite(most)
        # Allow for rounding error, which is all that remains after convergence.
        rounding = 1e-12 * float(np.nanmax(np.where(finite, most, 0.0), initial=1e-300))
        excess = np.where(finite, measured / (most + rounding), 0.0)
        worst = int(np.argmax(np.where(np.isnan(excess), math.inf, excess)))
        text = (
            f"{self.kind}: {self.column} (worst of {len(most)} records: step "
            f"{int(history['step'][worst])})"
        )
        found = Check.at_most(text, float(measured[worst]), float(most[worst] + rounding))
        return found if math.isfinite(measured[worst]) else replace(found, error=math.inf)

    def _check_step_size(self, lr: Any) -> None:
        if not isinstance(lr, (int, float)):
            raise ArgumentError(f"lr of the run changes from step to step ({lr}); pass a constant")
        if not lr < self.value:
            raise ArgumentError(
                f"the run has lr={lr}, and only steps below {self.value:.9g} are guaranteed"
            )

    def _check_applicable(self, history: History) -> None:
        run = self._run
        check_run(history, run.algorithm, run.problem, run.topology)
        if history.about.get("batch_size") is not None or noise_of(run.problem) is not None:
            raise ArgumentError(
                "the history used stochastic gradients, which the bound does not cover; "
                "theory.steady_state predicts how far noise keeps the iterates from their limit"
            )
        if self.column in NEED_OPTIMUM and math.isnan(history[self.column][0]):
            raise ArgumentError(
                f"the bound is on {self.column!r}, which the run did not record; pass optimum=True "
                "to solve"
            )
        for one in self.assumptions:
            if not one:
                raise ArgumentError(
                    f"{self.source} gives no guarantee here: it needs {one.text}, but {one.value}"
                )


def check_run(history: History, algorithm: Algorithm, problem: Problem, topology: str) -> None:
    """Check that a history was recorded with this algorithm, problem and topology name.

    Raises:
        ArgumentError: A setting differs, or the run had faults.
    """
    expected = {
        "algorithm": algorithm.name,
        "parameters": algorithm.parameters(),
        "problem": problem.name,
        "topology": topology,
        "size": problem.size,
    }
    for name, value in expected.items():
        found = history.about[name]
        if _as_saved(found) != _as_saved(value):
            raise ArgumentError(
                f"the history has {name} {found!r}, but the prediction has {value!r}; use the "
                "same settings for both"
            )
    if len(history.about.get("among", problem.ranks)) < problem.size:
        raise ArgumentError(
            "the history measures only some ranks, but the prediction all; run without among="
        )
    if history.faults is not None:
        raise ArgumentError(
            "the history has faults, which the prediction does not model; run without faults="
        )


def _as_saved(value: Any) -> Any:
    """Return a value as a saved history has it: numbers, strings, their containers, or a repr."""
    text = json.dumps(value, default=lambda v: v.item() if isinstance(v, np.generic) else repr(v))
    return json.loads(text)
