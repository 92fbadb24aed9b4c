"""Runs the text of a recursion on unknown vectors."""

from __future__ import annotations

import re
from collections.abc import Iterable
from fractions import Fraction
from typing import Any, NamedTuple

from dectool.theory.proofs._exact_algebra import (
    Matrix,
    Row,
    add,
    combine,
    eliminate,
    multiply,
    substitute,
)

Data = dict[str, Any]
Vector = list[Row]
"""One coordinate of a vector: a row for each rank, or one row for its mean or its disagreement."""


class ProofError(Exception):
    """A condition of the proof does not hold."""


def require(condition: object, failure: str) -> None:
    """Raise a ``ProofError`` unless a condition holds."""
    if not condition:
        raise ProofError(failure)


def check_fields(data: Data, known: Iterable[str]) -> Data:
    """Return a dictionary, unless it has a field that the check would not read."""
    unknown = sorted({*data.keys()} - {*known})
    require(not unknown, f"the fields {unknown} are unknown")
    return data


def read_matrix(data: Any, ranks: int) -> Matrix:
    """Return a matrix from its rows, or from the first rows of its circulant blocks."""
    if not isinstance(data, dict):
        return [[Fraction(entry) for entry in row] for row in data]
    check_fields(data, ["circulant"])
    return [
        [row[j - j % ranks + (j - shift) % ranks] for j in range(len(row))]
        for row in read_matrix(data["circulant"], ranks)
        for shift in range(ranks)
    ]


def stack(vectors: Iterable[Vector]) -> list[Row]:
    """Return the rows of some vectors."""
    return [row for vector in vectors for row in vector]


def read_sum(text: str, values: dict[str, Vector], width: int) -> Vector:
    """Return the value of a text such as ``x - 0.1*y``."""
    terms = []
    for term in [] if text in ("", "0") else text.replace(" - ", " + -").split(" + "):
        factor, _, name = term.removeprefix("-").rpartition("*")
        sign = -1 if term.startswith("-") else 1
        terms.append((sign * Fraction(factor or 1), values[name]))
    return [combine((c, vector[i]) for c, vector in terms) for i in range(width)]


def read_sectors(compressors: Data) -> dict[str, tuple[Fraction, Fraction]]:
    """Return the gain c and the bound b with |result - c given|^2 <= b |given|^2, by operator."""
    sectors = {"maybe": (Fraction(1, 2), Fraction(1, 4))}
    for name, compressor in compressors.items():
        check_fields(compressor, ["kind", "gain", "error"])
        sectors[name] = (Fraction(compressor["gain"]), Fraction(compressor["error"]))
        require(sectors[name][1] >= 0, f"the class of {name} is empty")
    return sectors


class Line(NamedTuple):
    """The call ``name = operator(argument, parameter)``."""

    name: str
    operator: str
    argument: str
    parameter: Fraction


class Step:
    """The calls of a step, and for each case its probability, next state and output."""

    def __init__(self, text: str) -> None:
        self.lines: list[Line] = []
        self.cases: list[tuple[Fraction, dict[str, str]]] = []
        for line in map(str.strip, text.strip().splitlines()):
            if match := re.fullmatch(r"with probability (\S+):", line):
                self.cases.append((Fraction(match[1]), {}))
            elif match := re.fullmatch(r"(\w+'|output) = (.+)", line):
                self.cases = self.cases or [(Fraction(1), {})]
                require(match[1] not in self.cases[-1][1], f"{match[1]} is assigned twice")
                self.cases[-1][1][match[1]] = match[2]
            elif match := re.fullmatch(r"(\w+) = (\w+)\(([^,]*)(?:, (\S+))?\)", line):
                require(not self.cases, f"{line!r} follows the next state")
                self.lines.append(Line(match[1], match[2], match[3], Fraction(match[4] or 0)))
            else:
                raise ProofError(f"{line!r} is no line of a recursion")
        chances = [chance for chance, _ in self.cases]
        require(sum(chances) == 1 and min(chances) > 0, "the probabilities are no distribution")
        self.next_fields = [name[:-1] for name in self.cases[0][1] if name != "output"]
        for _, case in self.cases:
            check_fields(case, self.cases[0][1])


class Call(NamedTuple):
    """A call with an unknown result; a gradient has its point as ``given``."""

    line: Line
    given: Vector
    result: Vector


class Trace(NamedTuple):
    """A step on unknowns: its calls, the value of each line, and the results of each case."""

    calls: list[Call]
    values: list[Vector]
    after: list[list[Row]]
    outputs: list[Vector]


