"""Gradient descent on directed graphs by push-sum, without tracking."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np

from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.algorithms._edges import push
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets


@dataclass(frozen=True)
class _GradientPush(Algorithm):
    """Base class: gradients are evaluated at the push-sum ratio x = s / w."""

    lr: StepSize

    needs: ClassVar[Needs] = Needs("column stochastic")
    exact: ClassVar[bool] = False

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start with value ``x`` and weight 1."""
        kind = getattr(x, "dtype", np.float64)
        if isinstance(x, Buckets) and [bucket.dtype for bucket in x] == ["float32"]:
            kind = np.float32  # keeps a model on a GPU bitwise identical to a flat vector
        return State(x=x, s=x, w=comm.per_rank(lambda rank: np.ones(1, kind)))


@final
@dataclass(frozen=True)
class SubgradientPush(_GradientPush):
    r"""Subgradient-push: push-sum, then a subgradient step evaluated at the ratio.

    .. math:: z^{k+1} = C s^k, \qquad w^{k+1} = C w^k, \qquad x^{k+1} = z^{k+1} / w^{k+1}, \qquad
       s^{k+1} = z^{k+1} - \alpha_k \nabla f(x^{k+1})

    with :math:`s^0 = x^0` and :math:`w^0 = 1`, where :math:`\alpha` is `lr`. A rank needs to know
    only its out-degree, and the graph may be time-varying. For convex, possibly nonsmooth f, it
    converges to the optimum with nonincreasing step sizes that satisfy
    :math:`\sum \alpha_k = \infty` and :math:`\sum \alpha_k^2 < \infty`. With
    :math:`\alpha_k = 1 / \sqrt k`, averages of the iterates converge at rate
    :math:`\ln k / \sqrt k`. With a constant step size it converges to within O(α) of the optimum.
    Each rank sends one (d + 1)-dimensional vector to each out-neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> graph = topology.random_digraph(3, 0.5, seed=0, weights="uniform_push")
        >>> push = algorithms.SubgradientPush(lr=lambda k: 1 / (k + 5))
        >>> h = dectool.solve(push, q, topology=graph, steps=2000)
        >>> h.last["distance"] < 1e-3
        True

    References:
        A. Nedić & A. Olshevsky, Distributed optimization over time-varying directed graphs, IEEE
        TAC 60(3), 2015.
    """

    shards = "elements"
    decays = "gradient"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Push s and w, divide, and take a gradient step."""
        z, w = push(comm, (s.s, s.w))
        x = z / w
        return State(x=x, s=z - self.lr * grad(x), w=w)


@final
@dataclass(frozen=True)
class SGP(_GradientPush):
    r"""Stochastic gradient push: a gradient step evaluated at the ratio, then push-sum.

    .. math:: s^{k+1} = C (s^k - \alpha \nabla f(x^k)), \qquad w^{k+1} = C w^k, \qquad
       x^{k+1} = s^{k+1} / w^{k+1}

    with :math:`s^0 = x^0` and :math:`w^0 = 1`, where :math:`\alpha` is `lr`. The graph may be
    time-varying. With a constant step size it converges to within O(α) of the optimum; if C is
    doubly stochastic it is :class:`ATC`. Each rank sends one (d + 1)-dimensional vector to each
    out-neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> graph = topology.random_digraph(3, 0.5, seed=0, weights="uniform_push")
        >>> h = dectool.solve(algorithms.SGP(lr=1e-3), q, topology=graph, steps=8000)
        >>> h.last["distance"] < 1e-2
        True

    References:
        M. Assran, N. Loizou, N. Ballas & M. Rabbat, Stochastic gradient push for distributed deep
        learning, ICML 2019, Algorithm 1.
    """

    shards = "elements"
    decays = "gradient"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take a gradient step, push s and w, and divide."""
        Cs, w = push(comm, (s.s - self.lr * grad(s.x), s.w))
        return State(x=Cs / w, s=Cs, w=w)
