"""Gradient tracking on directed graphs with two matrices: R pulls models, C pushes gradients.

R and C are the topologies `pull` and `push`. If one is omitted, it is the run's mixing matrix if
that is row (column) stochastic, and otherwise the run's graph with uniform weights. A digraph with
either kind of weights therefore works, and doubly stochastic weights give plain gradient tracking.
At least one rank must reach all others in the graph of R and be reachable from all others in the
graph of C; in a leader-follower topology this is the leader.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from math import lcm
from typing import Any, ClassVar, Self, final

from dectool.algorithms._algorithm import Algorithm, Curved, Gradient, State, StepSize
from dectool.algorithms._edges import ipush, push
from dectool.algorithms._graph_weights import column_stochastic, row_stochastic, tracking_step
from dectool.algorithms._needs import Needs
from dectool.communicator import Communicator, Request
from dectool.errors import ArgumentError, TopologyError
from dectool.topology import Schedule, Topology
from dectool.topology.io._one_graph import convert_step

__all__ = ["AB", "ATCPushPull", "PushPull"]


@dataclass(frozen=True)
class TwoMatrices(Algorithm):
    """Base class: gradient tracking with a row-stochastic R and a column-stochastic C.

    Attributes:
        lr: Step size α.
        pull: The topology of R, or a schedule; ``None`` for the run's topology.
        push: The topology of C, or a schedule; ``None`` for the run's topology.
        largest: The step size suggested for L = 1 on well-connected graphs.
    """

    lr: StepSize
    pull: Topology | Schedule | None = None
    push: Topology | Schedule | None = None

    needs: ClassVar[Needs] = Needs("any")
    largest: ClassVar[float] = 0.25

    def __post_init__(self) -> None:
        """Check the step size and the matrices."""
        super().__post_init__()
        for name in ("pull", "push"):
            given = getattr(self, name)
            if not isinstance(given, Topology | Schedule | None):
                object.__setattr__(self, name, convert_step(given, f"{self.name}: {name}"))
        for one in self._list_topologies("pull"):
            if not one.is_row_stochastic:
                raise TopologyError(
                    f"{self.name}: pull={one.name} must be row stochastic (each rank averages "
                    "what it receives), but its rows do not sum to 1; build it with "
                    "weights='uniform'"
                )
        for one in self._list_topologies("push"):
            if not one.is_column_stochastic:
                raise TopologyError(
                    f"{self.name}: push={one.name} must be column stochastic (each rank splits "
                    "what it sends), but its columns do not sum to 1; build it with "
                    "weights='uniform_push'"
                )
        if isinstance(self.pull, Topology) and isinstance(self.push, Topology):
            self._check_roots(self.pull, self.push)

    @classmethod
    def suggested(cls, problem: Curved, topology: Topology | Schedule) -> dict[str, Any]:
        """Return a step size for which the method is stable on the graph."""
        return {"lr": tracking_step(problem, topology, cls.largest)}

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and initialize the tracker to the gradient."""
        g = grad(x)
        return State(x=x, y=g, g=g)

    def at(self, k: int) -> Self:
        """Return the algorithm with the step size and the matrices of step ``k``."""
        now = super().at(k)
        steps: dict[str, Any] = {
            name: value.at(k)
            for name in ("pull", "push")
            if isinstance(value := getattr(now, name), Schedule)
        }
        return replace(now, **steps) if steps else now

    @property
    def period(self) -> int:
        """Number of steps after which both matrices repeat.

        Raises:
            ArgumentError: A schedule has no period.
        """
        periods = [super().period]
        for name in ("pull", "push"):
            given = getattr(self, name)
            if isinstance(given, Schedule):
                if given.period is None:
                    raise ArgumentError(f"{self.name}: {name}={given.name} has no period")
                periods.append(given.period)
        return lcm(*periods)

    def parameters(self) -> dict[str, Any]:
        """Return the hyperparameters by name, with topologies as strings."""
        shown = super().parameters()
        return shown | {
            name: repr(value)
            for name in ("pull", "push")
            if (value := getattr(self, name)) is not None
        }

    def _list_topologies(self, name: str) -> list[Topology]:
        given = getattr(self, name)
        if given is None:
            return []
        if isinstance(given, Topology):
            return [given]
        return list(given._list_checked_steps())

    def _check_roots(self, pull: Topology, push: Topology) -> None:
        if pull.size != push.size:
            raise TopologyError(
                f"{self.name}: pull={pull.name} has {pull.size} ranks, but push={push.name} has "
                f"{push.size}; build both for the same number of ranks"
            )
        if not _roots(pull, to_all=True) & _roots(push, to_all=False):
            raise TopologyError(
                f"{self.name}: no rank both reaches all ranks along pull={pull.name} and is "
                f"reachable from all along push={push.name}, so no rank can aggregate the "
                "gradients and distribute the model; use strongly connected graphs, or graphs "
                "with a common root"
            )

    def _matrices(self, comm: Communicator) -> tuple[Topology, Topology]:
        pull, push = self.pull, self.push
        assert not isinstance(pull, Schedule)
        assert not isinstance(push, Schedule)
        return (
            row_stochastic(comm.topology) if pull is None else pull,
            column_stochastic(comm.topology) if push is None else push,
        )


