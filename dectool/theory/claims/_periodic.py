"""Periodic global averaging: the limit of local SGD, and the benefit of Gossip-PGA."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dectool._solve._solve import solve
from dectool._utils._checks import check_count, check_positive
from dectool._utils._types import Floats
from dectool.algorithms import ATC, Algorithm, GossipPGA, LocalSGD
from dectool.errors import ArgumentError, TopologyError
from dectool.problems import Problem, Quadratic
from dectool.theory._evidence import Check, Curve, Evidence, check_worst
from dectool.theory._iteration import rate
from dectool.theory.claims._arguments import resolve_quadratic, resolve_topology
from dectool.theory.claims._linear import blocks
from dectool.topology import Topology, ring


def local_descent_ends_at_a_weighted_mean(
    problem: Problem | None = None,
    *,
    lr: float = 0.1,
    periods: Sequence[int] = (1, 4, 16),
    steps: int = 480,
) -> Evidence:
    r"""Check the limit of local gradient descent with a global average every H steps.

    .. math:: x_\infty = \Big( \sum_i A_i \Big)^{-1} \sum_i A_i x_i^*, \qquad
       A_i = I - (I - \alpha H_i)^H

    on quadratics. For H = 1 this is the optimum. As H grows, ranks with small curvature gain
    weight, and the limit tends to the unweighted mean of the local optima :math:`x_i^*`.

    Args:
        problem: A :class:`dectool.problems.Quadratic`; default: eight scalar quadratics.
        lr: Step size α.
        periods: Values of H, each a divisor of ``steps``.
        steps: Number of steps per run.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.

    Example:
        >>> bool(local_descent_ends_at_a_weighted_mean().verdict)
        True

    References:
        Z. Charles & J. Konečný, Convergence and accuracy trade-offs in federated learning and
        meta-learning, AISTATS 2021.
    """
    quadratic, steps = resolve_quadratic(problem), check_count("steps", steps, 1)
    checks, biases, predicted = [], [], []
    for period in _check_periods(periods):
        if steps % period:
            raise ArgumentError(
                f"steps={steps} is not a multiple of the period {period}, so the run would end "
                "within a round; pass a multiple"
            )
        expected = _end_of_rounds(quadratic, check_positive("lr", lr), period)
        history = solve(
            LocalSGD(lr=lr, period=period),
            quadratic,
            topology=ring(quadratic.size),
            steps=steps,
            record_every=steps,
            progress=False,
        )
        apart = float(np.linalg.norm(history.x - expected, axis=1).max())
        size = float(np.linalg.norm(expected)) or 1.0
        name = f"H = {period}: distance of the farthest rank from the formula (relative to it)"
        checks.append(Check.equal(name, apart, 0.0, tolerance=1e-9, scale=size))
        biases.append(float(np.linalg.norm(history.x.mean(axis=0) - quadratic.optimum)))
        predicted.append(float(np.linalg.norm(expected - quadratic.optimum)))
    return Evidence(
        f"{steps} steps in rounds of local descent with step {lr:g} end at the mean that is "
        "weighted by I - (I - lr H_i)^H (Charles & Konecny 2021)",
        tuple(checks),
        (Curve("local SGD", np.array(periods, float), np.array(biases), np.array(predicted)),),
        x="local steps H",
        y="distance of the mean from the optimum",
        scale="linear",
    )


def global_averages_follow_their_period_map(
    topology: Topology | None = None,
    problem: Problem | None = None,
    *,
    lr: float = 0.1,
    period: int = 4,
    rounds: int = 12,
) -> Evidence:
    r"""Check that a round of Gossip-PGA on quadratics equals the predicted affine map.

    .. math:: X^{(r+1) H} = M X^{r H} + c, \qquad
       M = J (I - \alpha H) \, \big(W (I - \alpha H)\big)^{H - 1}

    where J averages over ranks; H is the Hessian inside parentheses and the period in exponents.

    Args:
        topology: A topology with doubly stochastic weights; default: a ring of 8.
        problem: A :class:`dectool.problems.Quadratic`; default: eight scalar quadratics, or random
            ones for other sizes.
        lr: Step size α.
        period: Number of steps H per round.
        rounds: Number of rounds to compare.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.

    Example:
        >>> bool(global_averages_follow_their_period_map().verdict)
        True

    References:
        Y. Chen, K. Yuan, Y. Zhang, P. Pan, Y. Xu & W. Yin, Accelerating gossip SGD with periodic
        global averaging, ICML 2021.
    """
    graph = resolve_topology(topology, ring(8))
    quadratic = resolve_quadratic(problem, graph.size)
    W, H, b = blocks(quadratic, graph)
    (period,), rounds = _check_periods([period]), check_count("rounds", rounds, 1)
    a, n, d = check_positive("lr", lr), quadratic.size, quadratic.dim
    J = np.kron(np.full((n, n), 1.0 / n), np.eye(d))
    M, c = np.eye(n * d), np.zeros(n * d)
    for k in range(period):
        average = J if k == period - 1 else W
        M, c = average @ (M - a * H @ M), average @ (c - a * (H @ c - b))
    algorithm = GossipPGA(lr=a, period=period)
    start = np.random.default_rng(0).normal(size=(n, d))
    history = solve(
        algorithm,
        quadratic,
        topology=graph,
        steps=rounds * period,
        x0=start,
        record_every=period,
        progress=False,
    )
    x, predicted = start.ravel(), []
    for _ in range(rounds + 1):
        predicted.append(float(np.linalg.norm(x.reshape(n, d) - quadratic.optimum)))
        x, last = M @ x + c, x
    measured, expected = history["distance"], np.array(predicted)
    spectral = float(np.abs(np.linalg.eigvals(M)).max())
    return Evidence(
        f"rounds of {period} steps of Gossip-PGA on {graph.name} are their affine map (Chen et al. "
        "2021)",
        (
            check_worst(
                f"distance from the optimum (worst of {rounds} rounds: <k>; relative to the first)",
                measured,
                expected,
                tolerance=1e-12,
                scale=predicted[0],
            ),
            Check.equal(
                "distance of the last iterates from the map (relative to the start)",
                float(np.linalg.norm(history.x.ravel() - last)),
                0.0,
                tolerance=1e-12,
                scale=float(np.linalg.norm(start)),
            ),
            Check.equal(
                "contraction per step, read off the algorithm's code",
                rate(algorithm, quadratic, graph),
                float(spectral ** (1.0 / period)),
                tolerance=1e-9,
            ),
        ),
        (Curve("Gossip-PGA", history["step"].astype(np.float64), measured, expected),),
        y="distance from the optimum",
    )


def global_averages_help_up_to_one_over_the_gap(
    topology: Topology | None = None,
    *,
    lr: float = 1e-3,
    periods: Sequence[int] = (2, 4, 8, 13, 26, 52, 104),
) -> Evidence:
    r"""Check the consensus error between global averages, and up to which period they reduce it.

    With a common curvature h = 1, q = 1 - α h, and linear terms b along the eigenvector of λ₂, the
    consensus error of Gossip-PGA after the H - 1 gossip steps of a round is
    :math:`\alpha \lambda (1 - (\lambda q)^{H - 1}) / (1 - \lambda q) \|b\|`. This is a fraction
    :math:`1 - (\lambda q)^{H - 1}` of the error with gossip only: below 1 - 1/e for all H up to
    :math:`1 / (1 - \lambda q)`, or about :math:`1 / (1 - \rho)`, and nearly 1 for periods several
    times longer.

    Args:
        topology: A topology with symmetric doubly stochastic weights and λ₂ > 0; default: a ring of
            16.
        lr: Step size α, much smaller than 1 - λ₂.
        periods: Values of H, at least 2.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: W is not symmetric and doubly stochastic, or λ₂ is not positive.

    Example:
        >>> bool(global_averages_help_up_to_one_over_the_gap().verdict)
        True

    References:
        Y. Chen, K. Yuan, Y. Zhang, P. Pan, Y. Xu & W. Yin, Accelerating gossip SGD with periodic
        global averaging, ICML 2021 (the factor :math:`\sum_{k<H} \rho^k`).
    """
    graph = resolve_topology(topology, ring(16))
    if not (graph.is_symmetric and graph.is_doubly_stochastic and graph.lambda_2 > 1e-9):
        raise TopologyError(
            f"{graph.name} must have symmetric doubly stochastic weights and lambda_2 above 0; "
            "use topology.lazy()"
        )
    a = check_positive("lr", lr, 1.0)
    values, vectors = np.linalg.eigh(graph.to_dense())
    value, b = float(np.sort(values)[-2]), vectors[:, [np.argsort(values)[-2]]]
    quadratic = Quadratic(h=np.ones((graph.size, 1)), b=b - b.mean())
    decay = value * (1.0 - a)
    alone = a * value / (1.0 - decay)
    counts = _check_periods(periods, least=2)
    settled = 1 + int(np.ceil(np.log(1e-9) / np.log(decay)))
    gossip = _max_drift(ATC(lr=a), quadratic, graph, settled)
    found = np.array(
        [_max_drift(GossipPGA(lr=a, period=H), quadratic, graph, 2 * H) for H in counts]
    )
    expected = alone * (1.0 - decay ** (np.array(counts) - 1.0))
    worst = int(np.argmax(np.abs(found / expected - 1.0)))
    checks = [
        Check.equal("gossip only: disagreement at the end", gossip, alone, tolerance=1e-6),
        Check.equal(
            f"largest disagreement of a round (worst of {len(counts)}: H = {counts[worst]})",
            float(found[worst]),
            float(expected[worst]),
            tolerance=1e-9,
        ),
    ]
    memory = 1.0 / (1.0 - decay)
    for period, share in zip(counts, found / alone, strict=True):
        if period <= memory:
            name = f"H = {period}, up to 1 / (1 - rho): share of gossip only"
            checks.append(Check.at_most(name, float(share), 1.0 - float(np.exp(-1.0))))
        elif period - 1 >= 5.0 * memory:
            name = f"H = {period}, five times 1 / (1 - rho) or more: share of gossip only"
            checks.append(Check.at_least(name, float(share), 1.0 - float(np.exp(-5.0))))
    return Evidence(
        f"on {graph.name} exact averages help for periods up to about 1 / (1 - rho) = "
        f"{1 / (1 - graph.rho):.3g} (Chen et al. 2021)",
        tuple(checks),
        (
            Curve("Gossip-PGA", np.array(counts, float), found, expected),
            Curve("gossip only", np.array(counts, float), None, np.full(len(counts), alone)),
        ),
        x="period H",
        y="largest disagreement",
        scale="linear",
    )


def _check_periods(periods: Sequence[int], least: int = 1) -> list[int]:
    found = [check_count("period", period, least) for period in periods]
    if not found:
        raise ArgumentError("periods is empty; pass one or more")
    return found


def _end_of_rounds(problem: Quadratic, lr: float, period: int) -> Floats:
    """Return the fixed point of a round of local steps and an exact average."""
    _, H, b = blocks(problem, ring(problem.size))
    n, d = problem.size, problem.dim
    step, way, total = np.eye(n * d) - lr * H, np.eye(n * d), np.zeros(n * d)
    for _ in range(period):
        total, way = step @ total + lr * b, step @ way
    whole_way = np.tile(np.eye(d), n) @ (np.eye(n * d) - way) @ np.tile(np.eye(d), n).T
    return np.linalg.solve(whole_way, total.reshape(n, d).sum(axis=0))


def _max_drift(algorithm: Algorithm, problem: Quadratic, graph: Topology, steps: int) -> float:
    """Return the largest disagreement in the last period of a run."""
    history = solve(algorithm, problem, topology=graph, steps=steps, progress=False)
    return float(history["consensus_error"][-algorithm.period :].max())
