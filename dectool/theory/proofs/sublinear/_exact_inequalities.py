"""The inequalities that prove a bound, and their check.

Here <a, b> is a mean over the ranks, and delta = f(c) - f* >= 0. A point a has the Bregman
divergence D(a) from c, and the value psi(a) = (1 - mu) (D(a) - mu |y|^2 / 2) - |u - mu y|^2 / 2.
For curvatures from mu to 1 (Taylor, Hendrickx & Glineur, Math. Program. 161, 2017; adding a
quadratic to f_i extends their inequality to mu < 0),

    gap(a, e) = psi(a) - psi(e) + <u_e - mu y_e, (y_e - u_e) - (y_a - u_a)> >= 0,              (4)
    excess(a) = delta - <s, y> + D(a),  which is f(a) - f* if the ranks share a,               (5)
    height(a) = excess(a) - |u - s|^2 / 2 >= 0.                                                (6)

In particular, psi(a) = gap(a, c) >= 0. Without convexity, (6) has only the mean of u - s, and holds
only at shared points. The Lyapunov function is

    V = level * height(c) + sum over the blocks of arguments' P arguments
        + sum over the remembered points of multiples of gap(a, c) and gap(c, a)
        + distance * |c - x*|^2,  the last only for convex functions,                          (7)

and so V >= 0. Before init, V is a combination of f(x0) - f*, |x0 - x*|^2, |x0|^2 and the
heterogeneity. The check is that in each step, for all values of the unknowns,

    E V(next) - V + error + sum of multiplier * constraint - e' T e - D * heterogeneity <= 0.  (8)

The error is |grad f|^2 or f - f* at the mean of the outputs, and e is the noise. In a run, each
constraint has a nonnegative expectation: (4), (6), and

    (z + e)' R (z - e) for the averages (1), and z_j' e_k - z_k' e_j if W is symmetric,        (9)
    bound * |z|^2 - |e|^2 for a compressor, and <z + e, e> for a projection,                  (10)
    e' N h for an error of mean 0, and the unknowns h that do not depend on its draw.         (11)

Errors of mean 0 are independent between n ranks, so the mean has 1/n of their variance:

    |mean e|^2 - |e|^2 / n  has the expectation 0, and  E e' T e <= share * trace(T) sigma^2. (12)

If c moves by d with E d = -sum_j alpha_j (mean gradient at a_j) and alpha_j >= 0, then convexity
bounds the expected change of |c - x*|^2 by

    |d|^2 - 2 sum_j alpha_j (delta + D(a_j) - <u_j, y_j> + |u_j - s|^2 / 2).                   (13)

The sum of (8) over init and K steps, divided by K, is the bound on the mean error.             (14)
"""

from __future__ import annotations

from collections import defaultdict
from fractions import Fraction
from itertools import accumulate, combinations, permutations
from typing import Any, NamedTuple

from dectool.theory.proofs._exact_algebra import (
    Form,
    Number,
    Row,
    add,
    combine,
    find_relations,
    is_positive,
    multiply,
)
from dectool.theory.proofs._exact_recursion import Data, Vector, check_fields, require
from dectool.theory.proofs.sublinear._exact_setting import Setting
from dectool.theory.proofs.sublinear._exact_window import (
    Error,
    Pair,
    Point,
    Reference,
    StepWindow,
    list_windows,
    measure,
    weigh,
)

HALF = Fraction(1, 2)
IN_EVERY_STEP = {"sigma^2 / n": "sigma^2 / K", "sigma^2": "sigma^2 / K", "zeta^2": "zeta^2 / K"}
"""The terms of (14) that do not vanish, and those that take their excess in single steps."""


