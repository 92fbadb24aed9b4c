"""SwarmSGD: local steps between pairwise averages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool._utils._checks import check_int
from dectool.algorithms._algorithm import Algorithm, Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous import _clocks
from dectool.algorithms.asynchronous._one_sided import (
    WindowAlgorithm,
    average_pair,
    random_neighbor,
)
from dectool.algorithms.asynchronous.gossip import PAIRS
from dectool.communicator import Communicator
from dectool.errors import ArgumentError


@final
@dataclass(frozen=True)
class SwarmSGD(WindowAlgorithm):
    r"""SwarmSGD, non-blocking: H local steps, then an average with a random neighbor's model.

    .. math:: y^{h+1} = y^h - \alpha \nabla f_i(y^h), \quad y^0 = x_i, \qquad
       x_i \leftarrow x_i + (y^H - y^0), \qquad x_i, x_j \leftarrow \tfrac12 (x_i + x_j)

    where :math:`\alpha` is `lr` and H is `local_steps`. A rank does not wait for the neighbor: the
    average uses the neighbor's model from before its current local steps, which the neighbor adds
    afterwards. The sum of the models therefore changes only through the local steps. With H = 1 it
    is :class:`ADPSGD` with the gradient step before the average. Each step sends one d-dimensional
    vector in each direction.

    Args:
        lr: Step size α, or a function of the step number.
        local_steps: Number of local steps H, or its mean if `geometric` is set.
        geometric: Draw H from the geometric distribution with that mean, as between the ticks of
            Poisson clocks.

    Example:
        >>> from dectool import algorithms
        >>> algorithms.SwarmSGD(lr=0.1, local_steps=3)
        SwarmSGD(lr=0.1, local_steps=3, geometric=False)

    References:
        G. Nadiradze, A. Sabour, P. Davies, S. Li & D. Alistarh, Asynchronous decentralized SGD
        with quantized and local updates, NeurIPS 2021, Algorithm 2.
    """

    lr: StepSize
    local_steps: int = 2
    geometric: bool = False

    needs: ClassVar[Needs] = PAIRS
    exact: ClassVar[bool] = False
    _draws_by_step: ClassVar[bool] = True
    decays = "gradient"

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_int(f"{self.name}: local_steps", self.local_steps, 1, type_error=ArgumentError)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``."""
        comm.window(x, self.name)
        return State(x=x, k=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Take H local steps, and average."""
        window = self._window(comm)
        y = start = window.value
        for _ in range(_draw_local_steps(self, comm, s.k)):
            y = y - self.lr * grad(y)
        window.add(y - start, [comm.rank])
        average_pair(comm, window, random_neighbor(comm, window, "SwarmSGD", s.k))
        return State(x=window.value, k=s.k + 1)


@final
@dataclass(frozen=True)
class BlockingSwarmSGD(Algorithm):
    r"""SwarmSGD, blocking: two ranks average once both have finished their local steps.

    .. math:: y_i^{h+1} = y_i^h - \alpha \nabla f_i(y_i^h), \quad y_i^0 = x_i, \qquad
       x_i, x_j \leftarrow \tfrac12 (y_i^H + y_j^H)

    where :math:`\alpha` is `lr` and H is `local_steps`. Poisson clocks determine the order of
    interactions; each rank's clock ticks once per step on average. How long a step takes depends on
    the local steps. A rank waits for its partner, so the slowest rank sets the overall pace. A rank
    without neighbors takes its local steps once per step.

    Args:
        lr: Step size α, or a function of the step number.
        local_steps: Number of local steps H before each interaction.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0]] * 4, b=[[2.0]] * 4)
        >>> h = dectool.solve(algorithms.BlockingSwarmSGD(lr=0.1), q, topology=topology.ring(4),
        ...                   steps=200, backend="sim")
        >>> h.last["gap"] < 1e-12
        True

    References:
        G. Nadiradze et al., Asynchronous decentralized SGD with quantized and local updates,
        NeurIPS 2021, Algorithm 1.
    """

    lr: StepSize
    local_steps: int = 2

    needs: ClassVar[Needs] = PAIRS
    exact: ClassVar[bool] = False
    asynchronous: ClassVar[bool] = True
    evenly: ClassVar[bool] = False
    _draws_by_step: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_int(f"{self.name}: local_steps", self.local_steps, 1, type_error=ArgumentError)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and share the clock seed."""
        return State(x=x, seed=_clocks.broadcast_seed(comm), k=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Process all interactions within one unit of clock time, each after H local steps."""
        x = s.x
        for peer in _clocks.partners(comm, s.seed, s.k):
            for _ in range(self.local_steps):
                x = x - self.lr * grad(x)
            x = x if peer is None else comm.pair_gossip(x, peer)
        return s.replace(x=x, k=s.k + 1)


def _draw_local_steps(algorithm: SwarmSGD, comm: Communicator, k: int) -> int:
    mean = algorithm.local_steps
    return int(comm.rng("local steps", k).geometric(1.0 / mean)) if algorithm.geometric else mean
