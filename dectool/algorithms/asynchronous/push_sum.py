"""Asynchronous push-sum, and gradient descent based on it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

import numpy as np

from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous._one_sided import WindowAlgorithm
from dectool.communicator import Communicator, Window

ANY = Needs("any", time_varying=False)


@final
@dataclass(frozen=True)
class AsynchronousPushSum(WindowAlgorithm):
    r"""Averaging on directed graphs, each rank at its own pace.

    A step lasts one computation of the compute model. Then a rank adds the shares it has received,
    and if there were any, sends equal shares of the sum to its out-neighbors:

    .. math:: s_i \leftarrow s_i + \sum_j s_{ij}, \quad w_i \leftarrow w_i + \sum_j w_{ij}, \qquad
       x_i = s_i / w_i

    .. math:: (s_{li}, w_{li}) \mathrel{+}= \frac{(s_i, w_i)}{d_i + 1}, \qquad
       (s_i, w_i) \leftarrow \frac{(s_i, w_i)}{d_i + 1}

    where :math:`d_i` is the out-degree. A rank that has received nothing sends nothing; otherwise
    its weight would shrink geometrically while it waits for slow in-neighbors, and underflow.
    Averaging never stalls, since every share that arrives is forwarded. Mass is conserved for any
    delays, so x converges to the average of the initial values. If all steps take the same time and
    messages arrive within one step, the iterates are those of :class:`PushSum`. The weights of the
    topology are not used. Each rank sends one (d + 1)-dimensional vector to each out-neighbor per
    step.

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import algorithms, problems, sim, topology
        >>> h = dectool.solve(algorithms.AsynchronousPushSum(), problems.Averaging(np.eye(4)),
        ...                   topology=topology.exponential(4), steps=200, backend="sim",
        ...                   compute=sim.PerRank({0: 5.0}, sim.Exponential(1.0)))
        >>> bool(np.allclose(h.x, 0.25, atol=1e-10, rtol=0))
        True

    References:
        D. Kempe, A. Dobra & J. Gehrke, FOCS 2003; C. N. Hadjicostis & T. Charalambous, Average
        consensus in the presence of delays in directed graph topologies, IEEE TAC 59(3), 2014.
    """

    needs: ClassVar[Needs] = ANY
    uses_gradient: ClassVar[bool] = False

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start with value ``x`` and weight 1, and send shares of them."""
        window = comm.window(x, self.name, push_sum=True)
        window.iaccumulate()
        return State(x=x, s=x, w=np.ones(1))

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Add the shares received, and if there were any, send new shares."""
        with comm.computing():
            window = self._window(comm)
        # Must precede collect(), after which no share counts as new.
        new = _has_new_mass(comm, window)
        value, weight = window.collect(), window.weight
        if new:
            window.iaccumulate()
        return State(x=value / weight, s=value, w=np.array([weight]))


@final
@dataclass(frozen=True)
class AsynchronousGradientPush(WindowAlgorithm):
    r"""Stochastic gradient push, each rank at its own pace.

    .. math:: s_i \leftarrow s_i + \sum_j s_{ij}, \quad w_i \leftarrow w_i + \sum_j w_{ij}, \qquad
       s_i \leftarrow s_i - \alpha \min(1, w_i / \omega) \nabla f_i(x_i), \qquad
       x_i \leftarrow s_i / w_i

    where :math:`\alpha` is `lr`, :math:`\omega` is `floor`, and the gradient is evaluated at the
    previous x. Shares are forwarded as in :class:`AsynchronousPushSum` while the next gradient is
    computed. The published method has ω = 0. Then the effective step size of :math:`x_i` is
    :math:`\alpha / w_i`, which is unbounded if shares are late or are sent to ranks that have
    finished. With ω > 0 it is at most α/ω, which should be below 2/L.

    With ranks in lockstep this is :math:`s^+ = C s - \alpha \nabla f(x)`, :math:`w^+ = C w`. A step
    size that decreases like 1/k leads to the optimum if all ranks' steps take the same time; faster
    ranks have more weight. A constant step size leads to within O(α) of the optimum. Each rank
    sends one (d + 1)-dimensional vector to each out-neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.
        floor: Weight ω below which the step size is scaled down, at least 0.

    Example:
        >>> from dectool import algorithms
        >>> algorithms.AsynchronousGradientPush(lr=0.1)
        AsynchronousGradientPush(lr=0.1, floor=0.1)

    References:
        A. Nedić & A. Olshevsky, Distributed optimization over time-varying directed graphs, IEEE
        TAC 60(3), 2015; M. Assran & M. Rabbat, Asynchronous gradient-push, IEEE TAC 66(1), 2021.
    """

    lr: StepSize
    floor: float = 0.1

    needs: ClassVar[Needs] = ANY
    exact: ClassVar[bool] = False
    decays = "gradient"

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: floor", self.floor, least=0)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start with value ``x`` and weight 1, and send shares of them."""
        window = comm.window(x, self.name, push_sum=True)
        window.iaccumulate()
        return State(x=x, w=np.ones(1))

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Compute a gradient, add the shares received meanwhile, step, and send new shares."""
        window = self._window(comm)
        g = grad(s.x)
        # Must precede collect(), after which no share counts as new.
        new = _has_new_mass(comm, window)
        Cs, weight = window.collect(), window.weight
        scale = min(1.0, weight / self.floor) if self.floor else 1.0
        value = Cs - self.lr * (scale * g)
        window.set(value)
        if new:
            window.iaccumulate()
        return State(x=value / weight, w=np.array([weight]))


def _has_new_mass(comm: Communicator, window: Window) -> bool:
    """Return whether a share has arrived since the last ``collect``."""
    sources = window.topology.in_neighbors(comm.rank)
    return any(window.staleness(source) == 0 and window.version(source) for source in sources)
