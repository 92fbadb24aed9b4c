"""Averages of the models, in full precision or in 8 bits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from dectool import algorithms, compression, optim, topology
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.communicator._request import Waitable
from dectool.compat.bagua.torch_api.algorithms.base import Algorithm
from dectool.compat.bagua.torch_api.env import get_default_bucket_size
from dectool.errors import ArgumentError


def _checked_interval(value: Any) -> int:
    if not isinstance(value, int) or value < 1:
        raise ArgumentError(f"communication_interval={value!r} must be a positive integer")
    return value


@dataclass(frozen=True)
class _Average(optim.Strategy):
    """Adapt-while-communicate every few steps, with all or in pairs of ranks or nodes."""

    pairs: topology.Schedule | None
    hierarchical: bool
    every: int

    kinds: ClassVar[Any] = {}

    def send_early(self, r: optim.Replica, s: State) -> Waitable | None:
        return self._start(r) if self.every == 1 and not r.on_device else None

    def _start(self, r: optim.Replica) -> Waitable:
        if self.pairs is None:
            return r.apart.iallreduce(r.x)
        W = self.pairs.at(r.k // self.every)
        if self.hierarchical:
            return r.apart.ihierarchical_neighbor_allreduce(r.x, W)
        return r.apart.ineighbor_allreduce(r.x, W)

    def step(self, r: optim.Replica, s: State) -> State:
        if r.k % self.every == 0:
            r.x = r.while_computing(lambda: self._start(r))
        r.descend()
        return s


@dataclass(eq=False)
class DecentralizedAlgorithm(Algorithm):
    """Averages the models with "all" ranks, or in pairs ("shift_one"), during the passes."""

    hierarchical: bool = True
    peer_selection_mode: str = "all"
    communication_interval: int = 1

    def strategy(self, comm: Communicator) -> optim.Strategy:
        """Return the strategy; "shift_one" needs an even number of ranks or nodes, or one."""
        if (mode := self.peer_selection_mode) not in ("all", "shift_one"):
            raise ArgumentError(f"peer_selection_mode={mode!r} must be 'all' or 'shift_one'")
        n = comm.num_nodes if self.hierarchical else comm.size
        pairs = topology.shift_one(n) if mode == "shift_one" and n > 1 else None
        return _Average(pairs, self.hierarchical, _checked_interval(self.communication_interval))


@dataclass(frozen=True)
class _Ring(optim.Strategy):
    """Feeds the local progress to an algorithm, on all ranks or on the first of each node."""

    hierarchical: bool
    every: int
    block: int

    kinds: ClassVar[Any] = {}

    @property
    def _algorithm(self) -> algorithms.Algorithm:
        return algorithms.LowPrecisionDecentralized(1.0, compression.MinMax8(self.block))

    def _ring(self, r: optim.Replica) -> Communicator | None:
        if not self.hierarchical:
            return r.comm
        return r.comm.peers_across_nodes if r.comm.local_rank == 0 else None

    def init(self, r: optim.Replica) -> State:
        ring = self._ring(r)
        return self._algorithm.init(ring, r.vector.copy(), None) if ring else State(x=None)  # type: ignore[arg-type]

    def step(self, r: optim.Replica, s: State) -> State:
        r.descend()
        if r.k % self.every == 0:
            x = r.comm.node.allreduce(r.vector) if self.hierarchical else r.vector
            if ring := self._ring(r):
                progress = s.x - x
                s = self._algorithm.step(ring, s, lambda _: progress)  # type: ignore[arg-type]
                x = s.x
            r.vector = r.comm.node.broadcast(x) if self.hierarchical else x
        return s


@dataclass(eq=False)
class LowPrecisionDecentralizedAlgorithm(Algorithm):
    """:class:`dectool.algorithms.LowPrecisionDecentralized` on a ring of ranks or nodes."""

    hierarchical: bool = True
    communication_interval: int = 1

    def strategy(self, comm: Communicator) -> optim.Strategy:
        """Return the strategy."""
        every = _checked_interval(self.communication_interval)
        return _Ring(self.hierarchical, every, max(1, get_default_bucket_size() // 4))
