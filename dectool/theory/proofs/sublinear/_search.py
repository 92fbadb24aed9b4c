"""Searches the multipliers of a bound with the smallest constants."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from decimal import ROUND_CEILING, Context
from fractions import Fraction
from itertools import islice
from typing import Any, NamedTuple, final

import numpy as np

from dectool._display._progress import refresh_progress
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.theory.proofs._block_certificate import (
    Inequality,
    Key,
    Product,
    Unknown,
    require_signs,
)
from dectool.theory.proofs._compressors import describe_operators
from dectool.theory.proofs._cones import ConeProgram, estimate_seconds
from dectool.theory.proofs._exact_recursion import Data, ProofError
from dectool.theory.proofs._export import list_hints, list_unverified
from dectool.theory.proofs._fractions import spell, to_fraction
from dectool.theory.proofs._operators import Operator
from dectool.theory.proofs._problem_class import ProblemClass
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import LinearSystem
from dectool.theory.proofs._tracer import UnknownSize, refuse_batch_size
from dectool.theory.proofs._tracing import extract_system
from dectool.theory.proofs._transcript import Transcript
from dectool.theory.proofs.sublinear._describe import choose_mixing, list_classes, write_recursion
from dectool.theory.proofs.sublinear._exact_inequalities import IN_EVERY_STEP, Inequalities
from dectool.theory.proofs.sublinear._exact_setting import Setting
from dectool.theory.proofs.sublinear._exact_theorem import compute_constants
from dectool.theory.proofs.sublinear._exact_window import StepWindow, measure
from dectool.theory.proofs.sublinear._reference import find_reference
from dectool.theory.proofs.sublinear._theorem import Theorem

_MOST_ROWS = 4000
"""Rows of the vectors and calls of all steps, from which the fractions alone take too long."""
_LONGEST_SOLVE = 20.0
"""Nominal time [s] of one solve. It follows from sizes, never from a clock."""
_MARGIN = 1e-14
_TINY_STEP = 1e-4
"""The product lr L below which the margin and the solver's rounding inflate the constants."""
_STALLED = 0.1
"""Relative duality gap at which a main constant can be twice its best value."""
_BATCH_SIZES = (None, 1, 10**6)
"""What an unknown size cannot stand for: none at all, and the type ``int``."""
_NEGLIGIBLE = 1e-5
"""A constant this far below its first guess is tried as 0; the exact check decides."""
_MAIN_TERMS = {
    "(f(x0) - f*) / K": (-1, 1.0),
    "|x0 - x*|^2 / K": (-1, 1.0),
    "sigma^2 / n": (1, 1.0),
    "sigma^2": (2, 0.75),
    "zeta^2": (2, 0.75),
}
"""The usual power of the step size in a constant, as a first guess of its size, and its exponent
in the product that is minimized. The terms that dominate in the long run count most."""
_OTHER_TERMS = (1, 0.05)


class Infeasible(Refusal):
    """The inequalities cover the algorithm, but have no solution for its hyperparameters."""


class _Solution(NamedTuple):
    """Multipliers that have passed the exact check, and the constants that they prove."""

    multipliers: Data
    bound: Data
    is_loose: bool = False

    def score(self) -> float:
        """Return the logarithm of the product that is minimized."""
        return sum(
            _MAIN_TERMS.get(term, _OTHER_TERMS)[1] * math.log(float(constant))
            for term, constant in self.bound.items()
        )


def find_theorem(algorithm: Algorithm, given: ProblemClass, *, quick: bool = False) -> Theorem:
    """Return a bound with noise, or else one without. With ``quick``, any constants will do.

    Raises:
        Refusal: There is none.
    """
    with suppress(Refusal):
        return search(algorithm, given, noisy=True, quick=quick)
    return search(algorithm, given, noisy=False, quick=quick)


