r"""Whether rounding has moved the largest eigenvalue of a matrix that is not symmetric.

A computed eigenvalue is an exact one of A + E, for rounding errors E of some norm ε. All of those
lie in the pseudospectrum :math:`\{z : \|(z - A)^{-1}\| \ge 1/ε\}`. That is a tiny disk around a
simple or a double eigenvalue, but a large region for a long chain with unequal weights (L. N.
Trefethen & M. Embree, Spectra and Pseudospectra, 2005, sections 2, 3 and 12).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, NoReturn

import numpy as np
from scipy import sparse

from dectool.errors import TopologyError
from dectool.topology._edges import Floats, Ints, Matrix

EPS = float(np.finfo(np.float64).eps)

_ACCURACY = 0.01
"""Largest error of a rate, relative to its distance from 1."""

_RESOLUTION = 1e-10
"""Error that is accepted at any distance from 1."""

_PROBES = ((1.0, 10.0), (-1.0, 10.0), (-3.0, 100.0))
"""Offsets from a rate, in allowed errors, each with a safety factor for ε. The resolvent falls with
the distance from a double eigenvalue, but stays near 1 / ε within a large region."""

Part = tuple[Floats, float]
"""A diagonal block of a block triangular matrix, and the norm of the errors in its entries."""


class Spectrum(NamedTuple):
    """Eigenvalues by decreasing modulus, their rate per step, and whether that is certain."""

    values: Any
    rate: float
    is_certain: bool
    is_rescaled: bool = False

    def check(self, what: str) -> Spectrum:
        """Return the spectrum if it is certain; ``what`` names its rate in the error."""
        if not self.is_certain:
            refuse_uncertain(f"{what} is about {self.rate:.6g}")
        return self


def allow_error(rate: float, margin: float = 0.0) -> float:
    """Return the largest error of a certain rate; one up to ``margin`` is accepted too."""
    return max(_ACCURACY * abs(1.0 - rate), margin)


def is_certain(
    A: Floats, value: complex, steps: int = 1, margin: float = 0.0, noise: float = 0.0
) -> bool:
    """Return whether the pseudospectrum around an eigenvalue ends within the allowed error.

    Args:
        A: A square matrix.
        value: Its computed eigenvalue.
        steps: Number of steps that A covers.
        margin: As in :func:`allow_error`.
        noise: Norm of the errors that A had before its eigenvalues were computed.
    """
    n = A.shape[0]
    rate = abs(value) ** (1.0 / steps)
    error = allow_error(rate, max(margin, _RESOLUTION / steps))
    direction = value / abs(value) if value else 1.0
    epsilon = noise + EPS * max(1.0, float(np.linalg.norm(A)))
    # The norm of a matrix times a few Gaussian vectors is rarely below that of the matrix.
    vectors = np.random.default_rng(0).normal(size=(n, 3))
    for offset, safety in _PROBES:
        if (other := rate + offset * error) <= 0.0:
            continue
        z = np.real_if_close(direction) * np.float64(other) ** steps
        try:
            with np.errstate(all="ignore"):
                solved = np.linalg.solve(z * np.eye(n) - A, vectors)
                if not safety * epsilon * np.linalg.norm(solved) < 1.0:
                    return False
        except np.linalg.LinAlgError:
            return False
    return True


def compute_spectrum(
    parts: Iterable[Part], steps: int = 1, margin: float = 0.0, *, omits_one: bool = False
) -> Spectrum:
    """Return the eigenvalues of some blocks; with ``omits_one``, without the nearest to 1."""
    parts = list(parts)
    spectra = [np.linalg.eigvals(A).astype(np.complex128) for A, _ in parts]
    owners = np.repeat(np.arange(len(parts)), [*map(len, spectra)])
    values = np.concatenate(spectra)
    order = np.argsort(-np.abs(values))
    if omits_one:
        order = order[order != np.abs(values - 1.0).argmin()]
    if not len(order):
        return Spectrum(values[order], 0.0, True)
    top = values[order[0]]
    A, noise = parts[owners[order[0]]]
    rate = float(np.abs(top) ** (1.0 / steps))
    return Spectrum(values[order], rate, is_certain(A, top, steps, margin, noise))


def confirm(
    first: Spectrum, compute_again: Callable[[], Spectrum], margin: float = 0.0
) -> Spectrum:
    """Return a spectrum, or else the second one if that is certain and has another rate."""
    if first.is_certain or not (second := compute_again()).is_certain:
        return first
    if abs(first.rate - second.rate) <= allow_error(second.rate, max(margin, _RESOLUTION)) / 2:
        return first._replace(is_certain=True)
    return second._replace(is_rescaled=True)


def split_and_scale(A: Any, ranks: Ints, noise: float = EPS) -> Iterator[Part]:
    """Yield blocks that have the eigenvalues of a matrix, and are closer to symmetric.

    Args:
        A: The matrix, dense or sparse, whose zeros are exact.
        ranks: The rank of each row.
        noise: The error of its other entries.
    """
    A = sparse.csr_array(A)
    labels = label_blocks(A)
    for label in range(labels.max() + 1):
        rows = np.flatnonzero(labels == label)
        block = A[rows][:, rows].toarray()
        logs = _find_symmetrizer(block, ranks[rows])
        exponents = logs - logs[:, None]
        capped: Any = np.minimum(exponents, 100.0)
        factors = np.exp(capped) * (block != 0.0)
        yield block * factors, noise * float(np.linalg.norm(factors))


def label_blocks(A: Matrix) -> Ints:
    """Return for each row its diagonal block in the block triangular form, numbered from 0."""
    from scipy.sparse.csgraph import connected_components

    # SciPy's csgraph routines may need writable arrays.
    return np.asarray(connected_components(A.copy(), connection="strong")[1])


def _find_symmetrizer(A: Floats, ranks: Ints) -> Floats:
    """Return log d for each row, so that A_ij d_j / d_i weighs both directions of a link alike.

    The rows of a rank share one d. If no d fits all links, it is the least-squares solution.
    """
    _, ranks = np.unique(ranks, return_inverse=True)
    weights = np.zeros((ranks.max() + 1,) * 2)
    np.add.at(weights, (ranks[:, None], ranks), np.abs(A))
    links = np.sqrt(weights * weights.T)
    logs = np.log(np.where(links > 0.0, weights, 1.0))
    laplacian = np.diag(links.sum(axis=1)) - links
    imbalance = (links * (logs - logs.T)).sum(axis=1) / 2
    return np.asarray(np.linalg.lstsq(laplacian, imbalance)[0][ranks])


def refuse_uncertain(estimate: str) -> NoReturn:
    """Raise TopologyError for a result that depends on an uncertain eigenvalue."""
    raise TopologyError(
        f"{estimate}, but that is uncertain: the largest eigenvalue may be off by more than 1% of "
        "its distance from 1. Rounding errors move it, usually outward, on long directed chains, "
        "whose runs also have long transients; on a large graph, many modes may decay almost "
        "equally slowly. Use fewer ranks, or measure a run with dectool.solve and history.rate()"
    )
