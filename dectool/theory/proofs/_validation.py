"""Checks a proof's assumptions and its claim against real gradients and a real run.

Neither check can establish a proof. Each withdraws one only on a clear contradiction.
"""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from dectool._solve.pilot._silenced_run import hide_effects
from dectool._utils._types import Array, Floats
from dectool.algorithms import Algorithm
from dectool.errors import UnsupportedOperation
from dectool.problems import Problem, Quadratic
from dectool.theory._linearize import local_gradients
from dectool.theory._trial_run import remove_noise, run_trial
from dectool.theory.proofs._mixing import MOST_DENSE
from dectool.theory.proofs._slowest import represent
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs.sublinear._theorem import Theorem
from dectool.topology import Schedule, as_schedule, from_matrix

_STEPS = 300
_SLACK = 1e3
"""The constant C of a rate r is unknown; it is taken to be below this number over 1 - r."""
_FLOOR_STEPS = 600
_FLOOR_SLACK = 20
"""Factor by which the average of one short run may exceed its expectation."""
_BOUND_SLACK = 100
"""Factor by which a run may exceed a bound whose f*, x* and ζ are estimated from that run."""
_SECANTS = 12
_ROUNDING = 1e-6


def check_constants(problem: Problem, mu: float, L: float, *, quick: bool = False) -> None:
    """Refuse a problem whose own gradients have a secant that the constants exclude.

    With ``quick``, only a few long secants are tried.
    """
    if not problem._has_own_code:
        return
    rng = np.random.default_rng(0)
    start = np.reshape(problem.initial(problem.ranks), (problem.size, -1))
    with suppress(UnsupportedOperation), hide_effects(problem):
        for scale in (1e-2, 1.0, 1e2):
            offset, direction = scale * rng.normal(size=(2, *start.shape))
            _check_secants(problem, start + offset, direction, mu, L)
        # A long secant averages the curvature, which hides ripples as in x^2 + 3 sin(x)^2.
        for scale in () if quick else np.geomspace(0.1, 30.0, 24):
            offset, direction = rng.normal(size=(2, *start.shape))
            _check_secants(problem, start + scale * offset, 0.05 * direction, mu, L)


def _check_secants(problem: Problem, X: Array, direction: Floats, mu: float, L: float) -> None:
    """Turn a secant from X toward the most extreme curvature, by power iteration."""
    length = np.linalg.norm(direction, axis=1)
    gradients = local_gradients(problem, X)
    rounding = _ROUNDING * (np.linalg.norm(gradients, axis=1) + L * length)
    rounding += _ROUNDING * L * np.linalg.norm(X, axis=1)
    if (np.linalg.norm(local_gradients(problem, X) - gradients, axis=1) > rounding).any():
        raise Refusal(
            "random",
            f"grad of {problem!r} returns different values for the same point; return the exact "
            "gradient, and add noise with problem.with_noise(std)",
        )
    for _ in range(_SECANTS):
        change = local_gradients(problem, X + direction) - gradients
        deviation = change - (L + mu) / 2 * direction
        size = np.linalg.norm(deviation, axis=1)
        for rank in np.flatnonzero(size > (L - mu) / 2 * length + rounding):
            raise Refusal(
                "no proof found",
                f"grad of {problem!r} on rank {rank} contradicts its mu_min = {mu:.6g} and L_max = "
                f"{L:.6g}; correct these constants, or pass mu= and L= instead of the problem",
            )
        turns = size > rounding
        direction[turns] = deviation[turns] * (length[turns] / size[turns])[:, None]


def choose_example(
    graphs: Schedule | float, mu: float, L: float, problem: Problem | None
) -> tuple[Problem, Schedule]:
    """Return a problem and a schedule of a class: the user's, where they are given."""
    if not isinstance(graphs, Schedule):
        if problem is not None and problem.size <= MOST_DENSE:
            W = graphs * np.eye(problem.size) + (1.0 - graphs) / problem.size
            return problem, as_schedule(from_matrix(W))
        return choose_example(as_schedule(represent(graphs)), mu, L, None)
    if problem is None:
        rng = np.random.default_rng(0)
        h = np.tile([mu, L, L], (graphs.size, 1))
        h[::2, 2] = mu
        if mu <= 1e-12 * L:  # the mean of the functions must have a minimum
            h[:, ::2] = L / 10, L
            h[1::2, 2] = max(mu, -L / 2)
        problem = Quadratic(h=h, b=h * rng.normal(size=h.shape))
    return problem, graphs


