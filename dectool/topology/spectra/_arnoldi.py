r"""The rate of a linear map from its products with vectors, by Arnoldi's method.

SciPy's ``eigs`` does not serve: it does not tell conserved quantities from slow modes, and may miss
the largest eigenvalue. Here the start vector is Gaussian, so it has a weight w of about 1 / √N
along each left eigenvector, and no restart discards it. A rate is certain after three tests:

- Conserved quantities have that weight too, so their Ritz values converge to 1, where the test of
  the dense matrix removes them. One that is still on its way, or that is not yet separated from a
  slow mode, is the largest Ritz value, and fails the next test.
- The largest Ritz value has an ordinary weight, and its error, the residual times the condition
  number, is small. It also passes the test of rounding errors that a dense matrix gets.
- No eigenvalue is larger. The next basis vector is :math:`p(M) v_0`, for the polynomial p whose
  roots are the Ritz values, so :math:`w\,|p(\lambda)| \le 1`. If |p| is large on a circle around
  the roots, it is larger outside, and no eigenvalue is there (as in Kuczyński & Woźniakowski, SIAM
  J. Matrix Anal. Appl. 13(4), 1992, for symmetric matrices).

If a basis of limited size leaves the rate uncertain, the method starts again on a power of M.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, final

import numpy as np
import scipy  # it loads its slow submodules at their first use

from dectool._display._progress import progress_bar, refresh_progress
from dectool._utils._memory import memory_limit
from dectool.topology._edges import Floats
from dectool.topology.spectra import _rounding_error
from dectool.topology.spectra._conserved import CONSERVED, nonconserved_basis

Product = Callable[[Floats], Floats]

POWERS = (1, 3, 7, 13, 31, 61, 127, 251, 509)
"""Powers of M. They are primes, so two of them take no eigenvalue to 1 except 1 itself."""

VECTORS = 250
"""Size of a basis, if memory holds it."""

_MISSED = 0.02
"""Weight, relative to a typical one, above which eigenvalues just beyond that error are found."""

_SPURIOUS = 1e-4
"""Relative weight below which a Ritz value comes from rounding errors, not from the start."""

_SENSITIVE = 100.0
"""Condition number from which a second start vector must confirm a rate. Rounding can join Jordan
blocks at 1 into a long one, whose Ritz values are far from 1 and seem accurate."""

_ZERO = 1e-7
"""Spectral radius that counts as 0; rounding moves a double eigenvalue about as far."""

_REVIEW = 5
"""Vectors between two evaluations of the Ritz values."""

_FEWEST = 100
"""Vectors that are spent on further digits, even if 1% is reached before."""


@final
@dataclass(frozen=True)
class RateEstimate:
    """A rate per step.

    Attributes:
        value: The best estimate.
        error: Its estimated error.
        is_certain: Whether the error is as small as required, and no mode is slower.
        condition: The largest condition number of its Ritz value and of the conserved ones.
        has_conserved: Whether it excludes an eigenvalue 1.
    """

    value: float
    error: float
    is_certain: bool
    condition: float = 1.0
    has_conserved: bool = False


def estimate_rate(
    product: Product, size: int, period: int, margin: float, *, conserves: bool = True
) -> RateEstimate:
    """Return the spectral radius of M to the power 1 / period, without conserved quantities.

    Args:
        product: Returns M v for a vector v.
        size: The length of v.
        period: Number of steps that M covers.
        margin: An error that is accepted even if it exceeds 1% of the distance from 1.
        conserves: Whether eigenvalues 1 are conserved quantities; otherwise they count.
    """
    rng = np.random.default_rng(0)
    noise = _measure_noise(product, size)
    power = 1
    while True:
        new_run = partial(_Arnoldi, product, power, period, noise, margin, conserves)
        estimate = new_run(rng.normal(size=size)).run()
        if estimate.is_certain and estimate.condition > _SENSITIVE:
            estimate = new_run(rng.normal(size=size)).confirm(estimate)
        # The power of the rate must stay far above the rounding error of conserved quantities.
        decay = period * abs(math.log(max(estimate.value, _ZERO)))
        most = math.log(1e-3 / _find_tolerance(noise)) / max(decay, 1e-300)
        higher = [other for other in POWERS if power < other <= min(8 * power, most)]
        if estimate.is_certain or not higher:
            return estimate
        power = higher[-1]


def _measure_noise(product: Product, size: int) -> float:
    """Return the rounding error of a product with a vector of length 1."""
    u, v = np.random.default_rng(1).normal(size=(2, size))
    defect = np.linalg.norm(product(u + v) - product(u) - product(v)) / np.linalg.norm(u + v)
    return max(float(defect), float(np.finfo(np.float64).eps))


def _find_tolerance(noise: float) -> float:
    """Return the distance from 1 of a conserved quantity, given a product's relative error."""
    return max(CONSERVED, 10.0 * noise)


