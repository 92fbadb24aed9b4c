"""Makes the runs of a comparison with as few solves as give the same results.

The first run of a group is an ordinary solve, the *reference*. It shows whether the user's code
has side effects and whether it draws random numbers, and a joint run must reproduce its records.
"""

from __future__ import annotations

import copy
import dataclasses
import gc
import hashlib
import itertools
import json
import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._history_columns import has_negative_gap
from dectool._runtime._seeded_schedule import name_random_schedules
from dectool._solve.arguments._shards import loads_shards
from dectool._solve.records._records import Records
from dectool._studies._advice import SCHEDULES, are_equal_records
from dectool._studies._effects import watch_effects
from dectool._studies._joint_run import JointRun, Member
from dectool._studies._solves import read_warnings, record_warnings, summarize
from dectool._studies._trial import Outcome
from dectool._user_code._vectorized import is_vectorized
from dectool._utils._grouping import group_by
from dectool._utils._origin import is_builtin
from dectool._vectorizer._fallbacks import note_hidden
from dectool.algorithms._states import WIDENED
from dectool.history import History
from dectool.topology import Topology, as_schedule
from dectool.topology._study_seed import use_study_seeds
from dectool.topology.schedules._links import find_links, open_links

_Outcomes = Iterator[tuple[int, Outcome]]

_ELEMENTS = 1 << 16
"""Elements of the iterates of a joint run, beyond which larger arrays gain nothing."""
_DATA = 1 << 23
"""Weights, messages in transit, per-sample values or recorded arrays, of all its members."""
_HUGE = 1e15
"""Norm of the iterates from which a member may be the cause of an error."""
_FEWEST = 3
"""Number of members from which a joint run is faster."""
_SHARED = {
    "steps", "stop", "batch_size", "record_every", "faults", "detection", "missing", "backend",
    "ranks_per_node", "check", "topology", "network", "compute", "seed", "x0", "sampler",
    "metrics", "among", "optimum", "channel", "duration", "record_interval",
}  # fmt: skip
"""The options of a solve that leaves nothing but its records."""


def name_group(algorithm: Any, problem: Any, options: Mapping[str, Any]) -> Hashable:
    """Return what the solves of a group have in common; ``None`` for one that must run alone."""
    if options.keys() - _SHARED or options["backend"] not in ("stacked", "sim"):
        return None
    scheduled = algorithm._schedules()
    fields = [field.name for field in dataclasses.fields(algorithm) if field.name not in scheduled]
    values = {name: getattr(algorithm, name, None) for name in fields}
    fixed = [(name, id(value)) for name, value in values.items() if type(value) is not float]
    graph = options["topology"]
    graph_key: Hashable = id(graph)
    if type(graph) is Topology:  # a function of n creates an equal graph for each seed
        arrays = (graph.W.data, graph.W.indices, graph.W.indptr)
        graph_key = (graph.name, *(hashlib.sha256(array.tobytes()).digest() for array in arrays))
    models = (problem, options["network"], options["compute"])
    return id(type(algorithm)), *fixed, graph_key, *map(id, models)


def solve_group(jobs: Mapping[int, Any], claim: Callable[[int], bool]) -> _Outcomes:
    """Yield the numbers and outcomes of a group's solves, from their jobs by number.

    ``claim`` is called before a solve starts, and returns false for one to leave out.
    """
    numbers = list(itertools.dropwhile(lambda number: not claim(number), jobs))
    if len(numbers) > 1:
        return _Group({number: jobs[number] for number in numbers}, claim).solve()
    return ((number, jobs[number]()) for number in numbers)


