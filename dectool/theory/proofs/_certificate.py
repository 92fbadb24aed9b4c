"""The inequalities that prove a rate, and their check without a solver.

Signals are measured from a *reference*, the limit or resting orbit (R12). The rate is r if

    (R1)  E V⁺ - r² V + Σ multiplier × constraint ≤ 0  for all values of the signals, where
    (R2)  V = sᵀ P s + weightsᵀ ψ,  with P positive definite and weights ≥ 0.

s is the state and any signals in memory. Each constraint has a nonnegative expectation in a run.
An L-smooth, μ-strongly convex function with gradients u at points y, and the Bregman divergence f
from the reference, satisfies (Taylor, Hendrickx & Glineur, Math. Program. 161, 2017)

    (R3)  ψ = (L - μ) (f - μ |y|² / 2) - |u - μ y|² / 2 ≥ 0,
    (R4)  ψ_a - ψ_b + <u_b - μ y_b, (L y_b - u_b) - (L y_a - u_a)> ≥ 0.

So (R1) is a quadratic form that must be negative, plus ψ with coefficients that must be negative.
Stacked disagreements z that the same W of a :class:`Mixing` maps to v satisfy

    (R5)  (v - low z)ᵀ R (high z - v) ≥ 0  for every symmetric positive definite R,
    (R6)  zᵀ (S - Sᵀ) v = 0  for every S, if W is symmetric.

An *oracle* (gradient, proximal step, compressor, delay or noise) maps z to gain z + spread e, with

    (R7)  |z|² - |e|² ≥ 0  on each rank, in mean square if it is random (the sector bound),
    (R8)  <gain z + spread e, e> = 0  for a projection,
    (R9)  E <e_i, h> = 0  for a centered e, where h is an earlier signal or another rank's e.

Noise has the variance σ² in place of |z|². A floor has r = 1 and adds α |x - x*|² - β |ζ|² to (R1),
where ζ is the deviation of the local gradients at x* from their mean. The sum over K steps gives

    (R10) mean of E |x - x*|² ≤ (τ σ² + β ζ²) / α + O(1 / K),

with means over the ranks, and τ the sum of the noise's multipliers per step. With the state ξ_t
before step t of the period, the conserved quantities c and the reference are defined by

    (R11) c_{t+1}ᵀ ξ_{t+1} = c_tᵀ ξ_t  whatever the unknown calls return; c has the period too,
    (R12) ξ_{t+period} = ξ_t  for all draws, with the run's cᵀ ξ, no noise, and z = e = 0 for
          compressors and delays (the rest condition),
    (R13) x = y = x* and u_i = ∇f_i(x*)  in every step, if the reference is the optimum; without
          gradients, x* is the mean of the starting points.

So (R1) is needed only where cᵀ ξ = 0. On quadratics with linear oracles, T steps are a matrix M on
the motions that a run can excite. Its spectral radius ρ bounds every provable rate from below:

    (R14) r ≥ ρ(M)^(1/T); with random draws, r² ≥ ρ(X ↦ E M X Mᴴ)^(1/T).

Summed over the ranks, (R1) is one matrix inequality for the mean and one for the disagreement,
whatever the number of ranks and variables (Sundararajan, Van Scoy & Lessard, IEEE Trans. Control
Netw. Syst. 7(4), 2020). With *memory*, V also depends on earlier steps, which admits constraints
between steps (Taylor, Van Scoy & Lessard, ICML 2018). A fixed symmetric W also keeps its
eigenspaces apart, so each *band* of eigenvalues may have its own matrix and inequality.

The limit exists: the inequalities also hold for the linear system of the secants between any two
states, so the displacement of a period grows with the distance between them, and takes every value.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple, cast, final

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.theory.proofs._conserved_quantities import Limit
from dectool.theory.proofs._mixing import Mixing
from dectool.theory.proofs._system import LinearSystem

_ROUNDING = 1e-13
"""An inequality must hold by this share of the size of its terms, some 400 rounding errors."""
_PAIRED = 4
"""Number of earlier gradients that a gradient is compared with."""

Term = tuple[Floats, Floats, Floats]
"""The matrix left.T @ middle @ right; the middle may be a stack of matrices."""


class Channel(NamedTuple):
    """The averages of a window that use the same W: rows of the vectors sent and received."""

    mixing: Mixing
    sent: Floats
    received: Floats

    @property
    def deviation(self) -> Floats:
        """Return the e in v = center z + radius e, with which (R5) reads |e| <= |z|."""
        low, high = self.mixing.low, self.mixing.high
        return cast("Floats", (2 * self.received - (low + high) * self.sent) / (high - low))


class Band(NamedTuple):
    """The disagreements in a band of eigenvalues: the averages, and a basis of the signals."""

    channels: tuple[Channel, ...]
    basis: Floats


@final
@dataclass(frozen=True, eq=False)
class Window:
    """The N signals of a step and of the steps in memory, as rows of coefficients.

    Attributes:
        before: The arguments of the Lyapunov function before the step, shape (a, N).
        after: Its arguments after the step, shape (a', N).
        slopes: For each constraint on the functions, u_b - μ y_b; shape (c, N).
        shifts: For each, (L y_b - u_b) - (L y_a - u_a); shape (c, N).
        values: For each, the coefficients of the function values ψ; shape (c, m).
        remembered: Number of function values that belong to the steps in memory.
        bands: The disagreements, in one or more bands of eigenvalues.
        mean: Basis of the possible mean signals, shape (N, .).
    """

    before: Floats
    after: Floats
    slopes: Floats
    shifts: Floats
    values: Floats
    remembered: int
    bands: tuple[Band, ...]
    mean: Floats


class Unknowns(NamedTuple):
    """The Lyapunov function before a step of the period, and the multipliers of that step.

    Attributes:
        P: Matrix of the quadratic form in the mean signals.
        Q: For each band, the matrix of the quadratic form in the disagreements.
        weights: Weights of the function values ψ of the steps in memory.
        functions: Multipliers of the constraints on the functions.
        R: For each band and channel, the positive definite multiplier of its inequality.
        S: For each band and channel, the multiplier of its symmetry, of which S - S.T is used.
    """

    P: Any
    Q: tuple[Any, ...]
    weights: Any
    functions: Any
    R: tuple[tuple[Any, ...], ...]
    S: tuple[tuple[Any, ...], ...]

    def list_positive(self) -> list[Any]:
        """Return the matrices of (R2) and (R5) that must be positive definite."""
        return [self.P, *self.Q, *(R for band in self.R for R in band)]


class Ansatz(NamedTuple):
    """The form of a Lyapunov function.

    Attributes:
        memory: Number of earlier steps that it depends on.
        changing: The class whose matrix may differ from step to step, if any.
        bands: The bands of eigenvalues, if it has several; the system then has one fixed W.
    """

    memory: int
    changing: Mixing | None = None
    bands: tuple[Mixing, ...] = ()


def build_windows(
    system: LinearSystem, limit: Limit, mu: float, ansatz: Ansatz
) -> tuple[Window, ...]:
    """Return the window of each step of the period, which holds the rows of (R1).

    Args:
        system: A normalized system, whose L is 1.
        limit: Its limit.
        mu: The smallest curvature, divided by L.
        ansatz: The form of the Lyapunov function.
    """
    count = len(system.period)
    phases = [[j % count for j in range(k - ansatz.memory, k + 1)] for k in range(count)]
    return tuple(_build_window(system, limit, mu, steps, ansatz) for steps in phases)


def _build_window(
    system: LinearSystem, limit: Limit, mu: float, phases: list[int], ansatz: Ansatz
) -> Window:
    """Return the rows of (R2) and (R4) to (R6) for the last of some phases, given (R11)."""
    steps = [system.period[k] for k in phases]
    first = len(steps[0].fields)
    basis = np.eye(first + sum(len(step.mixings) for step in steps))
    states = [basis[:first]]
    unused = basis[first:]
    gradients: list[tuple[int, Floats, Floats]] = []
    averages: dict[tuple[Mixing, int], list[tuple[Floats, Floats]]] = {}
    for position, step in enumerate(steps):
        signals = np.vstack([states[-1], unused[: len(step.mixings)]])
        unused = unused[len(step.mixings) :]
        for call, mixing in enumerate(step.mixings):
            rows = step.inputs[call] @ signals, step.outputs[call] @ signals
            if not isinstance(mixing, Mixing):
                # Two gradients can be compared only if they have the same limit.
                kind = 0 if limit.exact else phases[position] + len(system.period) * call
                gradients.append((kind, *rows))
            else:
                matrix = (mixing, position if (mixing.base or mixing) is ansatz.changing else 0)
                averages.setdefault(matrix, []).append(rows)
        states.append(step.next @ signals)
    channels = [Channel(key[0], *np.swapaxes(rows, 0, 1)) for key, rows in averages.items()]
    in_mean = [limit.conserved_mean[phases[0]] @ states[0]]
    in_mean += [channel.received - channel.sent for channel in channels]
    scalar = [channel for channel in channels if channel.mixing.is_scalar]
    apart = [limit.conserved_disagreement[phases[0]] @ states[0]]
    apart += [received - mixing.low * sent for mixing, sent, received in scalar]
    if limit.single_rank:
        apart = [basis]
    varying = tuple(channel for channel in channels if not channel.mixing.is_scalar)
    bands = [tuple(channel._replace(mixing=band) for channel in varying) for band in ansatz.bands]
    slopes, shifts, values = _interpolate(gradients, mu, len(basis))
    return Window(
        before=basis[: len(basis) - len(steps[-1].mixings)],
        after=np.vstack([states[1], basis[first + len(steps[0].mixings) :]]),
        slopes=slopes,
        shifts=shifts,
        values=values,
        remembered=sum(len(step.gradient_calls) for step in steps[:-1]),
        bands=tuple(_build_band(band, np.vstack(apart)) for band in bands or [varying]),
        mean=_find_null_space(np.vstack(in_mean)),
    )


def _build_band(channels: tuple[Channel, ...], zeros: Floats) -> Band:
    """Return a band for (R5) in whose basis the deviations are unit vectors, however narrow."""
    change = np.eye(zeros.shape[1])
    for channel in channels:
        change[channel.received.argmax(axis=1)] = channel.deviation
    inverse = scipy.linalg.solve_triangular(change, np.eye(len(change)), lower=True)
    return Band(channels, inverse @ _find_null_space(zeros @ inverse))


def _find_null_space(rows: Floats) -> Floats:
    """Return an orthonormal basis of the signals that some rows, such as (R11), map to 0."""
    # The rows are independent, so no threshold on singular values is involved.
    return np.asarray(np.linalg.qr(rows.T, mode="complete").Q[:, len(rows) :], np.float64)


def _interpolate(
    gradients: list[tuple[int, Floats, Floats]], mu: float, size: int
) -> tuple[Floats, Floats, Floats]:
    """Return the slopes, shifts and values of (R4) for pairs; point ``count`` is the limit."""
    count = len(gradients)
    slopes = [u - mu * y for _, y, u in gradients]
    slope = np.array([*slopes, np.zeros(size)])
    shifts = [y - u for _, y, u in gradients]
    shift = np.array([*shifts, np.zeros(size)])
    value = np.eye(count + 1, count)
    pairs = [(count, b) for b in range(count)]
    for b in range(count):
        earlier = [a for a in range(b) if gradients[a][0] == gradients[b][0]]
        pairs += [pair for a in earlier[-_PAIRED:] for pair in ((a, b), (b, a))]
    first, second = np.array(pairs, np.intp).reshape(-1, 2).T
    return slope[second], shift[second] - shift[first], value[first] - value[second]


def list_inequalities(
    window: Window, now: Unknowns, then: Unknowns, factor: float
) -> tuple[list[list[Term]], Floats]:
    """Return (R1): the matrix terms for the mean and each band, and the coefficients of ψ.

    The matrices must be negative definite, and the coefficients negative. If the unknowns have a
    leading axis, so have the results.

    Args:
        window: The step.
        now: Its unknowns.
        then: Those of the next step.
        factor: The square of the rate.
    """

    def change(before: Floats, after: Floats) -> list[Term]:
        """Return the terms of V⁺ - r² V for the quadratic part of (R2)."""
        return [
            (window.after, after, window.after),
            (window.before, -factor * before, window.before),
        ]

    diagonal = now.functions[..., None] * np.eye(len(window.values))
    functions: list[Term] = [(window.slopes, diagonal, window.shifts)]
    values = now.functions @ window.values
    values[..., : window.remembered] -= factor * now.weights
    values[..., values.shape[-1] - then.weights.shape[-1] :] += then.weights
    matrices = [_restrict(change(now.P, then.P) + functions, window.mean)]
    for band, (channels, basis) in enumerate(window.bands):
        terms = change(now.Q[band], then.Q[band]) + functions
        for channel, R, S in zip(channels, now.R[band], now.S[band], strict=True):
            z, e = channel.sent, channel.deviation
            terms.append((z + e, R, z - e))
            if S.size:
                terms.append((z, S - S.mT, e))
        matrices.append(_restrict(terms, basis))
    return matrices, values


def _restrict(terms: list[Term], basis: Floats) -> list[Term]:
    """Return some terms of (R1) on the span of a basis."""
    return [(left @ basis, middle, right @ basis) for left, middle, right in terms]


def add_terms(terms: list[Term]) -> Floats:
    """Return the symmetric matrix of the quadratic form that some terms add up to."""
    total: Floats = np.asarray(sum(left.T @ middle @ right for left, middle, right in terms))
    return (total + total.mT) / 2


@final
@dataclass(frozen=True, eq=False)
class Certificate:
    r"""A Lyapunov function with the multipliers that prove its decrease.

    Before step k of a period, with the signals :math:`s_i` of rank i measured from the limit and
    :math:`\bar s` their mean,

    .. math:: V = \sum_i \bar s^\top P \bar s + (s_i - \bar s)^\top Q (s_i - \bar s)
       + \text{weights}^\top \psi_i

    summed over the coordinates. s is the state ``memory`` steps earlier, followed by the results of
    the calls since then, and ψ has one entry for each gradient among them. With ``bands``, the
    disagreement is split along the eigenvectors of W, and each part has the Q of its eigenvalue.

    To evaluate V, divide each of the ``fields`` of ``system.period[k]`` by its entry of ``units``,
    and take P, Q and the weights from ``unknowns[k]``. If ``system.centered`` is not empty, first
    subtract the mean of those combinations of the state. For a gradient u at y, with the Bregman
    divergence f from the limit,

    .. math:: \psi = \Big((L - \mu)(f - \tfrac\mu2 \|y\|^2) - \tfrac12 \|u - \mu y\|^2\Big) / L^2

    Attributes:
        rate: V falls by the square of this factor in every step, from step
            ``system.first_step + memory`` on.
        memory: Number of earlier steps that V depends on.
        bands: The intervals of eigenvalues that have their own Q; empty if there is one Q.
        system: The algorithm as a linear system, with the names and units of the signals.
        windows: The coefficients of the inequalities, for each step of the period.
        unknowns: ``P``, ``Q``, ``weights`` and the multipliers, for each step of the period.

    Example:
        Evaluate V on a run, in the simplest case: ``memory`` is 0, and there are no ``bands``.

        >>> import numpy as np, dectool
        >>> from dectool import algorithms, problems, theory, topology
        >>> method, ring = algorithms.DIGing(lr=0.02), topology.ring(5)
        >>> certificate = theory.certify(method, topology=ring, mu=1, L=10).certificate
        >>> step, unknowns = certificate.system.period[0], certificate.unknowns[0]
        >>> problem = problems.Quadratic(h=np.linspace(1, 10, 5)[:, None], b=np.eye(5, 1))
        >>> limit = theory.fixed_point(method, problem, ring).state
        >>> def lyapunov(X, state):
        ...     s = np.array([(state[f] - limit[f]) / u for f, u in zip(step.fields, step.units)])
        ...     mean = np.broadcast_to(s.mean(axis=1, keepdims=True), s.shape)
        ...     forms = (mean, unknowns.P), (s - mean, unknowns.Q[0])
        ...     return sum(np.einsum("aid,ab,bid", part, matrix, part) for part, matrix in forms)
        >>> run = dectool.solve(method, problem, topology=ring, steps=100, metrics={"V": lyapunov})
        >>> certificate.memory, bool(np.all(run["V"][1:] <= certificate.rate**2 * run["V"][:-1]))
        (0, True)
    """

    rate: float
    memory: int
    bands: tuple[tuple[float, float], ...]
    system: LinearSystem
    windows: tuple[Window, ...]
    unknowns: tuple[Unknowns, ...]

    def __repr__(self) -> str:
        size = max(len(unknowns.P) for unknowns in self.unknowns)
        return f"<Certificate of rate {self.rate:.9g}, with matrices of size {size}>"

    def verify(self) -> bool:
        """Return whether every inequality holds by more than rounding error; needs only NumPy."""
        # (R1), and the signs in (R2) and (R5).
        following = [*self.unknowns[1:], self.unknowns[0]]
        for window, now, then in zip(self.windows, self.unknowns, following, strict=True):
            matrices, values = list_inequalities(window, now, then, self.rate**2)
            positive = [[(np.eye(len(M)), -M, np.eye(len(M)))] for M in now.list_positive()]
            if not all(map(_is_negative, matrices + positive)):
                return False
            # An antisymmetric part of R would use (R6), whether or not W is symmetric.
            if not all(np.array_equal(R, R.T) for band in now.R for R in band):
                return False
            multipliers = np.concatenate([now.functions, now.weights, then.weights])
            if (multipliers < 0).any() or not (values < -_ROUNDING * multipliers.sum()).all():
                return False
        return True


def _is_negative(terms: list[Term]) -> bool:
    """Return whether a matrix, as of (R1), is negative definite despite its rounding errors."""
    matrix = add_terms(terms)
    sizes = add_terms([(abs(left), abs(middle), abs(right)) for left, middle, right in terms])
    if not (np.isfinite(sizes).all() and (np.diag(sizes) > 0).all()):
        return False
    # Scaling keeps the signs of the eigenvalues, and small signals from drowning in large ones.
    scale = np.outer(np.diag(sizes), np.diag(sizes)) ** -0.5
    error = _ROUNDING * np.linalg.norm(scale * sizes)
    return bool((np.linalg.eigvalsh(scale * matrix) < -error).all())
