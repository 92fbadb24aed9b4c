"""Random graphs, drawn by networkx until one is connected."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._checks import check_float, check_index
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._edges import NETWORKX, check_memory, of_graph
from dectool.topology._topology import Topology
from dectool.topology.graphs._undirected import DEFAULT, build
from dectool.topology.io._positions import read_positions
from dectool.topology.weights._rules import Weights

if TYPE_CHECKING:
    import networkx as nx

DRAWS = 100
"""Number of draws of a random graph before giving up; draw k is seeded by (seed, k)."""


def random_regular(n: int, degree: int, *, seed: int = 0, weights: Weights = DEFAULT) -> Topology:
    r"""Return a connected random graph in which every rank has ``degree`` neighbors.

    An expander with high probability: :math:`\rho \to (1 + 2\sqrt{d-1})/(d+1)` as n grows.

    Args:
        n: Number of ranks, at least 1; n * degree must be even.
        degree: Neighbors per rank d, 0 <= d < n.
        seed: Non-negative integer; the same seed gives the same graph.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: No such graph exists, or the weight rule is unknown.
        TopologyError: None of 100 draws was connected.

    Example:
        >>> random_regular(16, 3).max_degree
        3
    """
    import networkx as nx

    n, degree = check_index("n", n, 1), check_index("degree", degree, 0)
    if degree >= n:
        raise ArgumentError(f"degree must be below n, got degree={degree} with n={n}")
    if n * degree % 2:
        raise ArgumentError(
            f"n * degree must be even, got n={n} and degree={degree}: no such graph exists; "
            f"use degree={degree + 1 if degree + 1 < n else degree - 1} or n={n + 1}"
        )
    if degree < min(n - 1, 2):
        raise ArgumentError(
            f"degree={degree} cannot connect n={n} ranks; use degree=2 or more (3 for an expander)"
        )
    name = f"random {degree}-regular graph of {n}"
    check_memory(name, n * degree, NETWORKX, n)
    return build_random(
        lambda s: nx.random_regular_graph(degree, n, seed=s),
        seed,
        name,
        "use degree=3 or more, which is connected with high probability",
        weights,
    )


def erdos_renyi(n: int, p: float, *, seed: int = 0, weights: Weights = DEFAULT) -> Topology:
    """Return a connected Erdős-Rényi graph: each pair is an edge with probability p.

    Args:
        n: Number of ranks, at least 1.
        p: Probability of an edge, 0 to 1; most samples are connected if it is well above ln(n)/n.
        seed: Non-negative integer; the same seed gives the same graph.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: n or p is out of range, or the weight rule is unknown.
        TopologyError: None of 100 draws was connected.

    Example:
        >>> erdos_renyi(16, 0.4, seed=1).is_connected
        True
    """
    import networkx as nx

    n, p = check_index("n", n, 1), check_float("p", p, least=0, most=1, bools=True)
    name = f"Erdos-Renyi graph of {n} (p={p:g})"
    check_memory(name, n * (n - 1) * p, NETWORKX, n)
    return build_random(
        lambda s: nx.fast_gnp_random_graph(n, p, seed=s),
        seed,
        name,
        f"use p well above ln(n)/n = {np.log(n) / n:.3g}, such as {min(1, 2 * np.log(n) / n):.2g}",
        weights,
    )


def geometric(n: int, radius: float, *, seed: int = 0, weights: Weights = DEFAULT) -> Topology:
    """Return a connected random geometric graph in the unit square, a model of sensor networks.

    Args:
        n: Number of ranks, at least 1.
        radius: Ranks at most this far apart are neighbors (unit: side of the square), above 0.
        seed: Non-negative integer; the same seed gives the same graph.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: n or radius is out of range, or the weight rule is unknown.
        TopologyError: None of 100 draws was connected.

    Example:
        >>> geometric(16, 0.5).is_symmetric
        True
    """
    graph, name = draw_geometric(check_index("n", n, 1), radius, seed)
    topology = build(of_graph(graph), weights, name)
    topology.__dict__["positions"] = read_positions(graph, range(n))
    return topology


def draw_geometric(n: int, radius: float, seed: int) -> tuple[nx.Graph[Any], str]:
    """Return a connected random geometric graph, whose nodes have a "pos", and its name."""
    import networkx as nx

    hint = "the unit square has side 1"
    radius = check_float("radius", radius, above=0, finite=False, bools=True, hint=hint)
    name = f"geometric graph of {n} (radius={radius:g})"
    # Lower bound: at least a quarter of the disc around a rank lies inside the square.
    check_memory(name, n * (n - 1) * min(1.0, np.pi * radius**2 / 4), NETWORKX, n)
    threshold = np.sqrt(np.log(n) / (np.pi * n))
    fix = (
        f"use a radius well above sqrt(ln(n)/(pi n)) = {threshold:.3g}, such as "
        f"{1.5 * threshold:.2g}"
    )
    return draw_graph(lambda s: nx.random_geometric_graph(n, radius, seed=s), seed, name, fix), name


def build_random(
    make: Callable[[int], nx.Graph[Any]], seed: int, name: str, fix: str, weights: Weights
) -> Topology:
    """Return the topology of ``draw_graph``."""
    return build(of_graph(draw_graph(make, seed, name, fix)), weights, name)


def draw_graph(
    make: Callable[[int], nx.Graph[Any]], seed: int, name: str, fix: str
) -> nx.Graph[Any]:
    """Return the first (strongly) connected one of ``DRAWS`` graphs."""
    import networkx as nx

    seed = check_index("seed", seed, 0)
    for attempt in range(DRAWS):
        graph = make(int(np.random.default_rng([seed, attempt]).integers(2**63)))
        if isinstance(graph, nx.DiGraph):
            connected = nx.is_strongly_connected(graph)
        else:
            connected = nx.is_connected(graph)
        if connected:
            return graph
    raise TopologyError(f"{name}: none of {DRAWS} draws from seed={seed} was connected; {fix}")
