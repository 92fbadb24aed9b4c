"""The options with which a step gets batched values, and the order in which a run tries them.

Each option makes a step slower, so a run takes it only after the code has stopped for want of it.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, final

import numpy as np

from dectool._batched._batchable import check_batchable
from dectool._batched._graph_breaks import TALLY, Fallback, Mismatch, NotVectorized, Tally
from dectool._batched._lookup_tables import Table
from dectool._batched._values import Batched
from dectool._user_code._walk import find_reachable
from dectool._utils._types import T
from dectool._vectorizer._budget import FEWEST_ROWS, Budget, Retries
from dectool._vectorizer._by_rank import DataByRank, Scope
from dectool._vectorizer._captured_constants import CapturedData
from dectool._vectorizer._group_view import Services
from dectool._vectorizer._groups import Groups
from dectool._vectorizer._mixed_types import explain_mixed_numbers
from dectool._vectorizer._spot_check import SpotCheck
from dectool._vectorizer._subset import SubsetOracle
from dectool._vectorizer._vectorize import (
    VectorizedCommunicator,
    VectorizedOracle,
    run_vectorized,
)
from dectool.algorithms import Algorithm
from dectool.algorithms._states import _parts
from dectool.communicator import Communicator

_FEWEST_FOR_TABLES = 4
"""Rows below which a lookup for each rank is cheaper than one for all."""


class Plan(NamedTuple):
    """How a step gets batched values.

    Attributes:
        scope: The arrays that take a batched index.
        held: The data of the code, if it is guarded; the options below need that.
        has_tables: Whether containers take a batched index.
        has_groups: Whether the ranks go on in groups at a branch.
        converts: Whether ``float``, ``np.array`` and the like take batched values; it needs groups.
        is_last: Whether no other plan could serve a lookup, so that the ranks divide there too.
        shares: Whether a collective whose result is equal on all ranks returns one plain value.
        before_call: Is called before each call of the code.
        on_check: Is called after a spot check of a step has passed.
    """

    scope: Scope = Scope.NONE
    held: CapturedData | None = None
    has_tables: bool = False
    has_groups: bool = False
    converts: bool = False
    is_last: bool = False
    shares: bool = False
    before_call: Callable[[], None] | None = None
    on_check: Callable[[], None] | None = None

    @property
    def path(self) -> str:
        """Its name in ``about["execution"]``."""
        return "indexed" if self.scope or self.has_tables else "batched"


def try_plans(
    attempt: Callable[[Plan], T],
    reachable: list[Any],
    size: int,
    find_captured: Callable[[], CapturedData | None],
    *,
    check: Callable[[list[Any]], None] = check_batchable,
    runs: int = 1,
    may_divide: bool = True,
    retries: Retries | None = None,
) -> T:
    """Return the result of the first plan that succeeds.

    Args:
        attempt: Runs the algorithm from its start.
        reachable: The objects that the algorithm refers to, beginning with itself.
        size: Number of ranks.
        find_captured: Returns its data, if a step may be repeated.
        check: Declines the code, as :func:`check_batchable` does.
        runs: Number of runs that share the rows.
        may_divide: Whether the problem and its device allow groups.
        retries: Limits the plans with tables or groups; by default, all are tried.

    Raises:
        NotVectorized: The reason that is of most use to the author.
    """
    plan = Plan()
    try:
        check(reachable)
        return attempt(plan)
    except NotVectorized as first:
        graph_break = first
    if not graph_break.fallback:
        raise graph_break
    select = partial(DataByRank, reachable[0], reachable, size)
    tried = 0
    # Code with side effects can index arrays too. With several runs, that takes copies of them.
    for scope in (Scope.LEADING_AXIS, Scope.ANY_AXIS) if runs == 1 else ():
        if graph_break.may_index and (count := len(select(scope))) > tried:
            tried = count
            try:
                return attempt(Plan(scope))
            except NotVectorized as later:
                if _is_informative(later):
                    plan = Plan(scope) if graph_break.fallback == "lookups" else plan
                    graph_break = later
    may_divide &= runs * size >= FEWEST_ROWS
    has_fallback = may_divide or (
        graph_break.fallback == "lookups" and runs * size >= _FEWEST_FOR_TABLES
    )
    has_fallback &= bool(graph_break.fallback)
    if not has_fallback or (captured := find_captured()) is None:
        raise graph_break
    _free_states(graph_break)
    plan = plan._replace(held=captured)
    wider = _list_wider(plan, select)
    fallback: Fallback = graph_break.fallback
    last = graph_break
    objects = sum(type(value) not in (int, float, str) for value in reachable)
    while retries is None or retries.allow(last, objects):
        if fallback == "lookups" and wider:
            plan = plan._replace(scope=wider.pop(0), has_tables=True)
        elif fallback in ("lookups", "conversions") and may_divide and not plan.converts:
            plan = plan._replace(has_groups=True, converts=True)
        elif fallback == "groups" and may_divide and not plan.has_groups:
            plan = plan._replace(has_groups=True)
        elif fallback and plan.converts and not plan.is_last:
            wider.clear()
        else:
            raise graph_break
        plan = plan._replace(is_last=plan.converts and not wider)
        try:
            return attempt(plan)
        except NotVectorized as later:
            fallback = later.fallback
            last = later
            _free_states(later)
            is_mismatch = type(later) is Mismatch
            if is_mismatch or later.keys is not None or (later.args[1] and _is_informative(later)):
                graph_break = later
    raise graph_break


def _free_states(graph_break: NotVectorized) -> None:
    """Clear the frames of an attempt that has ended at a branch; advice reads those of others."""
    if graph_break.keys is not None:
        traceback.clear_frames(graph_break.__traceback__)


def _is_informative(graph_break: NotVectorized) -> bool:
    """Return whether the code has come further, and the batched data has not caused an error."""
    return graph_break.may_index or graph_break.__cause__ is None


def _list_wider(plan: Plan, select: Callable[..., DataByRank]) -> list[Scope]:
    """Return the scopes in which, with tables, ever more data takes a batched index."""
    counts = {len(select(plan.scope)): plan.scope}
    for scope in [*Scope][plan.scope :]:
        counts.setdefault(len(select(scope, has_tables=True)), scope)
    wider = [*counts.values()][1:]
    # The count leaves out the arrays within tables.
    return [*wider, Scope.ALL] if wider and wider[-1] != Scope.ALL else wider


@final
class BatchedCalls:
    """Calls ``init`` and ``step`` by a plan.

    Args:
        plan: The plan.
        algorithm_at: Returns the algorithm of a step.
        algorithm: The algorithm with its schedules.
        comm: The communicator of all rows.
        grad: Their oracle: a :class:`SubsetOracle` for groups, or else the one that a rank sees.
        steps: Number of steps, at most.
        algorithm_of: Returns a row's plain algorithm in the present step, if the rows differ.
        keeps_states: Whether each call gets the state that the last one has returned.

    Attributes:
        comm: The communicator that the code sees.
        spot: The spot check of the calls.
    """

    def __init__(
        self,
        plan: Plan,
        algorithm_at: Callable[[int], Algorithm],
        algorithm: Algorithm,
        comm: Communicator,
        grad: SubsetOracle | VectorizedOracle,
        steps: int,
        algorithm_of: Callable[[int], Algorithm] | None = None,
        *,
        first: int = 0,
        keeps_states: bool = True,
    ) -> None:
        reachable = find_reachable(algorithm)
        outer = {*map(id, reachable)}
        self.spot = SpotCheck(algorithm, comm, steps, first=first, keeps_states=keeps_states)
        self._algorithm_of = algorithm_of
        self._plan = plan
        self._algorithm_at = algorithm_at
        (self._rows,) = comm._operations.lead
        has_clients = grad._clients is not None
        self.comm = VectorizedCommunicator(comm, outer, shares=plan.shares, has_clients=has_clients)
        self._grad = grad
        self._data = None
        self._groups = None
        self._earlier_evaluations = self._count_evaluations()
        if plan.scope or plan.held is not None:
            options = {"has_tables": plan.has_tables, "converts": plan.converts}
            self._data = DataByRank(algorithm, reachable, comm.size, plan.scope, **options)
        if isinstance(grad, SubsetOracle):
            assert self._data is not None
            assert plan.held is not None
            services = Services(comm, grad, self._data, outer, batches_draws=plan.converts)
            budget = Budget(self._rows, steps)
            self._groups = Groups(
                services, self._data, plan.held, budget, self.spot, divides_lookups=plan.is_last
            )

    def close(self) -> None:
        """End the greenlets of the groups, and free the states of the spot check."""
        self.spot.close()
        if self._groups is not None:
            self._groups.close()

    def load(self, states: Sequence[Any]) -> Any:
        """Return the state of the groups, given that of each rank."""
        assert self._groups is not None
        return self._groups.load(states)

    def call(self, k: int, name: str, value: Any) -> Any:
        """Return the state after a method of step k."""
        try:
            if self._plan.before_call is not None:
                self._plan.before_call()
            call = partial(self._check, k) if self.spot.is_due(k) else self._call
            if self._plan.held is None:
                return call(self._algorithm_at(k), name, value)
            return self._plan.held.call(call, self._algorithm_at(k), name, value)
        except NotVectorized as graph_break:
            explain_mixed_numbers(graph_break, value)
            is_fixed_by_rows = (
                graph_break.fallback != "groups" and type(graph_break) is not Mismatch
            )
            graph_break.may_need_rows = self.comm._has_shared and is_fixed_by_rows
            graph_break.calls = self.spot.calls
            graph_break.evaluations = self._count_evaluations() - self._earlier_evaluations
            raise

    def _count_evaluations(self) -> int:
        grad = self._grad
        counts = grad.totals if isinstance(grad, SubsetOracle) else grad._oracle.evaluations
        return int(np.broadcast_to(counts, self._rows).sum())

    def _check(self, k: int, algorithm: Algorithm, name: str, value: Any) -> Any:
        call = partial(self._call, algorithm, name, value)
        state = self.spot.check(call, self._algorithm_of or (lambda row: algorithm), k, name)
        if self.spot.has_checked and self._plan.on_check is not None:
            self._plan.on_check()
        return state

    def _call(self, algorithm: Algorithm, name: str, value: Any) -> Any:
        if self._groups is not None:
            return self._groups.run(algorithm, name, value)
        method = self.spot.record(getattr(algorithm, name))
        if self._data is None:
            return run_vectorized(method, self._rows, self.comm, value, self._grad)
        with (
            TALLY.set(None if self._plan.held is None else Tally()),
            self._data.batch(algorithm, self._rows),
        ):
            state = run_vectorized(method, self._rows, self.comm, value, self._grad)
        if self._plan.has_tables and _has_table(state):
            raise NotVectorized("keeps a container that other variables refer to")
        return state


def _has_table(value: Any) -> bool:
    """Return whether a state keeps the stand-in of a container."""
    if type(value) is Batched or type(value) is np.ndarray:
        return False
    parts = _parts(value)
    return isinstance(value, Table) or (parts is not None and any(map(_has_table, parts[1])))