@final
class _Group:
    """The solves of a group that are left, and what the reference has shown."""

    def __init__(self, jobs: Mapping[int, Any], claim: Callable[[int], bool]) -> None:
        self._jobs = jobs
        self._claim = claim
        self._left = {number: Member(number, *job.args[1:-1]) for number, job in jobs.items()}
        self._first = next(iter(self._left.values()))
        self._reference: Outcome = {}
        self._shares_seeds = False
        self._is_checked = False
        self._can_join = _can_join(self._first)

    def solve(self) -> _Outcomes:
        first = self._first
        with watch_effects([first]) as effects:
            self._reference = self._jobs[first.number]()
        yield from self._finish(first, self._reference)
        records = self._reference.get("records")
        twins = filter(self._take, self._list_twins(first))
        if records and effects.is_repeatable and (twin := next(twins, None)):
            outcome = self._jobs[twin.number]()
            self._shares_seeds = are_equal_records(records, outcome.get("records", {}))
            yield from self._finish(twin, outcome, is_repeatable=True)
        # The members of a joint run have one dtype, so a warning about that holds for all.
        warned = read_warnings(self._reference)
        if records and effects.is_pure and all(WIDENED in text for text in warned):
            if self._shares_seeds:
                twins_by_name = group_by(self._left.values(), _name_twin)
                yield from self._join([same[0] for same in twins_by_name.values()])
            else:
                yield from self._join(list(self._left.values()))
        while self._left:
            if self._take(member := next(iter(self._left.values()))):
                yield from self._solve_alone(member)

    def _take(self, member: Member) -> bool:
        """Claim a member, or leave it to the process that has."""
        if member.number in self._left and not self._claim(member.number):
            del self._left[member.number]
        return member.number in self._left

    def _solve_alone(self, member: Member) -> _Outcomes:
        if not self._shares_seeds:
            return self._finish(member, self._jobs[member.number]())
        with watch_effects([member]) as effects:
            outcome = self._jobs[member.number]()
        return self._finish(member, outcome, is_repeatable=effects.is_repeatable)

    def _list_twins(self, member: Member) -> list[Member]:
        """Return the remaining members that differ from this one only in the seed."""
        name = _name_twin(member)
        return [other for other in self._left.values() if _name_twin(other) == name]

    def _finish(
        self, member: Member, outcome: Outcome, *, is_repeatable: bool = False
    ) -> _Outcomes:
        for served in (
            self._list_twins(member) if is_repeatable and self._shares_seeds else [member]
        ):
            del self._left[served.number]
            yield served.number, outcome if served is member else copy.deepcopy(outcome)

    def _join(self, members: Sequence[Member]) -> _Outcomes:
        """Make joint runs of as many members as possible."""
        if not self._can_join or not members:
            return
        members = sorted(members, key=lambda member: (member.seed != self._first.seed, member.seed))
        size = _count_members(self._first, self._reference["records"])
        if size < _FEWEST:
            return
        variants = len(group_by([self._first, *members], lambda member: id(member.algorithm)))
        if size > variants:  # whole seeds share their minibatches best
            size -= size % variants
        for start in range(-1, len(members), size):  # the reference joins the first part
            if start > 0:
                gc.collect()  # the frames of an abandoned plan keep its arrays in a cycle
            part = list(filter(self._take, members[max(start, 0) : start + size]))
            yield from self._try_together(part)
            # A step may branch on a shared draw, or on a swept value.
            yield from self._try_subsets(part, lambda member: member.seed)
            yield from self._try_subsets(part, lambda member: id(member.algorithm))
            if len(part) >= _FEWEST and all(member.number in self._left for member in part):
                return

    def _try_subsets(self, members: Sequence[Member], key: Callable[[Member], int]) -> _Outcomes:
        """Join the remaining members that have the same key, until that fails."""
        groups = group_by([member for member in members if member.number in self._left], key)
        subsets = sorted(groups.values(), key=lambda subset: key(subset[0]) != key(self._first))
        for subset in subsets if len(subsets) > 1 else ():
            yield from self._try_together(subset)
            if len(subset) >= _FEWEST and all(member.number in self._left for member in subset):
                return

    def _try_together(self, members: Sequence[Member]) -> _Outcomes:
        """Run members together, and again without those that have ended or overflow."""
        while self._can_join and members:
            joined = members if self._is_checked else [self._first, *members]
            if len(joined) < _FEWEST:
                return
            # In the last rows, the reference also reveals values that leak from the first member.
            run = JointRun(joined[::-1])
            quiet = np.errstate(over="ignore", invalid="ignore")
            with (
                watch_effects(joined) as effects,
                record_warnings() as warned,
                quiet,
                use_study_seeds(member.seed for member in joined),
            ):
                try:
                    with suppress(NotVectorized):
                        run.run()
                    pairs = [*zip(joined, run.records[::-1], strict=True)]
                    if joined[0] is self._first and run.records[-1].latest > 0:
                        self._check(run.records[-1])
                    ended = [
                        (member, _create_history(records))
                        for member, records in pairs
                        if records.has_ended
                    ]
                except Exception as error:  # a separate run raises it again, if it is the user's
                    note_hidden(error)
                    return
            if warned or not effects.is_pure or not self._is_checked:
                return
            for member, history in ended:
                if member is not self._first:
                    history.records = {name: history[name] for name in self._reference["records"]}
                    outcome = summarize(history, member.tolerance, read_warnings(self._reference))
                    outcome = {**self._reference, **outcome}  # it has read the same files
                    outcome |= _name_schedules(member)
                    yield from self._finish(member, outcome, is_repeatable=effects.is_repeatable)
            going = [
                member for member, records in pairs if not (records.has_ended or _is_huge(records))
            ]
            if len(going) == len(joined):
                return
            members = [member for member in going if member is not self._first]

    def _check(self, records: Records) -> None:
        """Compare the records of the first member with the reference, as far as it has come."""
        expected = {name: a[: len(records.rows)] for name, a in self._reference["records"].items()}
        has_status = not records.has_ended or records.status == self._reference["status"]
        self._is_checked = has_status and are_equal_records(expected, records.complete())
        self._can_join = self._is_checked


