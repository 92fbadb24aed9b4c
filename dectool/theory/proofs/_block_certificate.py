r"""The inequalities that prove a rate or a floor on given graphs, and their check.

(R1) to (R14) are in ``_certificate.py``. The constraints hold once they are summed over the blocks.
A block of all ranks has one multiplier τ of (R7) for each rank. Two constraints take another form:

    (B1)  τ |z|² - eᵀ T e + eᵀ N h  combines (R7) and (R9) for a centered e and earlier signals h.
          Only the diagonal of T, as a matrix on the ranks, must be below τ.
    (B2)  ψ_a - ψ_b + <z_b + e_b, (z_b - e_b) - (z_a - e_a)>  is (R4) with L = 1, divided by
          spread², as ψ is here. With the reference as a, it is (R7) minus ψ_b.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, NamedTuple, final

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.theory.proofs._blocks import Block, find_kernel, find_span
from dectool.theory.proofs._certificate import _ROUNDING, _is_negative
from dectool.theory.proofs._orbit import Orbit
from dectool.theory.proofs._phases import Case, Phase, Phases
from dectool.theory.proofs._system import LinearSystem

Key = tuple[str | int, ...]
"""The name of an unknown, followed by its phase and by its oracles or block."""

REMEMBERED = -1
"""Stands for the last gradient of the previous step, among the oracles of a phase."""


class Unknown(NamedTuple):
    """A matrix, or with one axis the diagonal of a matrix, which is broadcast."""

    shape: tuple[int, ...]
    kind: Literal["positive", "symmetric", "free"]


class Product(NamedTuple):
    """The matrix left.T @ unknown @ right, times r² if it is discounted."""

    left: Floats
    key: Key
    right: Floats
    discounted: bool = False


class Inequality(NamedTuple):
    """A sum that must be negative definite, or have a negative diagonal."""

    products: list[Product]
    diagonal: bool = False


class _Window(NamedTuple):
    """Rows of a phase in a block; the columns are the coordinates of V's argument, and each e."""

    before: Floats
    after: list[Floats]
    z: dict[int, Floats]
    e: dict[int, Floats]
    zeta: Floats
    x: Floats


def require_signs(unknowns: dict[Key, Unknown]) -> list[Inequality]:
    """Return the inequalities that make the positive unknowns so."""
    return [
        Inequality([Product(-np.eye(shape[0]), key, np.eye(shape[0]))], diagonal=len(shape) == 1)
        for key, (shape, kind) in unknowns.items()
        if kind == "positive"
    ]


def list_gradients(phase: Phase, case: Case) -> list[int]:
    """Return the positions of the oracles that are the gradients of a case."""
    return [j for j in case.oracles.values() if phase.oracles[j].kind == "gradient"]


def can_remember(phases: Phases, orbit: Orbit) -> bool:
    """Return whether the last gradients of all steps have one reference, as (B2) requires."""
    lasts = [list_gradients(phase, case)[-1:] for phase in phases.period for case in phase.cases]
    if not all(lasts) or phases.period[0].oracles[lasts[0][0]].spread < 1e-6:
        return False
    return orbit.optimal or (len(phases.period) == 1 and lasts == lasts[:1] * len(lasts))


