"""The steps of a linear system on given graphs: the matrix of each call, in each random case.

The numbered equations are in ``_certificate.py``.
"""

from __future__ import annotations

import math
from itertools import product
from typing import NamedTuple

import numpy as np
import scipy.linalg

from dectool._utils._types import Floats
from dectool.theory.proofs._mixing import MOST_DENSE, Mixing, list_random_graphs
from dectool.theory.proofs._operators import Operator, Outcome
from dectool.theory.proofs._symbols import Refusal
from dectool.theory.proofs._system import LinearStep, LinearSystem
from dectool.topology import Schedule

_MOST_PHASES = 64


class Case(NamedTuple):
    """One result of a step's coins and random graph. Calls in neither dictionary return 0.

    Attributes:
        probability: Its probability.
        matrices: For each linear call, the matrix (n, n) that it applies to the ranks.
        oracles: For each call with an unknown, its position among the oracles of the phase.
    """

    probability: float
    matrices: dict[int, Floats]
    oracles: dict[int, int]


class Phase(NamedTuple):
    """A step together with its graphs.

    Attributes:
        step: The recursion of a rank.
        oracles: The calls with an unknown, in their order. A call whose input depends on a random
            graph occurs once for each graph. Push-sum's weight counts too: its unknown is the
            effect of the weight's distance from its limit.
        calls: For each oracle, its position among the calls of the step.
        cases: The results of the draws; one if there are none.
    """

    step: LinearStep
    oracles: tuple[Operator, ...]
    calls: tuple[int, ...]
    cases: tuple[Case, ...]


class Phases(NamedTuple):
    """An algorithm on a schedule.

    Attributes:
        system: The normalized system.
        schedule: The graphs of the run.
        warm_up: ``init`` and the special first steps.
        period: The common period of the system and the schedule, from ``system.first_step`` on.
        weight_rate: The rate at which push-sum's weights converge; ``None`` if there are none.
    """

    system: LinearSystem
    schedule: Schedule
    warm_up: tuple[Phase, ...]
    period: tuple[Phase, ...]
    weight_rate: float | None

    @property
    def is_random(self) -> bool:
        """Whether statements hold only in mean square."""
        return any(
            len(phase.cases) > 1 or any(oracle.source for oracle in phase.oracles)
            for phase in self.period
        )


