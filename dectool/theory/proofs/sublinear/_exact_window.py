"""Runs a step on unknowns, measured from a moving point c that all ranks share.

All functions are divided by L. A point a has the position y = a - c and the gradient
u = grad f_i(a) - b, where b = grad f_i(c). The *reference* gives the weights that define

    c = sum over the fields of center * (mean of the field),                                   (2)
    field = shift * c + rest * (deviation of b) + unit * argument.                             (3)

The arguments of V are b; s = grad f_i(x*) - b; c itself; u and y of two remembered points; z and e
of some remembered averages (1); and the arguments of (3). A wrong reference is just a poor choice
of coordinates, which cannot make a false proof, so it is not checked.
"""

from __future__ import annotations

from collections.abc import Iterable
from fractions import Fraction
from typing import NamedTuple

from dectool.theory.proofs._exact_algebra import (
    Number,
    Row,
    add,
    combine,
    eliminate,
    find_relations,
    substitute,
)
from dectool.theory.proofs._exact_recursion import (
    Data,
    Line,
    Vector,
    check_fields,
    read_sum,
    require,
    stack,
)
from dectool.theory.proofs.sublinear._exact_setting import Setting

Pair = tuple[Vector, Vector]
"""The deviations z and e of an average (1)."""


class Reference:
    """The coordinates of the arguments of V before a step.

    Attributes:
        center: The weights of (2), for each field; ``shift``, ``rest`` and ``unit`` those of (3).
        keeps: Which of "b" and "c" are arguments. The deviation of b is arbitrary if it is not.
        averages: For each case of the step, the next remembered averages, as combinations of the
            remembered ones and those of the step.
    """

    def __init__(self, data: Data) -> None:
        names = ["center", "shift", "rest", "unit"]
        check_fields(data, [*names, "keeps", "averages"])
        self.center, self.shift, self.rest, self.unit = ([*map(Fraction, data[n])] for n in names)
        self.keeps = check_fields(dict.fromkeys(data["keeps"]), ["b", "c"])
        self.averages = [[[*map(Fraction, row)] for row in rows] for rows in data["averages"]]


class Point(NamedTuple):
    """A position y and its gradient u; ``name`` names its value psi, which is 0 at c."""

    name: str
    y: Vector
    u: Vector


class Ending(NamedTuple):
    """One case of a step.

    Attributes:
        chance: Its probability.
        arguments: The rows of the arguments of V after it.
        moved: The next c.
        output: The mean of the iterates.
        kept: The remembered points: that of the newest gradient, and ``output``.
    """

    chance: Fraction
    arguments: list[Row]
    moved: Point
    output: Point
    kept: list[Point]


class Error(NamedTuple):
    """The unknown part e of an operator's result; it has mean 0 if it has a ``draw``."""

    operator: str
    given: Vector
    e: Vector
    draw: int | None


def weigh(factors: Iterable[Number], vectors: Iterable[Vector], width: int) -> Vector:
    """Return a linear combination of vectors."""
    terms = [*zip(factors, vectors, strict=True)]
    return [combine((factor, vector[i]) for factor, vector in terms) for i in range(width)]


def measure(rows: Iterable[Row]) -> Fraction:
    """Return the largest coefficient of some rows, or 1 if they are 0."""
    return max((abs(value) for row in rows for value in row.values()), default=Fraction(1))


