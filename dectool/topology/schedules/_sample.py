"""The graphs of a random schedule with their probabilities, listed exactly or sampled."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, final

import numpy as np

from dectool._user_code._caches import check_caches, holds_caches, note_files
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._global_generators import seed_globals
from dectool._utils._origin import is_builtin
from dectool.errors import ArgumentError, TopologyError
from dectool.topology._edges import Floats, Ints
from dectool.topology._estimate import Estimate, EstimatedArray
from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology.schedules._independence import find_dependence, score_persistence
from dectool.topology.schedules._law import Law
from dectool.topology.schedules._sequences import _Shares

_SEED = 0
_MOST_WEIGHTS = 60_000_000
"""Largest number of nonzero weights in all draws."""
_PROBED = 20
"""Number of steps from which that number is extrapolated."""
_LEAST_TESTED = 2000
"""Number of steps that are drawn to test independence, even for a smaller sample."""
_SUSPECT = 2.3
"""Score of persistence from which twice as many steps are tested."""
_PERSISTENT = 3.9
"""Score that is refused if no more steps are tested; one IID sample in 5,000 reaches it."""
_EVIDENT = 6.0
"""Score that is refused at once."""
_FEW_SPLITS = 3.0
"""Widens the deviation from two splits, so that three errors cover 99% of Student's t."""


@final
@dataclass(frozen=True)
class Sample:
    """A finite distribution of graphs, which equals or approximates that of a schedule's step.

    Attributes:
        graphs: The distinct graphs.
        probabilities: Probability or relative frequency of each, with sum 1.
        draws: Index into ``graphs`` of each draw; None if the distribution is exact.
    """

    graphs: tuple[Topology, ...]
    probabilities: Floats
    draws: Ints | None = None

    @property
    def is_exact(self) -> bool:
        """Whether the graphs were listed from the known distribution, rather than drawn."""
        return self.draws is None

    def estimate(self, measure: Callable[[Floats], Any], splits: int = 16) -> Any:
        """Return ``measure(probabilities)``, with a standard error unless the sample is exact.

        A random half of the draws deviates from all of them as these do from the distribution.
        The error includes the bias, which dominates for a multiple largest eigenvalue: there it is
        proportional to 1/√draws, and so √2 times as large in a half.

        Args:
            measure: Function of the graphs' probabilities, some of which may be 0, that returns
                a number or an array.
            splits: Number of divisions into halves; each costs two calls of ``measure``.
        """
        value = measure(self.probabilities)
        if self.draws is None:
            return value
        results = [measure(half) for half in self.list_halves(splits)]
        with np.errstate(invalid="ignore", over="ignore"):  # a measure may be infinite
            deviations = np.asarray(results, np.float64) - value
            bias = deviations.mean(axis=0) / (math.sqrt(2.0) - 1.0)
            error = np.hypot(deviations.std(axis=0) * (_FEW_SPLITS if splits <= 2 else 1.0), bias)
        error = np.where(np.isnan(error), math.inf, error)
        return EstimatedArray(value, error) if np.ndim(value) else Estimate(value, float(error))

    def list_halves(self, splits: int) -> list[Floats]:
        """Return the graphs' frequencies in both halves of some random divisions of the draws."""
        assert self.draws is not None
        rng = np.random.default_rng(_SEED)
        return [
            np.bincount(half, minlength=len(self.graphs)) / len(half)
            for _ in range(splits)
            for half in np.array_split(rng.permutation(self.draws), 2)
        ]

    def truncate(self, most: int) -> Sample:
        """Return the first draws that have at most some distinct graphs; keep an exact sample."""
        if self.draws is None or len(self.graphs) <= most:
            return self
        draws = self.draws[: np.argmax(self.draws == most)]
        return Sample(self.graphs[:most], np.bincount(draws) / len(draws), draws)

    def count_components(self, frequencies: Floats) -> int:
        """Return the strongly connected components of the union of the graphs that occur."""
        from scipy.sparse.csgraph import connected_components

        n = self.graphs[0].size
        union = np.zeros((n, n), bool)
        for index in np.flatnonzero(frequencies):
            W = self.graphs[index].W
            union[np.repeat(np.arange(n), np.diff(W.indptr)), W.indices] = True
        return int(connected_components(union, connection="strong")[0])


@holds_caches
def list_graphs(schedule: Schedule, most: int) -> Sample | None:
    """Return the exact distribution of a step, if it is known and has at most ``most`` graphs."""
    listed = [(chance, graph) for chance, graph in _list_steps(schedule, most) if chance > 0.0]
    if not listed:
        return None
    graphs, indices = _find_distinct([graph for _, graph in listed])
    chances = np.bincount(indices, [chance for chance, _ in listed])
    return Sample(graphs, chances / chances.sum())


