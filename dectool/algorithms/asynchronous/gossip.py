"""Gossip on Poisson clocks: randomized pairwise gossip, and broadcast gossip."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, final

from dectool._utils._checks import check_real
from dectool.algorithms._algorithm import Algorithm, Gradient, State
from dectool.algorithms._needs import Needs
from dectool.algorithms.asynchronous import _clocks
from dectool.communicator import Communicator

PAIRS = Needs("any", time_varying=False, undirected=True)


@dataclass(frozen=True)
class _OnClocks(Algorithm):
    """Averaging at the ticks of clocks; a subclass has the fields ``rate`` and ``interval``."""

    needs: ClassVar[Needs] = PAIRS
    uses_gradient: ClassVar[bool] = False
    asynchronous: ClassVar[bool] = True
    _draws_by_step: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        for name in ("rate", "interval"):
            check_real(f"{self.name}: {name}", getattr(self, name), above=0)

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        """Start at ``x``, and share the clock seed."""
        return State(x=x, seed=_clocks.broadcast_seed(comm), k=0)


@final
@dataclass(frozen=True)
class RandomizedGossip(_OnClocks):
    r"""Randomized gossip: when a rank's Poisson clock ticks, it averages with a random neighbor.

    .. math:: x_i, x_j \leftarrow \tfrac12 (x_i + x_j)

    Every rank's clock ticks `rate` times a second, and it picks one of its d neighbors with
    probability :math:`P_{ij} = 1/d_i`. There are n · rate ticks per second, and each contracts
    :math:`E\|x - \bar x\|^2` by a factor of :math:`\lambda_2(\bar W)` or better, where
    :math:`\bar W = I - D/(2n) + (P + P^T)/(2n)` and :math:`D_{ii} = \sum_j (P_{ij} + P_{ji})`; on a
    complete graph by exactly :math:`1 - 1/(n-1)`. The average is preserved.

    A step lasts `interval` seconds, and includes all ticks in that time. Both endpoints of an edge
    generate the same clock, so they know when they interact. Each tick sends one d-dimensional
    vector in each direction.

    Args:
        rate: Ticks of each rank's clock per second [1/s].
        interval: Length of a step [s]; real time with backend "mpi".

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import algorithms, problems, topology
        >>> h = dectool.solve(algorithms.RandomizedGossip(), problems.Averaging(np.eye(4)),
        ...                   topology=topology.ring(4), steps=60, backend="sim")
        >>> bool(np.allclose(h.x, 0.25, atol=1e-6)), h.last["time"]
        (True, 60.0)

    References:
        S. Boyd, A. Ghosh, B. Prabhakar & D. Shah, Randomized gossip algorithms, IEEE TIT 52(6),
        2006.
    """

    rate: float = 1.0
    interval: float = 1.0

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Perform all pairwise averages of one interval."""
        x, start = s.x, comm.now()
        ticks = self.rate * self.interval
        for at, peer in _clocks.meetings(comm.rank, comm.topology, s.seed, s.k, ticks):
            _clocks.wait_until(comm, start + at / self.rate)
            x = comm.pair_gossip(x, peer)
        _clocks.wait_until(comm, start + self.interval)
        return s.replace(x=x, k=s.k + 1)


@final
@dataclass(frozen=True)
class BroadcastGossip(_OnClocks):
    r"""Broadcast gossip: when a rank's Poisson clock ticks, it sends its value to all neighbors.

    .. math:: x_j \leftarrow \gamma x_j + (1 - \gamma) x_i \qquad (j \in N_i)

    where :math:`\gamma` is `gamma`. Receivers do not reply, so the average is preserved only in
    expectation: the ranks agree on a random c with :math:`E c = \bar x`. A rank sends one
    d-dimensional vector to each neighbor per tick.

    Args:
        gamma: Weight γ that a receiver gives to its own value, in (0, 1).
        rate: Ticks of each rank's clock per second [1/s].
        interval: Length of a step [s]; real time with backend "mpi".

    Example:
        >>> import numpy as np, dectool
        >>> from dectool import algorithms, problems, topology
        >>> h = dectool.solve(algorithms.BroadcastGossip(), problems.Averaging(np.eye(4)),
        ...                   topology=topology.ring(4), steps=60, backend="sim")
        >>> bool(np.ptp(h.x, axis=0).max() < 1e-6)
        True

    References:
        T. C. Aysal, M. E. Yildiz, A. D. Sarwate & A. Scaglione, Broadcast gossip algorithms for
        consensus, IEEE TSP 57(7), 2009.
    """

    gamma: float = 0.5
    rate: float = 1.0
    interval: float = 1.0

    exact: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: gamma", self.gamma, above=0, below=1)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        """Send and apply all broadcasts of one interval."""
        x, start = s.x, comm.now()
        ticks = self.rate * self.interval
        for at, speaker in _clocks.broadcasts(comm.rank, comm.topology, s.seed, s.k, ticks):
            _clocks.wait_until(comm, start + at / self.rate)
            if speaker == comm.rank:
                for listener in comm.topology.out_neighbors(comm.rank):
                    comm.isend(x, listener)
            else:
                x = self.gamma * x + (1.0 - self.gamma) * comm.recv(speaker)
        _clocks.wait_until(comm, start + self.interval)
        return s.replace(x=x, k=s.k + 1)
