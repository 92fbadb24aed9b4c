"""Translates certificates into the theorems that ``_exact_check.py`` reads.

In a *draft*, the multipliers are still arrays of floats, and the ends of intervals are floats. The
translation needs no trust: a mistake makes the exact check fail.
Equations (R1) to (R14) are in ``_certificate.py``, and (B1) and (B2) in ``_block_certificate.py``.
"""

from __future__ import annotations

from collections import defaultdict
from fractions import Fraction
from itertools import product
from typing import Any, final

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.theory.proofs._block_certificate import REMEMBERED, BlockCertificate, list_gradients
from dectool.theory.proofs._certificate import Certificate
from dectool.theory.proofs._conserved_quantities import Limit
from dectool.theory.proofs._exact_recursion import Data
from dectool.theory.proofs._fractions import spell, to_fraction
from dectool.theory.proofs._mixing import EXACT_MEAN, Mixing
from dectool.theory.proofs._operators import Operator
from dectool.theory.proofs._phases import Case, Phase
from dectool.theory.proofs._transcript import Action, Cases, Transcript

_OPERATORS = {"gradient": "grad", "prox": "prox", "noise": "noise", "delay": "maybe"}


def draft_on_intervals(
    certificate: Certificate, limit: Limit, hints: list[float], *, changes: bool
) -> Data:
    """Return the draft for a class of matrices, which with ``changes`` may differ between steps."""
    system = certificate.system
    steps = [*system.warm_up, *system.period]
    names: dict[object, str] = {None: "grad", EXACT_MEAN: "mean"}
    matrices: Data = {}
    unverified = {}
    for mixing in (mixing for step in steps for mixing in step.mixings):
        if isinstance(mixing, Mixing) and mixing not in names:
            name = names[mixing] = _choose_name("W", matrices)
            matrices[name] = [["1"]] if limit.single_rank else _describe_class(mixing, changes)
            if mixing.base is not None:
                unverified[name] = "the matrix of several rounds of averages"
            elif mixing.graphs is not None and not limit.single_rank:
                unverified[name] = mixing.graphs.name
    cases: list[Cases] = [
        [(1.0, {call: Action(names[kind], call) for call, kind in enumerate(step.mixings)})]
        for step in steps
    ]
    text = Transcript(system, cases, hints)
    phases = [_convert_window(certificate, text, t) for t in range(len(system.period))]
    numbers: Data = {"memory": certificate.memory, "steps": phases}
    if certificate.bands:
        numbers["bands"] = [f"{low:.15g}" for low, _ in certificate.bands[1:]]
    return {
        "claim": {"exact": limit.exact, "common start": limit.common_start},
        "class": {"matrices": matrices, **({"ranks": 1} if limit.single_rank else {})},
        "start": text.start,
        "period": text.period,
        "not verified": [f"That {what} is in the class of {W}" for W, what in unverified.items()],
        "certificate": numbers,
    }


def _describe_class(mixing: Mixing, changes: bool) -> Data:
    """Return the class of a matrix, with the low and high of (R5)."""
    ends: Data = {"low": float(mixing.low), "high": float(mixing.high)}
    if mixing.is_scalar or (mixing.graphs is None and mixing.base is None):
        ends = {name: spell(to_fraction(round(end, 15))) for name, end in ends.items()}
    return {**ends, "symmetric": bool(mixing.symmetric), "changes": changes}


def _convert_window(certificate: Certificate, text: Transcript, t: int) -> Data:
    """Return the unknowns of (R2) and (R4) to (R6) in step t, in the algorithm's units."""
    period = certificate.system.period
    window = certificate.windows[t]
    unknowns = certificate.unknowns[t]
    oldest = (t - certificate.memory) % len(period)
    names = list(period[oldest].fields)
    units = text.units[oldest][: len(names)]
    gradients = []
    for age in range(certificate.memory, -1, -1):
        phase = (t - age) % len(period)
        calls = [f"{name}@{age}" if age else name for name in text.names[phase].values()]
        names += calls
        units = np.append(units, text.units[phase][len(period[phase].fields) :])
        gradients += [calls[call] for call in period[phase].gradient_calls]
    averages = []
    for k, channel in enumerate(window.bands[0].channels):
        indices = channel.received.argmax(axis=1)
        # With the type of an array, mypy takes minutes for the quotients below.
        received_units = units[indices]
        scale: Any = np.outer(received_units, received_units)
        average: Data = defaultdict(list, calls=[names[index] for index in indices])
        for band, R, S in zip(window.bands, unknowns.R, unknowns.S, strict=True):
            radius = (band.channels[k].mixing.high - band.channels[k].mixing.low) / 2
            average["R"].append((R[k] + R[k].T) / (2 * scale * radius**2))
            if S[k].size:
                average["S"].append(np.triu(S[k] - S[k].T) / (scale * radius))
        averages.append(average)
    square = certificate.system.gradient_unit**2
    pairs = [
        [gradients[row.argmax()] if row.max() > 0 else None, gradients[row.argmin()], weight]
        for row, weight in zip(window.values, unknowns.functions[:, None] / square, strict=True)
    ]
    scale = np.outer(units[: len(unknowns.P)], units[: len(unknowns.P)])
    multipliers: Data = {
        "P": [P / scale for P in (unknowns.P, *unknowns.Q)],
        "weights": list(unknowns.weights[:, None] / square),
        "pairs": pairs,
        "averages": averages,
    }
    return {name: values for name, values in multipliers.items() if values}


