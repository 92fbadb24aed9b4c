"""Several solves as one run, which calls the algorithm's ``step`` once for all of them."""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple, final

import numpy as np

from dectool._batched._graph_breaks import Mismatch, NotVectorized
from dectool._batched._values import Batched, stacked
from dectool._runtime._seeded_schedule import seed_schedule
from dectool._solve.arguments._among import Judged, check_measured_rank, judged_by
from dectool._solve.arguments._oracle import check_oracle
from dectool._solve.arguments._start import starting_points
from dectool._solve.execution._imperfect import ImperfectSteps
from dectool._solve.records._lazy_state import LazyFields
from dectool._solve.records._records import Records
from dectool._user_code._caches import holds_caches
from dectool._user_code._effects import protect_arrays
from dectool._user_code._walk import find_reachable
from dectool._utils._origin import is_builtin
from dectool._utils._types import Array
from dectool._vectorizer._captured_constants import CapturedData, find_captured_data
from dectool._vectorizer._joint_backend import create_communicator
from dectool._vectorizer._joint_graphs import JointGraphs
from dectool._vectorizer._joint_oracle import JointOracle, JointView
from dectool._vectorizer._plans import BatchedCalls, Plan, try_plans
from dectool._vectorizer._row_columns import select_rows
from dectool._vectorizer._subset import SubsetOracle
from dectool._vectorizer._variants import merge
from dectool._vectorizer._vectorize import (
    gather_state,
    run_vectorized,
)
from dectool.algorithms import Algorithm, check_needs
from dectool.communicator._used_graphs import UsedGraphs, count_patience, describe_split
from dectool.metrics import _select_measured
from dectool.problems import Problem
from dectool.topology import Schedule, as_schedule
from dectool.topology.schedules._links import Links, find_links, open_links

_BLOCK = 1 << 22
"""Elements of the iterates that wait to be measured."""
_RECORDS = 128
"""Largest number of records in a block."""


class Member(NamedTuple):
    """The arguments of one solve, and its number in the study."""

    number: int
    algorithm: Algorithm
    problem: Problem
    tolerance: Mapping[str, float]
    options: Mapping[str, Any]

    @property
    def seed(self) -> int:
        """The seed of the solve."""
        return int(self.options["seed"])

    @property
    def measured(self) -> Problem:
        """The problem that the built-in metrics refer to."""
        return _select_measured(self.problem, self.options.get("metrics") or {})

    def create_records(self, evaluated: Judged) -> Records:
        """Return the empty table of its records."""
        problem = self.measured
        start = starting_points(self.problem, self.options.get("x0"))
        return Records(
            problem,
            among=evaluated,
            optimum=self.options.get("optimum", problem.has_optimum),
            steps=self.options["steps"],
            start=start.reshape(problem.size, problem.dim),
            metrics=self.options.get("metrics") or {},
            limits=self.options["stop"] or {},
        )


