"""Effect of Byzantine ranks on honest ones, with clipped gossip.

A Byzantine rank is an adversary that overwrites its iterate before each step. A short program does
this on any backend, so it does not need the simulator's fault injection.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from dectool._runtime._run import run
from dectool._utils._checks import check_count, check_positive
from dectool._utils._types import Floats
from dectool.algorithms import ATC, Algorithm, ClippedGossipSGD
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.problems import Quadratic
from dectool.theory._evidence import Check, Curve, Evidence
from dectool.topology import complete

_FAR = 1e9


def clipping_bounds_byzantine_ranks(
    honest: int = 12,
    byzantine: Sequence[int] = (1, 2, 3, 4, 5),
    *,
    lr: float = 0.5,
    heterogeneity: float = 1.0,
    steps: int = 80,
) -> Evidence:
    r"""Check the bias that Byzantine ranks cause with :class:`dectool.algorithms.ClippedGossip`.

    On a complete graph of n ranks, the honest ones have curvature 1. At the optimum, half of them
    have a gradient of norm :math:`\zeta` in one direction, and half in the opposite one. The
    Byzantine ranks, of total weight δ, always send the same distant point in another direction.
    With the clipping radius :math:`\tau^2 = \frac1\delta \sum_j W_{ij} \|x_i - x_j\|^2` over honest
    ranks, the mean of the honest ranks converges to a point with

    .. math:: \|\nabla f(\bar x)\| = \frac{\delta \tau}{\alpha}
       = \frac{\sqrt{2 \delta (1 - \delta)}}{1 - \delta (1 - \alpha)} \, \zeta

    which grows as √δ ζ, regardless of the attack's direction. Without clipping the bias is
    unbounded. Without Byzantine ranks, an infinite radius gives plain adapt-then-combine.

    Args:
        honest: Number of honest ranks, even.
        byzantine: Numbers of Byzantine ranks to test, each less than half of ``honest``.
        lr: Step size α, below 1.
        heterogeneity: ζ, the norm of the honest ranks' gradients at their optimum.
        steps: Number of steps per run.

    Raises:
        ArgumentError: An argument is out of range or inconsistent with the others.

    Example:
        >>> bool(clipping_bounds_byzantine_ranks().verdict)
        True

    References:
        L. He, S. P. Karimireddy & M. Jaggi, Byzantine-robust decentralized learning via
        ClippedGossip, arXiv:2202.01545.
    """
    if check_count("honest", honest, 2) % 2:
        raise ArgumentError(f"honest={honest} must be even: half of them pull in each direction")
    counts = [check_count("byzantine", count, 1) for count in byzantine]
    if not counts or max(counts) * 2 >= honest:
        raise ArgumentError(
            f"byzantine={tuple(byzantine)} must be one or more numbers below half of honest="
            f"{honest}: with more, honest ranks are clipped as well"
        )
    a, zeta = check_positive("lr", lr, 1.0), check_positive("heterogeneity", heterogeneity)
    steps = check_count("steps", steps, 1)
    shares = np.array([count / (honest + count) for count in counts])
    spread = a * zeta / (1.0 - shares * (1.0 - a))
    radii = np.sqrt(2.0 * (1.0 - shares) / shares) * spread
    floors = shares * radii / a
    found = np.array(
        [
            _floor(ClippedGossipSGD(lr=a, radius=float(tau)), honest, count, zeta, steps)
            for count, tau in zip(counts, radii, strict=True)
        ]
    )
    checks = [
        Check.equal(
            f"{count} of {honest + count} Byzantine: gradient at the end",
            float(gradient),
            float(floor),
            tolerance=1e-6,
        )
        for count, gradient, floor in zip(counts, found, floors, strict=True)
    ]
    twice = _floor(
        ClippedGossipSGD(lr=a, radius=2.0 * float(radii[0])), honest, counts[0], 2.0 * zeta, steps
    )
    checks.append(
        Check.equal(
            "twice the heterogeneity: ratio of gradients",
            twice / float(found[0]),
            2.0,
            tolerance=1e-6,
        )
    )
    roots = np.sqrt(2.0 * shares) * zeta
    checks.append(
        Check.at_most(
            "gradient over sqrt(2 delta) zeta (largest)",
            float((found / roots).max()),
            float(np.max(1.0 / (1.0 - shares))),
        )
    )
    infinite = ClippedGossipSGD(lr=a, radius=float("inf"))
    checks.append(
        Check.at_least(
            "without clipping: gradient at the end (with clipping: one million times less)",
            _floor(infinite, honest, counts[0], zeta, steps),
            1e6 * float(found[0]),
        )
    )
    plain, same = (_iterates(algorithm, honest, 0, zeta, steps) for algorithm in (ATC(a), infinite))
    checks.append(
        Check.equal(
            "infinite radius, all honest: distance from adapt-then-combine",
            float(np.abs(plain - same).max()),
            0.0,
            tolerance=1e-13,
            scale=a * zeta,
        )
    )
    return Evidence(
        "clipping keeps what Byzantine ranks do to the gradient to the order of sqrt(delta) zeta "
        "(He, Karimireddy & Jaggi 2022)",
        tuple(checks),
        (Curve("ClippedGossip", shares, found, floors),),
        x="weight of Byzantine ranks",
        y="gradient at the end",
        scale="loglog",
    )


def _floor(
    algorithm: Algorithm, honest: int, byzantine: int, heterogeneity: float, steps: int
) -> float:
    """Return the gradient norm of the honest ranks' objective at their final mean."""
    X = _iterates(algorithm, honest, byzantine, heterogeneity, steps)
    return float(np.linalg.norm(X[:honest].mean(axis=0)))


def _iterates(
    algorithm: Algorithm, honest: int, byzantine: int, heterogeneity: float, steps: int
) -> Floats:
    """Return the final iterates if ranks ``honest`` and above always send a distant point.

    Their iterates are overwritten before each step and their gradients are zero, so they send
    exactly that point.
    """
    n = honest + byzantine
    sides = np.where(np.arange(n) < honest, (-1.0) ** np.arange(n), 0.0)
    b = np.stack([heterogeneity * sides, np.zeros(n)], axis=1)
    problem = Quadratic(h=np.ones((n, 2)), b=b)
    far = np.array([0.0, _FAR])
    liars = np.arange(n)[:, None] >= honest

    def gradient(comm: Communicator) -> Any:
        return lambda x: np.where(liars[comm.rank], 0.0, problem.grad(x, comm.rank))

    def program(comm: Communicator) -> Any:
        lies, grad = liars[comm.rank], gradient(comm)
        state = algorithm.init(comm, np.zeros((n, 2))[comm.rank], grad)
        for k in range(steps):
            state = state.replace(x=np.where(lies, far, state.x))
            state = algorithm.at(k).step(comm, state, grad)
        return state.x

    return np.array(run(program, n, backend="stacked", topology=complete(n)).values)
