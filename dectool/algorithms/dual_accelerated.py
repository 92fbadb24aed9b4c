"""Accelerated dual ascent: SSDA, and MSDA with several rounds of gossip."""

from __future__ import annotations

import math
from abc import abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, final

from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Algorithm, Curved, Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms._rounds import chebyshev_spectrum, check_rounds, run_gossip
from dectool.algorithms.gossip import ChebyshevGossip
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, TopologyError
from dectool.topology import Schedule, Topology, as_schedule

DUAL = Needs("symmetric doubly stochastic", time_varying=False)
"""I - W is then a gossip matrix: symmetric, semidefinite, with kernel span(1) if connected."""


@dataclass(frozen=True)
class _DualAscent(Algorithm):
    """Base class: Nesterov's method on the dual, whose gradient is the ranks' disagreement."""

    lr: StepSize
    momentum: float = 0.0

    needs: ClassVar[Needs] = DUAL
    oracle: ClassVar[Literal["conjugate"]] = "conjugate"

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: momentum", self.momentum, least=0, below=1)

    @abstractmethod
    def _disagreement(self, comm: Communicator, x: Any) -> Any:
        """Return x minus its average by gossip."""

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start from dual variables 0; ``x`` is used only for the first record."""
        return State(x=x, y=0.0 * x, y_prev=0.0 * x)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Extrapolate, compute the primal point, and take a dual ascent step."""
        z = (1 + self.momentum) * s.y - self.momentum * s.y_prev
        x = grad.conjugate(z, start=s.x)
        y = z - self.lr * self._disagreement(comm, x)
        return State(x=x, y=y, y_prev=s.y)


@final
@dataclass(frozen=True)
class SSDA(_DualAscent):
    r"""Single-step dual accelerated method: Nesterov's accelerated method applied to the dual.

    .. math:: z^k = (1 + \theta) y^k - \theta y^{k-1}, \qquad x_i^{k+1} = \nabla f_i^*(z_i^k),
       \qquad y^{k+1} = z^k - \eta (I - W) x^{k+1}, \qquad y^0 = y^{-1} = 0

    where :math:`\eta` is `lr` and :math:`\theta` is `momentum`. The gradient of the conjugate is
    the solution x of :math:`\nabla f_i(x) = z`, so the local functions must be strongly convex.
    With the parameters of :meth:`for_problem` the squared distance to the optimum shrinks by a
    factor of :math:`1 - \sqrt{\gamma / \kappa}` per step or faster (on quadratics the distance
    itself does, asymptotically), where :math:`\gamma` is the ratio of the smallest nonzero
    eigenvalue of I - W to the largest, and :math:`\kappa` is the ratio of the largest local
    smoothness constant to the smallest local strong convexity constant. The dual variables start at
    0, so the initial x does not matter. Each rank sends one d-dimensional vector to each neighbor
    per step.

    Args:
        lr: Step size η of the dual ascent.
        momentum: Momentum θ, in [0, 1); 0 gives Uzawa's method.

    Raises:
        ArgumentError: A parameter is out of range.
        ArgumentTypeError: The momentum is not a number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> ssda = algorithms.SSDA.for_problem(q, topology.path(3))
        >>> h = dectool.solve(ssda, q, topology=topology.path(3), steps=100)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        K. Scaman, F. Bach, S. Bubeck, Y. T. Lee & L. Massoulié, Optimal algorithms for smooth and
        strongly convex distributed optimization in networks, ICML 2017, Algorithm 1.
    """

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        r"""Return the paper's :math:`\eta = \mu / \lambda_{\max}` and its momentum.

        .. math:: \theta = \frac{\sqrt\kappa - \sqrt\gamma}{\sqrt\kappa + \sqrt\gamma}
        """
        W = _require_connected(cls.__name__, topology)
        smallest, largest = (1.0 - W.lambda_2, 1.0 - W.lambda_min) if W.size > 1 else (1.0, 1.0)
        return _nesterov_parameters(cls.__name__, problem, smallest, largest)

    def _disagreement(self, comm: Communicator, x: Any) -> Any:
        return x - comm.neighbor_allreduce(x)


