"""Several solves as one run, which calls the algorithm's ``step`` once for all of them."""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, final

import numpy as np

from dectool._batched._values import Batched, NotVectorized, stacked
from dectool._experiments.solving.arguments._among import Judged, check_measured_rank, judged_by
from dectool._experiments.solving.arguments._oracle import check_oracle
from dectool._experiments.solving.arguments._start import starting_points
from dectool._experiments.solving.execution._vectorize import (
    VectorizedCommunicator,
    check_batchable,
    run_vectorized,
)
from dectool._experiments.solving.records._records import Records
from dectool._experiments.studies._joint_backend import create_communicator
from dectool._experiments.studies._joint_oracle import JointOracle, JointView
from dectool._experiments.studies._swept import merge
from dectool._runtime._seeded_schedule import seed_schedule
from dectool._user_code._caches import holds_caches
from dectool.algorithms import Algorithm, check_needs
from dectool.communicator._used_graphs import UsedGraphs, describe_split
from dectool.problems import Problem
from dectool.topology import as_schedule

_Array = np.ndarray[Any, Any]

_BLOCK = 1 << 20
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

    def create_records(self, judged: Judged) -> Records:
        """Return the empty table of its records."""
        problem = self.problem
        start = starting_points(problem, self.options.get("x0"))
        return Records(
            problem,
            among=judged,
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
        judged = judged_by(self._problem, self._options.get("among"), rank)
        self.records = [member.create_records(judged) for member in members]
        shape = (self._problem.size, self._problem.dim)
        self._block = max(1, min(_RECORDS, _BLOCK // (len(members) * math.prod(shape))))
        self._iterates = np.empty((len(members), self._block, *shape))
        self._costs: list[dict[str, Any]] = []

    @holds_caches
    def run(self) -> None:
        """Take steps until all members have ended, or the others would better start over.

        Raises:
            NotVectorized: The members cannot go on together; those that have ended are valid.
        """
        try:
            self._take_steps()
        except NotVectorized:
            self._measure()
            raise

    def _take_steps(self) -> None:
        problem = self._problem
        options = self._options
        seeds = [member.seed for member in self._members]
        given = as_schedule(options["topology"])
        schedule = seed_schedule(given, seeds[0])
        if schedule is not given and len(set(seeds)) > 1:
            raise NotVectorized("has a schedule that may depend on the seed", "")
        if len({records.start.dtype for records in self.records}) > 1:
            raise NotVectorized("has starting points of different dtypes", "")
        algorithms = {id(member.algorithm): member.algorithm for member in self._members}
        for algorithm in algorithms.values():
            check_batchable(algorithm)
            check_oracle(algorithm, problem, options["batch_size"], options["check"])
            if options["check"]:
                check_needs(algorithm.name, algorithm.needs, schedule)
        places = [[*algorithms].index(id(member.algorithm)) for member in self._members]
        variants = np.repeat(places, problem.size)
        rows = len(variants)
        comm = create_communicator(schedule, seeds, options)
        grad = JointOracle(comm, problem, seeds, options["batch_size"], options.get("sampler"))
        seen_comm = VectorizedCommunicator(comm)
        seen_grad = JointView(grad)
        graphs = UsedGraphs()
        current: list[Algorithm] = []
        state: Any = Batched(np.array([own.start for own in self.records]).reshape(rows, -1))
        measured = 0
        for done in range(options["steps"] + 1):
            k = max(done - 1, 0)
            before = current
            current = [algorithm.at(k) for algorithm in algorithms.values()]
            if not before or any(map(operator.is_not, before, current)):
                merged = merge(current, variants)
            if done:
                comm.topology = schedule.at(k)
                grad.step = k
                comm._exchanges.begin_step(graphs)
            method = merged.step if done else merged.init
            state = run_vectorized(method, rows, seen_comm, state, seen_grad)
            is_last = done == options["steps"]
            if done % options["record_every"] and not is_last:
                continue
            may_warn = options["check"] and not graphs.is_settled
            if may_warn and describe_split([graphs], "", schedule, problem.size):
                raise NotVectorized("has used disconnected graphs", "")
            self._note(done, run_vectorized(stacked, rows, state["x"]), comm, grad)
            is_due = options["stop"] and done >= 1.25 * measured + _RECORDS
            if is_last or is_due or len(self._costs) == self._block:
                self._measure()
                measured = done
                if self._is_wasteful(done):
                    return

    def _note(self, step: int, x: _Array, comm: Any, grad: JointOracle) -> None:
        """Keep a record for the next block."""
        count = len(self._members)
        n = self._problem.size
        if x.dtype != self._iterates.dtype:
            self._measure()
            self._iterates = np.empty_like(self._iterates, x.dtype)
        clocks = comm._clock.clocks
        gradients = grad.evaluations
        self._iterates[:, len(self._costs)] = x.reshape(count, n, self._problem.dim)
        self._costs.append(
            {
                "step": step,
                "time": clocks.time.reshape(count, n).max(axis=1),
                "bytes": clocks.sent.by_rank.reshape(count, n).sum(axis=1),
                "messages": clocks.messages // count,
                "gradients": gradients[:n].sum() if np.ndim(gradients) else gradients * n,
                "communication_rounds": float(comm._exchanges.rounds),
            }
        )

    def _measure(self) -> None:
        """Pass the waiting records to the members that have not ended."""
        if not self._costs:
            return
        X = self._iterates[:, : len(self._costs)]
        costs = {name: np.array([row[name] for row in self._costs]) for name in self._costs[0]}
        self._costs = []
        for m, records in enumerate(self.records):
            if not records.has_ended:
                own = {name: a if a.ndim == 1 else a[:, m] for name, a in costs.items()}
                records.extend(X[m], own)

    def _is_wasteful(self, done: int) -> bool:
        """Return whether members that have ended cost more than repeating the others' steps."""
        ends = [records.latest for records in self.records if records.has_ended]
        repeated = (len(self.records) - len(ends)) * done
        wasted = sum(done - end for end in ends)
        ahead = len(ends) * (self._options["steps"] - done)
        return bool(ends) and min(wasted, ahead) >= 3 * repeated