@holds_caches
def draw_graphs(who: str, schedule: Schedule, draws: int) -> Sample:
    """Return the first steps of a schedule as a sample.

    The global generators and those of the schedule's code get a fixed seed, and are then restored.

    Raises:
        TopologyError: The steps are evidently not independent and identically distributed.
    """
    check_caches(schedule)
    if isinstance(schedule._make, _Shares) and schedule._make.window > 1:
        raise _dependence_error(who, schedule, "each edge occurs once in a window")
    is_declared = schedule._law is not None
    steps = _make_steps(who, schedule, draws if is_declared else max(draws, _LEAST_TESTED))
    graphs, indices = _find_distinct(steps)
    if not is_declared and (evidence := find_dependence(graphs, indices)):
        raise _dependence_error(who, schedule, evidence)
    if not is_declared:
        _check_persistence(who, schedule, graphs, indices)
    counts = np.bincount(indices[:draws])
    return Sample(graphs[: len(counts)], counts / draws, indices[:draws])


def _check_persistence(
    who: str, schedule: Schedule, graphs: tuple[Topology, ...], draws: Ints
) -> None:
    """Refuse steps that depend on the previous one; more steps confirm or dispel a suspicion."""
    score = score_persistence(graphs, draws)
    with suppress(Exception):  # the schedule may have no further steps
        for count in (2 * len(draws), 4 * len(draws), 8 * len(draws)):
            if _SUSPECT < score < _EVIDENT:
                score = score_persistence(*_find_distinct(_make_steps(who, schedule, count)))
    if score >= _PERSISTENT:
        evidence = (
            "each step depends on the previous one, as in a Markov chain (their correlation is "
            f"{score:.1f} standard deviations from 0)"
        )
        raise _dependence_error(who, schedule, evidence)


def find_law(schedule: Schedule) -> Law | None:
    """Return ``schedule.law``, or None for a schedule without a period whose law is unknown."""
    if schedule.period is None and schedule._law is None:
        return None
    try:
        return schedule.law
    except TopologyError:
        if schedule.period is None and is_builtin(type(schedule._make)):  # too many matchings
            return None
        raise


def _list_steps(schedule: Schedule, most: int) -> list[tuple[float, Topology]]:
    """Return each graph with its probability, or nothing if they are unknown or too many."""
    if schedule.period == 1:
        return [(1.0, schedule.at(0))]
    make: Any = schedule._make
    if is_builtin(type(make)) and hasattr(make, "list_steps"):
        return list(make.list_steps(most))
    law = find_law(schedule)
    return [
        (chance, Topology(W, name=schedule.name, require_connected=False))
        for chance, W in ([] if law is None else law._list_matrices(most))
    ]


def _make_steps(who: str, schedule: Schedule, count: int) -> list[Topology]:
    """Return the first steps, bypassing the schedule's cache, which holds the user's own draws."""
    generators = OwnGenerators(schedule._make, _SEED, reseeds=True)
    with seed_globals(_SEED, "sample"), note_files(schedule):
        generators.turn("sample")
        try:
            steps = [schedule._make_step(k) for k in range(min(count, _PROBED))]
            _check_room(who, schedule, steps, count)
            return steps + [schedule._make_step(k) for k in range(len(steps), count)]
        except (IndexError, StopIteration) as error:
            raise TopologyError(
                f"{who}: the distribution of a step of {schedule.name} is not known, and sampling "
                f"{count} steps raised {error!r}; for a finite list of graphs, use "
                "topology.random_choice(graphs) or topology.periodic(graphs)"
            ) from error
        finally:
            generators.forget()


def _check_room(who: str, schedule: Schedule, first: list[Topology], count: int) -> None:
    weights = count * sum(step.W.nnz for step in first) // len(first)
    if weights > _MOST_WEIGHTS:
        raise ArgumentError(
            f"{who} of {schedule.name}: a sample of {count} steps has about {weights:,} weights, "
            f"and the limit is {_MOST_WEIGHTS:,}; study a smaller graph of the same family"
        )


def _find_distinct(steps: list[Topology]) -> tuple[tuple[Topology, ...], Ints]:
    """Return the distinct graphs in the order of their first use, and the index of each step."""
    known: dict[tuple[bytes, ...], tuple[int, Topology]] = {}
    indices = []
    for step in steps:
        key = (step.W.indptr.tobytes(), step.W.indices.tobytes(), step.W.data.tobytes())
        indices.append(known.setdefault(key, (len(known), step))[0])
    return tuple(graph for _, graph in known.values()), np.array(indices, np.int64)


def _dependence_error(who: str, schedule: Schedule, evidence: str) -> TopologyError:
    return TopologyError(
        f"{who}: the distribution of a step of {schedule.name} is not known, and cannot be "
        f"sampled, since its steps are not independent and identically distributed: {evidence}; "
        "if it repeats, pass period= to Schedule, or else study a part of it with "
        "topology.periodic([schedule.at(k) for k in range(length)]); to treat them as independent, "
        "pass law=topology.Law.finite(topologies)"
    )