class Sum:
    """A sum of products factor * <a, b>, and of multiples of the values delta and psi."""

    def __init__(
        self,
        *products: tuple[Number, Vector, Vector],
        values: dict[str, Fraction] | None = None,
    ) -> None:
        self.products = [
            (f, a, b) for f, a, b in products if f and any(map(all, zip(a, b, strict=True)))
        ]
        self.values = {name: f for name, f in (values or {}).items() if name and f}

    def __add__(self, other: Sum) -> Sum:
        names = self.values | other.values
        values = {
            name: self.values.get(name, 0) + other.values.get(name, Fraction(0)) for name in names
        }
        return Sum(*self.products, *other.products, values=values)

    def __rmul__(self, c: Number) -> Sum:
        products = ((c * f, a, b) for f, a, b in self.products)
        return Sum(*products, values={name: c * f for name, f in self.values.items()})

    def __sub__(self, other: Sum) -> Sum:
        return self + -1 * other


def square(vector: Vector) -> Sum:
    """Return |vector|^2."""
    return Sum((1, vector, vector))


def value(name: str) -> Sum:
    """Return delta or a psi."""
    return Sum(values={name: Fraction(1)})


def gap(w: StepWindow, a: Point, e: Point) -> Sum:
    """Return equation (4)."""
    slope = add(1, e.u, -w.setting.mu, e.y)
    shift = add(1, add(1, e.y, -1, e.u), -1, add(1, a.y, -1, a.u))
    return value(a.name) - value(e.name) + Sum((1, slope, shift))


def bregman(w: StepWindow, a: Point) -> Sum:
    """Return D(a), from the definition of psi."""
    mu = w.setting.mu
    return 1 / (1 - mu) * (value(a.name) + HALF * square(add(1, a.u, -mu, a.y))) + mu / 2 * square(
        a.y
    )


def excess(w: StepWindow, a: Point) -> Sum:
    """Return equation (5)."""
    return value("delta") - Sum((1, w.s, a.y)) + bregman(w, a)


def height(w: StepWindow, a: Point) -> Sum:
    """Return equation (6): the excess, less what a gradient step would gain."""
    slope = add(1, a.u, -1, w.s)
    return excess(w, a) - HALF * square(
        slope if w.setting.is_convex else w.setting.take_mean(slope)
    )


def error(w: StepWindow, a: Point) -> Sum:
    """Return the error of (8) at a shared point."""
    return excess(w, a) if w.setting.is_convex else square(w.setting.take_mean(add(1, w.b, 1, a.u)))


def heterogeneity(w: StepWindow, a: Point) -> Sum:
    """Return the variance of the local gradients at a shared point, or if convex at x*."""
    return square(w.setting.take_deviation(add(1, w.b, 1, w.s if w.setting.is_convex else a.u)))


def approach(w: StepWindow) -> Sum:
    """Return equation (13)."""
    chances = [ending.chance for ending in w.endings]
    expected = weigh(chances, (ending.moved.y for ending in w.endings), 1)[0]
    centered = {j for error in w.errors if error.draw is not None for j in error.e[0]}
    drift = {j: factor for j, factor in expected.items() if j not in centered}
    gradients = [add(1, w.b, 1, a.u)[0] for a in w.gradients]
    alphas = next(
        (row for row in find_relations([[drift, *gradients]], 1 + len(gradients)) if 0 in row), {}
    )
    require(
        alphas and min(alphas.values()) >= 0,
        "the mean of the iterates does not move only against the gradients, as a bound on f - f* "
        "needs; the bound on the gradient, with mu = -L, does not need that",
    )
    total = sum((ending.chance * square(ending.moved.y) for ending in w.endings), Sum())
    for j, a in enumerate(w.gradients, start=1):
        gain = value("delta") + bregman(w, a) - Sum((1, a.u, a.y))
        total -= 2 * alphas.get(j, 0) * (gain + HALF * square(add(1, a.u, -1, w.s)))
    return total