def search(algorithm: Algorithm, given: ProblemClass, *, noisy: bool, quick: bool) -> Theorem:
    """Like :func:`find_theorem`, for stochastic or for full gradients."""
    if given.features.regularized:
        raise Refusal("no proof found", "a bound for mu <= 0 does not cover regularizers")
    if not given.mixing.is_enclosed:
        raise Refusal(
            "no proof found",
            "a bound for mu <= 0 needs doubly stochastic matrices, and covers no random graphs",
        )
    system, text, compressors = _transcribe(algorithm, given, noisy=noisy)
    mixing = choose_mixing(system, given.mixing)
    graphs = mixing.graphs
    assumed: Data = {"mu": spell(to_fraction(given.mu)), "L": spell(to_fraction(given.L))}
    assumed |= {} if graphs is None else {"ranks": graphs.size}
    unverified = [] if graphs is None else [f"That {graphs.name} is in the class of W"]
    if compressors:
        unverified.append("That the algorithm's compressors satisfy the assumptions")
    where = f"every {mixing.describe()}, for any n" if graphs is None else graphs.name
    failure = Refusal("no proof found", "a mixing matrix has rho = 1, so it may not contract")
    uses_graph = any(" = W(" in step for step in text.start + text.period)
    for W in list_classes(mixing, uses_graph):
        refresh_progress()
        data: Data = {
            "claim": {"error": "value" if given.mu >= 0 else "gradient", "bound": {}},
            "class": assumed | {"W": W, "compressors": compressors},
            "start": text.start,
            "period": text.period,
            "not verified": list_unverified(algorithm, system, unverified),
        }
        try:
            reference, solution = _solve(Setting(data), quick=quick)
        except ProofError as error:
            failure = Refusal("no proof found", str(error))
        except Infeasible as refusal:
            failure = refusal
        else:
            data["claim"]["bound"] = solution.bound
            certificate = {"reference": reference, "multipliers": solution.multipliers}
            calls = (call for step in system.period + system.warm_up for call in step.mixings)
            operators = (call for call in calls if isinstance(call, Operator))
            lines = [f"on {where}", *describe_operators(operators)]
            return Theorem(data, certificate, tuple(lines), noisy, is_loose=solution.is_loose)
    if any(operator.kind == "delay" for operator in system.operators):
        delays = "; a rank's own draw counts as a delay, unless it is a coin for one vector"
        raise type(failure)(failure.obstacle, failure.detail + delays)
    raise failure


def _transcribe(
    algorithm: Algorithm, given: ProblemClass, *, noisy: bool
) -> tuple[LinearSystem, Transcript, Data]:
    """Return the system, its text and its compressors; with noise, those of every batch size."""
    features = given.features._replace(noisy=noisy, minibatches=noisy, counts_warm_up=True)

    def trace(size: int | UnknownSize | None) -> tuple[LinearSystem, Transcript, Data]:
        sized = features._replace(batch_size=size)
        # The curvatures only scale the signals, and choose the problem of a short real run.
        system = extract_system(algorithm, given.mixing, given.L / 10, given.L, sized)
        if not system.uses_gradient:
            raise Refusal("no proof found", "the step has no gradient; pass mu > 0 for its rate")
        mixing = choose_mixing(system, given.mixing)
        return system, *write_recursion(system, mixing, list_hints(algorithm))

    system, text, compressors = trace(UnknownSize() if noisy else None)
    if noisy and system.reads_batch_size:
        for _, other, used in map(trace, _BATCH_SIZES):
            if (other.start, other.period, used) != (text.start, text.period, compressors):
                refuse_batch_size()
    return system, text, compressors


def _solve(setting: Setting, *, quick: bool) -> tuple[list[Data], _Solution]:
    """Return the reference, and the best solution of its inequalities.

    Raises:
        ProofError: The inequalities cannot be built.
        Infeasible: They have no solution.
    """
    too_large = ProofError(
        "the program is too large; use fewer ranks, a shorter period, or fewer averages in a step"
    )
    if setting.width * sum(len(s.lines) + len(s.next_fields) for s in setting.steps) > _MOST_ROWS:
        raise too_large
    reference = find_reference(setting)
    inequalities = Inequalities(setting, reference)
    floats = _Floats(inequalities)
    seconds = estimate_seconds(floats.unknowns, floats.inequalities, len(setting.steps))
    if seconds > _LONGEST_SOLVE:
        raise too_large
    rounds = 0 if quick else 2 if seconds < _LONGEST_SOLVE / 20 else 1
    is_tiny = floats.lr < _TINY_STEP and not quick
    fine = None
    if is_tiny:
        # The margin is relative to multipliers of size 1 / lr, and the smallest have the size lr^2.
        fine = _minimize(inequalities, floats, _MARGIN * (floats.lr / _TINY_STEP) ** 3, rounds=2)
        if fine is not None and not fine.is_loose:
            return reference, fine
    found = [*filter(None, [_minimize(inequalities, floats, _MARGIN, rounds), fine])]
    if not found:
        raise Infeasible(
            "no proof found",
            "no Lyapunov function of the searched form decreases; that is common with large step "
            "sizes, also of gossip or compression, and theory.tune finds the largest proved one",
        )
    best = found[0]
    # Products of different terms cannot be compared.
    if fine is not None and fine.bound.keys() == best.bound.keys():
        best = min(found, key=_Solution.score)
    return reference, best._replace(is_loose=is_tiny)


def _minimize(exact: Inequalities, floats: _Floats, margin: float, rounds: int) -> _Solution | None:
    """Return the last solution that passes the exact check, after some rounds of improvement."""
    solutions = floats.improve(margin)
    first = next((_check(exact, values) for values, _ in solutions), None)
    if first is None:
        return None
    for number, (values, gap) in reversed([*enumerate(islice(solutions, rounds), start=1)]):
        for variant in floats.list_variants(values):
            refresh_progress()
            if (solution := _check(exact, variant)) is not None:
                return solution._replace(is_loose=number < rounds or not gap < _STALLED)
    return first._replace(is_loose=True)


