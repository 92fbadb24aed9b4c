"""The effective number of neighbors of a rank."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_float
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._edges import Floats, Matrix
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology._validation import TOLERANCE
from dectool.topology.io._argument import convert_topology
from dectool.topology.schedules._law import Law
from dectool.topology.schedules._sample import find_law
from dectool.topology.schedules._sampled_law import SampledLaw
from dectool.topology.spectra import _spectrum
from dectool.topology.spectra._arguments import check_size
from dectool.topology.spectra._circulant import circulant_eigenvalues
from dectool.topology.spectra._lanczos import cheap_to_factor

_TINY = 1e-8
"""Below this gamma, two terms of the series in gamma are exact to rounding."""
_STEP = 1e-30


@holds_caches
def effective_number_of_neighbors(topology: Topology | Schedule | Any, gamma: float) -> float:
    r"""Return the effective number of neighbors of a rank, for the decay factor gamma.

    .. math:: n_W(\gamma) = \frac{1/(1 - \gamma)}
        {\frac1n \sum_i |\lambda_i|^2 / (1 - \gamma |\lambda_i|^2)},

    the ratio of the variances of the independent random walks :math:`z^+ = \sqrt\gamma\, z + \xi`
    and the coupled ones :math:`z^+ = W (\sqrt\gamma\, z + \xi)`. It is 1 without communication, n
    for full averaging, and n for γ → 1 on every connected graph with slem < 1. The formula holds
    for a normal W; for others, as on most directed graphs, the variances solve a Lyapunov equation.
    For schedules they are averaged over a period, or over the random steps. Without a period or a
    ``law``, the result is an estimate, as in :func:`mean_square_rate`.

    Args:
        topology: A topology of up to 3000 ranks; more if W is circulant, as for rings
            and exponential graphs, or symmetric with sparse factors, as for grids. Or a schedule
            of at most 500 ranks.
        gamma: Decay factor, at least 0, below 1.

    Raises:
        ArgumentError: gamma is out of range, or the graph is too large.
        TopologyError: The steps of a random schedule are evidently not IID, or the
            variances did not converge, or are unbounded, as with weights that amplify some
            differences.

    Example:
        >>> from dectool import topology
        >>> t = topology.ring(16)
        >>> [round(topology.effective_number_of_neighbors(t, g), 2) for g in (0.0, 0.999)]
        [3.0, 15.63]

    References:
        T. Vogels, H. Hendrikx, M. Jaggi, Beyond spectral gap: the role of the topology in
        decentralized learning, NeurIPS 2022.
    """
    topology = convert_topology(topology)
    gamma = check_float("gamma", gamma, least=0, below=1, bools=True)
    alone = 1.0 / (1.0 - gamma)
    if isinstance(topology, Topology):
        return alone / _topology_variance(topology, gamma)
    name = topology.name
    if topology.size > _spectrum.DENSE:
        raise ArgumentError(
            f"effective_number_of_neighbors of {name}: schedules are computed only up to "
            f"size {_spectrum.DENSE}; use a topology, or a smaller graph of the same family"
        )
    if topology.period == 1:
        return alone / _topology_variance(topology.at(0), gamma)
    if topology.period is not None:
        steps = [topology.at(k).W for k in range(topology.period)]
        return alone / _periodic_variance(steps, gamma, name)

    def count(law: Law) -> float:
        return alone / float(_covariance(law, gamma, name).trace() / law.size)

    if (known := find_law(topology)) is not None:
        return count(known)
    return SampledLaw("effective_number_of_neighbors", topology).estimate(count)


def _topology_variance(topology: Topology, gamma: float) -> float:
    """Return the variance of a rank's walk: for a normal W, the mean of |λ|² / (1 - γ |λ|²)."""
    if not topology.is_normal:
        check_size("effective_number_of_neighbors", topology, "use symmetric weights")
        return _periodic_variance([topology.W], gamma, topology.name)
    if topology.size <= _spectrum.DENSE_RESCUE:
        return _spectral_variance(topology.eigenvalues, gamma, topology.name)
    values = circulant_eigenvalues(topology.W)
    if values is not None:
        return _spectral_variance(values, gamma, topology.name)
    if topology.is_symmetric and cheap_to_factor(topology.W):
        return _variance_by_lu(topology.W, gamma, topology.name)
    raise ArgumentError(
        f"effective_number_of_neighbors of {topology.name}: all eigenvalues are needed, and they "
        f"are computed only up to size {_spectrum.DENSE_RESCUE}; above that, W must be circulant, "
        "or symmetric with sparse factors, as for a grid; study a smaller graph of the same family"
    )