@final
class GraphDrafter:
    """Translates a certificate on blocks, whose bases are irrational, into one on all ranks."""

    def __init__(self, certificate: BlockCertificate, hints: list[float]) -> None:
        self._unknowns = certificate.unknowns
        self._program = certificate.program
        self._phases = certificate.program.phases
        self._ranks = self._phases.schedule.size
        self._L = certificate.system.gradient_unit
        self._matrices: Data = {}
        self._compressors: Data = {}
        cases: list[Cases] = [
            [(case.probability, self._list_actions(phase, case)) for case in phase.cases]
            for phase in self._phases.warm_up + self._phases.period
        ]
        self._text = Transcript(certificate.system, cases, hints)

    def draft(self) -> Data:
        """Return the draft."""
        period = self._phases.period
        orbit = self._program.orbit
        numbers: Data = {"memory": 0}
        if self._program.memory:
            numbers["remember"] = [
                [names[list_gradients(phase, case)[-1]] for case in phase.cases]
                for phase, names in zip(period, self._text.names, strict=True)
            ]
        if self._program.floor:
            numbers["error"] = self._unknowns["error",]
            numbers["bias"] = self._unknowns.get(("bias",), np.zeros(1)) / self._L**2
        numbers["steps"] = [self._convert_phase(t) for t in range(len(period))]
        assumed: Data = {"ranks": self._ranks, "matrices": self._matrices}
        unverified = [f"That the matrices are those of {self._phases.schedule.name}"]
        if self._compressors:
            assumed["compressors"] = self._compressors
            unverified.append("That the algorithm's compressors satisfy the assumptions")
        if self._phases.weight_rate is not None:
            unverified.append(
                "Push-sum itself: the repeated steps have its weights at their limit, as constant "
                "diagonal matrices"
            )
        return {
            "claim": {"exact": orbit.optimal, "common start": orbit.common_start},
            "class": assumed,
            "start": self._text.start,
            "period": self._text.period,
            "not verified": unverified,
            "certificate": numbers,
        }

    def _list_actions(self, phase: Phase, case: Case) -> dict[int, Action]:
        actions = {call: Action(self._name_matrix(W)) for call, W in case.matrices.items()}
        for call, j in case.oracles.items():
            oracle = phase.oracles[j]
            if call not in actions:
                operator = _OPERATORS.get(oracle.kind) or name_compressor(oracle, self._compressors)
                actions[call] = Action(operator, j, oracle.step if operator == "prox" else None)
        return actions

    def _name_matrix(self, W: Floats) -> str:
        if np.array_equal(W, np.eye(len(W))):
            return ""
        if np.equal(W, 1.0 / len(W)).all():
            return "mean"
        rows = [list(map(spell, row)) for row in _find_exact_matrix(W)]
        is_circulant = all(row[k:] + row[:k] == rows[0] for k, row in enumerate(rows))
        letter = "D" if np.array_equal(W, np.diag(np.diag(W))) else "W"
        return _register({"circulant": rows[:1]} if is_circulant else rows, letter, self._matrices)

    def _convert_phase(self, t: int) -> Data:
        """Return the unknowns of (R2), (R4) and (R7) to (R9) in phase t, on all ranks."""
        phase = self._phases.period[t]
        fields = len(phase.step.fields)
        names = {**self._text.names[t], REMEMBERED: "@last"}
        spreads = [o.spread for p in self._phases.period for o in p.oracles if o.kind == "gradient"]
        slope = self._L * (max(spreads, default=0.0) or 1.0)
        units = [*self._text.units[t][:fields], *[1.0, slope] * self._program.memory]
        if self._program.orbit.heterogeneous:
            units.append(self._L)
        bases = [
            basis[t][: len(units) * block.size]
            for block, basis in zip(self._program.blocks, self._program.bases, strict=True)
        ]
        empty = np.zeros((0, 0))
        blocks = [B @ self._unknowns.get(("P", t, b), empty) @ B.T for b, B in enumerate(bases)]
        numbers: Data = defaultdict(dict, P=[self._assemble(blocks, units, units)], pairs=[])
        if self._program.memory:
            numbers["weights"] = [self._unknowns["weight", t] / slope**2]
        gradients = [j for j in names if j == REMEMBERED or phase.oracles[j].kind == "gradient"]
        for a, b in product(gradients, gradients):
            multiplier = self._unknowns.get(("tau", t, b) if a == b else ("pair", t, a, b))
            if multiplier is not None:
                first = None if a == b else names[a]
                numbers["pairs"].append([first, names[b], multiplier / slope**2])
        for j, oracle in enumerate(phase.oracles):
            if oracle.kind == "weight":
                continue
            bases = [
                scipy.linalg.block_diag(B, np.eye(block.size))
                for B, block in zip(bases, self._program.blocks, strict=True)
            ]
            if oracle.kind == "gradient":
                units.append(slope)
                continue
            unit = self._text.units[t][fields + phase.calls[j]]
            units.append(unit * (oracle.spread or 1.0))
            tau = self._unknowns["noise" if oracle.kind == "noise" else "tau", t, j]
            numbers["bounds"][names[j]] = tau / units[-1] ** 2
            if oracle.kind == "projection":
                free = self._unknowns["orthogonal", t, j]
                numbers["orthogonal"][names[j]] = free / (unit * units[-1])
            if oracle.is_centered:
                numbers["uncorrelated"][names[j]] = self._convert_centered(t, j, bases, units)
        return numbers

    def _convert_centered(self, t: int, j: int, bases: list[Floats], units: list[float]) -> Floats:
        """Return the multiplier of (R9): the N and -T of (B1), without the diagonal of T."""
        blocks = []
        for b, B in enumerate(bases):
            T = self._unknowns["T", t, j, b]
            N = self._unknowns.get(("N", t, j, b), T[:, :0])
            blocks.append(np.hstack([N, -T]) @ B.T)
        matrix = self._assemble(blocks, units[-1:], units)
        # The diagonal of T is below the multiplier of the bound, which takes its place.
        np.fill_diagonal(matrix[:, -self._ranks :], 0.0)
        return matrix

    def _assemble(self, blocks: list[Floats], left: list[float], right: list[float]) -> Floats:
        """Return the matrix on all ranks, for vectors with some units on each side."""
        # A block acts on the coordinates in each of its bases U; fields are divided by units.
        scale_left = np.diag(np.reciprocal(left))
        scale_right = np.diag(np.reciprocal(right))
        total = sum(
            np.kron(scale_left, U) @ matrix @ np.kron(scale_right, U.T)
            for matrix, block in zip(blocks, self._program.blocks, strict=True)
            for U in block.bases
        )
        return np.asarray(total, np.float64)


