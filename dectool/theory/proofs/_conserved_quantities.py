"""Conserved quantities of a linear system, and whether its limit is the optimum.

A doubly stochastic W keeps the mean over the ranks, so the signals split into their mean and their
disagreement, the deviation from that mean. Only the gradients couple the two.
The numbered equations are in ``_certificate.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import cast, final

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.theory.proofs._mixing import EXACT_MEAN, Mixing
from dectool.theory.proofs._system import LinearStep, LinearSystem, check_hidden_growth

_ROUNDING = 1e-12
"""Relative size of a coefficient that counts as rounding error, as in b + (1 - b) - 1."""


@final
@dataclass(frozen=True, eq=False)
class Limit:
    """What is known about the limit of a system, if it converges.

    Attributes:
        conserved_mean: For each step of the period, the combinations (c, p) of the mean state that
            no gradient changes, such as the trackers minus the gradients.
        conserved_disagreement: Likewise for each rank's deviation from the mean, such as that of x
            if only gradients are averaged.
        exact: Whether all iterates and the points of all gradients tend to the optimum. Without
            gradients, whether the iterates tend to the mean of the starting points.
        common_start: Whether it is exact only if all ranks start at the same point.
        independent_of_graph: Whether it is exact, with the same final state for every W.
        single_rank: Whether there is one rank, and hence no disagreement.
    """

    conserved_mean: tuple[Floats, ...]
    conserved_disagreement: tuple[Floats, ...]
    exact: bool = False
    common_start: bool = False
    independent_of_graph: bool = False
    single_rank: bool = False


def find_limit(system: LinearSystem, mixing: Mixing) -> Limit:
    """Return the c of (R11), and whether (R13) holds; ``mixing`` is the run's class."""
    limit = Limit(_find_conserved(system, mean=True), _find_conserved(system, mean=False))
    limit = replace(limit, single_rank=mixing.graphs is not None and mixing.graphs.size == 1)
    if not _mean_is_optimal(system, limit.conserved_mean[0]):
        return limit
    if limit.single_rank:
        return replace(limit, exact=True, independent_of_graph=True)
    varying = [other for other in system.mixings if not other.is_scalar]
    has_one_matrix = len(varying) == 1 and not (mixing.changes and mixing in varying)
    for common_start in (False, True):
        agrees = partial(_ranks_agree, system, limit.conserved_disagreement[0], common_start)
        if agrees(None):
            return replace(limit, exact=True, common_start=common_start, independent_of_graph=True)
        # The fixed point is a rational function of W, so an identity at a few arbitrary
        # eigenvalues holds for all.
        if has_one_matrix and all(map(agrees, (0.1373, 0.5719, 0.9137))):
            return replace(limit, exact=True, common_start=common_start)
    return limit


def remove_drift(system: LinearSystem) -> LinearSystem:
    """Return a system with the same iterates, without a mean state that drifts and has no effect.

    A sum of iterates S that enters only as W S - S grows forever, while its disagreement converges.
    """
    hidden = [np.eye(len(step.fields)) for step in system.period]
    count = -1
    while count != (count := sum(map(len, hidden))):
        for k, step in reversed([*enumerate(system.period)]):
            after = hidden[(k + 1) % len(hidden)]
            calls = step.gradient_calls
            seen = step.next - after.T @ after @ step.next
            effects = np.vstack([step.inputs[calls], step.outputs[calls], step.x, seen])
            effects = effects @ _solve_averages(step, mean=True)[:, : len(step.fields)]
            _, values, right = np.linalg.svd(effects)
            hidden[k] = right[np.count_nonzero(values > _ROUNDING) :]
    motion = hidden[0] @ _compose(system.period, mean=True)[:, : len(hidden[0].T)] @ hidden[0].T
    if np.abs(np.linalg.eigvals(motion)).max(initial=0.0) < 1.0 - 1e-9:
        return system
    check_hidden_growth(motion, len(system.period), "the mean of the state over the ranks")
    period = map(_subtract_mean, system.period, [*hidden[1:], hidden[0]], strict=False)
    warm_up = (*system.warm_up[:-1], _subtract_mean(system.warm_up[-1], hidden[0]))
    return replace(system, warm_up=warm_up, period=tuple(period), centered=tuple(hidden))


def _subtract_mean(step: LinearStep, combinations: Floats) -> LinearStep:
    """Return a step that ends by subtracting the exact mean of some combinations of its result."""
    count = len(combinations)
    signals = np.eye(len(step.x) + count)
    old, means = signals[: len(step.x)], signals[len(step.x) :]
    return replace(
        step,
        mixings=step.mixings + (EXACT_MEAN,) * count,
        inputs=np.vstack([step.inputs, combinations @ step.next]) @ old,
        outputs=np.vstack([step.outputs @ old, means]),
        next=step.next @ old - combinations.T @ means,
        x=step.x @ old,
        units=np.concatenate([step.units, np.ones(count)]),
    )


def _transition(step: LinearStep, *, mean: bool) -> Floats:
    """Return the next mean or disagreement, from the state and the unknown calls of (R11)."""
    return cast("Floats", step.next @ _solve_averages(step, mean=mean))


def _solve_averages(step: LinearStep, *, mean: bool) -> Floats:
    """Return the signals' mean or disagreement, from the state and the calls that are unknown."""
    count = len(step.fields)
    signals = np.eye(len(step.x))
    is_free = np.ones(len(step.x), bool)
    for call, mixing in enumerate(step.mixings):
        if isinstance(mixing, Mixing) and (mean or mixing.is_scalar):
            eigenvalue = 1.0 if mean else mixing.low
            signals[count + call] = eigenvalue * step.inputs[call] @ signals
            is_free[count + call] = False
    return signals[:, is_free]