class Recursion:
    """The class and the steps of a theorem.

    Attributes:
        ranks: The number of ranks if the matrices are given, or else ``None``.
        intervals: The eigenvalues of the matrices that are not given, except that of the mean.
        sectors: The gain c and the bound b with |result - c given|^2 <= b |given|^2, by operator.
        parts: The known matrices on all ranks, or on the mean and on the disagreement.
    """

    def __init__(self, theorem: Data) -> None:
        known = ["mu", "L", "variance", "heterogeneity", "ranks", "matrices", "compressors"]
        self.assumed = check_fields(theorem["class"], known)
        self.mu = Fraction(self.assumed["mu"])
        self.L = Fraction(self.assumed["L"])
        self.variance = Fraction(self.assumed.get("variance", 0))
        require(0 < self.mu <= self.L and self.variance >= 0, "the class is empty")
        self.start = [Step(text) for text in theorem["start"]]
        self.period = [Step(text) for text in theorem["period"]]
        require(self.start[-1].next_fields == self.period[-1].next_fields, "the fields differ")
        self.used = {line.operator for step in self.period for line in step.lines}
        self.has_gradient = bool(self.used & {"grad", "solve"})
        require(self.has_gradient or "prox" not in self.used, "a proximal step needs gradients")
        self.ranks: int | None = self.assumed.get("ranks")
        self.compressors: Data = self.assumed.get("compressors", {})
        self.sectors = {
            "grad": ((self.L + self.mu) / 2, (self.L - self.mu) ** 2 / 4),
            "prox": (Fraction(1, 2), Fraction(1, 4)),
            "noise": (Fraction(0), Fraction(0)),
        }
        names = [*self.sectors, "maybe", "solve", "mean", *self.compressors]
        names += self.assumed["matrices"]
        require(len(set(names)) == len(names), "two operators have the same name")
        for line in (line for step in self.start + self.period for line in step.lines):
            is_valid = (
                line.parameter >= 0 if line.operator in ("solve", "prox") else not line.parameter
            )
            require(line.operator in names and is_valid, f"{line.name} is undefined")
        self.sectors |= read_sectors(self.compressors)
        self.is_random = bool(self.used & {"noise", "maybe", *self.compressors})
        self.is_random |= any(len(step.cases) > 1 for step in self.period)
        self.intervals: dict[str, tuple[Fraction, Fraction]] = {}
        self.parts = self._split() if self.ranks is None else [self._read_matrices(self.ranks)]

    def _read_matrices(self, n: int) -> dict[str, Matrix]:
        known = {name: read_matrix(W, n) for name, W in self.assumed["matrices"].items()}
        require(n > 0 and all(len(W) == n for W in known.values()), "a matrix has another size")
        return known | {"mean": [[Fraction(1, n)] * n] * n}

    def _split(self) -> list[dict[str, Matrix]]:
        require(not self.is_random, "random steps need given matrices")
        mean: dict[str, Matrix] = {"mean": [[1]]}
        disagreement: dict[str, Matrix] = {"mean": [[0]]}
        for name, W in self.assumed["matrices"].items():
            check_fields(W, ["low", "high", "symmetric", "changes"])
            low = Fraction(W["low"])
            high = Fraction(W["high"])
            require(low <= high and (W["symmetric"] or low == -high), f"{name} has no valid class")
            mean[name] = [[1]]
            if low == high:
                disagreement[name] = [[low]]
            else:
                self.intervals[name] = (low, high)
        return [mean, disagreement]

    def find_only_matrix(self) -> str | None:
        """Return the name of the period's unknown matrix, if there is one and it is fixed."""
        names = sorted(self.used & {*self.intervals})
        is_fixed = len(names) == 1 and not self.assumed["matrices"][names[0]]["changes"]
        return names[0] if is_fixed else None

    def get_fields(self, phase: int) -> list[str]:
        """Return the names of the state before a step of the period."""
        return self.period[phase - 1].next_fields

    def compute_error(self, call: Call) -> Vector:
        """Return the result of a call minus its gain times its argument."""
        return add(1, call.result, -self.sectors[call.line.operator][0], call.given)


class Signals:
    """Numbered unknowns in a part, in which a vector has ``width`` rows."""

    def __init__(self, part: dict[str, Matrix]) -> None:
        self.part = part
        self.width = len(part["mean"])
        self.count = 0

    def create(self, vectors: int = 1, zeros: Iterable[Row] = ()) -> list[Row]:
        """Return the rows of new vectors, which are arbitrary except for some zero combinations."""
        solved = eliminate(zeros)
        size = vectors * self.width
        free = [i for i in range(size) if i not in solved]
        new = {i: {self.count + k: Fraction(1)} for k, i in enumerate(free)}
        self.count += len(free)
        return [substitute(solved[i], new) if i in solved else new[i] for i in range(size)]

    def average(self, vector: Vector) -> Vector:
        """Return the mean over the ranks."""
        return multiply(self.part["mean"], vector)

    def run(self, step: Step, fields: list[str], state: list[Row]) -> Trace:
        """Run a step. Every call but a product with a known matrix returns a new unknown."""
        values = {name: state[k * self.width :][: self.width] for k, name in enumerate(fields)}
        calls = []
        for line in step.lines:
            require(line.name not in values, f"{line.name} is assigned twice")
            given = read_sum(line.argument, values, self.width)
            if line.operator in self.part:
                values[line.name] = multiply(self.part[line.operator], given)
                continue
            values[line.name] = self.create()
            if line.operator == "solve":
                gradient = add(1, given, -line.parameter, values[line.name])
                calls.append(Call(line._replace(operator="grad"), values[line.name], gradient))
            else:
                calls.append(Call(line, given, values[line.name]))
        after = [
            stack(read_sum(case[f"{name}'"], values, self.width) for name in step.next_fields)
            for _, case in step.cases
        ]
        outputs = [read_sum(case["output"], values, self.width) for _, case in step.cases]
        return Trace(calls, [values[line.name] for line in step.lines], after, outputs)