def _find_exact_matrix(W: Floats) -> list[list[Fraction]]:
    """Return a matrix in fractions whose rows, or else columns, sum to 1 if those of W do."""
    exact = {}
    for value in np.unique(W).tolist():
        short = Fraction(value).limit_denominator(10**6)
        exact[value] = short if abs(short - value) < 1e-14 else Fraction(f"{value:.15f}")
    rows = np.array([[exact[value] for value in row] for row in W.tolist()], object)
    for axis in (1, 0):
        if np.abs(W.sum(axis=axis) - 1.0).max() < 1e-13:
            rows += np.diag(1 - rows.sum(axis=axis))
            break
    return [list(row) for row in rows]


def name_compressor(operator: Operator, named: Data) -> str:
    """Return the name of a compressor's class, which is added if it is new."""
    constants = {
        "kind": operator.kind,
        "gain": spell(to_fraction(operator.gain)),
        "error": spell(to_fraction(operator.spread**2)),
    }
    return _register(constants, "Q", named)


def _register(value: object, letter: str, named: Data) -> str:
    """Return the name of a value, which is added if it is new."""
    name = next((name for name in named if named[name] == value), _choose_name(letter, named))
    named[name] = value
    return name


def _choose_name(letter: str, named: Data) -> str:
    count = sum(name.startswith(letter) for name in named)
    return f"{letter}{count + 1}" if count else letter