@final
@dataclass(frozen=True)
class MSDA(_DualAscent):
    r"""Multi-step dual accelerated method: SSDA with accelerated gossip in each step.

    .. math:: z^k = (1 + \theta) y^k - \theta y^{k-1}, \qquad x_i^{k+1} = \nabla f_i^*(z_i^k),
       \qquad y^{k+1} = z^k - \eta\, P_K(I - W)\, x^{k+1}, \qquad y^0 = y^{-1} = 0

    where :math:`\eta` is `lr`, :math:`\theta` is `momentum`, K is `rounds`, and
    :math:`P_K(I - W) x` is x minus its average by K rounds of Chebyshev gossip on the interval of
    the eigenvalues of W. With the parameters of :meth:`for_problem`,
    :math:`K = \lfloor 1 / \sqrt\gamma \rfloor`, it needs :math:`O(\sqrt\kappa \log 1/\epsilon)`
    steps and :math:`O(\sqrt{\kappa / \gamma} \log 1/\epsilon)` rounds of communication (γ and κ as
    for :class:`SSDA`), which is optimal up to constant factors among methods based on gradients and
    gossip. The initial x does not matter. Each rank sends K d-dimensional vectors to each neighbor
    per step.

    Args:
        lr: Step size η of the dual ascent.
        momentum: Momentum θ, in [0, 1).
        rounds: Rounds of gossip K in each step, at least 1.

    Raises:
        ArgumentError: A parameter is out of range.
        ArgumentTypeError: The momentum is not a number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q, ring = problems.Quadratic.random(16, 2, seed=1), topology.ring(16)
        >>> msda = algorithms.MSDA.for_problem(q, ring)
        >>> h = dectool.solve(msda, q, topology=ring, steps=100, stop={"gap": 1e-9})
        >>> msda.rounds, h.status
        (5, 'stopped')

    References:
        K. Scaman, F. Bach, S. Bubeck, Y. T. Lee & L. Massoulié, Optimal algorithms for smooth and
        strongly convex distributed optimization in networks, ICML 2017, Algorithm 2.
    """

    rounds: int = 1

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_rounds(self.name, self.rounds)

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        r"""Return the paper's rounds K, and :math:`\eta = \mu / \lambda_{\max}(P_K)` and momentum.

        .. math:: \eta = \mu \frac{1 + c^{2K}}{(1 + c^K)^2}, \qquad
           c = \frac{1 - \sqrt\gamma}{1 + \sqrt\gamma}
        """
        rounds, smallest, largest = chebyshev_spectrum(_require_connected(cls.__name__, topology))
        found = _nesterov_parameters(cls.__name__, problem, smallest, largest)
        return {**found, "rounds": rounds}

    def _disagreement(self, comm: Communicator, x: Any) -> Any:
        return x - run_gossip(comm, x, ChebyshevGossip("tight"), self.rounds)


def _require_connected(name: str, topology: Topology | Schedule) -> Topology:
    """Return the topology of step 0; raise ``TopologyError`` if it is not connected."""
    W = as_schedule(topology).at(0)
    if W.size > 1 and W.lambda_2 > 1.0 - 1e-12:
        raise TopologyError(
            f"{name} cannot derive parameters on {W.name}: the graph is not connected (lambda_2 "
            f"is {W.lambda_2:.6g}); use a connected graph"
        )
    return W


def _nesterov_parameters(
    name: str, problem: Curved, smallest: float, largest: float
) -> dict[str, Any]:
    """Return Nesterov's parameters for a gossip matrix with these extreme nonzero eigenvalues."""
    mu, kappa = problem.mu_min, problem.L_max / problem.mu_min if problem.mu_min > 0 else math.inf
    if not kappa < math.inf:
        raise ArgumentError(
            f"{name} cannot derive parameters for {problem!r}: the smallest strong convexity of a "
            f"local function is {mu:g}, but it must be above 0 (l2 > 0, or h > 0)"
        )
    root = math.sqrt(kappa * largest / smallest)
    return {"lr": mu / largest, "momentum": (root - 1.0) / (root + 1.0)}
