"""Randomized gossip: contraction in mean and in mean square."""

from __future__ import annotations

import itertools
import math

import numpy as np

from dectool._utils._checks import check_count, check_float
from dectool._utils._types import Floats
from dectool.errors import TopologyError
from dectool.theory._evidence import Check, Curve, Evidence
from dectool.theory.claims._arguments import check_three_ranks, resolve_topology
from dectool.theory.claims._samples import check_mean, run_gossip, running_mean, squares
from dectool.topology import (
    Schedule,
    Topology,
    as_schedule,
    complete,
    equidyn,
    expected_contraction,
    matcha_plan,
    mean_square_rate,
    random_one_peer,
    random_pair,
    ring,
    torus,
)

_MATCHINGS = 12


def randomized_gossip_contracts_in_mean_square(
    topology: Topology | None = None, *, steps: int = 12, runs: int = 80, seed: int = 0
) -> Evidence:
    r"""Check the mean and the mean square of gossip in which one random pair averages per step.

    Rank i wakes with probability 1/n and picks j with :math:`P_{ij} = 1/d_i`. With

    .. math:: \bar W = I - \frac{D}{2n} + \frac{P + P^\top}{2n}, \qquad
       D_{ii} = \sum_j (P_{ij} + P_{ji})

    the mean is :math:`E[x_k] = \bar W^k x_0`, and :math:`E \|e_k\|^2 \le \lambda_2(\bar W)^k
    \|e_0\|^2`, with equality at k = 1 from the second eigenvector. The exact mean square follows
    from :math:`X \leftarrow E[W X W^\top]`, whose asymptotic rate lies between :math:`\lambda_2^2`
    and :math:`\lambda_2`.

    Args:
        topology: A connected undirected graph of at least 3 ranks; default: a ring of 8.
        steps: Number of steps per run, at least 1.
        runs: Number of runs to average, at least 2.
        seed: Seed of the pairs.

    Raises:
        TopologyError: The graph is directed or has fewer than 3 ranks.

    Example:
        >>> from dectool import topology
        >>> bool(randomized_gossip_contracts_in_mean_square(topology.star(6), runs=60).verdict)
        True

    References:
        S. Boyd, A. Ghosh, B. Prabhakar & D. Shah, Randomized gossip algorithms, IEEE TIT 52(6),
        2006.
    """
    graph = resolve_topology(topology, ring(8))
    steps, runs = check_count("steps", steps, 1), check_count("runs", runs, 2)
    check_three_ranks(graph)
    schedule = random_pair(graph, seed=seed)
    mean = _mean_of_pairs(graph)
    values, vectors = np.linalg.eigh(mean)
    second, start = float(values[-2]), vectors[:, -2]
    found = run_gossip(schedule, start, steps, runs)
    X, exact = np.outer(start, start), []
    for _ in range(steps + 1):
        exact.append(float(X.trace()))
        X = schedule.law.forward(X)
    bound = second ** np.arange(steps + 1.0)
    excess = int(np.argmax(np.array(exact) / bound))
    rate, slope = mean_square_rate(schedule), _factor(schedule, X)
    error = squares(found)
    k = np.arange(steps + 1.0)
    return Evidence(
        f"randomized gossip on {graph.name} has the mean Wbar^k x0 and contracts in mean square by "
        f"lambda_2 = {second:.9g} or more (Boyd et al. 2006)",
        (
            check_mean(f"values after {steps} steps", found[:, -1], second**steps * start),
            check_mean("squared error after 1 step", error[:, 1], second),
            check_mean(f"squared error after {steps} steps", error[:, -1], exact[-1]),
            Check.equal("exact mean square after 1 step", exact[1], second, tolerance=1e-12),
            Check.at_most(
                f"exact mean square (worst of {steps} steps: {excess})",
                exact[excess],
                float(bound[excess]),
            ),
            Check.equal("exact factor in the long run", rate, slope, tolerance=1e-8),
            Check.at_most("exact factor in the long run (lambda_2)", rate, second),
            Check.at_least("exact factor in the long run (lambda_2^2)", rate, second**2),
        ),
        (
            Curve(f"mean of {runs} runs", k, error.mean(axis=0), np.array(exact)),
            Curve("bound", k, None, bound),
        ),
        y="mean squared error",
    )


