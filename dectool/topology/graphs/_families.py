"""Named graphs and other deterministic families, built with networkx generators."""

from __future__ import annotations

from dectool._utils._checks import check_index
from dectool._utils._text import nearest
from dectool.errors import ArgumentError
from dectool.topology._edges import NETWORKX, check_memory, of_graph
from dectool.topology._topology import Topology
from dectool.topology.graphs._undirected import DEFAULT, build
from dectool.topology.io._convert import from_graph
from dectool.topology.weights._rules import Weights

NAMED: tuple[str, ...] = (
    *("bull", "chvatal", "cubical", "davis_southern_women", "desargues", "diamond"),
    *("dodecahedral", "florentine_families", "frucht", "heawood", "hoffman_singleton", "house"),
    *("house_x", "icosahedral", "karate_club", "krackhardt_kite", "les_miserables"),
    *("moebius_kantor", "octahedral", "pappus", "petersen", "sedgewick_maze", "tetrahedral"),
    *("truncated_cube", "truncated_tetrahedron", "tutte"),
)
"""Graph names accepted by ``named``."""


def named(name: str, *, weights: Weights = DEFAULT) -> Topology:
    """Return a well-known graph by name, such as "petersen" or "karate_club".

    Ranks follow the order of the nodes in networkx, whose labels are stored in ``.labels``. Edge
    attributes, such as the weights of the karate club, are ignored.

    Args:
        name: One of ``NAMED``.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: The graph name or the weight rule is unknown.

    Example:
        >>> named("petersen")
        <Topology: petersen graph, 15 edges, metropolis_hastings, doubly stochastic>
        >>> round(named("petersen").rho, 12), named("karate_club").size
        (0.5, 34)

    References:
        A. Hagberg, D. Schult, P. Swart, Exploring network structure, dynamics, and function using
        NetworkX, SciPy 2008; each generator there names its source.
    """
    import networkx as nx

    if name not in NAMED:
        raise ArgumentError(f"named graph {name!r} is unknown; {nearest(str(name), NAMED)}")
    graph = getattr(nx, f"{name}_graph")()
    return from_graph(graph, weights=weights, name=f"{name.replace('_', ' ')} graph")


def petersen(*, weights: Weights = DEFAULT) -> Topology:
    r"""Return the Petersen graph: 10 ranks, degree 3, diameter 2 and girth 5.

    Its adjacency matrix has the eigenvalues 3, 1 and -2, so :math:`\rho = 1/2` with the default
    weights, and 3/7 with "best_constant".

    Args:
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: The weight rule is unknown.

    Example:
        >>> petersen(weights="best_constant").rho * 7
        3.0
    """
    return named("petersen", weights=weights)


def complete_bipartite(first: int, second: int, *, weights: Weights = DEFAULT) -> Topology:
    r"""Return the complete bipartite graph between the ``first`` ranks and the remaining ones.

    With m on both sides and "best_constant" weights, :math:`\rho = 1/3`.

    Args:
        first: Ranks 0 to first - 1, at least 1.
        second: Ranks first to first + second - 1, at least 1.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: A size is out of range, or the weight rule is unknown.

    Example:
        >>> complete_bipartite(2, 3).in_neighbors(0)
        (2, 3, 4)
    """
    import networkx as nx

    first, second = check_index("first", first, 1), check_index("second", second, 1)
    name = f"complete bipartite graph of {first} and {second}"
    check_memory(name, 2 * first * second, NETWORKX, first + second)
    return build(of_graph(nx.complete_bipartite_graph(first, second)), weights, name)


def barbell(clique: int, between: int = 0, *, weights: Weights = DEFAULT) -> Topology:
    """Return two complete graphs joined by a path: the textbook bottleneck.

    Args:
        clique: Number of ranks in each complete graph, at least 2.
        between: Number of ranks on the path that joins them, at least 0.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: A size is out of range, or the weight rule is unknown.

    Example:
        >>> barbell(4, 1).size, barbell(4, 1).in_neighbors(4)
        (9, (3, 5))
    """
    import networkx as nx

    clique, between = check_index("clique", clique, 2), check_index("between", between, 0)
    name = f"barbell of 2 x {clique} and {between} between"
    check_memory(name, 2 * clique * (clique - 1) + 2 * between, NETWORKX, 2 * clique + between)
    return build(of_graph(nx.barbell_graph(clique, between)), weights, name)


def tree(n: int, branching: int = 2, *, weights: Weights = DEFAULT) -> Topology:
    """Return the full tree in which every rank has up to ``branching`` children; 0 is the root.

    Args:
        n: Number of ranks, at least 1.
        branching: Children per rank b, at least 1; the parent of rank i is (i - 1) // b.
        weights: Weight rule name, function of the graph, or mapping {(i, j): W_ij}.

    Raises:
        ArgumentError: n or branching is out of range, or the weight rule is unknown.

    Example:
        >>> tree(7).in_neighbors(1)
        (0, 3, 4)
    """
    import networkx as nx

    n, branching = check_index("n", n, 1), check_index("branching", branching, 1)
    name = f"{branching}-ary tree of {n}"
    check_memory(name, 2 * n, NETWORKX, n)
    return build(of_graph(nx.full_rary_tree(branching, n)), weights, name)
