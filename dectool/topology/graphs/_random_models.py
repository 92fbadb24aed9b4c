"""Random graphs with hubs, shortcuts or communities."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dectool._utils._checks import check_float, check_index
from dectool.errors import ArgumentError
from dectool.topology._edges import NETWORKX, check_memory
from dectool.topology._topology import Topology
from dectool.topology.graphs._random import build_random
from dectool.topology.graphs._undirected import DEFAULT
from dectool.topology.weights._rules import Weights


def barabasi_albert(n: int, m: int, *, seed: int = 0, weights: Weights = DEFAULT) -> Topology:
    """Return a Barabási-Albert graph, grown by preferential attachment.

    Each new node attaches to m nodes, with probability proportional to degree.

    Args:
        n: Number of ranks, above m.
        m: Number of edges of each new node, at least 1.
        seed: Non-negative integer; the same seed gives the same graph.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: n or m is out of range, or the weight rule is unknown.

    Example:
        >>> t = barabasi_albert(100, 2, seed=1)
        >>> t.edges.senders.size // 2, t.is_connected
        (196, True)

    References:
        A.-L. Barabási, R. Albert, Emergence of scaling in random networks, Science 286, 1999.
    """
    import networkx as nx

    n, m = check_index("n", n, 2), check_index("m", m, 1)
    if m >= n:
        raise ArgumentError(f"m must be below n, got m={m} with n={n}")
    name = f"Barabasi-Albert graph of {n} (m={m})"
    check_memory(name, 2 * n * m, NETWORKX, n)
    return build_random(
        lambda s: nx.barabasi_albert_graph(n, m, seed=s), seed, name, "use another seed", weights
    )


def watts_strogatz(
    n: int, neighbors: int, p: float, *, seed: int = 0, weights: Weights = DEFAULT
) -> Topology:
    """Return a connected Watts-Strogatz graph: a ring lattice with some edges randomly rewired.

    Args:
        n: Number of ranks, at least 3.
        neighbors: Degree in the ring lattice; even, 2 to n - 1.
        p: Probability that an edge is rewired, 0 to 1.
        seed: Non-negative integer; the same seed gives the same graph.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: An argument is out of range, or the weight rule is unknown.
        TopologyError: None of 100 draws was connected.

    Example:
        >>> watts_strogatz(20, 4, 0.1).edges.senders.size // 2
        40

    References:
        D. Watts, S. Strogatz, Collective dynamics of "small-world" networks, Nature 393, 1998.
    """
    import networkx as nx

    n = check_index("n", n, 3)
    neighbors = check_index("neighbors", neighbors, 2)
    p = check_float("p", p, least=0, most=1, bools=True)
    if neighbors % 2 or neighbors >= n:
        raise ArgumentError(
            f"neighbors must be even and below n, got neighbors={neighbors} with n={n}; half of "
            "them are on each side"
        )
    name = f"Watts-Strogatz graph of {n} (neighbors={neighbors}, p={p:g})"
    check_memory(name, n * neighbors, NETWORKX, n)
    return build_random(
        lambda s: nx.watts_strogatz_graph(n, neighbors, p, seed=s),
        seed,
        name,
        "use neighbors=4 or more, or a smaller p",
        weights,
    )


def stochastic_block(
    sizes: Sequence[int],
    p_in: float,
    p_out: float,
    *,
    seed: int = 0,
    weights: Weights = DEFAULT,
) -> Topology:
    """Return a connected stochastic block graph: communities with denser edges inside.

    Args:
        sizes: Size of each community, each at least 1; ranks are numbered community by community.
        p_in: Probability of an edge inside a community, 0 to 1.
        p_out: Probability of an edge between communities, 0 to 1.
        seed: Non-negative integer; the same seed gives the same graph with one version of NetworkX.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: An argument is out of range, or the weight rule is unknown.
        TopologyError: None of 100 draws was connected.

    Example:
        >>> stochastic_block([8, 8], 0.8, 0.1).name
        'stochastic block graph of 8 + 8 (p_in=0.8, p_out=0.1)'

    References:
        P. Holland, K. Laskey, S. Leinhardt, Stochastic blockmodels: first steps, Social Networks
        5, 1983.
    """
    import networkx as nx

    sizes = [check_index(f"sizes[{b}]", size, 1) for b, size in enumerate(sizes)]
    if not sizes:
        raise ArgumentError("sizes must list at least 1 community, got none")
    inside = check_float("p_in", p_in, least=0, most=1, bools=True)
    between = check_float("p_out", p_out, least=0, most=1, bools=True)
    chances = np.full((len(sizes), len(sizes)), between)
    np.fill_diagonal(chances, inside)
    blocks = " + ".join(map(str, sizes)) if len(sizes) <= 4 else f"{len(sizes)} communities"
    name = f"stochastic block graph of {blocks} (p_in={inside:g}, p_out={between:g})"
    each = np.array(sizes, np.float64)
    check_memory(name, float(each @ chances @ each), NETWORKX, sum(sizes))
    return build_random(
        lambda s: nx.stochastic_block_model(sizes, chances.tolist(), seed=s),
        seed,
        name,
        "increase p_in or p_out",
        weights,
    )