def averaging_time_is_between_its_bounds(
    topology: Topology | None = None, *, eps: float = 0.1, runs: int = 30, seed: int = 0
) -> Evidence:
    r"""Check the bounds on the ε-averaging time of randomized gossip.

    The ε-averaging time is the smallest k such that
    :math:`P(\|e_k\| \ge \epsilon \|x_0\|) \le \epsilon` from the worst starting point, and

    .. math:: \frac{\log 1/\epsilon}{2 \log 1/\lambda_2(\bar W)} \le T_{ave}(\epsilon) \le
       \frac{3 \log 1/\epsilon}{\log 1/\lambda_2(\bar W)}

    It is measured starting from the second eigenvector of :math:`\bar W`, for which the lower bound
    holds if :math:`\epsilon \le 1/4`. The upper bound holds for every starting point.

    Args:
        topology: A connected undirected graph of at least 3 ranks; default: a ring of 6.
        eps: Accuracy ε, in (0, 1/4].
        runs: Number of runs used to estimate probabilities, at least 1/ε.
        seed: Seed of the pairs.

    Raises:
        ArgumentError: eps or runs is out of range.
        TopologyError: The graph is directed or has fewer than 3 ranks.

    Example:
        >>> found = averaging_time_is_between_its_bounds()
        >>> bool(found.verdict), [round(check.predicted, 1) for check in found.checks]
        (True, [13.2, 80.0])

    References:
        S. Boyd, A. Ghosh, B. Prabhakar & D. Shah, Randomized gossip algorithms, IEEE TIT 52(6),
        2006.
    """
    graph = resolve_topology(topology, ring(6))
    eps = check_float("eps", eps, above=0, most=0.25)
    runs = check_count("runs", runs, math.ceil(1.0 / eps))
    check_three_ranks(graph)
    schedule = random_pair(graph, seed=seed)
    values, vectors = np.linalg.eigh(_mean_of_pairs(graph))
    time = math.log(1.0 / eps) / math.log(1.0 / float(values[-2]))
    steps = math.ceil(3.0 * time)
    found = squares(run_gossip(schedule, vectors[:, -2], steps, runs))
    # Averaging a pair never increases the error: once within eps, a run stays there.
    far = (found >= eps**2).mean(axis=0)
    measured = float(np.flatnonzero(far <= eps).min(initial=steps + 1))
    k = np.arange(steps + 1.0)
    return Evidence(
        f"randomized gossip on {graph.name} takes between {0.5 * time:.4g} and {3.0 * time:.4g} "
        f"steps to an error of {eps:g} (Boyd et al. 2006)",
        (
            Check.at_least(f"averaging time of {runs} runs", measured, 0.5 * time),
            # Step counts are integers, so the upper bound is rounded up.
            Check.at_most(f"averaging time of {runs} runs", measured, float(steps)),
        ),
        (Curve(f"share of {runs} runs beyond {eps:g}", k, far),),
        y="share",
        scale="linear",
    )


def gossip_in_pairs_contracts_alike(n: int = 8, *, runs: int = 400, seed: int = 0) -> Evidence:
    r"""Check that averaging a uniformly random pair removes 1/(n - 1) of the squared error.

    .. math:: E \|e_{k+1}\|^2 = \Big( 1 - \frac{1}{n - 1} \Big) \|e_k\|^2

    for every error vector, not only in the worst case.

    Args:
        n: Number of ranks, at least 2.
        runs: Number of random steps to sample, at least 2.
        seed: Seed of the pairs and of the starting point.

    Raises:
        ArgumentError: An argument is out of range.

    Example:
        >>> bool(gossip_in_pairs_contracts_alike(5).verdict)
        True

    References:
        S. Boyd, A. Ghosh, B. Prabhakar & D. Shah, Randomized gossip algorithms, IEEE TIT 52(6),
        2006.
    """
    n, runs = check_count("n", n, 2), check_count("runs", runs, 2)
    schedule = random_pair(complete(n), seed=seed)
    start = np.random.default_rng(seed).standard_normal(n)
    factor = 1.0 - 1.0 / (n - 1)
    exact = float(np.vdot(schedule.law.disagreement(), np.outer(start, start)) / squares(start))
    shrunk = squares(run_gossip(schedule, start, 1, runs)[:, 1]) / squares(start)
    return _build_step_evidence(
        f"a random pair of {n} ranks leaves 1 - 1/(n - 1) = {factor:.6g} of any squared error",
        (
            Check.equal("mean square of a step", exact, factor, tolerance=1e-12, scale=1.0),
            Check.equal(
                "factor in the long run", mean_square_rate(schedule), factor, 1e-12, scale=1.0
            ),
            check_mean("squared error after a step, relative", shrunk, factor),
        ),
        running_mean("random pairs", shrunk, factor),
    )