def _check(exact: Inequalities, values: dict[Key, Floats]) -> _Solution | None:
    multipliers = {
        str(key[0]): v.tolist() if v.ndim == 2 else v.item() for key, v in values.items()
    }
    try:
        constants = compute_constants(exact, multipliers)
    except ProofError:
        return None
    return _Solution(multipliers, {term: _round_up(value) for term, value in constants.items()})


def _round_up(constant: Fraction) -> str:
    """Return a constant with three digits, rounded so that the bound stays true."""
    rounded = Context(3, ROUND_CEILING).divide(constant.numerator, constant.denominator)
    return f"{float(rounded):g}"


@final
class _Floats:
    """The inequalities in floating point, as the solver takes them."""

    def __init__(self, exact: Inequalities) -> None:
        self._exact = exact
        self.unknowns: dict[Key, Unknown] = {
            (name,): Unknown(shape or (1,), "free" if name in exact.signed else "positive")
            for name, shape in exact.shapes.items()
        }
        self.inequalities: list[Inequality] = []
        for w in exact.windows:
            blocks = (self._convert_block(w, b) for b in range(len(exact.setting.blocks)))
            self.inequalities += [Inequality(products) for products in blocks if products]
            self._convert_values(w)
        self.inequalities += require_signs(self.unknowns)
        first = exact.setting.first
        self._terms: dict[str, dict[Key, float]] = defaultdict(dict)
        for t, charges in enumerate(exact.charges):
            for term, weights in charges.items():
                name = IN_EVERY_STEP.get(term, term) if t < first else term
                self._terms[name] |= {(key,): float(weight) for key, weight in weights.items()}
        lr = float(measure(end.moved.y[0] for w in exact.windows[first:] for end in w.endings))
        self.lr = lr
        self._guesses = {term: lr ** _MAIN_TERMS.get(term, _OTHER_TERMS)[0] for term in self._terms}

    def _convert_block(self, w: StepWindow, b: int) -> list[Product]:
        places = {j: place for place, j in enumerate(self._exact.list_unknowns(w, b))}

        def to_dense(rows: Any) -> Floats:
            matrix = np.zeros((len(rows), len(places)))
            for dense, row in zip(matrix, rows, strict=True):
                dense[[places[j] for j in row]] = [*map(float, row.values())]
            return matrix

        products = [
            Product(float(term.factor) * to_dense(term.left), (term.name,), to_dense(term.right))
            for term in self._exact.matrices[w.t]
            if term.block == b
        ]
        own = self._exact.setting.blocks[b].rows
        for name, term in self._exact.scalars[w.t].items():
            if rows := [(f, x[i], y[i]) for f, x, y in term.products for i in own if x[i] and y[i]]:
                factors, left, right = zip(*rows, strict=True)
                weights = np.array(factors, float)[:, None]
                products.append(Product(weights * to_dense(left), (name,), to_dense(right)))
        return products if places else []

    def _convert_values(self, w: StepWindow) -> None:
        """Require a negative coefficient of delta and of each psi."""
        one = np.ones((1, 1))
        by_value = defaultdict(list)
        for name, term in self._exact.scalars[w.t].items():
            for value, factor in term.values.items():
                by_value[value].append(Product(float(factor) * one, (name,), one))
        self.inequalities += [Inequality(products, diagonal=True) for products in by_value.values()]

    def improve(self, margin: float) -> Iterator[tuple[dict[Key, Floats], float]]:
        """Yield multipliers and their duality gap. A round divides each constant by its last."""
        program = ConeProgram(self.unknowns, self.inequalities)
        sizes = self._guesses
        while True:
            costs = {
                key: _MAIN_TERMS.get(term, _OTHER_TERMS)[1] * weight / sizes[term]
                for term, weights in self._terms.items()
                for key, weight in weights.items()
            }
            if (values := program.minimize(costs, margin)) is None:
                return
            yield values, program.gap
            sizes = self._measure_terms(values)

    def list_variants(self, values: dict[Key, Floats]) -> list[dict[Key, Floats]]:
        """Return some multipliers; first without the terms that only the solver's margin keeps."""
        zeros = {
            key: 0.0 * values[key]
            for term, size in self._measure_terms(values).items()
            for key in self._terms[term]
            if size < _NEGLIGIBLE * self._guesses[term]
        }
        return [values | zeros, values] if zeros else [values]

    def _measure_terms(self, values: dict[Key, Floats]) -> dict[str, float]:
        return {
            term: sum(
                weight * float(np.trace(np.atleast_2d(values[k]))) for k, weight in weights.items()
            )
            for term, weights in self._terms.items()
        }
