"""Decentralized ADMM: exact local solves, with Lagrange multipliers that enforce consensus."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, final

import numpy as np

from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Algorithm, Curved, Gradient, State
from dectool.algorithms._graph_weights import degrees, laplacian, reweight
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator
from dectool.topology import Schedule, Topology, as_schedule


@final
@dataclass(frozen=True)
class DecentralizedADMM(Algorithm):
    r"""Decentralized alternating direction method of multipliers (D-ADMM).

    .. math:: x_i^{k+1} = \arg\min_x f_i(x) + \langle \phi_i^k, x \rangle
       + c \sum_j \big\| x - \tfrac12 (x_i^k + x_j^k) \big\|^2, \qquad
       \phi_i^{k+1} = \phi_i^k + c \sum_j (x_i^{k+1} - x_j^{k+1}), \qquad \phi^0 = 0

    where c is `penalty` and the sums are over the :math:`d_i` neighbors j of i. The minimizer is a
    proximal point of f_i, with weight :math:`2 c d_i`, so f_i need not be differentiable. It
    converges to the optimum for convex f_i and any c, and linearly if they are strongly convex and
    smooth. Only the graph matters, not its weights; the sum of φ over ranks is always 0. Each rank
    sends one d-dimensional vector to each neighbor per step.

    Args:
        penalty: Penalty parameter c of the consensus constraint, above 0; :meth:`for_problem`
            chooses one.

    Raises:
        ArgumentError: The penalty is not finite and above 0.
        ArgumentTypeError: The penalty is not a number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.DecentralizedADMM(), q, topology=topology.path(3),
        ...                   steps=100)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        W. Shi, Q. Ling, K. Yuan, G. Wu & W. Yin, On the linear convergence of the ADMM in
        decentralized consensus optimization, IEEE TSP 62(7), 2014; J. F. C. Mota, J. M. F. Xavier,
        P. M. Q. Aguiar & M. Püschel, D-ADMM: a communication-efficient distributed algorithm for
        separable optimization, IEEE TSP 61(10), 2013.
    """

    penalty: float = 1.0

    needs: ClassVar[Needs] = Needs("any", time_varying=False, undirected=True)
    oracle: ClassVar[Literal["prox"]] = "prox"

    def __post_init__(self) -> None:
        """Check the penalty."""
        super().__post_init__()
        check_real(f"{self.name}: penalty", self.penalty, above=0)

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        r"""Return a penalty that works well in practice; no theorem covers it.

        .. math:: c = \sqrt{\frac{\min_i \mu_i\, \max_i L_i}{2 \bar d\, l_2}}

        with the mean degree :math:`\bar d` and the smallest nonzero eigenvalue :math:`l_2` of the
        Laplacian. On quadratics on rings, paths, grids, stars, complete and random graphs of 8 to
        64 ranks it takes 1 to 1.8 times as many steps as the best penalty. Nothing is suggested if
        the local functions are not strongly convex.
        """
        graph = as_schedule(topology).at(0)
        if graph.is_directed or graph.size == 1 or problem.mu_min <= 0.0:
            return {}
        l_2 = (1 + graph.max_degree) * (1.0 - reweight(graph, "max_degree").lambda_2)
        if l_2 <= 1e-12:
            return {}
        both_ways = 2.0 * float(graph.in_degrees.mean())
        return {"penalty": math.sqrt(problem.mu_min * problem.L_max / (both_ways * l_2))}

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and exchange it with the neighbors."""
        return State(x=x, phi=0.0 * x, apart=laplacian(comm, x))

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Solve the local problem, and update the multipliers."""
        # A rank without neighbors counts as its own neighbor.
        c, d = self.penalty, np.maximum(degrees(comm, s.x), 1)
        x = grad.prox(s.x - (s.phi + c * s.apart) / (2 * c * d), weight=2 * c * d)
        apart = laplacian(comm, x)
        return State(x=x, phi=s.phi + c * apart, apart=apart)