def random_steps_contract_as_expected(
    schedule: Schedule | None = None, *, runs: int = 600
) -> Evidence:
    r"""Check the expected contraction of a random schedule from its worst starting point.

    .. math:: \max_{e \perp 1} \frac{E \| Q W e \|^2}{\|e\|^2}
       = \lambda_{\max}\big( Q\, E[W^\top Q W]\, Q \big), \qquad Q = I - J

    Args:
        schedule: A schedule with a ``law``; default: the one-peer exponential graph of 16 ranks
            with random hops, whose contraction is the mean of :math:`\cos^2(\pi m 2^t / n)` over t,
            maximized over m.
        runs: Number of random steps to sample, at least 2.

    Raises:
        TopologyError: The distribution of the schedule is unknown.

    Example:
        >>> from dectool import topology
        >>> found = random_steps_contract_as_expected(topology.random_broadcast(topology.ring(6)))
        >>> bool(found.verdict)
        True

    References:
        B. Ying et al., Exponential graph is provably efficient for decentralized deep training,
        NeurIPS 2021.
    """
    given = random_one_peer(16) if schedule is None else as_schedule(schedule)
    runs = check_count("runs", runs, 2)
    values, vectors = np.linalg.eigh(_center(given.law.disagreement()))
    shrunk = squares(run_gossip(given, vectors[:, -1], 1, runs)[:, 1])
    checks = [
        check_mean("squared error after a step, from the worst start", shrunk, float(values[-1])),
        Check.equal(
            "expected contraction", expected_contraction(given), float(values[-1]), 1e-10, scale=1.0
        ),
    ]
    if schedule is None:
        n, hops = given.size, 2.0 ** np.arange(4)
        modes = np.arange(1, n)[:, None]
        closed = float(np.square(np.cos(np.pi * modes * hops / n)).mean(axis=1).max())
        checks.append(Check.equal("largest eigenvalue", float(values[-1]), closed, 1e-12))
    return _build_step_evidence(
        f"a step of {given.name} leaves {values[-1]:.9g} of the squared error at worst",
        tuple(checks),
        running_mean(given.name, shrunk, float(values[-1])),
    )


def equidyn_contracts_alike_from_everywhere(
    n: int = 16, *, runs: int = 400, seed: int = 0
) -> Evidence:
    r"""Check that one random hop per step contracts at a rate nearly independent of n.

    For OD-EquiDyn with η = 1/2, and for every e that sums to 0,

    .. math:: E \|W e\|^2 = \frac{n - 1}{2n} \|e\|^2

    The paper gives a bound independent of n; this factor is the exact mean over all hops.

    Args:
        n: Number of ranks, at least 2.
        runs: Number of random steps to sample, at least 2.
        seed: Seed of the hops and of the starting point.

    Raises:
        ArgumentError: An argument is out of range.

    Example:
        >>> bool(equidyn_contracts_alike_from_everywhere(64).verdict)
        True

    References:
        Z. Song, W. Li, K. Jin, L. Shi, M. Yan, W. Yin & K. Yuan, Communication-efficient
        topologies for decentralized learning with O(1) consensus rate, NeurIPS 2022.
    """
    n, runs = check_count("n", n, 2), check_count("runs", runs, 2)
    schedule = equidyn(n, directed=True, seed=seed)
    start = np.random.default_rng(seed).standard_normal(n)
    factor = (n - 1) / (2.0 * n)
    shrunk = squares(run_gossip(schedule, start, 1, runs)[:, 1]) / squares(start)
    away = start - start.mean()
    exact = float(away @ schedule.law.disagreement() @ away / (away @ away))
    return _build_step_evidence(
        f"OD-EquiDyn of {n} leaves (n - 1)/(2n) = {factor:.6g} of any squared error (Song et al. "
        "2022)",
        (
            Check.equal("mean square of a step", exact, factor, tolerance=1e-12),
            Check.equal("factor in the long run", mean_square_rate(schedule), factor, 1e-12),
            check_mean("squared error after a step, relative", shrunk, factor),
        ),
        running_mean(schedule.name, shrunk, factor),
    )


