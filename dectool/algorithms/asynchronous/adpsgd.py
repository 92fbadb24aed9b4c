"""AD-PSGD: gradients at stale models, and atomic pairwise averaging."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar, final

from dectool._utils._fields import OPTIONAL
from dectool.algorithms._algorithm import Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous._compression import FOR_DIFFERENCES
from dectool.algorithms.asynchronous._one_sided import (
    CompressingWindowAlgorithm,
    average_pair,
    random_neighbor,
)
from dectool.algorithms.asynchronous.gossip import PAIRS
from dectool.communicator import Communicator
from dectool.compression import Compressor


@final
@dataclass(frozen=True, repr=False)
class ADPSGD(CompressingWindowAlgorithm):
    r"""Asynchronous decentralized parallel SGD.

    Each rank i, at its own pace, reads its model :math:`\hat x_i`, computes
    :math:`g = \nabla f_i(\hat x_i)`, averages with a random neighbor j, and takes a gradient step:

    .. math:: x_i, x_j \leftarrow \tfrac12 (x_i + x_j), \qquad x_i \leftarrow x_i - \alpha g

    where :math:`\alpha` is `lr`. Other ranks may average with rank i while it computes, so g is
    stale when it is applied. Averages are atomic and preserve the sum of the models up to rounding
    error. Both mutexes are acquired in ascending rank order, so ranks cannot deadlock on any graph.
    With a constant step size it converges to within O(α) of the optimum; faster ranks have more
    weight. Each step sends one d-dimensional vector in each direction.

    Args:
        lr: Step size α, or a function of the step number.
        compressor: A contractive compressor C or its name, such as ``"minmax8"``, ``"sign"`` or
            ``"topk:0.01"``. The ranks move toward each other by C((xⱼ - xᵢ) / 2), which preserves
            their sum. The neighbor's model is read uncompressed, so it saves at most half
            of the bytes.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, sim, topology
        >>> q = problems.Quadratic(h=[[1.0]] * 4, b=[[2.0]] * 4)
        >>> h = dectool.solve(algorithms.ADPSGD(lr=0.1), q, topology=topology.ring(4), steps=200,
        ...                   backend="sim", compute=sim.Exponential(1.0))
        >>> h.last["gap"] < 1e-12
        True

    References:
        X. Lian, W. Zhang, C. Zhang & J. Liu, Asynchronous decentralized parallel stochastic
        gradient descent, ICML 2018, Algorithm 1.
    """

    lr: StepSize
    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

    needs: ClassVar[Needs] = PAIRS
    exact: ClassVar[bool] = False
    _draws_by_step: ClassVar[bool] = True
    decays = "gradient"

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``."""
        window = comm._open_window(x, self.name, zero_init=True, codec=self._codec)
        FOR_DIFFERENCES.check(self.name, window)
        return State(x=x, k=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Compute a gradient, average with a random neighbor, and apply the gradient."""
        window = self._window(comm)
        g = grad(window.value)
        average_pair(comm, window, random_neighbor(comm, window, "ADPSGD", s.k), k=s.k)
        window.add(-(self.lr * g), [comm.rank])
        return State(x=window.value, k=s.k + 1)
