"""Steady-state variance of DGD and ATC under gradient noise."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, cast

import numpy as np

from dectool import algorithms
from dectool._runtime._run import run
from dectool._utils._checks import check_count, check_positive
from dectool._utils._types import Floats
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, TopologyError
from dectool.problems import Quadratic
from dectool.theory._evidence import Check, Curve, Evidence
from dectool.theory._noise import steady_state
from dectool.theory.claims._arguments import resolve_stochastic, resolve_topologies
from dectool.theory.claims._samples import DEVIATIONS
from dectool.theory.claims._trajectories import take_steps
from dectool.topology import Topology, complete, exponential, ring

_FLOORS: dict[str, Callable[[float, float, Floats], tuple[Floats, Floats]]] = {
    # For each eigenvalue of W: the decay factor and the noise gain of its mode.
    "DGD": lambda a, h, modes: (modes - a * h, np.full_like(modes, a)),
    "ATC": lambda a, h, modes: (modes * (1.0 - a * h), a * modes),
}


def noise_has_a_floor_in_each_mode(
    topology: Topology | None = None,
    *,
    lr: float = 0.3,
    curvature: float = 1.0,
    noise: float = 1.0,
    steps: int = 400,
    copies: int = 128,
    seed: int = 0,
) -> Evidence:
    r"""Check the steady-state variance (noise floor) in each mode of W.

    Gradients are :math:`h x_i + \xi_i` with independent noise of variance σ². In the mode of the
    eigenvalue λ of W, the iterates have the steady-state variance

    .. math:: \frac{\alpha^2 \sigma^2}{1 - (\lambda - \alpha h)^2} \quad \text{(DGD)}, \qquad
       \frac{\alpha^2 \sigma^2 \lambda^2}{1 - \lambda^2 (1 - \alpha h)^2} \quad \text{(ATC)}

    so every eigenvalue matters, not only ρ. These variances are compared with time averages over
    independent coordinates, with a tolerance of five standard errors.

    Args:
        topology: A topology with symmetric doubly stochastic weights; default: a ring of 8.
        lr: Step size α.
        curvature: Curvature h, the same on all ranks.
        noise: Standard deviation σ of each coordinate of a gradient.
        steps: Number of steps to average over.
        copies: Number of independent coordinates.
        seed: Seed of the noise.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: W is not symmetric and doubly stochastic.

    Example:
        >>> bool(noise_has_a_floor_in_each_mode().verdict)
        True

    References:
        A. H. Sayed, Foundations and Trends in Machine Learning 7(4-5), 2014, chapter 11.
    """
    graph = resolve_stochastic(
        topology,
        ring(8),
        symmetric=True,
        reason="which is required for each mode to have its own noise floor; see "
        "theory.steady_state for others",
    )
    values, vectors = np.linalg.eigh(graph.to_dense())
    a, h = check_positive("lr", lr), check_positive("curvature", curvature)
    sigma, flat = check_positive("noise", noise), _flat(graph.size, h, copies)
    checks, curves = [], []
    for name, formula in _FLOORS.items():
        decay, factor = formula(a, h, values)
        if np.abs(decay).max() >= 1.0:
            raise ArgumentError(f"{name} does not converge on {graph.name} with lr={lr}; lower it")
        floors = (factor * sigma) ** 2 / (1.0 - decay**2)
        algorithm = algorithms.get(name, lr=a)
        burn = int(np.ceil(np.log(1e-4) / np.log(np.abs(decay).max()))) if decay.any() else 1
        X = _noisy_iterates(algorithm, flat, graph, sigma, burn, steps, seed)
        measured = np.mean((vectors.T @ X) ** 2, axis=(0, 2))
        errors = _standard_errors(decay, steps * copies)
        apart = np.abs(measured - floors) / np.maximum(floors, 1e-12 * floors.max())
        worst = int(np.argmax(np.where(floors > 1e-9 * floors.max(), apart / errors, 0.0)))
        checks.append(
            Check.equal(
                f"{name}: variance in the mode farthest off (eigenvalue {values[worst]:.4g})",
                float(measured[worst]),
                float(floors[worst]),
                tolerance=DEVIATIONS * float(errors[worst]),
            )
        )
        exact = steady_state(algorithm, _flat(graph.size, h, 1), graph, sigma)
        checks.append(
            Check.equal(
                f"{name}: mean variance of the ranks, by the Lyapunov equation",
                exact.variance,
                float(floors.mean()),
                tolerance=1e-9,
            )
        )
        curves.append(Curve(name, values, measured, floors))
    return Evidence(
        f"on {graph.name} noise leaves its closed-form variance in every mode (Sayed 2014)",
        tuple(checks),
        tuple(curves),
        x="eigenvalue of W",
        y="variance",
        scale="linear",
    )


def noise_of_the_mean_is_divided_by_n(
    topologies: Sequence[Topology] | None = None,
    *,
    lr: float = 0.3,
    curvature: float = 1.0,
    noise: float = 1.0,
    steps: int = 300,
    copies: int = 64,
    seed: int = 0,
) -> Evidence:
    r"""Check that the variance of the mean of n ranks scales as 1/n, for any mixing matrix.

    With a common curvature h, the mean of the ATC iterates follows gradient descent on the mean of
    n noisy gradients, with the steady-state variance

    .. math:: \mathrm{E} \|\bar x - x^*\|^2 = \frac{\alpha \sigma^2}{n h (2 - \alpha h)}

    per coordinate, so the speedup is exactly linear. Given the same noise, the mean follows the
    same trajectory on all topologies of the same size.

    Args:
        topologies: Topologies with doubly stochastic weights; default: a ring, an exponential graph
            and a complete graph of 4 and of 16.
        lr: Step size α, below 2 / h.
        curvature: Curvature h, the same on all ranks.
        noise: Standard deviation σ of each coordinate of a gradient.
        steps: Number of steps to average over.
        copies: Number of independent coordinates.
        seed: Seed of the noise.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.
        TopologyError: A matrix is not doubly stochastic.

    Example:
        >>> bool(noise_of_the_mean_is_divided_by_n().verdict)
        True

    References:
        X. Lian, C. Zhang, H. Zhang, C.-J. Hsieh, W. Zhang & J. Liu, Can decentralized algorithms
        outperform centralized algorithms?, NeurIPS 2017.
    """
    graphs = resolve_topologies(
        topologies, [kind(n) for n in (4, 16) for kind in (ring, exponential, complete)]
    )
    if not graphs:
        raise ArgumentError("topologies is empty; pass one or more")
    for graph in graphs:
        if not graph.is_doubly_stochastic:
            raise TopologyError(
                f"{graph.name} has weights that are not doubly stochastic, so it does not "
                "preserve the mean; see topology.from_graph for some that do"
            )
    h = check_positive("curvature", curvature)
    a, sigma = check_positive("lr", lr, 2.0 / h), check_positive("noise", noise)
    decay = 1.0 - a * h
    burn = 1 + int(np.log(1e-4) / np.log(abs(decay))) if decay else 1
    error = float(_standard_errors(np.array([decay]), steps * copies)[0])
    means: dict[int, Floats] = {}
    checks, measured = [], []
    for graph in graphs:
        X = _noisy_iterates(
            algorithms.ATC(lr=a), _flat(graph.size, h, copies), graph, sigma, burn, steps, seed
        )
        mean = X.mean(axis=1)
        floor = a * sigma**2 / (graph.size * h * (2.0 - a * h))
        measured.append(float(np.mean(mean**2)))
        if graph.size not in means:
            means[graph.size] = mean
            checks.append(
                Check.equal(
                    f"variance of the mean of {graph.size} ranks",
                    measured[-1],
                    floor,
                    tolerance=DEVIATIONS * error,
                )
            )
        else:
            checks.append(
                Check.equal(
                    f"{graph.name}: path of the mean, from that on the first graph of this size "
                    "(relative to its spread)",
                    float(np.abs(mean - means[graph.size]).max()),
                    0.0,
                    tolerance=1e-10,
                    scale=float(np.sqrt(floor)),
                )
            )
    sizes = np.array([float(graph.size) for graph in graphs])
    floors = a * sigma**2 / (sizes * h * (2.0 - a * h))
    return Evidence(
        "the mean of n ranks has an n-th of the noise, whatever the mixing matrix (Lian et al. "
        "2017)",
        tuple(checks),
        (Curve("mean of the ranks", sizes, np.array(measured), floors),),
        x="ranks",
        y="variance of the mean",
        scale="loglog",
    )


def _flat(size: int, curvature: float, dim: int) -> Quadratic:
    """Return quadratics with a common curvature and the optimum at zero."""
    zeros = np.zeros((size, check_count("copies", dim, 1)))
    return Quadratic(h=zeros + curvature, b=zeros)


def _noisy_iterates(
    algorithm: Algorithm,
    problem: Quadratic,
    graph: Topology,
    noise: float,
    burn: int,
    steps: int,
    seed: int,
) -> Floats:
    """Return the iterates of each step after the first ``burn``, shape (steps, n, d)."""
    rng = np.random.default_rng(seed)
    found: list[Any] = []
    total = burn + check_count("steps", steps, 2)

    def program(comm: Communicator) -> None:
        def grad(x: Floats) -> Any:
            return problem.grad(x, comm.rank) + noise * rng.normal(size=x.shape)

        states = take_steps(algorithm, comm, np.zeros((problem.size, problem.dim)), grad)
        found.extend(state.x for state in islice(states, burn + 1, total + 1))

    run(program, graph.size, backend="stacked", topology=graph)
    return np.array(found)


def _standard_errors(decay: Floats, samples: int) -> Floats:
    """Return relative standard errors of variances that are estimated from correlated samples."""
    squares = decay**2
    return cast("Floats", np.sqrt(2.0 / samples * (1.0 + squares) / (1.0 - squares)))