def _create_history(records: Records) -> History:
    """Return a history with the records and the status, but without the final state."""
    if has_negative_gap(columns := records.complete()):
        raise NotVectorized("has a negative gap, of which a separate run warns", "")
    if records.has_stopped_falsely():
        raise NotVectorized("stops at step 0, of which a separate run warns", "")
    return History(columns, {"x": records.start}, records.start, records.status, {})


def _name_schedules(member: Member) -> Outcome:
    """Return the entry of an outcome for a random schedule that follows the member's seed."""
    schedule = as_schedule(member.options["topology"])
    if not schedule._is_unseeded:
        return {}
    return {SCHEDULES: json.dumps(sorted(name_random_schedules(schedule._with_seed(member.seed))))}


def _is_huge(records: Records) -> bool:
    return bool(records.rows) and not records.rows[-1].norm < _HUGE


def _can_join(member: Member) -> bool:
    algorithm = member.algorithm
    options = member.options
    network = options["network"]
    return (
        options["backend"] == "stacked"
        and not options.keys() & {"channel", "duration"}
        and not callable(options["stop"])
        and (network is None or network.node_sizes is None)
        and (is_builtin(type(algorithm)) or not is_vectorized(algorithm))
        and not (member.problem._is_costly or loads_shards(member.problem))
    )


def _count_members(member: Member, records: Mapping[str, Any]) -> int:
    """Return the largest number of members of a joint run, which bounds its memory.

    The records of the reference show the size of the metrics that return arrays.
    """
    problem = member.problem
    shards = problem.smooth._shard_sizes
    samples = 0 if shards is None else problem.size * int(shards.max())
    width = problem.dim if member.algorithm.oracle == "samples" else math.prod(problem.shape[1:])
    schedule = as_schedule(member.options["topology"])
    weights = open_links(schedule).at(0).W.nnz
    transit = 0 if (links := find_links(schedule)) is None else int(links.places)
    length = member.options["steps"] // member.options["record_every"] + 2
    recorded = length * sum(column[0].size for column in records.values() if column.ndim > 1)
    data = max(samples * width, max(weights, transit) * max(problem.dim, 8), recorded)
    return max(1, min(_ELEMENTS // (problem.size * problem.dim), _DATA // data))


def _name_twin(member: Member) -> Hashable:
    return id(member.algorithm), id(member.options.get("x0"))
