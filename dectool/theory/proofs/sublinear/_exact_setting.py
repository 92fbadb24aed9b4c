"""Reads the class and the recursion of a bound.

A vector of all ranks is split into *blocks*: its mean over the ranks, and subspaces of the
deviations from that mean. It has one row for each coordinate of each block. An average is

    W z = center z + radius e,  with |e| <= |z|,                                               (1)

where e is a linear function of z. The mean has the center 1 and the radius 0.
"""

from __future__ import annotations

from fractions import Fraction
from math import lcm
from typing import NamedTuple

from dectool.theory.proofs._exact_algebra import Matrix, add, multiply
from dectool.theory.proofs._exact_recursion import (
    Data,
    Step,
    Vector,
    check_fields,
    read_sectors,
    require,
)


class Subspaces(NamedTuple):
    """Subspaces of the ranks on which W has the same description (1).

    Attributes:
        rows: Its rows in a vector.
        centers: The center in each step of the schedule.
        radius: The radius.
        share: The number of such subspaces divided by that of the ranks, if these are known.
    """

    rows: range
    centers: list[Matrix]
    radius: Fraction
    share: Fraction | None


class Setting:
    """The class, and the steps from ``init`` to the end of the period of algorithm and schedule.

    Attributes:
        mu: The least curvature, divided by L.
        is_convex: Whether the error is f - f*, or else the squared norm of the gradient of f.
        first: The number of steps before the period, with ``init``.
        texts: For each step, its position among the steps of the theorem's text.
        then: For each step, the next one.
        fields: For each step, the names of the state before it.
        blocks: The blocks; the first is the mean.
        groups: The sets of rows on each of which |e| <= |z| holds.
        is_fixed: Whether W is the same in all steps.
    """

    def __init__(self, theorem: Data) -> None:
        self.assumed = check_fields(theorem["class"], ["mu", "L", "ranks", "W", "compressors"])
        self.claim = check_fields(theorem["claim"], ["error", "bound"])
        self.L = Fraction(self.assumed["L"])
        self.mu = Fraction(self.assumed["mu"]) / self.L
        self.is_convex = {"value": True, "gradient": False}[self.claim["error"]]
        require(self.L > 0 and self.mu < 1, "the class is empty")
        require(self.mu >= 0 or not self.is_convex, "a bound on f - f* needs convex functions")
        self.ranks: int | None = self.assumed.get("ranks")
        require(self.ranks is None or (type(self.ranks) is int and self.ranks > 0), "no ranks")
        self.compressors: Data = self.assumed["compressors"]
        self.sectors = read_sectors(self.compressors)
        self.blocks = [Subspaces(range(1), [[[1]]], Fraction(0), None)]
        W = self.assumed["W"]
        self.groups = self._read_bands(W) if "bands" in W else self._read_blocks(W)
        self.width = self.blocks[-1].rows.stop
        self.block_of = [b for b, block in enumerate(self.blocks) for _ in block.rows]
        self._read_steps(theorem["start"], theorem["period"])

    def _read_bands(self, W: Data) -> list[range]:
        """Read intervals of eigenvalues. A fixed symmetric W keeps their eigenspaces apart."""
        bands = check_fields(W, ["bands", "symmetric", "changes"])["bands"]
        self.is_symmetric = bool(W["symmetric"])
        self.is_fixed = not W["changes"]
        is_split = self.is_fixed and self.is_symmetric
        require(len(bands) <= 1 or is_split, "bands need one fixed symmetric matrix")
        for band in bands:
            check_fields(band, ["low", "high", *["count"] * (self.ranks is not None)])
            low = Fraction(band["low"])
            high = Fraction(band["high"])
            require(self.is_symmetric or low == -high, "W has no valid class")
            self._add_block([[[(high + low) / 2]]], (high - low) / 2, band)
        self._check_sizes()
        return [block.rows for block in self.blocks[1:]]

    def _read_blocks(self, W: Data) -> list[range]:
        """Read the blocks of matrices that are near W. The difference may couple all of them."""
        for block in check_fields(W, ["blocks", "radius"])["blocks"]:
            matrices = check_fields(block, ["matrices", "count"])["matrices"]
            centers: list[Matrix] = [[[*map(Fraction, row)] for row in M] for M in matrices]
            self._add_block(centers, Fraction(W["radius"]), block)
        periods = {len(block.centers) for block in self.blocks[1:]}
        require(self.ranks and len(periods) == 1, "blocks need the ranks, and one period")
        self.is_symmetric = False
        self.is_fixed = periods == {1}
        self._check_sizes()
        return [range(1, self.blocks[-1].rows.stop)]

    def _add_block(self, centers: list[Matrix], radius: Fraction, data: Data) -> None:
        size = len(centers[0])
        is_square = all(len(row) == len(M) == size for M in centers for row in [M, *M])
        require(size and is_square and radius >= 0, "W has no valid class")
        share = None
        if self.ranks is not None:
            require(type(data["count"]) is int and data["count"] > 0, "a block has no valid count")
            share = Fraction(data["count"], self.ranks)
        start = self.blocks[-1].rows.stop
        self.blocks.append(Subspaces(range(start, start + size), centers, radius, share))

    def _check_sizes(self) -> None:
        if self.ranks is None:
            require(len(self.blocks) > 1, "W has no valid class")
        else:
            total = sum((block.share or 0) * len(block.rows) for block in self.blocks)
            require(total * self.ranks == self.ranks - 1, "the blocks do not add up to the ranks")

    def _read_steps(self, start: list[str], period: list[str]) -> None:
        require(start and period, "the recursion has no start or no period")
        steps = [Step(text) for text in start + period]
        require(steps[len(start) - 1].next_fields == steps[-1].next_fields, "the fields differ")
        names = ["grad", "noise", "mean", "W", "maybe", *self.compressors]
        require(len(set(names)) == len(names), "two operators have the same name")
        for line in (line for step in steps for line in step.lines):
            is_valid = line.operator == "noise" or not line.parameter
            require(line.operator in names and is_valid, f"{line.name} is undefined")
        self.first = len(start)
        count = lcm(len(period), len(self.blocks[-1].centers))
        self.texts = [*range(self.first), *(self.first + k % len(period) for k in range(count))]
        self.steps = [steps[position] for position in self.texts]
        self.then = [*range(1, len(self.steps)), self.first]
        self.fields = [["x0"], *(step.next_fields for step in self.steps[:-1])]

    def take_mean(self, vector: Vector) -> Vector:
        """Return the mean over the ranks."""
        return [vector[0], *[{}] * (self.width - 1)]

    def take_deviation(self, vector: Vector) -> Vector:
        """Return the deviations from the mean over the ranks."""
        return [{}, *vector[1:]]

    def mix(self, t: int, z: Vector, e: Vector) -> Vector:
        """Return W z of equation (1). ``init`` and the first step both use the first matrix."""
        result = []
        for rows, centers, radius, _ in self.blocks:
            center = centers[max(t - 1, 0) % len(centers)]
            own = slice(rows.start, rows.stop)
            result += add(1, multiply(center, z[own]), radius, e[own])
        return result