@final
class JointRun:
    """Members that differ only in the seed, the start and numbers of the algorithm.

    Args:
        members: The solves, with equal seeds next to each other.

    Attributes:
        records: Those of each member.
    """

    def __init__(self, members: Sequence[Member]) -> None:
        self._members = members
        self._problem = members[0].problem
        self._options = members[0].options
        rank = check_measured_rank(members[0].algorithm, self._problem.size)
        self._evaluated = judged_by(members[0].measured, self._options.get("among"), rank)
        self._algorithms = {id(member.algorithm): member.algorithm for member in members}
        indices = [[*self._algorithms].index(id(member.algorithm)) for member in members]
        self._variants = np.repeat(indices, self._problem.size)
        self._current: list[Algorithm] = []
        self._links: Links | None = None
        self._schedules: list[Schedule] = []  # of each member, if they differ
        self.records = [member.create_records(self._evaluated) for member in members]
        shape = (self._problem.size, self._problem.dim)
        self._block = max(1, min(_RECORDS, _BLOCK // (len(members) * math.prod(shape))))
        self._iterates = np.empty((len(members), self._block, *shape))
        self._costs: list[dict[str, Any]] = []
        self._user_metrics: list[list[dict[str, Any]]] = [[] for _ in members]

    @holds_caches
    def run(self) -> None:
        """Take steps until all members have ended, or the others would better start over.

        Raises:
            NotVectorized: The members cannot go on together; those that have ended are valid.
        """
        options = self._options
        problem = self._problem
        schedule = self._follow_seeds(as_schedule(options["topology"]))
        if len({records.start.dtype for records in self.records}) > 1:
            raise NotVectorized("has starting points of different dtypes")
        checked = dict.fromkeys(self._schedules or [schedule]) if options["check"] else {}
        for algorithm in self._algorithms.values():
            check_oracle(algorithm, problem, options["batch_size"], options["check"])
            for member_problem in checked:
                check_needs(algorithm.name, algorithm.needs, member_problem)
        attempt = partial(self._attempt, schedule)
        reachable = find_reachable(self._members[0].algorithm)
        with protect_arrays(reachable):
            try_plans(
                attempt, reachable, problem.size, self._find_captured, runs=len(self._members)
            )

    def _follow_seeds(self, given: Schedule) -> Schedule:
        """Find the links or the graphs of each member; return the schedule that a step sees."""
        seeds = [member.seed for member in self._members]
        if (links := find_links(given)) is not None:
            member_seeds = seeds if given._is_unseeded else [links.seed or 0] * len(seeds)
            self._links = replace(links, seeds=tuple(member_seeds))
            return open_links(given)
        if given._is_unseeded and len({*seeds}) > 1:
            self._schedules = [*map(cache(given._with_seed), seeds)]
            return given  # it refuses to name a graph for all seeds
        schedule = seed_schedule(given, seeds[0])
        if schedule is not given and len({*seeds}) > 1:
            raise NotVectorized("has a schedule that may depend on the seed")
        return schedule

    def _find_captured(self) -> CapturedData | None:
        algorithms = (*self._algorithms.values(),)
        if is_builtin(type(algorithms[0])):  # they use the oracle's private methods
            return None
        return find_captured_data(algorithms, len(self._variants))

    def _attempt(self, schedule: Schedule, plan: Plan) -> None:
        if self.records[0].rows:
            self.records = [member.create_records(self._evaluated) for member in self._members]
        options = self._options
        seeds = [member.seed for member in self._members]
        graph = (self._schedules or [schedule])[0].at(0)
        comm = create_communicator(schedule, graph, seeds, options)
        batch_size = options["batch_size"]
        sampler = options.get("sampler")
        grad: SubsetOracle | JointOracle
        seen: SubsetOracle | JointView
        if plan.has_groups:
            grad = seen = SubsetOracle(comm, self._problem, batch_size, sampler, seeds)
        else:
            grad = JointOracle(comm, self._problem, seeds, batch_size, sampler)
            seen = JointView(grad)
        first = self._members[0].algorithm
        calls = BatchedCalls(
            plan, self._merge_at, first, comm, seen, options["steps"], self._of_row
        )
        try:
            with closing(calls):
                self._take_steps(schedule, comm, grad, calls)
        except Mismatch:  # even the members that have ended may be wrong
            self.records = [member.create_records(self._evaluated) for member in self._members]
            raise
        except NotVectorized:
            self._measure()
            raise

    def _of_row(self, row: int) -> Algorithm:
        """Return a row's own algorithm in the present step."""
        return self._current[int(self._variants[row])]

    def _merge_at(self, k: int) -> Algorithm:
        """Return the one algorithm that stands for all members in a step."""
        before = self._current
        self._current = [algorithm.at(k) for algorithm in self._algorithms.values()]
        if not before or any(map(operator.is_not, before, self._current, strict=False)):
            self._merged = merge(self._current, self._variants)
        return self._merged

    def _take_steps(self, schedule: Schedule, comm: Any, grad: Any, calls: BatchedCalls) -> None:
        options = self._options
        counts = grad.counts if type(grad) is SubsetOracle else grad
        graphs = UsedGraphs()
        starts = np.array([records.start for records in self.records])
        state: Any = Batched(starts.reshape(len(self._variants), -1))
        measured = 0
        joint: JointGraphs | None = None
        imperfect: ImperfectSteps | None = None
        if self._schedules:
            comm._exchanges = joint = JointGraphs(self._schedules)
            if options["steps"] <= count_patience(schedule):
                graphs.settle()
        if self._links is not None:
            first = self._members[0].algorithm
            imperfect = ImperfectSteps(comm, self._links, first, grad, last=options["steps"])
            imperfect.on_idle = calls.spot.forget
        for done in range(options["steps"] + 1):
            k = max(done - 1, 0)
            if joint is None:
                comm.topology = schedule.at(k)
            else:
                joint.select(comm, k)
            if done:
                grad.step = k
                comm._exchanges.begin_step(graphs)
            call = partial(calls.call, k, "step" if done else "init")
            state = imperfect.take(k, call, state) if imperfect and done else call(state)
            is_last = done == options["steps"]
            if done % options["record_every"] and not is_last:
                continue
            if options["check"] and not graphs.is_settled:
                self._check_graphs(graphs, schedule, counts.evaluations)
            self._note(done, state, comm, counts.evaluations)
            is_due = options["stop"] and done >= 1.25 * measured + _RECORDS
            if is_last or is_due or len(self._costs) == self._block:
                self._measure()
                measured = done
                if self._is_wasteful(done):
                    return

    def _check_graphs(self, graphs: UsedGraphs, schedule: Schedule, gradients: Any) -> None:
        """Decline if a member that ends now may get the warning of disconnected graphs."""
        weights = {algorithm.needs.weights for algorithm in self._algorithms.values()}
        has_gradients = np.any(gradients) or "gradients" in self.records[0].metrics
        may_follow = weights == {"row stochastic"} and not has_gradients
        is_late = self._schedules and graphs.steps > count_patience(schedule)
        split = describe_split([graphs], "", schedule, schedule.size, allows_leader=may_follow)
        if is_late or split:
            raise NotVectorized("has used disconnected graphs")

    def _note(self, step: int, state: Any, comm: Any, gradients: Any) -> None:
        """Keep a record for the next block."""
        count = len(self._members)
        n = self._problem.size
        x = run_vectorized(stacked, count * n, state["x"])
        if x.dtype != self._iterates.dtype:
            self._measure()
            self._iterates = np.empty_like(self._iterates, x.dtype)
        clocks = comm._clock.clocks
        is_uneven = self._links or self._schedules
        X = x.reshape(count, n, self._problem.dim)
        self._iterates[:, len(self._costs)] = X
        if self.records[0].needs_state:
            self._measure_states(X, state)
        self._costs.append(
            {
                "step": step,
                "time": clocks.time.reshape(count, n).max(axis=1),
                "bytes": clocks.sent.by_rank.reshape(count, n).sum(axis=1),
                "messages": clocks.count_messages(count) if is_uneven else clocks.messages // count,
                "gradients": np.broadcast_to(gradients, count * n).reshape(count, n).sum(axis=1),
                "communication_rounds": 1.0 * comm._exchanges.rounds,
            }
        )

    def _measure_states(self, X: Array, state: Mapping[str, Any]) -> None:
        """Evaluate the user's metrics now, since the next step replaces the state."""
        names = [*state]
        is_finite = np.isfinite(X if self._evaluated.mask is None else X[:, self._evaluated.mask])
        for m, is_sound in enumerate(np.asarray(is_finite.all(axis=(1, 2)))):
            records = self.records[m]
            evaluated = self._evaluated if is_sound and not records.has_ended else None
            fields = LazyFields(names, partial(_gather_member, state, m, X.shape[1]))
            self._user_metrics[m].append(records.measure_user_metrics(X[m], evaluated, fields))

    def _measure(self) -> None:
        """Pass the waiting records to the members that have not ended."""
        if not self._costs:
            return
        X = self._iterates[:, : len(self._costs)]
        costs = {name: np.array([row[name] for row in self._costs]) for name in self._costs[0]}
        self._costs = []
        for m, records in enumerate(self.records):
            if not records.has_ended:
                member_costs = {name: a if a.ndim == 1 else a[:, m] for name, a in costs.items()}
                records.extend(X[m], member_costs, self._user_metrics[m] or None)
            self._user_metrics[m] = []

    def _is_wasteful(self, done: int) -> bool:
        """Return whether members that have ended cost more than repeating the others' steps."""
        ends = [records.latest for records in self.records if records.has_ended]
        repeated = (len(self.records) - len(ends)) * done
        wasted = sum(done - end for end in ends)
        ahead = len(ends) * (self._options["steps"] - done)
        return bool(ends) and min(wasted, ahead) >= 3 * repeated


def _gather_member(state: Mapping[str, Any], member: int, size: int, name: str) -> Any:
    """Return a field of one member's state, as its history would have it."""
    return gather_state(select_rows(state[name], slice(member * size, (member + 1) * size)), size)