@final
@dataclass(frozen=True)
class AB(TwoMatrices):
    r"""The AB algorithm: gradient tracking on directed graphs without push-sum's division.

    .. math:: x^{k+1} = R x^k - \alpha y^k, \qquad
       y^{k+1} = C y^k + \nabla f(x^{k+1}) - \nabla f(x^k), \qquad y^0 = \nabla f(x^0)

    where :math:`\alpha` is `lr`, R is row stochastic and C is column stochastic. It converges
    linearly to the optimum for small α, including on time-varying graphs. The sum of y over ranks
    always equals the sum of the gradients. Each rank sends two d-dimensional vectors to each
    out-neighbor per step. With R = C doubly stochastic it is :class:`DIGing`.

    Args:
        lr: Step size α.
        pull: Topology or schedule of R. Default: the run's topology, with its own weights if their
            rows sum to 1, otherwise with uniform weights ("uniform").
        push: Topology or schedule of C. Default: the run's topology, with its own weights if their
            columns sum to 1, otherwise with uniform push weights ("uniform_push").

    Raises:
        TopologyError: The rows of ``pull`` or the columns of ``push`` do not sum to 1, or no rank
            both reaches all others in ``pull`` and is reachable from all others in ``push``.
        ArgumentTypeError: ``pull`` or ``push`` is neither a topology nor a schedule.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> ring = topology.directed_ring(3, weights="uniform")
        >>> h = dectool.solve(algorithms.AB(lr=0.05), q, topology=ring, steps=800)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        R. Xin & U. A. Khan, A linear algorithm for optimization over directed graphs with
        geometric convergence, IEEE L-CSS 2(3), 2018; F. Saadatniaki, R. Xin & U. A. Khan,
        Decentralized optimization over time-varying directed graphs with row and
        column-stochastic matrices, IEEE TAC 65(11), 2020.
    """

    largest: ClassVar[float] = 0.1
    shards = "elements"
    decays = "gradient"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Pull x and push y, step along the old y, and add the gradient difference to y."""
        R, C = self._matrices(comm)
        Rx = comm.ineighbor_allreduce(s.x, R)
        Cy = ipush(comm, s.y, C)
        return _update_tracker(s, Rx.wait() - self.lr * s.y, Cy, grad)


@final
@dataclass(frozen=True)
class PushPull(TwoMatrices):
    r"""The push-pull gradient method: gradient tracking on two directed graphs.

    .. math:: x^{k+1} = R (x^k - \alpha y^k), \qquad
       y^{k+1} = C y^k + \nabla f(x^{k+1}) - \nabla f(x^k), \qquad y^0 = \nabla f(x^0)

    where :math:`\alpha` is `lr`, R is row stochastic and C is column stochastic. It converges
    linearly to the optimum for small α if some rank reaches all others in the graph of R and is
    reachable from all others in the graph of C, as in peer-to-peer and leader-follower topologies.
    The sum of y over ranks always equals the sum of the gradients. Each rank sends two
    d-dimensional vectors to each out-neighbor per step. With R = C doubly stochastic it is
    :class:`SemiATCGradientTracking`.

    Args:
        lr: Step size α.
        pull: Topology or schedule of R; default as for :class:`AB`.
        push: Topology or schedule of C; default as for :class:`AB`.

    Raises:
        TopologyError: ``pull`` or ``push`` violates a condition of :class:`AB`.
        ArgumentTypeError: ``pull`` or ``push`` is neither a topology nor a schedule.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> ring = topology.directed_ring(3, weights="uniform")
        >>> h = dectool.solve(algorithms.PushPull(lr=0.05), q, topology=ring, steps=800)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        S. Pu, W. Shi, J. Xu & A. Nedić, Push-pull gradient methods for distributed optimization
        in networks, IEEE TAC 66(1), 2021.
    """

    is_gossip = True
    shards = "elements"
    decays = "gradient"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Push y, step along it and pull x, and add the gradient difference to y."""
        R, C = self._matrices(comm)
        Cy = ipush(comm, s.y, C)
        return _update_tracker(s, comm.neighbor_allreduce(s.x - self.lr * s.y, R), Cy, grad)