def confirm_rate(
    algorithm: Algorithm,
    problem: Problem,
    schedule: Schedule,
    rate: float,
    *,
    period: int,
    first_step: int,
    common_start: bool,
) -> None:
    """Refuse a rate at which a real run clearly does not come to rest.

    The slack also covers a rate of the root mean square: by Markov's inequality, a single run
    rarely exceeds that by a large factor.

    Args:
        algorithm: The algorithm.
        problem: A problem of the class.
        schedule: A schedule of the class.
        rate: The proved rate.
        period: Steps after which the limit repeats.
        first_step: The step from which the rate holds.
        common_start: Whether the ranks must start at the same point.
    """
    period = 3 if period == 1 else period  # a record costs more than a step
    problem = remove_noise(problem)
    shape = problem.shape if common_start else (problem.size, *problem.shape)
    x0 = problem.initial(0) + np.random.default_rng(0).normal(size=shape)
    trial = run_trial(algorithm, problem, schedule, period, first_step + _STEPS, x0)
    if trial is None:
        return
    where = f"a real run on {problem.name} and {schedule.name}"
    causes = "look for a value that grows, or a dependence on the type of a value"
    if trial.overflows:
        raise Refusal("diverges", f"{where} overflows within {trial.steps} steps; {causes}")
    early = first_step // period + len(trial.motions) // 4
    late = trial.motions[early:]
    decay = 1.0 if problem.smooth._variance else rate ** (period * np.arange(len(late)))
    motion = trial.motions[:early].max()
    if motion and (late > _SLACK / (1.0 - rate) * motion * decay + trial.rounding).any():
        raise Refusal(
            "no proof found",
            f"{where} contradicts the rate {rate:.6g} of the traced step: after {trial.steps} "
            f"steps, x moves by {late[-1]:.3g}; {causes}",
        )


def confirm_bound(
    algorithm: Algorithm, problem: Problem, schedule: Schedule, theorem: Theorem, L: float
) -> None:
    """Refuse a bound of order 1/K that a real run without noise clearly exceeds."""
    problem = remove_noise(problem)
    x0 = problem.initial(0) + np.random.default_rng(0).normal(size=problem.shape)
    trial = run_trial(algorithm, problem, schedule, 1, _STEPS, x0)
    if trial is None or problem._variance:
        return
    where = f"a real run on {problem.name} and {schedule.name}"
    if trial.overflows:
        raise Refusal("diverges", f"{where} overflows within {trial.steps} steps")
    means = trial.iterates.mean(axis=1)
    with suppress(UnsupportedOperation), hide_effects(problem):
        values = np.array([problem.objective(x.reshape(problem.shape)) for x in means])
        gradients = np.array(
            [local_gradients(problem, np.tile(x, (problem.size, 1))) for x in means]
        )
        squares = np.square(gradients.mean(axis=1)).sum(axis=1)
        error = np.mean(values - values.min() if theorem.is_convex else squares)
        bound = theorem.evaluate(
            len(means),
            problem.size,
            gap=values[0] - np.min(values - squares / (2 * L)),  # a gradient step gains that much
            distance=np.linalg.norm(means - means[0], axis=1).max(),
            noise=0.0,
            heterogeneity=np.sqrt(gradients.var(axis=1).sum(axis=1).max()),
            start_norm=np.linalg.norm(x0).item(),
        )
        if error > _BOUND_SLACK * bound + _ROUNDING * np.abs(values).max():
            raise Refusal(
                "no proof found",
                f"{where} has a mean error of {error:.3g}, against a bound of {bound:.3g}; look "
                "for a dependence on the type of a value, and check what the compressors declare",
            )


def confirm_floor(
    algorithm: Algorithm,
    problem: Problem,
    schedule: Schedule,
    floor: float,
    *,
    rate: float,
    first_step: int,
) -> None:
    """Refuse a floor that a real run from the optimum clearly exceeds on average.

    Args:
        algorithm: The algorithm.
        problem: The problem, with its noise.
        schedule: The graphs.
        floor: The proved bound on the mean squared distance from the optimum.
        rate: An estimate of the rate at which a run forgets its start.
        first_step: The step from which it does.
    """
    trial = run_trial(algorithm, problem, schedule, 1, first_step + _FLOOR_STEPS, problem.optimum)
    if trial is None:
        return
    where = f"a real run on {problem.name} and {schedule.name}"
    if trial.overflows:
        raise Refusal("diverges", f"{where} overflows within {trial.steps} steps")
    squares = np.square(trial.iterates - np.ravel(problem.optimum)).sum(axis=2).mean(axis=1)
    early, late = np.array_split(squares, 2)
    # The rest of the state does not start at its limit. Its square is allowed half its speed.
    transient = _SLACK * early.max() * min(rate, 1.0) ** max(0, len(early) - first_step)
    if late.mean() > _FLOOR_SLACK * floor + transient + problem.dim * trial.rounding**2:
        raise Refusal(
            "no proof found",
            f"{where} has a mean squared error of {late.mean():.3g}, against a bound of "
            f"{floor:.3g}; check the problem's optimum and what the compressors declare",
        )
