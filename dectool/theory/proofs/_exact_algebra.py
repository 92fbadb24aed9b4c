"""Sparse linear algebra in fractions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fractions import Fraction

Number = Fraction | int
Row = dict[int, Fraction]
"""A linear combination of numbered unknowns, by its nonzero coefficients."""
Matrix = Sequence[Sequence[Number]]


def combine(terms: Iterable[tuple[Number, Row]]) -> Row:
    """Return the sum of some rows, each times a factor."""
    total: Row = {}
    for factor, row in terms:
        if factor:
            for index, value in row.items():
                total[index] = total.get(index, 0) + factor * value
    return {index: value for index, value in total.items() if value}


def add(a: Number, first: list[Row], b: Number, second: list[Row]) -> list[Row]:
    """Return a * first + b * second."""
    return [combine([(a, x), (b, y)]) for x, y in zip(first, second, strict=True)]


def multiply(matrix: Matrix, rows: list[Row]) -> list[Row]:
    """Return the product of a matrix and some rows."""
    return [combine(zip(factors, rows, strict=True)) for factors in matrix]


def substitute(row: Row, values: dict[int, Row]) -> Row:
    """Return a row in which some unknowns are replaced by their values."""
    return combine((factor, values.get(j, {j: Fraction(1)})) for j, factor in row.items())


def eliminate(equations: Iterable[Row]) -> dict[int, Row]:
    """Solve row = 0 for all rows; return the last unknowns in terms of earlier, free ones."""
    solved: dict[int, Row] = {}
    for equation in equations:
        if row := substitute(equation, solved):
            pivot = max(row)
            value = combine([(-1 / row.pop(pivot), row)])
            for index, other in solved.items():
                if pivot in other:
                    solved[index] = substitute(other, {pivot: value})
            solved[pivot] = value
    return solved


def find_relations(cases: Iterable[list[Row]], count: int) -> list[Row]:
    """Return a basis of the combinations of ``count`` rows that are zero in every case."""
    equations: dict[tuple[int, int], Row] = {}
    for case, rows in enumerate(cases):
        for i, row in enumerate(rows):
            for j, value in row.items():
                equations.setdefault((case, j), {})[i] = value
    solved = eliminate(sorted(equations.values(), key=len))
    return [
        {free: Fraction(1)} | {i: row[free] for i, row in solved.items() if free in row}
        for free in range(count)
        if free not in solved
    ]


def evaluate(combinations: list[Row], rows: list[Row]) -> list[Row]:
    """Return some combinations of rows."""
    return [combine((c, rows[i]) for i, c in combination.items()) for combination in combinations]


class Form:
    """A quadratic form in the unknowns, on the subspace where some rows are zero."""

    def __init__(self, size: int, zeros: Iterable[Row] = ()) -> None:
        self.solved = eliminate(zeros)
        self.rows: dict[int, Row] = {j: {} for j in range(size) if j not in self.solved}

    def add(self, factor: Number, left: list[Row], right: list[Row]) -> None:
        """Add factor * <left, right>."""
        for first, second in zip(left, right, strict=True):
            restricted = substitute(second, self.solved)
            for i, value in substitute(first, self.solved).items():
                row = self.rows[i]
                weight = factor * value
                for j, entry in restricted.items():
                    row[j] = row.get(j, 0) + weight * entry

    def is_negative(self) -> bool:
        """Return whether the form is negative definite on the subspace."""
        return is_positive([[-row.get(j, 0) for j in self.rows] for row in self.rows.values()])


def is_positive(matrix: Matrix) -> bool:
    """Return True only if x' M x > 0 for all x other than 0.

    This is Cholesky's elimination on the lower triangle of a large multiple of M + M', in integers.
    Each of at most n roundings changes the entries by less than 1, and so the eigenvalues by less
    than n. Subtracting n * n from the diagonal covers all of them.
    """
    n = len(matrix)
    least = min((matrix[i][i] for i in range(n)), default=1)
    if least <= 0:
        return False
    scale = Fraction(2**128) / least
    rows = [[scale * (matrix[i][j] + matrix[j][i]) // 1 for j in range(i + 1)] for i in range(n)]
    for row in rows:
        row[-1] -= n * n
    while rows:
        *column, pivot = rows.pop()
        if pivot <= 0:
            return False
        rows = [
            [entry - a * b // pivot for entry, b in zip(row, column, strict=False)]
            for row, a in zip(rows, column, strict=True)
        ]
    return True
