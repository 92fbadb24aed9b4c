"""Algorithms that are special cases of others: equal iterates, step by step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from dectool import algorithms
from dectool._utils._checks import check_count, check_positive
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.errors import TopologyError
from dectool.problems import Problem
from dectool.theory._evidence import Check, Curve, Evidence, check_worst
from dectool.theory._linearize import local_gradients
from dectool.theory.claims._arguments import resolve_problem, resolve_stochastic, resolve_topology
from dectool.theory.claims._trajectories import iterates
from dectool.topology import Topology, complete, exponential, path, ring

TOLERANCE = 1e-11


def uncompressed_methods_are_their_originals(
    topology: Topology | None = None,
    problem: Problem | None = None,
    *,
    lr: float = 0.05,
    steps: int = 60,
) -> Evidence:
    r"""Check that compressed methods without compression equal the methods that they extend.

    With the identity compressor and a consensus step size of 1, LEAD reduces to NIDS, CEDAS to
    exact diffusion, CHOCO-SGD to adapt-then-combine, and DCD to DGD. BEER, whose replicas start at
    zero, takes one gradient step without averaging, and then matches DIGing started at
    :math:`x^1 = x^0 - \alpha \nabla f(x^0)`.

    Args:
        topology: A topology with symmetric doubly stochastic weights; default: a ring of 8.
        problem: n local functions, quadratic or not; default: eight scalar quadratics, or random
            ones for other sizes.
        lr: Step size α.
        steps: Number of steps per run, at least 1.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: W is not symmetric and doubly stochastic.

    Example:
        >>> bool(uncompressed_methods_are_their_originals().verdict)
        True

    References:
        X. Liu, Y. Li, R. Wang, J. Tang & M. Yan, Linear convergent decentralized optimization with
        compression, ICLR 2021; H. Zhao, B. Li, Z. Li, P. Richtárik & Y. Chi, BEER, NeurIPS 2022;
        K. Huang & S. Pu, CEDAS, 2023; A. Koloskova, S. U. Stich & M. Jaggi, ICML 2019.
    """
    graph = resolve_stochastic(
        topology, ring(8), symmetric=True, reason="which compressed methods need"
    )
    alpha = check_positive("lr", lr)

    def plain(name: str, **parameters: float) -> Algorithm:
        return algorithms.get(name, lr=alpha, compressor="identity", **parameters)

    functions = resolve_problem(problem, graph.size)
    start = _random_points(functions)
    g = local_gradients(functions, start)
    return _compare_pairs(
        f"without compression LEAD, CEDAS, BEER, CHOCO-SGD and DCD on {graph.name} are NIDS, "
        "exact diffusion, DIGing, ATC and DGD (Liu et al. 2021, Huang & Pu 2023, Zhao et al. 2022, "
        "Koloskova et al. 2019)",
        {
            plain("LEAD", gamma=1.0, rate=1.0): algorithms.NIDS(lr=alpha),
            plain("CEDAS", gamma=1.0, rate=1.0): algorithms.ExactDiffusion(lr=alpha),
            plain("CHOCO", gamma=1.0): algorithms.ATC(lr=alpha),
            plain("DCD"): algorithms.DGD(lr=alpha),
            plain("BEER", gamma=1.0): algorithms.DIGing(lr=alpha),
        },
        graph,
        functions,
        steps,
        start,
        {"BEER": start - alpha * g},
    )


def push_methods_are_their_undirected_ones(
    topology: Topology | None = None,
    problem: Problem | None = None,
    *,
    lr: float = 0.05,
    steps: int = 60,
) -> Evidence:
    r"""Check that methods for digraphs equal those for undirected graphs if R = C = W.

    With doubly stochastic weights, AB and ADD-OPT reduce to DIGing; push-pull and Push-DIGing to
    semi-ATC gradient tracking (adapt-then-combine in x); ATC push-pull to ATC gradient tracking (in
    x and y); and stochastic gradient push to ATC, since the push-sum weights remain 1.

    Args:
        topology: A topology with doubly stochastic weights; default: the static exponential graph
            of 8.
        problem: n local functions, quadratic or not; default: eight scalar quadratics, or random
            ones for other sizes.
        lr: Step size α.
        steps: Number of steps per run, at least 1.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: W is not doubly stochastic.

    Example:
        >>> bool(push_methods_are_their_undirected_ones().verdict)
        True

    References:
        S. Pu, W. Shi, J. Xu & A. Nedić, Push-pull gradient methods for distributed optimization
        in networks, IEEE TAC 66(1), 2021; M. Assran, N. Loizou, N. Ballas & M. Rabbat, ICML 2019.
    """
    graph = resolve_stochastic(
        topology, exponential(8), symmetric=False, reason="so R = C = W is not possible"
    )
    functions = resolve_problem(problem, graph.size)
    a = check_positive("lr", lr)
    return _compare_pairs(
        f"on the doubly stochastic weights of {graph.name}, methods of digraphs are those of "
        "undirected graphs (Pu, Shi, Xu & Nedić 2021, Assran et al. 2019)",
        {
            algorithms.AB(lr=a): algorithms.DIGing(lr=a),
            algorithms.PushPull(lr=a): algorithms.SemiATCGradientTracking(lr=a),
            algorithms.ATCPushPull(lr=a): algorithms.ATCGradientTracking(lr=a),
            algorithms.PushDIGing(lr=a): algorithms.SemiATCGradientTracking(lr=a),
            algorithms.ADDOPT(lr=a): algorithms.DIGing(lr=a),
            algorithms.SGP(lr=a): algorithms.ATC(lr=a),
        },
        graph,
        functions,
        steps,
        _random_points(functions),
    )


def complete_averaging_is_gradient_descent(
    problem: Problem | None = None, *, lr: float = 0.05, steps: int = 60
) -> Evidence:
    r"""Check that methods which end a step by averaging are gradient descent if W = J.

    .. math:: x^{k+1} = x^k - \frac{\alpha}{n} \sum_i \nabla f_i(x^k)

    This holds for ATC, D², ATC gradient tracking, ATC push-pull, stochastic gradient push and
    NEAR-DGD, if all ranks start from the same point.

    Args:
        problem: n local functions, quadratic or not; default: eight scalar quadratics.
        lr: Step size α.
        steps: Number of steps per run, at least 1.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.

    Example:
        >>> bool(complete_averaging_is_gradient_descent().verdict)
        True

    References:
        A. H. Sayed, Adaptation, learning, and optimization over networks, Foundations and Trends
        in Machine Learning 7(4-5), 2014.
    """
    functions = resolve_problem(problem)
    a = check_positive("lr", lr)
    central = algorithms.AllReduceGD(lr=a)
    names = ("ATC", "D2", "ATCGradientTracking", "ATCPushPull", "SGP", "NEARDGD")
    return _compare_pairs(
        f"with W = J among {functions.size} ranks, diffusion, D², gradient tracking and gradient "
        "push are gradient descent (Sayed 2014)",
        {algorithms.get(name, lr=a): central for name in names},
        complete(functions.size),
        functions,
        steps,
        np.tile(_random_points(functions)[:1], (functions.size, 1)),
    )


def relayed_gradients_arrive_late(
    topology: Topology | None = None,
    problem: Problem | None = None,
    *,
    lr: float = 0.05,
    steps: int = 60,
) -> Evidence:
    r"""Check that RelaySGD averages values that are delayed by their distance in the tree.

    .. math:: x_i^{k+1} = \frac1n \sum_j u_j^{k - \max(d_{ij} - 1,\, 0)}, \qquad
       u_j^k = x_j^k - \alpha \nabla f_j(x_j^k)

    where :math:`d_{ij}` is the distance in the tree; a rank substitutes its own :math:`u_i^k` for
    values that have not arrived yet.

    Args:
        topology: A tree, whose weights are ignored; default: a path of 8.
        problem: n local functions, quadratic or not; default: eight scalar quadratics, or random
            ones for other sizes.
        lr: Step size α.
        steps: Number of steps, at least 1.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: The graph is not a tree.

    Example:
        >>> bool(relayed_gradients_arrive_late().verdict)
        True

    References:
        T. Vogels, L. He, A. Koloskova, S. P. Karimireddy, T. Lin, S. U. Stich & M. Jaggi,
        RelaySum for decentralized deep learning on heterogeneous data, NeurIPS 2021.
    """
    import networkx as nx  # slow to import

    tree = resolve_topology(topology, path(8))
    if tree.is_directed or not nx.is_tree(tree.graph):
        raise TopologyError(f"values are relayed along trees, but {tree.name} is not a tree")
    functions = resolve_problem(problem, tree.size)
    alpha, steps = check_positive("lr", lr), check_count("steps", steps, 1)
    measured = iterates(algorithms.RelaySGD(lr=alpha), functions, tree, steps)
    n, lengths = tree.size, dict(nx.all_pairs_shortest_path_length(tree.graph))
    delay = np.array([[max(lengths[i][j] - 1, 0) for j in range(n)] for i in range(n)])
    x, sent = measured[0], []
    expected = [x]
    for k in range(steps):
        sent.append(x - alpha * local_gradients(functions, x))
        x = np.array(
            [
                sum(sent[k - late][j] if late <= k else sent[k][i] for j, late in enumerate(row))
                for i, row in enumerate(delay)
            ]
        ) / n  # fmt: skip
        expected.append(x)
    predicted = np.array(expected)
    return Evidence(
        f"RelaySGD on {tree.name} averages values that are as late as they come from far (Vogels "
        "et al. 2021)",
        (_check_iterates("RelaySGD", "delayed averages", measured, predicted),),
        (_distances("RelaySGD", functions, measured, predicted),),
        y="distance from the optimum",
    )


def _compare_pairs(
    claim: str,
    pairs: Mapping[Algorithm, Algorithm],
    graph: Topology,
    functions: Problem,
    steps: int,
    start: Floats,
    second: Mapping[str, Floats] | None = None,
) -> Evidence:
    """Compare the iterates of pairs of algorithms.

    Args:
        claim: The statement.
        pairs: Maps each algorithm to the reference algorithm that it should equal.
        graph: The topology.
        functions: The n local functions.
        steps: Number of steps per run.
        start: Common starting points, shape (n, d).
        second: Maps an algorithm's name to its iterate x^1, if the reference must start there.
    """
    steps, late = check_count("steps", steps, 1), second or {}
    checks: list[Check] = []
    curves: list[Curve] = []
    for one, other in pairs.items():
        name = one.name
        found = iterates(one, functions, graph, steps + (name in late), start)
        expected = iterates(other, functions, graph, steps, late.get(name, start))
        if name in late:
            found = found[1:]
        checks.append(_check_iterates(name, other.name, found, expected))
        curves.append(_distances(f"{name} ({other.name})", functions, found, expected))
    return Evidence(claim, tuple(checks), tuple(curves), y="distance from the optimum")


def _random_points(problem: Problem) -> Floats:
    """Return distinct points, so that averaging has an effect from the first step."""
    return np.random.default_rng(0).normal(size=(problem.size, problem.dim))


def _check_iterates(name: str, of: str, found: Floats, expected: Floats) -> Check:
    scale = float(np.abs(expected).max()) or 1.0
    apart = np.abs(found - expected).max(axis=(1, 2))
    quantity = f"{name}: how far from {of} (worst step: <k>; relative)"
    return check_worst(quantity, apart, 0.0, tolerance=TOLERANCE, scale=scale)


def _distances(label: str, problem: Problem, found: Floats, expected: Floats) -> Curve:
    optimum = np.asarray(problem.optimum).ravel()
    norms: Sequence[Floats] = [np.linalg.norm(x - optimum, axis=(1, 2)) for x in (found, expected)]
    return Curve(label, np.arange(float(len(found))), norms[0], norms[1])