def matcha_contracts_as_planned(
    topology: Topology | None = None, *, budget: float = 0.5, runs: int = 300, seed: int = 0
) -> Evidence:
    r"""Check the second moment of MATCHA against exact enumeration and sampled steps.

    For matchings with Laplacians :math:`L_j`, each active with probability :math:`p_j`,

    .. math:: E[W^\top W] = I - 2 \alpha \bar L + \alpha^2 (\bar L^2 + 2 \tilde L), \qquad
       \bar L = \sum_j p_j L_j, \quad \tilde L = \sum_j p_j (1 - p_j) L_j

    and :math:`E \|W e\|^2 \le \| E[W^\top W] - J \|_2 \|e\|^2`, with equality for some e.

    Args:
        topology: A connected undirected graph with at most 12 matchings; default: a 4 x 4 torus.
        budget: Expected fraction of active matchings, in (0, 1].
        runs: Number of random steps to sample, at least 2.
        seed: Seed of the steps.

    Raises:
        ArgumentError: An argument is out of range.
        TopologyError: The graph is directed, disconnected, or has more than 12 matchings.

    Example:
        >>> from dectool import topology
        >>> bool(matcha_contracts_as_planned(topology.star(6), budget=0.4).verdict)
        True

    References:
        J. Wang, A. K. Sahu, Z. Yang, G. Joshi & S. Kar, MATCHA: speeding up decentralized SGD via
        matching decomposition sampling, arXiv 1905.09435, 2019.
    """
    graph = resolve_topology(topology, torus(4, 4))
    plan, runs = matcha_plan(graph, budget), check_count("runs", runs, 2)
    if len(plan.matchings) > _MATCHINGS:
        raise TopologyError(
            f"{graph.name} has {len(plan.matchings)} matchings, but their subsets are enumerated "
            f"only up to {_MATCHINGS}; use a graph of smaller degree"
        )
    parts = [_laplacian(graph.size, part) for part in plan.matchings]
    every = np.zeros((graph.size, graph.size))
    for used in itertools.product((0, 1), repeat=len(parts)):
        chances = [p if b else 1.0 - p for b, p in zip(used, plan.probabilities, strict=True)]
        W = np.eye(graph.size) - plan.alpha * sum(
            (L for b, L in zip(used, parts, strict=True) if b), start=np.zeros_like(every)
        )
        every += float(np.prod(chances)) * W.T @ W
    values, vectors = np.linalg.eigh(_center(every))
    shrunk = squares(run_gossip(plan.schedule(seed), vectors[:, -1], 1, runs)[:, 1])
    return _build_step_evidence(
        f"a step of MATCHA on {graph.name}, budget {budget:g}, leaves {values[-1]:.9g} of the "
        "squared error at worst (Wang et al. 2019)",
        (
            Check.equal(
                f"second moment (largest distance to {2 ** len(parts)} choices)",
                float(np.abs(plan.second_moment() - every).max()),
                0.0,
                tolerance=1e-12,
            ),
            Check.equal("factor of the plan", plan.rho, float(values[-1]), 1e-10, scale=1.0),
            check_mean("squared error after a step, from the worst start", shrunk, values[-1]),
        ),
        running_mean(plan.name, shrunk, float(values[-1])),
    )


def _build_step_evidence(claim: str, checks: tuple[Check, ...], mean: Curve) -> Evidence:
    """Return the evidence on one random step, with the running mean of the error that it leaves."""
    return Evidence(claim, checks, (mean,), "steps drawn", "mean squared error left", "linear")


def _mean_of_pairs(graph: Topology) -> Floats:
    """Return I - D/(2n) + (P + Pᵀ)/(2n)."""
    n = graph.size
    P = np.zeros((n, n))
    for i in range(n):
        P[i, list(graph.in_neighbors(i))] = 1.0 / graph.in_degree(i)
    D = np.diag((P + P.T).sum(axis=1))
    return np.asarray(np.eye(n) - D / (2 * n) + (P + P.T) / (2 * n))


def _factor(schedule: Schedule, X: Floats) -> float:
    """Return the asymptotic rate of the second moments, by power iteration."""
    factor = 0.0
    for _ in range(20_000):
        image = _center(schedule.law.forward(X))
        before, factor = factor, float(image.trace() / X.trace())
        if abs(factor - before) <= 1e-13:
            break
        X = image / image.trace()
    return factor


def _center(X: Floats) -> Floats:
    Q = np.eye(len(X)) - 1.0 / len(X)
    return np.asarray(Q @ X @ Q)


def _laplacian(n: int, part: tuple[tuple[int, int], ...]) -> Floats:
    L = np.zeros((n, n))
    for i, j in part:
        L[[i, j], [i, j]] += 1.0
        L[[i, j], [j, i]] -= 1.0
    return L