def list_phases(system: LinearSystem, schedule: Schedule, mu: float) -> Phases:
    """Return the phases of a normalized system, for curvatures from mu to 1."""
    changes = any(any(_find_dependent_calls(step)) or step.weight for step in system.period)
    count = math.lcm(len(system.period), (schedule.period or 1) if changes else 1)
    if schedule.size > MOST_DENSE or max(count, len(system.warm_up)) > _MOST_PHASES:
        raise Refusal(
            "no proof found",
            f"the program is too large: a proof on given graphs covers {MOST_DENSE} ranks, and a "
            f"period or a warm-up of {_MOST_PHASES} steps",
        )
    steps = [*system.warm_up, *system.period * (count // len(system.period))]
    if schedule.period is None:
        graphs = [list_random_graphs(schedule)] * len(steps)
    else:
        graphs = [[(1.0, schedule.at(max(k, 0)).to_dense())] for k in range(-1, len(steps) - 1)]
    first = len(system.warm_up)
    weights = [np.ones(schedule.size)] * len(steps)
    weight_rate = None
    if any(operator.kind == "weight" for operator in system.operators):
        if schedule.period is None:
            raise Refusal("random", f"push-sum's weights have no limit on {schedule.name}")
        weights, weight_rate = _settle_weights(steps, [listed[0][1] for listed in graphs], first)
    gradient = Operator("gradient", (1.0 + mu) / 2, (1.0 - mu) / 2)
    phases = [_build_phase(*parts, gradient) for parts in zip(steps, graphs, weights, strict=True)]
    return Phases(system, schedule, tuple(phases[:first]), tuple(phases[first:]), weight_rate)


def _multiply(mixings: tuple[Mixing, ...], W: Floats) -> Floats:
    """Return the matrix of some averages in turn, if the run's graph has the matrix W."""
    matrix = np.eye(len(W))
    for mixing in mixings:
        if mixing.graphs is None:
            matrix = np.full_like(W, 1.0 / len(W)) @ matrix
        else:
            weights = mixing.weigh(W) if mixing.changes else mixing.graphs.at(0).to_dense()
            matrix = weights @ matrix
    return matrix


def _settle_weights(
    steps: list[LinearStep], graphs: list[Floats], first: int
) -> tuple[list[Floats], float]:
    """Return push-sum's weights before each step, those of the period at their limit; and rate."""
    identity = np.eye(len(graphs[0]))
    weights = [np.ones(len(identity))]
    products = [identity]
    for k, (step, W) in enumerate(zip(steps, graphs, strict=True)):
        matrix = _multiply(step.weight or (), W)
        if k >= first:
            products.append((step.weight is not None) * matrix @ products[-1])
        else:
            weights.append(weights[0] if step.weight is None else matrix @ weights[-1])
    total = products.pop()
    right = scipy.linalg.null_space(total - identity, 1e-12)
    if right.shape[1] == 1 and np.abs(total.sum(axis=0) - 1.0).max() < 1e-12:
        projection = right / right.sum() * weights[0]
        rate = np.abs(np.linalg.eigvals(total - projection)).max() ** (1 / len(products))
        limits = [matrix @ projection @ weights[-1] for matrix in products]
        if rate < 1.0 - 1e-9 and np.min(weights + limits) > 1e-9 and np.min(products) >= 0.0:
            return weights[:-1] + limits, float(rate)
    raise Refusal(
        "no proof found",
        "push-sum's weights have no positive limit; keep them in the State, and use a strongly "
        "connected, column-stochastic graph",
    )


def _build_phase(
    step: LinearStep, graphs: list[tuple[float, Floats]], weight: Floats, gradient: Operator
) -> Phase:
    """Return a step with its oracles (R7), and the cases of the expectation in (R1)."""
    kinds = [gradient if kind is None else kind for kind in step.mixings]
    varies = _find_dependent_calls(step)
    if not any(varies):
        graphs = [(1.0, graphs[0][1])]
    oracles = {
        (call, graph): kind
        for call, kind in enumerate(kinds)
        if isinstance(kind, Operator) and kind.kind not in ("branch", "self weight")
        for graph in range(len(graphs) if varies[call] else 1)
    }
    positions = {key: position for position, key in enumerate(oracles)}
    outcomes = step.outcomes if step.has_coin else (Outcome(1.0, (), frozenset(range(len(kinds)))),)
    cases = []
    for (index, outcome), (graph, (chance, W)) in product(enumerate(outcomes), enumerate(graphs)):
        case = Case(outcome.probability * chance, {}, {})
        for call in sorted(outcome.calls):
            if (matrix := _build_matrix(kinds[call], index, W, weight)) is not None:
                case.matrices[call] = matrix
            if (call, 0) in positions:
                case.oracles[call] = positions[call, graph if varies[call] else 0]
        cases.append(case)
    return Phase(step, tuple(oracles.values()), tuple(call for call, _ in oracles), tuple(cases))


def _build_matrix(
    kind: Mixing | Operator, outcome: int, W: Floats, weight: Floats
) -> Floats | None:
    """Return the matrix (n, n) of a linear call; ``None`` for (R7) or a branch not taken."""
    if isinstance(kind, Mixing):
        return _multiply((kind,), W)
    if kind.kind == "self weight":
        return np.diag(np.diag(_multiply(kind.averages, W)))
    if kind.kind == "weight":
        return np.diag((_multiply(kind.averages, W) @ weight) ** kind.index)
    return np.eye(len(W)) if kind.kind == "branch" and kind.index == outcome else None


def _find_dependent_calls(step: LinearStep) -> list[bool]:
    """Return for each call whether its result depends on the graph of this step."""
    varies = np.zeros(len(step.x), bool)
    for call, kind in enumerate(step.mixings):
        mixings = kind.averages if isinstance(kind, Operator) else (kind,)
        reads = step.inputs[call, varies].any() or step.outputs[call, varies].any()
        changes = any(mixing is not None and mixing.changes for mixing in mixings)
        varies[len(step.fields) + call] = reads or changes
    return [*map(bool, varies[len(step.fields) :])]