def count_vectors(size: int, wanted: int) -> int:
    """Return how many vectors of a size a basis may have."""
    return min(wanted, size, max(10, memory_limit() // (4 * 8 * size)))


@final
class _Arnoldi:
    """Arnoldi's method on A = M^power: A V[:m].T = V[: m + 1].T H[: m + 1, :m] after m steps."""

    def __init__(
        self,
        product: Product,
        power: int,
        period: int,
        noise: float,
        margin: float,
        conserves: bool,
        start: Floats,
    ) -> None:
        self._product = product
        self._power = power
        self._steps = power * period
        # A Jordan block amplifies the errors of the earlier factors.
        self._noise = max(power * noise, _measure_noise(self._multiply, len(start)))
        self._tolerance = power * _find_tolerance(noise)
        self._margin = margin
        self._conserves = conserves
        self._size = len(start)
        # On M itself, a long basis costs far more than its products.
        self._most = count_vectors(self._size, _FEWEST if power == 1 else VECTORS)
        self._V = np.empty((self._most + 1, self._size))
        self._V[0] = start / np.linalg.norm(start)
        self._H = np.zeros((self._most + 1, self._most))
        self._m = 0

    def run(self) -> RateEstimate:
        """Extend the basis until the rate is certain, and return it or the last estimate."""
        best = RateEstimate(math.nan, math.inf, False)
        with progress_bar(None, "rate", self._most * self._steps) as advance:
            while self._m < self._most:
                is_invariant = self._extend()
                if not np.isfinite(self._H).all():
                    break
                advance(self._m * self._steps)
                refresh_progress()
                if not (is_invariant or self._m % _REVIEW == 0 or self._m == self._most):
                    continue
                estimate = self._review()
                apart = abs(estimate.value - best.value)
                if best.is_certain and estimate.is_certain and apart > self._allow(best.value):
                    return RateEstimate(best.value, apart, False)
                best = min(best, estimate, key=lambda rate: (not rate.is_certain, rate.error))
                # The products of a graph are cheaper than those of an algorithm.
                has_digits = (
                    best.error <= (1e-9 if self._conserves else 1e-12) or self._m >= _FEWEST
                )
                if is_invariant or (best.is_certain and has_digits):
                    break
        return best

    def confirm(self, estimate: RateEstimate) -> RateEstimate:
        """Return the estimate of another start vector, which stays certain if this one agrees."""
        second = self.run()
        apart = abs(second.value - estimate.value)
        # Two spurious values would agree by chance within the allowed error, but not within theirs.
        if second.is_certain and apart <= second.error + estimate.error:
            return estimate
        return RateEstimate(estimate.value, max(apart, estimate.error), False)

    def _multiply(self, v: Floats) -> Floats:
        for _ in range(self._power):
            v = self._product(v)
        return v

    def _extend(self) -> bool:
        """Add a vector to the basis; return whether its span is invariant instead."""
        m = self._m
        V = self._V[: m + 1]
        w = self._multiply(V[m])
        length = np.linalg.norm(w)
        for _ in range(2):  # the second pass restores orthogonality
            h = V @ w
            w = w - h @ V
            self._H[: m + 1, m] += h
        self._H[m + 1, m] = rest = np.linalg.norm(w)
        self._m += 1
        if not rest > 1e-15 * length:
            return True
        self._V[m + 1] = w / rest
        return False

    def _review(self) -> RateEstimate:
        m = self._m
        H = self._H[:m, :m]
        spectrum: Any = scipy.linalg.eig(H, left=True)
        values, left, right = spectrum
        cosines = np.abs(np.sum(left.conj() * right, axis=0))
        conditions = 1.0 / np.maximum(cosines, 1e-16)
        rounding = 10.0 * self._noise * conditions
        errors = self._H[m, m - 1] * np.abs(right[-1]) * conditions + rounding

        basis = nonconserved_basis(H, self._tolerance) if self._conserves else np.eye(m)
        count = m - basis.shape[1]
        conserved = np.argsort(np.abs(values - 1.0))[:count]
        moduli = np.abs(values)
        moduli[conserved] = 0.0
        # Beyond rounding error, a split Jordan block at 1 cannot be told from a slow mode.
        is_one = np.abs(values - 1.0) <= self._tolerance + 10.0 * rounding
        top = int(np.argmax(moduli))
        radius = float(moduli[top])
        spread = float(errors[top]) if radius else 0.0
        if abs(radius - 1.0) <= self._tolerance:
            radius = 1.0  # an oscillation that neither grows nor decays is not stable
        if radius <= 1e-3 * self._tolerance:
            radius = 0.0

        rate = radius ** (1.0 / self._steps)
        error = rate - max(radius - spread, 0.0) ** (1.0 / self._steps)
        allowed = self._allow(rate)
        is_zero = self._power == 1 and radius + spread <= _ZERO
        weight = abs(left[0, top]) * math.sqrt(self._size)
        is_certain = (
            (error <= allowed or is_zero)
            and bool(is_one[conserved].all())
            and (is_zero or not radius or weight > _SPURIOUS)
            and (self._power == 1 or radius > 10.0 * self._tolerance)
            and self._excludes(max((rate + allowed) ** self._steps, _ZERO), values)
            and not (count and self._is_aliased())
        )
        if is_certain and radius and not is_zero:
            core = basis.T @ H @ basis
            is_certain = _rounding_error.is_certain(
                core, values[top], self._steps, allowed, self._noise
            )
        condition = float(conditions[[top, *conserved]].max())
        return RateEstimate(rate, error, is_certain, condition, count > 0)

    def _allow(self, rate: float) -> float:
        """Return the largest error of a certain rate."""
        return _rounding_error.allow_error(rate, max(self._margin, self._tolerance / self._steps))

    def _excludes(self, radius: float, roots: Any) -> bool:
        """Return whether |p| on a circle is too large for an eigenvalue of an ordinary weight."""
        angles = np.concatenate([np.angle(roots), np.linspace(0.0, math.pi, 2 * self._m)])
        distances = np.abs(radius * np.exp(1j * angles)[:, None] - roots)
        norms = np.diagonal(self._H, -1)[: self._m]
        log_p = np.log(np.maximum(distances, 1e-300) / np.maximum(norms, 1e-100)).sum(axis=1)
        return bool(log_p.min() > math.log(math.sqrt(self._size) / _MISSED))

    def _is_aliased(self) -> bool:
        """Return whether the vector that A leaves unchanged is an oscillation of M."""
        m = self._m
        v = np.linalg.svd(self._H[:m, :m] - np.eye(m))[2][-1] @ self._V[:m]
        return self._power > 1 and bool(np.linalg.norm(self._product(v) - v) > 1e-3 / self._power)