class StepWindow:
    """Step t, for all arguments of V that satisfy some linear relations.

    Attributes:
        block_of: The block of each unknown.
        draws: For each unknown, the draws of the step that it may depend on.
        before: The rows of the arguments of V.
        free: The positions of the rows that determine all others.
        points: All points; the first is c. Some are virtual: the step never asks for them.
        held: The remembered points.
        gradients: The points at which the step evaluates a gradient.
        averages: The remembered averages, and those of the step.
        errors: The noise, and the errors of compressors.
        endings: The cases.
    """

    def __init__(
        self, setting: Setting, references: list[Reference], t: int, relations: list[Row]
    ) -> None:
        self.setting = setting
        self.t = t
        self.block_of: list[int] = []
        self.draws: list[frozenset[int]] = []
        self.errors: list[Error] = []
        self.gradients: list[Point] = []
        self._batches: dict[Fraction, int] = {}
        self._zero: Vector = [{}] * setting.width
        self.points = [Point("", self._zero, self._zero)]
        reference = references[setting.texts[t]]
        state = self._create_arguments(reference, relations)
        values = dict(zip(setting.fields[t], state, strict=True))
        for line in setting.steps[t].lines:
            require(line.name not in values, f"{line.name} is assigned twice")
            values[line.name] = self._call(line, read_sum(line.argument, values, setting.width))
        then = references[setting.texts[setting.then[t]]]
        self.endings = [
            self._end(chance, case, values, kept, then)
            for (chance, case), kept in zip(setting.steps[t].cases, reference.averages, strict=True)
        ]

    def _create_arguments(self, reference: Reference, relations: list[Row]) -> list[Vector]:
        """Create the unknowns that the relations leave free, and return the state of (3)."""
        setting = self.setting
        width = setting.width
        slots = len(reference.averages[0])
        size = (7 + 2 * slots + len(setting.fields[self.t])) * width
        solved = eliminate(relations)
        self.free = [i for i in range(size) if i not in solved]
        new = {i: self._create_row(setting.block_of[i % width], frozenset()) for i in self.free}
        self.before = [substitute(solved[i], new) if i in solved else new[i] for i in range(size)]
        b, s, c, u1, u2, y1, y2, *rest = (self.before[i:][:width] for i in range(0, size, width))
        if "b" not in reference.keeps:
            b = [b[0], *self._create()[1:]]
        self.b = b
        self.s = add(1, setting.take_deviation(s), -1, setting.take_mean(b))  # grad f(x*) is 0
        self.c = setting.take_mean(c if "c" in reference.keeps else self._create())
        self.held = [self._find_point(y1, u1), self._find_point(y2, u2)]
        self.averages: list[Pair] = [(rest[2 * k], rest[2 * k + 1]) for k in range(slots)]
        if self.t == 0:
            return [self.c]
        resting = self._list_resting(reference, self.c, b)
        fields = zip(reference.unit, rest[2 * slots :], resting, strict=True)
        return [add(unit, argument, 1, offset) for unit, argument, offset in fields]

    def _list_resting(self, reference: Reference, c: Vector, b: Vector) -> list[Vector]:
        """Return the first two terms of (3)."""
        weights = zip(reference.shift, reference.rest, strict=True)
        return [add(shift, c, rest, self.setting.take_deviation(b)) for shift, rest in weights]

    def _create_row(self, block: int, draws: frozenset[int], size: Fraction = Fraction(1)) -> Row:
        self.block_of.append(block)
        self.draws.append(draws)
        return {len(self.draws) - 1: size}

    def _create(self, draws: frozenset[int] = frozenset(), size: Fraction = Fraction(1)) -> Vector:
        return [self._create_row(block, draws, size) for block in self.setting.block_of]

    def _list_draws(self, vector: Vector) -> frozenset[int]:
        return frozenset(draw for row in vector for j in row for draw in self.draws[j])

    def _find_point(self, y: Vector, u: Vector | None = None) -> Point:
        """Return the point at y; equal points have equal gradients."""
        for point in self.points:
            if point.y == y and u in (None, point.u):
                return point
        gradient = u or self._create(self._list_draws(y))
        self.points.append(Point(f"psi {len(self.points)}", y, gradient))
        return self.points[-1]

    def _call(self, line: Line, z: Vector) -> Vector:
        """Return the result of a call, in the algorithm's units."""
        setting = self.setting
        if line.operator == "mean":
            return setting.take_mean(z)
        if line.operator == "grad":
            self.gradients.append(self._find_point(add(1, z, -1, self.c)))
            return add(setting.L, self.b, setting.L, self.gradients[-1].u)
        if line.operator == "W":
            sent = setting.take_deviation(z)
            e = self._create(self._list_draws(z), measure(sent))
            for rows in setting.groups:
                if not (
                    any(z[i] for i in rows) and setting.blocks[setting.block_of[rows[0]]].radius
                ):
                    sent[rows.start : rows.stop] = e[rows.start : rows.stop] = [{}] * len(rows)
            self.averages.append((sent, setting.take_deviation(e)))
            return setting.mix(self.t, z, e)
        return self._draw(line, z)

    def _draw(self, line: Line, z: Vector) -> Vector:
        """Return the noise of a gradient at z, or the result gain z + e of a compressor."""
        setting = self.setting
        is_noise = line.operator == "noise"
        if not (is_noise or any(z)):
            return z
        draw = None
        if is_noise:
            draw = self._batches.setdefault(line.parameter, len(self.errors))
            is_fresh = draw not in self._list_draws(z)
            require(is_fresh, "a batch is used again at a point that depends on it")
        elif setting.compressors.get(line.operator, {}).get("kind") == "unbiased":
            draw = len(self.errors)
        # The distribution of an error may depend on all earlier draws.
        draws = frozenset(range(len(self.errors) + 1))
        e = self._create(draws, Fraction(1) if is_noise else measure(z))
        self.errors.append(Error(line.operator, z, e, draw))
        return (
            add(0, z, setting.L, e) if is_noise else add(setting.sectors[line.operator][0], z, 1, e)
        )

    def _end(
        self,
        chance: Fraction,
        case: dict[str, str],
        values: dict[str, Vector],
        averages: list[list[Fraction]],
        then: Reference,
    ) -> Ending:
        """Return a case, with the arguments of V measured from the next c of (2)."""
        setting = self.setting
        width = setting.width
        names = [*(f"{name}'" for name in setting.steps[self.t].next_fields), "output"]
        *state, x = (read_sum(case[name], values, width) for name in names)
        c = setting.take_mean(weigh(then.center, state, width))
        moved = self._find_point(add(1, c, -1, self.c))
        output = self._find_point(add(1, setting.take_mean(x), -1, self.c))
        kept = [max(self.gradients, key=self.points.index, default=moved), output]
        b = add(1, self.b, 1, moved.u)
        vectors = [
            b if "b" in then.keeps else setting.take_mean(b),
            setting.take_deviation(add(1, self.s, -1, moved.u))
            if setting.is_convex
            else self._zero,
            c if "c" in then.keeps else self._zero,
            *(add(1, point.u, -1, moved.u) for point in kept),
            *(add(1, point.y, -1, moved.y) for point in kept),
        ]
        require(len(averages) == len(then.averages[0]), "the steps remember different averages")
        require(setting.is_fixed or not averages, "the averages of a W that changes are remembered")
        for factors in averages:  # W is linear, so a combination of averages is an average
            vectors += [weigh(factors, (pair[k] for pair in self.averages), width) for k in (0, 1)]
        fields = zip(then.unit, state, self._list_resting(then, c, b), strict=True)
        vectors += [add(1 / unit, field, -1 / unit, offset) for unit, field, offset in fields]
        return Ending(chance, stack(vectors), moved, output, kept)


def list_windows(setting: Setting, references: list[Reference]) -> list[StepWindow]:
    """Return the steps on the smallest subspaces that hold the start, and that each step keeps.

    This finds all conserved quantities, such as the mean of the trackers minus the gradients.
    """
    width = setting.width
    size = (8 + 2 * len(references[0].averages[0])) * width
    # Before init, every point is c = x0. Only b, the deviation of s, and c are not 0.
    unknown = {*range(width), *range(width + 1, 2 * width if setting.is_convex else 0)}
    unknown |= {2 * width} if "c" in references[0].keeps else set()
    relations = {0: [{i: Fraction(1)} for i in range(size) if i not in unknown]}
    windows: dict[int, StepWindow] = {}
    pending = [0]
    while pending:
        t = pending.pop()
        then = setting.then[t]
        windows[t] = StepWindow(setting, references, t, relations[t])
        cases = [ending.arguments for ending in windows[t].endings]
        cases += [windows[then].before] if then in windows else []
        found = find_relations(cases, len(cases[0]))
        if then not in relations or len(found) < len(relations[then]):
            relations[then] = found
            pending.append(then)
    return [windows[t] for t in range(len(setting.steps))]
