"""ProxSkip: local steps with control variates, and communication at random steps."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np

from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Algorithm, Curved, Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator
from dectool.topology import Schedule, Topology, as_schedule


@final
@dataclass(frozen=True)
class ProxSkip(Algorithm):
    r"""Decentralized ProxSkip (Scaffnew), which communicates with probability p in each step.

    .. math:: \hat x^{k+1} = x^k - \gamma (\nabla f(x^k) - h^k), \qquad
       x^{k+1} = \hat x^{k+1} + \theta_k \chi (W - I) \hat x^{k+1}, \qquad
       h^{k+1} = h^k + \frac p\gamma (x^{k+1} - \hat x^{k+1})

    where :math:`\gamma` is `lr`, :math:`h^0 = 0`, and all ranks share the coin :math:`\theta_k`,
    which is 1 with probability p. For :math:`\gamma \le 1/L` and :math:`\chi (1 - \lambda_n) \le 1`
    the expected squared error contracts by :math:`1 - \min(\gamma\mu, p^2 \chi (1 - \lambda_2))`
    per step. With p = 1 and χ = 1/2 it is exact diffusion; with χ = 1 on the complete graph it is
    Scaffnew for federated learning. When θ is 1, each rank sends one d-dimensional vector to each
    neighbor.

    Args:
        lr: Step size γ.
        p: Probability of communicating in a step.
        mixing: Weight χ of the neighbors' average, γτ/p in the paper; 1/2 suits every topology.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> h = dectool.solve(algorithms.ProxSkip(lr=0.3, p=0.5), q, topology=topology.path(3),
        ...                   steps=600)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        K. Mishchenko, G. Malinovsky, S. Stich & P. Richtárik, ICML 2022 (decentralized Scaffnew).
    """

    lr: StepSize
    p: float = 0.5
    mixing: float = 0.5

    needs: ClassVar[Needs] = Needs("symmetric doubly stochastic", time_varying=False)
    shards = "elements"

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: p", self.p, above=0, most=1)
        check_real(f"{self.name}: mixing", self.mixing, above=0, most=1)

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        """Return γ = 1/L, the largest χ, and the p for which both terms of the rate are equal."""
        W = as_schedule(topology).at(0)
        second, last = (W.lambda_2, W.lambda_min) if W.size > 1 else (0.0, 0.0)
        mixing = 1.0 / max(1.0, 1.0 - last)
        gap, lr = mixing * (1.0 - second), 1.0 / problem.L_max
        p = math.sqrt(lr * problem.mu_min / gap) if problem.mu_min > 0.0 and gap > 0.0 else 1.0
        return {"lr": lr, "p": min(1.0, p), "mixing": mixing}

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, with control variates of zero."""
        return State(x=x, h=np.zeros_like(x))

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a corrected local step; if the coin says so, average and update the correction."""
        local = s.x - self.lr * (grad(s.x) - s.h)
        if comm.rng("ProxSkip", grad.step, shared=True).random() >= self.p:
            return State(x=local, h=s.h)
        x = local + self.mixing * (comm.neighbor_allreduce(local) - local)
        return State(x=x, h=s.h + (x - local) * self.p / self._check_divisor(self.lr))
