"""Accelerated gradient descent with accelerated gossip: Mudag and OPAPC."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool.algorithms._algorithm import Algorithm, Curved, Gradient, State, StepSize
from dectool.algorithms._needs import STATIC_CONTRACTING, Needs
from dectool.algorithms._rounds import (
    chebyshev_spectrum,
    check_condition,
    check_rounds,
    run_gossip,
)
from dectool.algorithms.extra import KeptGradient
from dectool.algorithms.gossip import ChebyshevGossip, ShiftRegisterGossip
from dectool.communicator import Communicator
from dectool.topology import Schedule, Topology


@dataclass(frozen=True)
class _Accelerated(Algorithm):
    """A method whose momentum and rounds of gossip follow from the condition number."""

    lr: StepSize
    condition: float = 100.0
    rounds: int | None = None

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_condition(self.name, self.condition)
        if self.rounds is not None:
            check_rounds(self.name, self.rounds)


@final
@dataclass(frozen=True)
class Mudag(_Accelerated, KeptGradient):
    r"""Multi-consensus decentralized accelerated gradient descent.

    .. math:: x^{k+1} = P_K\big(y^k + x^k - y^{k-1}
       - (\alpha_k \nabla f(y^k) - \alpha_{k-1} \nabla f(y^{k-1}))\big), \qquad
       y^{k+1} = x^{k+1} + \frac{\sqrt\kappa - 1}{\sqrt\kappa + 1} (x^{k+1} - x^k)

    with :math:`y^{-1} = y^0 = x^0` and :math:`\nabla f(y^{-1})` replaced by 0, where :math:`\alpha`
    is `lr`, ideally 1/L, κ is `condition`, and :math:`P_K` denotes K rounds of
    :class:`ShiftRegisterGossip`. The mean over ranks follows Nesterov's method for f, regardless of
    the conditioning of the local functions, which need not even be convex. It takes about √κ
    log(1/ε) gradient evaluations, and sends about √(κ/(1-ρ)) log(κ) log(1/ε) d-dimensional vectors
    to each neighbor. With W = J it is exactly Nesterov's method. Local functions that are much less
    smooth than f require more rounds.

    Args:
        lr: Step size α, or a function of the step number.
        condition: Condition number κ = 1/(μα), at least 1; for α = 1/L this is L/μ of f.
            Overestimating it only slows convergence.
        rounds: Rounds of gossip K in each step; default: enough to reduce the consensus error by a
            factor of 1 + κ, :math:`q^{-K} \ge 1 + \kappa` with
            :math:`q = \rho / (1 + \sqrt{1 - \rho^2})`.

    Raises:
        ArgumentError: ``condition`` is below 1, or ``rounds`` is not a positive integer.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic.random(6, 4, kappa=100.0, seed=0)
        >>> mudag, ring = algorithms.Mudag(lr=1 / q.L, condition=100.0), topology.ring(6)
        >>> h = dectool.solve(mudag, q, topology=ring, steps=300)
        >>> h.last["gap"] < 1e-12
        True

    References:
        H. Ye, L. Luo, Z. Zhou & T. Zhang, Multi-consensus decentralized accelerated gradient
        descent, JMLR 24(306), 2023.
    """

    needs: ClassVar[Needs] = STATIC_CONTRACTING
    shards = "elements"
    decays = "gradient"

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        """Return α = 1/L and κ = L/μ of the mean of the local functions, if κ is finite."""
        return _suggest_from_curvature(problem.L, problem.mu)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``."""
        return State(x=x, y=x, y_prev=x, g_prev=0.0 * x, lr_prev=self.lr)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a corrected gradient step, run K rounds of gossip, and extrapolate."""
        root = math.sqrt(self.condition)
        g = grad(s.y)
        moved = s.y + s.x - s.y_prev - self._step_difference(s, g)
        x = run_gossip(comm, moved, ShiftRegisterGossip(), self._rounds(comm))
        y = x + (root - 1) / (root + 1) * (x - s.x)
        return State(x=x, y=y, y_prev=s.y, g_prev=g, lr_prev=self.lr)

    def _rounds(self, comm: Communicator) -> int:
        if self.rounds is not None:
            return self.rounds
        rho = min(1.0, comm.topology.rho)
        q = rho / (1 + math.sqrt(1 - rho**2))
        # Up to rounding error, rho is 0 if one round averages exactly (W = J), and 1 if gossip does
        # not converge.
        if q * (1 + self.condition) <= 1.0 or rho > 1.0 - 1e-12:
            return 1
        return math.ceil(math.log1p(self.condition) / -math.log(q))


@final
@dataclass(frozen=True)
class OPAPC(_Accelerated):
    r"""Optimal proximal alternating predictor-corrector method.

    .. math:: x_g^k = \tau x^k + (1 - \tau) x_f^k, \qquad
       x^{k+1/2} = \frac{x^k - \eta (\nabla f(x_g^k) - \mu x_g^k + y^k)}{1 + \eta \mu}

    .. math:: y^{k+1} = y^k + \theta P x^{k+1/2}, \qquad
       x^{k+1} = x^{k+1/2} - \frac{\eta}{1 + \eta \mu} (y^{k+1} - y^k), \qquad
       x_f^{k+1} = x_g^k + \frac{2 \tau}{2 - \tau} (x^{k+1} - x^k)

    with :math:`x_f^0 = x^0` and :math:`y^0 = 0`. Here P is I minus K rounds of
    :class:`ChebyshevGossip` on :math:`[\lambda_n, \lambda_2]`; its nonzero eigenvalues lie within
    :math:`1 \pm \delta`, :math:`\delta = 2 c^K / (1 + c^{2K})`,
    :math:`c = (\sqrt\chi - 1) / (\sqrt\chi + 1)`, :math:`\chi = (1 - \lambda_n) / (1 - \lambda_2)`,
    and

    .. math:: \tau = \min\Big(1, \frac12 \sqrt{\frac{1 + \delta}{(1 - \delta) \kappa}}\Big),
       \qquad \eta = \frac{\alpha}{4 \tau}, \qquad \theta = \frac{1}{\eta (1 + \delta)}, \qquad
       \mu = \frac{1}{\kappa \alpha}

    where :math:`\alpha` is `lr`, ideally 1/L of the local functions, and κ is `condition`. With the
    default K it takes O(√κ log(1/ε)) gradient evaluations and sends O(√(κχ) log(1/ε)) d-dimensional
    vectors to each neighbor, which is optimal up to constant factors.

    Args:
        lr: Step size α.
        condition: Condition number κ = 1/(μα), at least 1; for α = 1/L this is L/μ, with the
            largest L and the smallest μ of all local functions.
        rounds: Rounds of gossip K in each step; default: ⌊√χ⌋.

    Raises:
        ArgumentError: ``condition`` is below 1, or ``rounds`` is not a positive integer.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> opapc = algorithms.OPAPC(lr=1 / 3, condition=3.0)
        >>> h = dectool.solve(opapc, q, topology=topology.path(3), steps=150)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        D. Kovalev, A. Salim & P. Richtárik, Optimal and practical algorithms for smooth and
        strongly convex decentralized optimization, NeurIPS 2020.
    """

    needs: ClassVar[Needs] = Needs(
        "symmetric doubly stochastic", lambda_min=-1.0, contracts=True, time_varying=False
    )
    shards = "elements"
    decays = "gradient"

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        """Return α = 1/L and κ = L/μ from the extremes over the local functions, if κ is finite."""
        return _suggest_from_curvature(problem.L_max, problem.mu_min)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x`` with y = 0."""
        return State(x=x, x_f=x, y=0.0 * x)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Predict, run K rounds of gossip, correct, and extrapolate."""
        rounds, low, high = chebyshev_spectrum(comm.topology, self.rounds)
        lr = self._check_divisor(self.lr)
        mu = 1 / (self.condition * lr)
        tau = min(1.0, math.sqrt(high / (low * self.condition)) / 2)
        eta = lr / (4 * tau)
        x_g = tau * s.x + (1 - tau) * s.x_f
        half = (s.x - eta * (grad(x_g) - mu * x_g + s.y)) / (1 + eta * mu)
        mixed = run_gossip(comm, half, ChebyshevGossip(interval="tight"), rounds)
        change = (half - mixed) / (eta * high)
        x = half - eta / (1 + eta * mu) * change
        x_f = x_g + 2 * tau / (2 - tau) * (x - s.x)
        return State(x=x, x_f=x_f, y=s.y + change)


def _suggest_from_curvature(L: float, mu: float) -> dict[str, Any]:
    return {"lr": 1.0 / L, **({"condition": L / mu} if mu > 0.0 else {})}