def _compose(steps: Sequence[LinearStep], *, mean: bool) -> Floats:
    """Return the state after some steps, from the first state and all calls that are unknown."""
    state = np.eye(len(steps[0].fields))
    for step in steps:
        transition = _transition(step, mean=mean)
        state = np.hstack([transition[:, : len(state)] @ state, transition[:, len(state) :]])
    return state


def _find_conserved(system: LinearSystem, *, mean: bool) -> tuple[Floats, ...]:
    """Return for each step the rows c of (R11), for the mean or for the disagreement."""
    after = _compose(system.period, mean=mean)
    change = after - np.eye(*after.shape)
    conserved = _find_annihilators(change)
    # A quantity may be conserved only because another one is 0 after every start.
    while len(conserved):
        zeros = _find_annihilators(_conserved_values(system, conserved, mean=mean)) @ conserved
        zeros = zeros @ np.eye(*after.shape)
        more = _find_annihilators(change - change @ zeros.T @ zeros)
        if len(more) <= len(conserved):
            break
        conserved = more
    by_step = []
    for step in reversed(system.period):
        conserved = (conserved @ _transition(step, mean=mean))[:, : len(step.fields)]
        by_step.append(conserved)
    return tuple(reversed(by_step))


def _find_annihilators(matrix: Floats) -> Floats:
    """Return orthonormal combinations of the rows that are zero."""
    left, values, _ = np.linalg.svd(matrix)
    return np.asarray(left[:, np.count_nonzero(values > _ROUNDING) :].T, np.float64)


def _conserved_values(system: LinearSystem, conserved: Floats, *, mean: bool) -> Floats:
    """Return the values of (R11) in columns for x0, the warm-up's calls, and the problem."""
    initial = conserved @ _compose(system.warm_up, mean=mean)
    return np.hstack([initial, np.zeros((len(conserved), 1))])


def _mean_is_optimal(system: LinearSystem, conserved: Floats) -> bool:
    """Return whether the mean satisfies (R12) and (R13), for the conserved values of any start."""
    initial = _conserved_values(system, conserved, mean=True)
    point = np.zeros(initial.shape[1])
    if system.uses_gradient:
        point[-1] = 1.0
    else:
        point[0] = system.warm_up[0].units[0]

    def keeps_mean(step: LinearStep, call: int) -> list[Floats]:
        """Return the row of v - z, which is 0 in the mean."""
        return [step.outputs[call] - step.inputs[call]]

    return _can_rest(system, keeps_mean, point, 0.0 * point, (conserved, initial))


def _ranks_agree(
    system: LinearSystem, conserved: Floats, common_start: bool, share: float | None
) -> bool:
    """Return whether the disagreement satisfies (R12) and (R13) although the gradients differ.

    Args:
        system: The system.
        conserved: The conserved combinations of the disagreement.
        common_start: Whether the ranks start at the same point.
        share: Position of the eigenvalue in the interval of W. With ``None``, they must rest for
            all eigenvalues at once, by sending equal vectors.
    """

    def mixes(step: LinearStep, call: int) -> list[Floats]:
        """Return the row of v - eigenvalue z, or those of z and v if both must be 0."""
        mixing = step.mixings[call]
        assert isinstance(mixing, Mixing)
        if share is None and not mixing.is_scalar:
            return [step.inputs[call], step.outputs[call]]
        eigenvalue = mixing.low + (share or 0.0) * (mixing.high - mixing.low)
        return [step.outputs[call] - eigenvalue * step.inputs[call]]

    initial = _conserved_values(system, conserved, mean=False)
    if common_start:
        initial[:, 0] = 0.0
    gradient = np.eye(initial.shape[1])[-1]
    return _can_rest(system, mixes, 0.0 * gradient, gradient, (conserved, initial))


def _can_rest(
    system: LinearSystem,
    averages: Callable[[LinearStep, int], list[Floats]],
    point: Floats,
    gradient: Floats,
    first_state: tuple[Floats, Floats],
) -> bool:
    """Return whether (R12) and (R13) are solvable, for each of K columns of right-hand sides.

    Args:
        system: The system.
        averages: Returns the rows that are zero for an average.
        point: The value (K,) of all iterates and of the points of all gradients.
        gradient: The value (K,) of all gradients.
        first_state: Combinations (c, p) of the first state, and their values (c, K).
    """
    blocks = []
    values = []
    for step in system.period:
        rows = [step.x]
        values.append(point)
        for call, mixing in enumerate(step.mixings):
            if mixing is None:
                rows += [step.inputs[call], step.outputs[call]]
                values += [point, gradient]
            else:
                zeros = averages(step, call)
                rows += zeros
                values += [0.0 * point] * len(zeros)
        blocks.append(np.array(rows))
    states = [np.eye(len(step.fields), len(step.x)) for step in system.period]
    before = scipy.linalg.block_diag(*states)
    after = scipy.linalg.block_diag(*(step.next for step in system.period))
    chain = after - np.roll(before, -len(states[0]), axis=0)
    combinations, initial = first_state
    A = np.vstack(
        [scipy.linalg.block_diag(*blocks), chain, combinations @ before[: len(states[0])]]
    )
    b = np.vstack([*values, np.zeros((len(chain), len(point))), initial])
    solution = np.linalg.lstsq(A, b, rcond=_ROUNDING)[0]
    scale = max(1.0, np.abs(A).max() * np.abs(solution).max())
    return bool(np.abs(A @ solution - b).max() <= _ROUNDING * scale)