def _spectral_variance(values: NDArray[Any], gamma: float, name: str) -> float:
    squares = np.square(np.abs(values))
    if _grows(float(squares.max()), gamma):
        raise _unbounded_error(name, gamma)
    return float(np.mean(squares / (1.0 - gamma * squares)))


def _grows(square: float, gamma: float) -> bool:
    """Return whether a variance that a step multiplies by gamma * ``square`` is unbounded."""
    # Rounding may put the eigenvalue 1, which is harmless, on either side of 1.
    return square > 1.0 + TOLERANCE and gamma * square >= 1.0


def _unbounded_error(name: str, gamma: float) -> TopologyError:
    return TopologyError(
        f"effective_number_of_neighbors of {name}: at gamma={gamma:g} the variance of the walks "
        "grows without bound, since W makes some differences larger; use a smaller gamma, or "
        "weights that are not negative"
    )


def _variance_by_lu(W: Matrix, gamma: float, name: str) -> float:
    r"""Return the mean of λ² / (1 - γ λ²) over the eigenvalues of symmetric W, from determinants.

    With :math:`s^2 = \gamma`, it is :math:`-\frac{1}{2sn} \frac{d}{ds} \log\det(I - sW)(I + sW)`.
    The derivative is computed by the complex-step method, which is exact to rounding, so no
    stochastic trace estimation is needed. The sparse factors of expanders would fill in;
    ``cheap_to_factor`` excludes them.
    """
    from scipy.sparse.linalg import splu

    n = W.shape[0]
    if gamma < _TINY:
        square: Matrix = W @ W
        return float((W.multiply(W).sum() + gamma * square.multiply(square).sum()) / n)
    s, total = math.sqrt(gamma), 0.0
    identity = sparse.eye_array(n)
    for sign in (-1.0, 1.0):
        step: Any = sign * W
        shifted = identity + s * step + 1j * _STEP * step
        lu = splu(
            shifted.tocsc(),
            permc_spec="MMD_AT_PLUS_A",
            diag_pivot_thresh=0.0,
            options={"SymmetricMode": True},
        )
        pivots = lu.U.diagonal()
        if not (pivots.real > 0).all():
            raise _unbounded_error(name, gamma)
        total += float((pivots.imag / pivots.real).sum()) / _STEP
    return -total / (2.0 * s * n)


def _periodic_variance(steps: list[Matrix], gamma: float, name: str) -> float:
    """Return the variance of a rank's walk, from the fixed point of the covariance."""
    n = steps[0].shape[0]
    A, B = np.eye(n), np.zeros((n, n))
    for W in steps:
        A = np.asarray(W @ A)
        B = _propagate(W, B, gamma)
    if _grows(float(np.abs(np.linalg.eigvals(A)).max()) ** 2, gamma ** len(steps)):
        raise _unbounded_error(name, gamma)
    A *= gamma ** (len(steps) / 2)
    # Each round doubles the number of periods that the solution of C = A C Aᵀ + B covers.
    while np.abs(A).max() > 1e-18:
        B = B + A @ B @ A.T
        A = A @ A
    total = 0.0
    for W in steps:
        B = _propagate(W, B, gamma)
        total += float(B.trace()) / n
    return total / len(steps)


def _propagate(W: Matrix, C: Floats, gamma: float) -> Floats:
    """Return W (γ C + I) Wᵀ."""
    return np.asarray(W @ (W @ (gamma * C + np.eye(len(C)))).T)


def _covariance(law: Law, gamma: float, name: str) -> Floats:
    """Return C = E[W (γ C + I) Wᵀ]."""
    from scipy.sparse.linalg import LinearOperator, gmres

    n = law.size

    def apply(v: Floats) -> Floats:
        X = v.reshape(n, n)
        return np.asarray((X - gamma * law.forward(X)).ravel())

    operator = LinearOperator((n * n, n * n), matvec=apply, dtype=np.float64)
    right = law.forward(np.eye(n)).ravel()
    found, failed = gmres(operator, right, rtol=1e-13, atol=0.0, restart=60, maxiter=50)
    if failed:
        raise TopologyError(
            f"effective_number_of_neighbors of {name} did not converge at gamma={gamma:g}; use a "
            "smaller gamma"
        )
    C: Floats = np.asarray(found.reshape(n, n))
    # Beyond the limit of stability the equation has a solution too, which is not a covariance.
    least, most = np.linalg.eigvalsh((C + C.T) / 2)[[0, -1]]
    if least < -TOLERANCE * abs(most):
        raise _unbounded_error(name, gamma)
    return C
