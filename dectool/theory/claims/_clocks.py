"""Asynchronous algorithms on Poisson clocks: exact expectations against simulations."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import scipy.linalg

from dectool._runtime._run import run
from dectool._solve._solve import solve
from dectool._utils._checks import check_count, check_positive
from dectool._utils._types import Floats
from dectool.algorithms import (
    ADPSGD,
    Algorithm,
    BlockingSwarmSGD,
    BroadcastGossip,
    RandomizedGossip,
)
from dectool.communicator import Communicator
from dectool.errors import ArgumentTypeError, TopologyError
from dectool.problems import Averaging, Problem, Quadratic
from dectool.theory._evidence import Check, Evidence
from dectool.theory.claims._arguments import check_three_ranks, resolve_topology
from dectool.theory.claims._samples import check_mean, copies, rank_curve, squares
from dectool.topology import (
    Law,
    Topology,
    expected_contraction,
    mean_square_rate,
    random_broadcast,
    random_pair,
    ring,
)

_SETTLED = 1e-13


def gossip_on_clocks_has_an_exponential_mean(
    topology: Topology | None = None, *, time: int = 3, runs: int = 60, seed: int = 0
) -> Evidence:
    r"""Check the mean and the mean square of randomized gossip on Poisson clocks.

    Each of the n ranks has a clock that ticks once per second on average, so after t seconds

    .. math:: E[x(t)] = e^{n t (\bar W - I)} x(0), \qquad
       E[x(t) x(t)^\top] = e^{n t (\Phi - I)} \big( x(0) x(0)^\top \big), \qquad
       \Phi(X) = E[W X W^\top]

    where W is the mixing matrix of one random pair and :math:`\bar W = E[W]`.

    Args:
        topology: A connected undirected graph of at least 3 ranks; default: a ring of 6.
        time: Duration t in seconds, at least 1.
        runs: Number of runs to average, at least 2.
        seed: Seed of the clocks and of the starting point.

    Raises:
        TopologyError: The graph is directed, disconnected, or has fewer than 3 ranks.

    Example:
        >>> bool(gossip_on_clocks_has_an_exponential_mean(runs=20).verdict)
        True

    References:
        S. Boyd, A. Ghosh, B. Prabhakar & D. Shah, Randomized gossip algorithms, IEEE TIT 52(6),
        2006.
    """
    graph, time = _check_undirected(topology, ring(6)), check_count("time", time, 1)
    check_three_ranks(graph)
    start = np.random.default_rng(seed).standard_normal(graph.size)
    law = random_pair(graph).law
    runs = check_count("runs", runs, 2)
    values = Averaging(np.tile(start, runs)[:, None])
    found = _simulate_runs(RandomizedGossip(), values, graph, time, seed)
    ticks = float(graph.size * time)
    mean = scipy.linalg.expm(ticks * (law.mean.toarray() - np.eye(graph.size))) @ start
    second = _after_ticks(law, np.outer(start, start), ticks)
    square = float(np.trace(second) - second.mean() * graph.size)
    return Evidence(
        f"randomized gossip on the clocks of {graph.name} has the mean exp(n t (Wbar - I)) x(0)",
        (
            check_mean(f"values after {time} s", found, mean),
            check_mean(f"squared error after {time} s", squares(found), square),
            Check.equal(
                "average of the values (farthest of all runs)",
                float(np.abs(found.mean(axis=1) - start.mean()).max()),
                0.0,
                tolerance=1e-12,
            ),
        ),
        (rank_curve(f"mean of {runs} runs", found, mean),),
        x="rank",
        y=f"value after {time} s",
        scale="linear",
    )


def broadcast_gossip_agrees_on_a_random_value(
    topology: Topology | None = None,
    *,
    gamma: float = 0.5,
    time: int = 3,
    runs: int = 100,
    seed: int = 0,
) -> Evidence:
    r"""Check that broadcast gossip preserves the average only in expectation, and its variance.

    Broadcasts are one-way, so the mean over ranks :math:`\bar x(t)` is only a martingale,
    :math:`E \bar x(t) = \bar x(0)`. Its variance grows to the positive variance of the final
    consensus value. Both follow exactly from :math:`\Phi(X) = E[W X W^\top]`, applied at each clock
    tick (on average one per rank per second).

    Args:
        topology: A connected undirected graph of at least 2 ranks; default: a ring of 6.
        gamma: Weight that a receiver gives to its own value, in (0, 1).
        time: Duration t in seconds, at least 1.
        runs: Number of runs to average, at least 2.
        seed: Seed of the clocks and of the starting point.

    Raises:
        ArgumentError: gamma is out of range.
        TopologyError: The graph is directed, not connected, or has one rank.

    Example:
        >>> bool(broadcast_gossip_agrees_on_a_random_value(gamma=0.3, runs=30).verdict)
        True

    References:
        T. C. Aysal, M. E. Yildiz, A. D. Sarwate & A. Scaglione, Broadcast gossip algorithms for
        consensus, IEEE TSP 57(7), 2009.
    """
    graph, time = _check_undirected(topology, ring(6)), check_count("time", time, 1)
    if graph.size < 2:
        raise TopologyError(f"{graph.name} has one rank, so consensus is trivial; use 2 or more")
    n, start = graph.size, np.random.default_rng(seed).standard_normal(graph.size)
    gossip, runs = BroadcastGossip(gamma=gamma), check_count("runs", runs, 2)
    schedule = random_broadcast(graph, gamma=gamma)
    law = schedule.law
    values = Averaging(np.tile(start, runs)[:, None])
    found = _simulate_runs(gossip, values, graph, time, seed)
    mean = scipy.linalg.expm(n * time * (law.mean.toarray() - np.eye(n))) @ start
    second = _after_ticks(law, np.outer(start, start), float(n * time))
    variance = float(second.mean() - start.mean() ** 2)
    means = found.mean(axis=1)
    rate = mean_square_rate(schedule)
    X = np.outer(start, start)
    for _ in range(math.ceil(math.log(_SETTLED) / math.log(rate))):
        X = law.forward(X)
    limit = float(X.mean() - start.mean() ** 2)
    return Evidence(
        f"broadcast gossip on {graph.name} agrees on a random value with the right mean (Aysal et "
        "al. 2009)",
        (
            check_mean(f"values after {time} s", found, mean),
            check_mean(f"average after {time} s", means, float(start.mean())),
            check_mean(
                f"squared distance of the average from its mean after {time} s",
                np.square(means - start.mean()),
                variance,
            ),
            check_mean(
                f"squared error after {time} s",
                squares(found),
                float(np.trace(second) - n * second.mean()),
            ),
            Check.at_least("variance of the value agreed on", limit, variance),
            Check.at_least("variance of the average", variance, 1e-12),
            Check.at_most("factor in the long run", rate, expected_contraction(schedule)),
        ),
        (rank_curve(f"mean of {runs} runs", found, mean),),
        x="rank",
        y=f"value after {time} s",
        scale="linear",
    )


def adpsgd_mean_follows_a_linear_recursion(
    problem: Quadratic | None = None,
    topology: Topology | None = None,
    *,
    lr: float = 0.3,
    time: float = 4.0,
    runs: int = 60,
    seed: int = 0,
) -> Evidence:
    r"""Check the mean of AD-PSGD on quadratics, with exponentially distributed compute times.

    Rank i finishes one gradient per second on average, averages with a random neighbor j, and
    applies the gradient, which was evaluated at the stale model :math:`\hat x_i`:

    .. math:: x_i, x_j \leftarrow \tfrac12 (x_i + x_j), \qquad
       x_i \leftarrow x_i - \alpha (H_i \hat x_i - b_i), \qquad \hat x_i \leftarrow x_i

    Each event is an affine map :math:`z \leftarrow A_{ij} z + c_{ij}` of :math:`z = (x, \hat x)`,
    so the expectation over all event orders satisfies exactly

    .. math:: \frac{d}{dt} E z = \sum_i \frac{1}{d_i} \sum_{j \in N_i} \big( (A_{ij} - I)\, E z
       + c_{ij} \big)

    Args:
        problem: A :class:`dectool.problems.Quadratic`; default: scalar ones with curvatures 1 to 4.
        topology: A connected undirected graph of the same size; default: a ring.
        lr: Step size α.
        time: Duration in seconds, positive.
        runs: Number of runs to average, at least 2.
        seed: Seed of the compute times and of the choice of neighbors.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: The graph is directed, disconnected, or of the wrong size.

    Example:
        >>> bool(adpsgd_mean_follows_a_linear_recursion(runs=20, time=2.0).verdict)
        True

    References:
        X. Lian, W. Zhang, C. Zhang & J. Liu, Asynchronous decentralized parallel stochastic
        gradient descent, ICML 2018.
    """
    quadratic, graph = _resolve(problem, topology)
    alpha, time = check_positive("lr", lr), check_positive("time", time)
    runs = check_count("runs", runs, 2)
    H, b, d = *_curvatures(quadratic), quadratic.dim
    n = graph.size
    # Homogeneous coordinates (z, 1) make the affine events linear. Since z(0) = 0, the last column
    # of the matrix exponential is the solution.
    generator = np.zeros((2 * n * d + 1, 2 * n * d + 1))
    for i, j, rate in _events(graph):
        event = np.eye(len(generator))
        x, other, read = (slice(at * d, (at + 1) * d) for at in (i, j, n + i))
        half = 0.5 * np.eye(d)
        event[x, x] = event[x, other] = event[other, x] = event[other, other] = half
        event[x, read] -= alpha * H[i]
        event[x, -1] += alpha * b[i]
        event[read] = event[x]
        generator += rate * (event - np.eye(len(generator)))
    end = scipy.linalg.expm(time * generator)[:, -1][:-1].reshape(2, n, d)
    found = _run_until(ADPSGD(lr=lr), _tile(quadratic, runs), copies(graph, runs), time, seed)
    found = found.reshape(runs, n, d)
    return Evidence(
        f"the mean of AD-PSGD on {graph.name}, step {lr:g}, follows the linear recursion of its "
        f"events for {time:g} s",
        (check_mean(f"models that ranks have read last after {time:g} s", found, end[1]),),
        (rank_curve(f"mean of {runs} runs", found, end[1]),),
        x="rank (and coordinate)",
        y=f"model after {time:g} s",
        scale="linear",
    )


def swarm_mean_follows_a_linear_recursion(
    problem: Quadratic | None = None,
    topology: Topology | None = None,
    *,
    lr: float = 0.1,
    local_steps: int = 2,
    time: int = 1,
    runs: int = 100,
    seed: int = 0,
) -> Evidence:
    r"""Check the mean of SwarmSGD (blocking) on quadratics, on Poisson clocks.

    When ranks i and j interact, each takes H local steps :math:`y \leftarrow y - \alpha (H_i y -
    b_i)`, and then they average. An interaction is an affine map of x and occurs at rate
    :math:`1/d_i + 1/d_j`, so the expectation over all event orders satisfies exactly

    .. math:: \frac{d}{dt} E x = \sum_{(i, j)} \Big( \frac{1}{d_i} + \frac{1}{d_j} \Big)
       \big( (A_{ij} - I)\, E x + c_{ij} \big)

    Args:
        problem: A :class:`dectool.problems.Quadratic`; default: scalar ones with curvatures 1 to 4.
        topology: A connected undirected graph of the same size; default: a ring.
        lr: Step size α.
        local_steps: Number of local steps H per interaction, at least 1.
        time: Duration, at least 1; each clock ticks once per unit of time on average.
        runs: Number of runs to average, at least 2.
        seed: Seed of the clocks.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: The graph is directed, disconnected, or of the wrong size.

    Example:
        >>> bool(swarm_mean_follows_a_linear_recursion(runs=20, local_steps=3).verdict)
        True

    References:
        G. Nadiradze, A. Sabour, P. Davies, S. Li & D. Alistarh, Asynchronous decentralized SGD
        with quantized and local updates, NeurIPS 2021, Algorithm 1.
    """
    quadratic, graph = _resolve(problem, topology)
    alpha, time = check_positive("lr", lr), check_count("time", time, 1)
    runs, local_steps = check_count("runs", runs, 2), check_count("local_steps", local_steps, 1)
    H, b, d = *_curvatures(quadratic), quadratic.dim
    n = graph.size
    generator = np.zeros((n * d + 1, n * d + 1))
    for i, j, rate in _events(graph):
        event = np.eye(len(generator))
        x, other = (slice(at * d, (at + 1) * d) for at in (i, j))
        for at, rank in ((x, i), (other, j)):
            for _ in range(local_steps):
                step = event[at] - alpha * (H[rank] @ event[at])
                step[:, -1] += alpha * b[rank]
                event[at] = step
        event[x] = event[other] = 0.5 * (event[x] + event[other])
        generator += rate * (event - np.eye(len(generator)))
    end = scipy.linalg.expm(time * generator)[:, -1][:-1].reshape(n, d)
    swarm, x0 = BlockingSwarmSGD(lr=lr, local_steps=local_steps), np.zeros(quadratic.shape)
    found = _simulate_runs(swarm, _tile(quadratic, runs), graph, time, seed, x0).reshape(runs, n, d)
    return Evidence(
        f"the mean of SwarmSGD on {graph.name}, step {lr:g}, {local_steps} local steps, follows "
        f"the linear recursion of its meetings for {time} units of time",
        (check_mean(f"models after {time}", found, end),),
        (rank_curve(f"mean of {runs} runs", found, end),),
        x="rank (and coordinate)",
        y=f"model after {time}",
        scale="linear",
    )


def _simulate_runs(
    algorithm: Algorithm,
    tiled: Problem,
    graph: Topology,
    time: int,
    seed: int,
    x0: Floats | None = None,
) -> Floats:
    """Return the final values of many runs, (runs, n d), by simulating disjoint copies at once."""
    runs = tiled.size // graph.size
    history = solve(
        algorithm,
        tiled,
        topology=copies(graph, runs),
        steps=time,
        x0=x0,
        record_every=time,
        backend="sim",
        seed=seed,
        check=False,
        progress=False,
    )
    return np.asarray(history.x.reshape(runs, -1))


def _run_until(
    algorithm: Algorithm, problem: Quadratic, topology: Topology, time: float, seed: int
) -> Floats:
    """Return the last model that each rank read by ``time``, if gradients take Exp(1) seconds."""

    def program(comm: Communicator) -> Floats:
        rng = comm.rng("compute")

        def grad(x: Floats) -> Floats:
            comm.elapse(float(rng.exponential()))
            return np.asarray(problem.grad(x, comm.rank))

        descent: Any = grad
        state = algorithm.init(comm, np.zeros(problem.shape), descent)
        x = state.x
        while comm.now() <= time:
            x = state.x
            state = algorithm.step(comm, state, descent)
        return np.asarray(x)

    found = run(program, topology.size, backend="sim", topology=topology, seed=seed)
    return np.stack(list(found.values))


def _after_ticks(law: Law, X: Floats, ticks: float) -> Floats:
    """Return the mean of Φ^k(X) over a Poisson number k of ticks with a mean of ``ticks``."""
    total = np.zeros_like(X)
    # Truncate the Poisson series more than 12 standard deviations above its mean.
    for k in range(int(ticks + 12.0 * math.sqrt(ticks) + 12.0)):
        total += scipy.stats.poisson.pmf(k, ticks) * X
        X = law.forward(X)
    return total


def _events(graph: Topology) -> Iterator[tuple[int, int, float]]:
    """Yield (i, j, rate) for each rank i and neighbor j, with the rate at which i picks j."""
    for i in range(graph.size):
        for j in graph.in_neighbors(i):
            yield i, j, 1.0 / graph.in_degree(i)


def _check_undirected(topology: Topology | None, default: Topology) -> Topology:
    graph = resolve_topology(topology, default)
    if graph.is_directed or not graph.is_connected:
        raise TopologyError(
            f"{graph.name} must be undirected and connected; use graph.to_undirected()"
        )
    return graph


def _resolve(problem: Quadratic | None, topology: Topology | None) -> tuple[Quadratic, Topology]:
    scalars = Quadratic(h=np.arange(1.0, 5.0)[:, None], b=np.arange(4.0)[:, None])
    quadratic = scalars if problem is None else problem
    if not isinstance(quadratic, Quadratic):
        raise ArgumentTypeError(
            f"problem is a {type(quadratic).__name__}; the mean is linear for problems.Quadratic"
        )
    graph = _check_undirected(topology, ring(quadratic.size))
    if graph.size != quadratic.size:
        raise TopologyError(
            f"{graph.name} has {graph.size} ranks, but the problem has {quadratic.size}; use the "
            "same number"
        )
    return quadratic, graph


def _curvatures(problem: Quadratic) -> tuple[Floats, Floats]:
    """Return H, (n, d, d), and b, (n, d)."""
    zero, ranks = np.zeros((problem.size, problem.dim)), problem.ranks
    H = np.asarray(problem.hessian(zero, ranks), np.float64)
    return H, -np.asarray(problem.grad(zero, ranks), np.float64)


def _tile(problem: Quadratic, number: int) -> Quadratic:
    H, b = _curvatures(problem)
    return Quadratic(h=np.tile(H, (number, 1, 1)), b=np.tile(b, (number, 1)))