@final
class Program:
    """The unknowns and inequalities of a rate or of a floor.

    Attributes:
        phases: The algorithm on its graphs.
        blocks: The blocks.
        orbit: What the signals are measured from.
        memory: 1 if V depends on the last gradient of the previous step, or else 0.
        floor: Whether it bounds a floor.
        bases: For each block and phase, a basis of the arguments of V that a step can produce.
        unknowns: The shape and kind of each unknown.
        inequalities: All conditions, including the signs of the unknowns.
    """

    def __init__(
        self, phases: Phases, blocks: tuple[Block, ...], orbit: Orbit, memory: int, *, floor: bool
    ) -> None:
        self.phases = phases
        self.blocks = blocks
        self.orbit = orbit
        self.memory = memory
        self.floor = floor
        self.unknowns: dict[Key, Unknown] = {}
        self.inequalities: list[Inequality] = []
        self._width = blocks[0].size if len(blocks) == 1 else 1
        period = range(len(phases.period))
        self.bases = [[self._find_basis(block, t) for t in period] for block in blocks]
        for t in period:
            for b in range(len(blocks)):
                self._require_decrease(t, b)
            self._bound_variances(t)
            if memory:
                self._cancel_values(t)
        if not self.unknowns:  # every motion ends in one step, but the solver needs an unknown
            self._declare(("error",), 1)
        self.inequalities += require_signs(self.unknowns)

    def weigh_floor(self, variance: float, heterogeneity: float) -> dict[Key, float]:
        """Return the coefficients of τ and β in (R10), if α, the unknown ("error",), is 1."""
        unit = self.phases.system.gradient_unit**2
        costs = {"noise": variance / len(self.phases.period), "bias": heterogeneity}
        return {key: costs[str(key[0])] / unit for key in self.unknowns if key[0] in costs}

    def _find_basis(self, block: Block, t: int) -> Floats:
        """Return a basis of the s of (R2) that step t - 1 produces where (R11) is 0."""
        zeta = find_kernel(block.ones.T if self.orbit.heterogeneous else np.eye(block.size))
        unread = np.zeros((2 * self.memory * block.size, 0))
        earlier = scipy.linalg.block_diag(block.motions[t - 1], unread, zeta)
        return find_span(np.hstack(self._build_window(block, t - 1, earlier).after))

    def _build_window(self, block: Block, t: int, basis: Floats) -> _Window:
        """Return the rows that (R1) needs in phase t, for s in the span of a basis."""
        phase = self.phases.period[t]
        step = block.steps[t]
        m = block.size
        unknown = [j for j, oracle in enumerate(phase.oracles) if oracle.kind != "weight"]
        count = basis.shape[1]
        ends = count + m * np.arange(len(unknown))
        before, *errors = np.split(np.eye(count + m * len(unknown)), ends)
        e = dict(zip(unknown, errors, strict=True))
        state, remembered, zeta = np.split(basis @ before, [len(block.motions[t]), -m])
        w = [
            oracle.spread * e.get(j, 0.0) + (oracle.kind == "gradient") * zeta
            for j, oracle in enumerate(phase.oracles)
        ]
        signals = np.vstack([state, *w])
        z = {j: step.inputs[j] @ signals for j in unknown}
        after = []
        for case, following in zip(phase.cases, step.next @ signals, strict=True):
            kept = [rows[list_gradients(phase, case)[-1]] for rows in (z, e) if self.memory]
            after.append(np.vstack([following, *kept, zeta]))
        if self.memory:
            z[REMEMBERED], e[REMEMBERED] = np.split(remembered, 2)
        return _Window(before, after, z, e, zeta, step.x @ signals)

    def _declare(
        self, key: Key, *shape: int, kind: Literal["positive", "symmetric", "free"] = "positive"
    ) -> Key:
        if all(shape):
            self.unknowns[key] = Unknown(shape, kind)
        return key

    def _require_decrease(self, t: int, b: int) -> None:
        """Add the quadratic form of (R1) for phase t and block b, with a floor's α and β."""
        phase = self.phases.period[t]
        then = (t + 1) % len(self.phases.period)
        window = self._build_window(self.blocks[b], t, self.bases[b][t])
        P = self._declare(("P", t, b), len(window.before), len(window.before))
        products = [Product(-window.before, P, window.before, discounted=True)]
        for case, after, x in zip(phase.cases, window.after, window.x, strict=True):
            rows = self.bases[b][then].T @ after
            products.append(Product(case.probability * rows, ("P", then, b), rows))
            if self.floor:
                products.append(Product(case.probability * x, self._declare(("error",), 1), x))
        if self.orbit.heterogeneous:
            products.append(Product(-window.zeta, self._declare(("bias",), 1), window.zeta))
        for j in window.e:
            products += self._constrain_oracle(t, j, b, window)
        for first, second in self._list_pairs(t):
            z = window.z[second]
            e = window.e[second]
            pair = self._declare(("pair", t, first, second), self._width)
            products.append(Product(z + e, pair, z - e - window.z[first] + window.e[first]))
        if products := [term for term in products if term.left.size and term.right.size]:
            self.inequalities.append(Inequality(products))

    def _constrain_oracle(self, t: int, j: int, b: int, window: _Window) -> list[Product]:
        """Return the terms of oracle j: (B1) if centered, or else (R7) and any (R8)."""
        z = window.z[j]
        e = window.e[j]
        tau = self._declare_tau(t, j)
        oracle = None if j == REMEMBERED else self.phases.period[t].oracles[j]
        if oracle is not None and oracle.is_centered:
            earlier = np.eye(int(e[0].argmax()), e.shape[1])
            T = self._declare(("T", t, j, b), len(e), len(e), kind="symmetric")
            N = self._declare(("N", t, j, b), len(e), len(earlier), kind="free")
            return [Product(z, tau, z), Product(-e, T, e), Product(e, N, earlier)]
        products = [Product(z + e, tau, z - e)]
        if oracle is not None and oracle.kind == "projection":
            free = self._declare(("orthogonal", t, j), self._width, kind="free")
            products.append(Product(z + oracle.spread * e, free, e))
        return products

    def _declare_tau(self, t: int, j: int) -> Key:
        """Return the key of the multiplier τ of (R7) or (B1) for oracle j."""
        # Only the mean of the ranks' variances is known, so noise has one multiplier.
        if j != REMEMBERED and self.phases.period[t].oracles[j].kind == "noise":
            return self._declare(("noise", t, j), 1)
        return self._declare(("tau", t, j), self._width)

    def _bound_variances(self, t: int) -> None:
        """Require the diagonal of each T of (B1), summed over the blocks, to be below τ."""
        identity = np.eye(self.phases.schedule.size)
        for j, oracle in enumerate(self.phases.period[t].oracles):
            if oracle.is_centered:
                products = [Product(-identity, self._declare_tau(t, j), identity)]
                for b, block in enumerate(self.blocks):
                    products += [Product(U.T, ("T", t, j, b), U.T) for U in block.bases]
                self.inequalities.append(Inequality(products, diagonal=True))

    def _list_pairs(self, t: int) -> list[tuple[int, int]]:
        """Return the pairs (a, b) of (B2), which have the same point on the orbit."""
        phase = self.phases.period[t]
        pairs: set[tuple[int, int]] = set()
        for case in phase.cases if self.memory else ():
            gradients = list_gradients(phase, case)
            chain = [REMEMBERED, *(gradients if self.orbit.optimal else gradients[-1:])]
            pairs |= {*pairwise(chain), *pairwise(chain[::-1])}
        return sorted(pairs)

    def _cancel_values(self, t: int) -> None:
        """Require a negative coefficient in (R1) of each ψ, which is nonnegative by (R3)."""
        phase = self.phases.period[t]
        identity = np.eye(self._width)
        now = self._declare(("weight", t), self._width)
        then = ("weight", (t + 1) % len(self.phases.period))
        values = defaultdict(list)
        values[REMEMBERED].append(Product(-identity, now, identity, discounted=True))
        for case in phase.cases:
            last = list_gradients(phase, case)[-1]
            values[last].append(Product(case.probability * identity, then, identity))
        for first, second in self._list_pairs(t):
            values[first].append(Product(identity, ("pair", t, first, second), identity))
            values[second].append(Product(-identity, ("pair", t, first, second), identity))
        for j, products in values.items():
            products.append(Product(-identity, ("tau", t, j), identity))
            self.inequalities.append(Inequality(products, diagonal=True))


