"""BlueFog's graphs. The weight of the edge i -> j is A[i, j], so A is the transpose of W."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any

import networkx as nx
import numpy as np

from dectool import topology

type _Graph = nx.DiGraph[Any]
_Peers = Iterator[tuple[list[int], list[int]]]


def _graph(A: Any) -> _Graph:
    return nx.from_numpy_array(A, create_using=nx.DiGraph)


def _circulant(size: int, is_edge: Callable[[int], bool]) -> _Graph:
    """Return the graph with equal weights in which i sends to i + k if ``is_edge(k)``."""
    assert size > 0, f"size={size} must be positive"
    row = np.array([k == 0 or is_edge(k) for k in range(size)])
    return _graph(np.array([np.roll(row, i) for i in range(size)]) / row.sum())


def isPowerOf(x: int, base: int) -> bool:
    """Return whether ``x`` is a power of ``base``."""
    assert base > 1, f"base={base} must be at least 2"
    return x > 0 and base ** round(math.log(x, base)) == x


def ExponentialGraph(size: int, base: int = 2) -> _Graph:
    """Return the graph in which i sends to i + k for each power k of ``base``."""
    return _circulant(size, lambda k: isPowerOf(k, base))


def ExponentialTwoGraph(size: int) -> _Graph:
    """Return the exponential graph of base 2."""
    return ExponentialGraph(size)


def SymmetricExponentialGraph(size: int, base: int = 4) -> _Graph:
    """Return the graph that connects ranks whose distance on a ring is a power of ``base``."""
    return _circulant(size, lambda k: isPowerOf(min(k, size - k), base))


def RingGraph(size: int, connect_style: int = 0) -> _Graph:
    """Return a ring in which i sends to both sides (0), to i - 1 (1), or to i + 1 (2)."""
    assert connect_style in (0, 1, 2), f"connect_style={connect_style} must be 0, 1 or 2"
    return _circulant(size, lambda k: k in [(1, size - 1), (size - 1,), (1,)][connect_style])


def FullyConnectedGraph(size: int) -> _Graph:
    """Return the complete graph."""
    return _circulant(size, lambda k: True)


def StarGraph(size: int, center_rank: int = 0) -> _Graph:
    """Return a star whose edges have weight 1 / size."""
    return _graph(np.roll(topology.star(size).to_dense(), center_rank, axis=(0, 1)))


def MeshGrid2DGraph(size: int, shape: tuple[int, int] | None = None) -> _Graph:
    """Return a grid with Metropolis-Hastings weights; by default as square as possible."""
    if shape is None:
        rows = max(k for k in range(1, math.isqrt(size) + 1) if size % k == 0)
        shape = rows, size // rows
    assert math.prod(shape) == size, f"shape={shape} must have {size} nodes"
    return _graph(topology.grid(*shape).to_dense())


def IsTopologyEquivalent(topo1: _Graph | None, topo2: _Graph | None) -> bool:
    """Return whether two graphs have the same edges and weights, up to rounding."""
    if topo1 is None or topo2 is None or set(topo1) != set(topo2):
        return False
    A, B = (nx.to_numpy_array(one, sorted(one)) for one in (topo1, topo2))
    return bool(np.allclose(A, B, rtol=1e-12, atol=0))


def IsRegularGraph(topo: _Graph) -> bool:
    """Return whether all nodes have the same degree."""
    return len({degree for _, degree in topo.degree}) <= 1


def _weights(edges: Any, rank: int) -> tuple[float, dict[int, float]]:
    weights = {peer: float(edge.get("weight", 1.0)) for peer, edge in edges[rank].items()}
    return weights.pop(rank, 0.0), weights


def GetRecvWeights(topo: _Graph, rank: int) -> tuple[float, dict[int, float]]:
    """Return a rank's self weight, and the weights of its in-neighbors."""
    return _weights(topo.pred, rank)


def GetSendWeights(topo: _Graph, rank: int) -> tuple[float, dict[int, float]]:
    """Return a rank's self weight, and the weights of its out-neighbors."""
    return _weights(topo.succ, rank)


def GetDynamicOnePeerSendRecvRanks(topo: _Graph, self_rank: int) -> _Peers:
    """Yield destinations and sources when each rank sends to its out-neighbors in turn."""
    turns = {i: sorted(set(topo[i]) - {i}, key=lambda j: (j - i) % len(topo)) for i in sorted(topo)}
    for k in itertools.count():
        chosen = {i: peers[k % len(peers)] for i, peers in turns.items() if peers}
        sources = [i for i, dest in chosen.items() if dest == self_rank]
        yield [chosen[self_rank]] if self_rank in chosen else [], sources


def _peers(make: Callable[[int, int], topology.Schedule], world: int, local: int, i: int) -> _Peers:
    assert world % local == 0, f"{world} ranks do not fill machines of {local}"
    graphs = map(make(world // local, local).at, itertools.count())
    return ((list(W.out_neighbors(i)), list(W.in_neighbors(i))) for W in graphs)


def GetExp2DynamicSendRecvMachineRanks(
    world_size: int, local_size: int, self_rank: int, local_rank: int
) -> _Peers:
    """Yield the destination and source machines of the one-peer exponential graph."""
    machine = self_rank // local_size
    return _peers(lambda n, _: topology.one_peer_exponential(n), world_size, local_size, machine)


def GetInnerOuterRingDynamicSendRecvRanks(
    world_size: int, local_size: int, self_rank: int
) -> _Peers:
    """Yield the destinations and sources of :func:`dectool.topology.inner_outer_ring`."""
    return _peers(topology.inner_outer_ring, world_size, local_size, self_rank)


def GetInnerOuterExpo2DynamicSendRecvRanks(
    world_size: int, local_size: int, self_rank: int
) -> _Peers:
    """Yield the destinations and sources of :func:`dectool.topology.inner_outer_exponential`."""
    return _peers(topology.inner_outer_exponential, world_size, local_size, self_rank)