def list_independent(w: StepWindow, rows: range) -> list[Pair]:
    """Return linearly independent averages (1) of size 1, restricted to some rows."""
    cases = [[pair[side][i] for pair in w.averages] for side in (0, 1) for i in rows]
    dependent = {next(iter(relation)) for relation in find_relations(cases, len(w.averages))}
    pairs = []
    for k, (z, e) in enumerate(w.averages):
        if k not in dependent:
            scale = 1 / measure(case[k] for case in cases)
            z, e = (
                [combine([(scale * (i in rows), row)]) for i, row in enumerate(v)] for v in (z, e)
            )
            pairs.append((z, e))
    return pairs


class Bilinear(NamedTuple):
    """The term factor * left' M right of a block, with an unknown matrix M."""

    name: str
    factor: Number
    block: int
    left: list[Row]
    right: list[Row]


class Inequalities:
    """The left side of (8) for each step, as a linear function of named multipliers.

    Attributes:
        shapes: The shape of each multiplier; () for a number.
        signed: The multipliers that need not be positive.
        scalars: For each step, the sum that each number multiplies.
        matrices: For each step, the terms with a matrix.
        charges: For each step and term of the bound, the weight of some multipliers' traces.
    """

    def __init__(self, setting: Setting, references: list[Data]) -> None:
        self.setting = setting
        self._references = [*map(Reference, references)]
        require(len(references) == max(setting.texts) + 1, "the reference has other steps")
        self.windows = list_windows(setting, self._references)
        self.shapes: dict[str, tuple[int, ...]] = {}
        self.signed: set[str] = set()
        self.scalars: list[dict[str, Sum]] = [{} for _ in self.windows]
        self.matrices: list[list[Bilinear]] = [[] for _ in self.windows]
        self.charges: list[dict[str, dict[str, Fraction]]] = [
            defaultdict(dict) for _ in self.windows
        ]
        for w in self.windows:
            self._add_decrease(w)
            self._add_functions(w)
            self._add_averages(w)
            self._add_compressors(w)
            # These come last, since a bound has a term only if the others contain its unknowns.
            self._add_heterogeneity(w)
            for k, draw in enumerate(w.errors):
                if draw.draw is not None:
                    self._add_draw(w, k, draw)

    def _add(
        self, w: StepWindow, name: str, term: Sum, *, signed: bool = False, charge: str = ""
    ) -> None:
        if term.products or term.values:
            self.shapes[name] = ()
            self.signed |= {name} if signed else set()
            self.scalars[w.t][name] = self.scalars[w.t].get(name, Sum()) + term
            if charge:
                self.charges[w.t][charge][name] = Fraction(1)

    def _add_matrix(self, w: StepWindow, term: Bilinear) -> None:
        if term.left and term.right:
            self.shapes[term.name] = (len(term.left), len(term.right))
            self.matrices[w.t].append(term)

    def _add_decrease(self, w: StepWindow) -> None:
        """Add E V(next) - V + error of (8)."""
        c = w.points[0]
        if w.t:
            self._add_lyapunov(w, w.t, Fraction(-1), w.before, c, w.held)
        else:
            self._add(w, "gap", -1 * excess(w, c), charge="(f(x0) - f*) / K")
        for chance, arguments, moved, output, kept in w.endings:
            self._add_lyapunov(w, self.setting.then[w.t], chance, arguments, moved, kept)
            self._add(w, "error", chance * error(w, output))
        if self.setting.is_convex:
            self._add(w, "distance", approach(w))
            self.charges[0]["|x0 - x*|^2 / K"]["distance"] = Fraction(1)
        if not w.t and "c" in self._references[0].keeps:
            self._add(w, "start", -1 * square(w.c), charge="|x0|^2 / K")

    def _add_lyapunov(
        self,
        w: StepWindow,
        t: int,
        factor: Fraction,
        arguments: list[Row],
        c: Point,
        held: list[Point],
    ) -> None:
        """Add a multiple of the V of step t in (7), without its last term."""
        setting = self.setting
        # Without convexity, delta must cancel exactly, so the steps of the period have one level.
        self._add(
            w, f"level {t if setting.is_convex else min(t, setting.first)}", factor * height(w, c)
        )
        for b in range(len(setting.blocks)):
            free = self.windows[t].free
            rows = [arguments[i] for i in free if setting.block_of[i % setting.width] == b]
            self._add_matrix(w, Bilinear(f"P {t} {b}", factor, b, rows, rows))
        for k, a in enumerate(held):
            self._add(w, f"from {t} {k}", factor * gap(w, a, c))
            self._add(w, f"to {t} {k}", factor * gap(w, c, a))

    def _add_functions(self, w: StepWindow) -> None:
        """Add the constraints (4) and (6)."""
        for (i, a), (j, e) in permutations(enumerate(w.points), 2):
            self._add(w, f"pair {w.t} {i} {j}", gap(w, a, e))
        for i, a in enumerate(w.points):
            if self.setting.is_convex or (w.t < self.setting.first and not any(a.y[1:])):
                self._add(w, f"height {w.t} {i}", height(w, a))

    def _add_averages(self, w: StepWindow) -> None:
        """Add the constraints (9)."""
        for g, rows in enumerate(self.setting.groups):
            pairs = list_independent(w, rows)
            for i in rows:
                z = [pair[0][i] for pair in pairs]
                e = [pair[1][i] for pair in pairs]
                block = self.setting.block_of[i]
                self._add_matrix(
                    w, Bilinear(f"R {w.t} {g}", 1, block, add(1, z, 1, e), add(1, z, -1, e))
                )
            for j, k in combinations(range(len(pairs)), 2) if self.setting.is_symmetric else ():
                term = Sum((1, pairs[j][0], pairs[k][1]), (-1, pairs[k][0], pairs[j][1]))
                self._add(w, f"S {w.t} {g} {j} {k}", term, signed=True)

    def _add_compressors(self, w: StepWindow) -> None:
        """Add the constraints (10), and the first of (12)."""
        setting = self.setting
        for k, (operator, z, e, draw) in enumerate(w.errors):
            if operator == "noise":
                continue
            gain, bound = setting.sectors[operator]
            scale = measure(z) ** -2
            self._add(w, f"bound {w.t} {k}", scale * (bound * square(z) - square(e)))
            if setting.compressors.get(operator, {}).get("kind") == "projection":
                term = Sum((scale, add(gain, z, 1, e), e))
                self._add(w, f"orthogonal {w.t} {k}", term, signed=True)
            if draw is not None and setting.ranks is not None and setting.ranks > 1:
                term = square(setting.take_mean(e)) - Fraction(1, setting.ranks) * square(e)
                self._add(w, f"independent {w.t} {k}", scale * term, signed=True)

    def _add_heterogeneity(self, w: StepWindow) -> None:
        """Add the heterogeneity of (8): in V before init, and in the period if V keeps b."""
        setting = self.setting
        if not any(
            {*row} & {*self.list_unknowns(w, b)}
            for b, row in zip(setting.block_of[1:], w.b[1:], strict=True)
        ):
            return
        if w.t == 0:
            charge = "zeta^2 / K" if setting.is_convex else "zeta0^2 / K"
            self._add(w, "start heterogeneity", -1 * heterogeneity(w, w.points[0]), charge=charge)
        elif w.t >= setting.first and "b" in self._references[setting.texts[w.t]].keeps:
            for i, a in enumerate(w.points[: 1 if setting.is_convex else None]):
                if not any(a.y[1:]):
                    self._add(w, f"D {w.t} {i}", -1 * heterogeneity(w, a), charge="zeta^2")

    def _add_draw(self, w: StepWindow, k: int, draw: Error) -> None:
        """Add the constraints (11) of an error with mean 0, and for noise the term T of (8)."""
        for b, block in enumerate(self.setting.blocks):
            unknowns = self.list_unknowns(w, b)
            e = [{j: Fraction(1) for j in draw.e[i]} for i in block.rows]
            if not any(j in unknowns for row in e for j in row):
                continue
            others = [{j: Fraction(1)} for j in unknowns if draw.draw not in w.draws[j]]
            self._add_matrix(w, Bilinear(f"N {w.t} {k} {b}", 1, b, e, others))
            self.signed.add(f"N {w.t} {k} {b}")
            if draw.operator == "noise":
                # If the shares of the bands are unknown, one T serves them all.
                name = f"T {w.t} {k} {b if block.share else min(b, 1)}"
                self._add_matrix(w, Bilinear(name, -1, b, e, e))
                self.charges[w.t]["sigma^2" if b else "sigma^2 / n"][name] = (
                    block.share or Fraction(1)
                )

    def list_unknowns(self, w: StepWindow, block: int) -> list[int]:
        """Return the unknowns of a block that occur in (8)."""
        own = self.setting.blocks[block].rows
        rows = [
            vector[i]
            for term in self.scalars[w.t].values()
            for _, a, b in term.products
            for i in own
            if a[i] and b[i]
            for vector in (a, b)
        ]
        rows += [
            row
            for term in self.matrices[w.t]
            if term.block == block
            for row in term.left + term.right
        ]
        return sorted({j for row in rows for j in row})

    def check(self, multipliers: Data) -> dict[str, Fraction]:
        """Return the constants of (14) for L = 1, or raise a ``ProofError`` unless (8) holds."""
        check_fields(multipliers, self.shapes)
        exact = {name: self._read(name, multipliers[name]) for name in self.shapes}
        require(exact["error"] > 0, "the error has no weight")
        for w in self.windows:
            total = sum((exact[name] * term for name, term in self.scalars[w.t].items()), Sum())
            require(
                max(total.values.values(), default=0) <= 0,
                f"function values may grow in step {w.t}",
            )
            form = Form(len(w.draws))
            for factor, left, right in total.products:
                form.add(factor, left, right)
            for name, factor, _, left, right in self.matrices[w.t]:
                form.add(factor, left, multiply(exact[name], right))
            for b in range(len(self.setting.blocks)):
                unknowns = self.list_unknowns(w, b)
                negated = [[-form.rows[i].get(j, 0) for j in unknowns] for i in unknowns]
                require(is_positive(negated), f"V may not decrease as claimed in step {w.t}")
        return self._add_up(exact)

    def _read(self, name: str, data: Any) -> Any:
        """Return a multiplier in fractions, if it has its shape and its sign."""
        if not self.shapes[name]:
            require(name in self.signed or data >= 0, f"{name} is negative")
            return Fraction(data)
        M = [[Fraction(entry) for entry in row] for row in data]
        require(
            {(len(M), len(row)) for row in M} == {self.shapes[name]}, f"{name} has another shape"
        )
        if name not in self.signed:
            is_symmetric = [list(column) for column in zip(*M, strict=True)] == M
            require(is_symmetric and is_positive(M), f"{name} is not positive definite")
        return M

    def _add_up(self, exact: Data) -> dict[str, Fraction]:
        """Return the constants of (14), which hold for every K, also within a period."""

        def trace(name: str) -> Any:
            return (
                sum(row[i] for i, row in enumerate(exact[name]))
                if self.shapes[name]
                else exact[name]
            )

        constants: dict[str, Fraction] = defaultdict(Fraction)
        for term in {term for charges in self.charges for term in charges}:
            costs = [
                sum(weight * trace(name) for name, weight in charges.get(term, {}).items())
                / exact["error"]
                for charges in self.charges
            ]
            if term not in IN_EVERY_STEP:
                constants[term] += sum(costs)
                continue
            period = costs[self.setting.first :]
            constants[term] = Fraction(sum(period), len(period))
            surplus = max(total - K * constants[term] for K, total in enumerate(accumulate(costs)))
            ranks = (self.setting.ranks or 1) if term == "sigma^2 / n" else 1
            constants[IN_EVERY_STEP[term]] += surplus / ranks
        return {term: constant for term, constant in constants.items() if constant}