@final
@dataclass(frozen=True, eq=False)
class BlockCertificate:
    r"""A Lyapunov function on given graphs, with the multipliers that prove its decrease.

    Step k has the phase t = (k - ``system.first_step``) mod ``len(program.phases.period)``. Before
    it, measure the fields of the state from the resting orbit, and divide them by their units. With
    ``memory``, append z and e = (u / L - gain z - ζ) / spread of the last gradient u at z. Append
    ζ, which is 0 for a rate. For each basis U in ``program.blocks[b].bases``, let s stack Uᵀ times
    these vectors, and let B be ``program.bases[b][t]``. Then, summed over the coordinates,

    .. math:: V = \sum_{b, U} s^\top B P B^\top s
       + \sum_i \text{weight}_i\, \psi_i / \text{spread}^2

    with P = ``unknowns["P", t, b]``, the weights ``unknowns["weight", t]`` if there is memory, and
    ψ as for :class:`Certificate`.

    Attributes:
        rate: The expectation of V falls by the square of this factor in every step after
            ``system.first_step``; for push-sum, with its weights at their limit. A floor has 1.
        program: The recursion, its graphs and blocks, and the inequalities.
        unknowns: The value of each unknown of the program.
        bands: Empty; the blocks take the place of bands.
    """

    rate: float
    program: Program
    unknowns: dict[Key, Floats]
    bands: tuple[tuple[float, float], ...] = ()

    def __repr__(self) -> str:
        claim = "a floor" if self.program.floor else f"rate {self.rate:.9g}"
        return f"<Certificate of {claim}, with {len(self.program.blocks)} blocks>"

    @property
    def system(self) -> LinearSystem:
        """The algorithm as a linear system, with the names and units of the signals."""
        return self.program.phases.system

    @property
    def memory(self) -> int:
        """Number of earlier steps that V depends on."""
        return self.program.memory

    def compute_floor(self, variance: float, heterogeneity: float) -> float:
        """Return the floor for the means σ² and ζ² over the ranks, if it is that of a floor."""
        # The right side of (R10), without the term in 1 / K.
        costs = self.program.weigh_floor(variance, heterogeneity)
        total = sum(cost * self.unknowns[key].item() for key, cost in costs.items())
        return float(total / self.unknowns["error",].item())

    def verify(self) -> bool:
        """Return whether every inequality holds by more than rounding error; needs only NumPy."""
        # (R1), the bound on T in (B1), and the signs of the unknowns.
        if not (self.program.phases.weight_rate or 0.0) < self.rate <= 1.0:
            return False
        return all(map(self._holds, self.program.inequalities))

    def _holds(self, inequality: Inequality) -> bool:
        """Return whether an inequality, such as (R1), holds by more than rounding error."""
        terms = []
        for left, key, right, discounted in inequality.products:
            value = self.unknowns[key] * (self.rate**2 if discounted else 1.0)
            terms.append((left, value if value.ndim == 2 else value * np.eye(len(left)), right))
        if not inequality.diagonal:
            return _is_negative(terms)
        total = sum((left * (middle @ right)).sum(axis=0) for left, middle, right in terms)
        size = sum((abs(left) * (abs(M) @ abs(right))).sum(axis=0) for left, M, right in terms)
        return bool(np.all(total < -_ROUNDING * size))
