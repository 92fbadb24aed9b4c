"""Stale-synchronous gradient descent: no rank is more than τ steps ahead of a neighbor."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool._utils._checks import check_int
from dectool.algorithms._algorithm import Gradient, State, StepSize
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous._one_sided import WindowAlgorithm
from dectool.communicator import Communicator, Window
from dectool.errors import ArgumentError


@final
@dataclass(frozen=True)
class BoundedStaleness(WindowAlgorithm):
    r"""Stale-synchronous decentralized gradient descent.

    .. math:: x_i^{k+1} = W_{ii} x_i^k + \sum_j W_{ij} x_j^{t_{ij}} - \alpha \nabla f_i(x_i^k),
       \qquad t_{ij} \ge k - \tau

    where :math:`\alpha` is `lr`, :math:`\tau` is `bound`, and :math:`x_j^{t_{ij}}` the newest value
    received from j. A rank waits only if a neighbor is more than τ steps behind. This hides
    occasional slow steps, but in the long run the slowest rank sets the pace. In a simulation with
    faults, a crashed neighbor is dropped after τ steps, according to ``missing``; random message
    loss is not supported, because messages are counted. With ranks in lockstep it is :class:`DGD`.
    It has the limit of DGD for any delays, because a value that no longer changes is not stale.
    Each rank sends one d-dimensional vector to each neighbor per step.

    Args:
        lr: Step size α, or a function of the step number.
        bound: Number of steps τ that a neighbor's value may be behind.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, sim, topology
        >>> q = problems.Quadratic(h=[[1.0]] * 4, b=[[2.0]] * 4)
        >>> h = dectool.solve(algorithms.BoundedStaleness(lr=0.1, bound=2), q, steps=400,
        ...                   topology=topology.ring(4), backend="sim",
        ...                   compute=sim.Exponential(1.0))
        >>> h.last["gap"] < 1e-12
        True

    References:
        Q. Ho et al., More effective distributed ML via a stale synchronous parallel parameter
        server, NeurIPS 2013, with neighbors in place of the server.
    """

    lr: StepSize
    bound: int = 1

    needs: ClassVar[Needs] = Needs("doubly stochastic", time_varying=False)
    exact: ClassVar[bool] = False
    waits: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_int(f"{self.name}: bound", self.bound, 0, type_error=ArgumentError)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``."""
        comm.window(x, self.name)
        return State(x=x, k=0)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Put x, compute a gradient, wait for neighbors more than τ steps behind, and average."""
        window, due = self._window(comm), s.k + 1 - self.bound
        window.iput(s.x)
        g = grad(s.x)
        near = window.topology.in_neighbors(comm.rank)
        for source in near:
            window.wait(source, due)
        # A wait returns before the value has arrived only if the source has crashed.
        gone = [j for j in near if window.version(j) < due]
        average = self._average_without(comm, window, gone) if gone else window.update()
        return State(x=average - self.lr * g, k=s.k + 1)

    def _average_without(self, comm: Communicator, window: Window, gone: list[int]) -> Any:
        """Average without the ranks ``gone``; ``comm.missing`` decides who gets their weight."""
        i, graph = comm.rank, window.topology
        weights = {j: graph.weight(i, j) for j in (i, *graph.in_neighbors(i))}
        lost = sum(weights.pop(j) for j in gone)
        if comm.missing == "renormalize" and lost < 1.0:
            weights = {j: weight / (1.0 - lost) for j, weight in weights.items()}
        else:
            weights[i] += lost
        return window.update(self_weight=weights.pop(i), src_weights=weights)