@final
@dataclass(frozen=True)
class ATCPushPull(TwoMatrices):
    r"""The push-pull gradient method with adapt-then-combine for y too.

    .. math:: x^{k+1} = R (x^k - \alpha y^k), \qquad
       y^{k+1} = C (y^k + \nabla f(x^{k+1}) - \nabla f(x^k)), \qquad y^0 = \nabla f(x^0)

    with everything else as in :class:`PushPull`. With R = C doubly stochastic it is
    :class:`ATCGradientTracking`.

    Args:
        lr: Step size α.
        pull: Topology or schedule of R; default as for :class:`AB`.
        push: Topology or schedule of C; default as for :class:`AB`.

    Raises:
        TopologyError: ``pull`` or ``push`` violates a condition of :class:`AB`.
        ArgumentTypeError: ``pull`` or ``push`` is neither a topology nor a schedule.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0]], b=[[0.0], [1.0], [2.0]])
        >>> ring = topology.directed_ring(3, weights="uniform")
        >>> h = dectool.solve(algorithms.ATCPushPull(lr=0.05), q, topology=ring, steps=800)
        >>> round(float(h.x[0, 0]), 9)
        0.5

    References:
        S. Pu, W. Shi, J. Xu & A. Nedić, Push-pull gradient methods for distributed optimization
        in networks, IEEE TAC 66(1), 2021.
    """

    shards = "elements"
    decays = "gradient"

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Step along y and pull x; then add the gradient difference to y and push it."""
        R, C = self._matrices(comm)
        x = comm.neighbor_allreduce(s.x - self.lr * s.y, R)
        g = grad(x)
        return State(x=x, y=push(comm, s.y + g - s.g, C), g=g)


def _update_tracker(s: State, x: Any, Cy: Request[Any], grad: Gradient) -> State:
    """Return the state at the new ``x``, with y = C y + ∇f(x) - ∇f(s.x)."""
    g = grad(x)
    return State(x=x, y=Cy.wait() + g - s.g, g=g)


@lru_cache(maxsize=128)
def _roots(topology: Topology, *, to_all: bool) -> frozenset[int]:
    """Return the ranks with a path to every rank, or else those with a path from every rank."""
    import networkx as nx  # slow to import

    parts = nx.condensation(nx.DiGraph(topology.graph))
    degrees = parts.in_degree if to_all else parts.out_degree
    ends = [part for part in parts if degrees[part] == 0]
    return frozenset(parts.nodes[ends[0]]["members"]) if len(ends) == 1 else frozenset()
