"""Runs a batched step once for each group of ranks that agree at its branches.

Invariant: each rank gets the bits that it would compute alone.

A step starts with all ranks. Where they disagree, at an ``if``, a length or a type, that call is
dropped, and each part of the group calls the step again, on a copy of its state. The answers to
its earlier calls come from a log, so no message, gradient or draw is repeated. Each group runs in a
greenlet, and the groups meet at every operation, and wherever they make the same call of the
oracle. The code must have no side effects; see :class:`CapturedData`.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, NamedTuple, final

import greenlet
import numpy as np

from dectool._batched._graph_breaks import GRAPH_BREAKS, TALLY, NotVectorized, Tally
from dectool._batched._rank_objects import take_rows
from dectool._batched._values import Batched
from dectool._utils._greenlets import create_greenlet
from dectool._utils._grouping import group_by
from dectool._vectorizer._budget import Budget
from dectool._vectorizer._by_rank import DataByRank
from dectool._vectorizer._captured_constants import CapturedData
from dectool._vectorizer._group_view import (
    ORACLE,
    GroupCommunicator,
    GroupOracle,
    Request,
    Services,
)
from dectool._vectorizer._row_columns import GroupedState, Opaque, RowColumns, join
from dectool._vectorizer._spot_check import SpotCheck
from dectool._vectorizer._vectorize import run_vectorized
from dectool.communicator.imperfect._operations import CALLERS
from dectool.problems._arrays import IndexArray

_Method = Callable[[Any, Any, Any], Any]

_TOO_LARGE = "has too large a state to copy"


class _Call(NamedTuple):
    """Where a group waits, and its argument: a block, or the value itself if it has all rows."""

    request: Request
    value: Any


@final
class Groups:
    """Calls ``init`` and ``step`` for all rows of a run.

    Args:
        services: Answers the calls.
        data: The variables that are replaced during a step.
        captured: The data of the code.
        budget: Decides whether groups are worth their cost.
        spot: Records the calls that it checks.
        divides_lookups: Whether the ranks divide at a lookup or a conversion too.
    """

    def __init__(
        self,
        services: Services,
        data: DataByRank,
        captured: CapturedData,
        budget: Budget,
        spot: SpotCheck,
        *,
        divides_lookups: bool,
    ) -> None:
        self._services = services
        self._data = data
        self._captured = captured
        self._budget = budget
        self._spot = spot
        self._divides_lookups = divides_lookups
        self._every = services.every
        self._greenlets: list[Any] = []
        self._idle: list[Any] = []  # a new greenlet must allocate memory for its frames
        self._division: NotVectorized | None = None
        # Lengths mostly are numbers of neighbors, so that the next step has the same groups.
        self._by_length: tuple[Any, list[IndexArray]] = None, []
        self._starts_divided = False
        self._has_steady_lengths = True

    def close(self) -> None:
        """End the greenlets."""
        self._idle.clear()
        while self._greenlets:
            suspended = self._greenlets.pop()
            while suspended:  # a handler of the step may make further calls
                suspended.throw(NotVectorized("has been abandoned"))

    def load(self, states: Sequence[Any]) -> GroupedState:
        """Return the plain states of all ranks as one."""
        rows = self._every[:, None]
        return GroupedState([*map(self._store_state, states, rows, strict=True)], self._every)

    def run(self, algorithm: Any, name: str, value: Any) -> GroupedState:
        """Return the state after a method, given a state or the batched starting points."""
        blocks = value.blocks if type(value) is GroupedState else [RowColumns(value, self._every)]
        # In a joint run, numbers of the algorithm differ between the rows.
        fields = vars(algorithm).values()
        swept = [(field, field._rows) for field in fields if type(field) is Batched]
        self._services.begin_step()
        if not self._budget.begin_step(sum(block.count_elements() for block in blocks)):
            raise self._division or NotVectorized(_TOO_LARGE)
        try:
            with self._data.batch(algorithm, len(self._every)):
                results = self._run_groups(getattr(algorithm, name), blocks, swept)
        except BaseException:
            self.close()
            raise
        finally:
            for batched, rows in swept:
                batched._rows = rows
        if not self._budget.end_step():
            raise self._division or NotVectorized(_TOO_LARGE)
        return GroupedState(results, self._every)

    def _run_groups(
        self, method: _Method, blocks: Sequence[RowColumns], swept: list[Any]
    ) -> list[RowColumns]:
        ready = [Group(self._services, block, block.rows, []) for block in blocks]
        graph, parts = self._by_length
        self._starts_divided = len(blocks) == 1 and graph is self._services.comm._topology
        if self._starts_divided:
            ready = [Group(self._services, blocks[0], rows, []) for rows in parts]
        waiting: list[tuple[Group, _Call]] = []
        results = []
        draws = []
        while ready or waiting:
            if not ready:
                ready = self._serve(waiting)
            group = ready.pop()
            self._data.resize(len(group.rows))
            for batched, rows in swept:
                batched._rows = take_rows(rows, group.rows)
            outcome = self._run_until_blocked(group, method)
            if type(outcome) is _Call:
                waiting.append((group, outcome))
            elif type(outcome) is RowColumns:
                self._budget.add_call(len(group.rows), group.answers, group.tally)
                results.append(outcome)
                draws.append(group.shared_draws)
            else:
                ready += self._divide(group, outcome)
        if draws.count(draws[0]) < len(draws):
            raise NotVectorized("draws unequally from a shared generator")
        return results

    def _run_until_blocked(self, group: Group, method: _Method) -> Any:
        """Start or continue the user's method for some ranks, in a greenlet from a pool.

        Returns:
            A ``_Call`` if the method waits for the communicator or the oracle, a ``RowColumns``
            with its new state if it has returned, or ``NotVectorized`` if these ranks disagree.
        """
        if group.greenlet is not None:
            outcome = group.greenlet.switch()
        else:
            if not self._idle:
                self._greenlets.append(create_greenlet(_work))
                self._idle.append(self._greenlets[-1])
            group.greenlet = self._idle.pop()
            group.greenlet.parent = greenlet.getcurrent()
            group.greenlet.gr_context = contextvars.copy_context()
            outcome = group.greenlet.switch(partial(self._call, group, method))
        if type(outcome) is not _Call:
            self._idle.append(group.greenlet)
        return outcome

    def _call(self, group: Group, method: _Method) -> RowColumns | NotVectorized:
        """Run in the greenlet of a group."""

        def call() -> RowColumns:
            state = group.block.take(group.rows)
            recorded = self._spot.record(method, group.rows)
            result = recorded(GroupCommunicator(group), state, GroupOracle(group))
            return self._store_state(result, group.rows)

        TALLY.set(group.tally)
        try:
            block: RowColumns = run_vectorized(call, len(group.rows))
        except NotVectorized as graph_break:
            return graph_break
        return block

    def _store_state(self, state: Any, rows: IndexArray) -> RowColumns:
        """Return the state of some ranks in the form from which the next step gets copies.

        Raises:
            NotVectorized: A copy would not behave like the state, since that has a list or a dict
                with a second name, or a compressed message of all ranks.
        """
        block = RowColumns(state, rows)
        containers = block.protect_aliases()
        if len({*map(id, containers)}) < len(containers) or any(
            map(self._captured.holds, containers)
        ):
            raise NotVectorized("keeps a container that other variables refer to")
        if Opaque in (type(getattr(column, "value", None)) for column in block.columns):
            raise NotVectorized("keeps a payload")
        return block

    def _divide(self, group: Group, graph_break: NotVectorized) -> list[Group]:
        """Return the parts of a group that has hit a graph break, or raise it."""
        has_fallback = graph_break.fallback != "groups" and not self._divides_lookups
        if graph_break.keys is None or has_fallback or len(graph_break.keys) != len(group.rows):
            raise graph_break
        parts = _partition(graph_break.keys)
        self._division = graph_break
        if len(parts) < 2 or not self._budget.add_division(len(parts), group.answers, group.tally):
            graph_break.fallback = ""
            raise graph_break
        rows = [group.rows[part] for part in parts]
        if type(graph_break.keys[0]) is int and graph_break.fallback == "groups":
            self._has_steady_lengths &= not self._starts_divided
            is_steady = self._has_steady_lengths and len(group.rows) == len(self._every)
            self._by_length = (self._services.comm._topology, rows) if is_steady else (None, [])
        return [Group(self._services, group.block, part, [*group.log]) for part in rows]

    def _serve(self, waiting: list[tuple[Group, _Call]]) -> list[Group]:
        """Answer the groups at one call of the oracle, or else all; take them off the list."""
        by_request: dict[Hashable, list[tuple[Group, _Call]]] = {}
        for group, call in waiting:
            if call.request[0] == ORACLE:
                form = call.value.signature if len(waiting) > 1 else None
                by_request.setdefault((call.request[1], form), []).append((group, call))
        # The fewest come first, since they may then join the next call of the others.
        chosen = min(by_request.values(), key=_count_rows, default=waiting[:])
        group, (request, value) = chosen[0]
        rows = group.rows
        if len(rows) < len(self._every):
            blocks = [call.value for _, call in chosen]
            are_alike = all(call.request == request for _, call in chosen)
            are_alike &= all(block.structure == value.structure for block in blocks)
            if not are_alike or not (by_request or _count_rows(chosen) == len(self._every)):
                raise NotVectorized("makes different calls on different ranks")
            self._budget.add_meeting(len(blocks))
            joined = join(blocks, self._every)
            rows = joined.rows
            value = joined.view
        try:
            with CALLERS.set([caller.greenlet for caller, _ in chosen]):
                answer = self._answer(request, rows, value)
        except NotVectorized as graph_break:
            group.greenlet.throw(graph_break)  # its traceback then has the line of the call
            raise
        served = [group for group, _ in chosen]
        waiting[:] = [entry for entry in waiting if entry[0] not in served]
        for group in served:
            group.log.append((request[0], answer))
        return served

    def _answer(self, request: Request, rows: IndexArray, read: Callable[[], Any]) -> RowColumns:
        def answer() -> RowColumns:
            return RowColumns(self._services.answer(request, rows, read()), rows)

        try:
            block: RowColumns = self._data.call_plainly(run_vectorized, answer, len(rows))
        except NotVectorized as graph_break:
            graph_break.fallback = ""
            raise
        return block


def _work(job: Callable[[], Any]) -> None:
    try:
        while True:
            job = greenlet.getcurrent().parent.switch(job())
    except NotVectorized:
        return


def _count_rows(calls: list[tuple[Group, _Call]]) -> int:
    return sum(len(group.rows) for group, _ in calls)


def _partition(keys: Sequence[Any]) -> list[Any]:
    """Return the indices of each distinct key."""
    if type(keys[0]) is bool:
        mask = np.array(keys)
        return [mask.nonzero()[0], (~mask).nonzero()[0]]
    return [*group_by(range(len(keys)), keys.__getitem__).values()]


@final
class Group:
    """Some rows in one step.

    Attributes:
        services: Those of the run.
        block: Has their state.
        rows: The rows, in ascending order.
        log: The name and the answer of each call that they have made in this step.
        answers: How many of these the running call of the step has read.
        shared_draws: Its number of draws from each shared generator.
        tally: Its work.
        greenlet: The greenlet that runs their call of the step, once that has begun.
    """

    def __init__(
        self,
        services: Services,
        block: RowColumns,
        rows: IndexArray,
        log: list[tuple[str, RowColumns]],
    ) -> None:
        self.services = services
        self.block = block
        self.rows = rows
        self.log = log
        self.answers = 0
        self.shared_draws: dict[str, int] = {}
        self.tally = Tally()
        self.greenlet: Any = None

    def meet(self, request: Request, value: Any) -> Any:
        """Return the answer to a call that the group makes together with others."""
        if self._is_new():
            is_whole = len(self.rows) == len(self.services.every)
            argument = (lambda: value) if is_whole else RowColumns(value, self.rows)
            self.greenlet.parent.switch(_Call(request, argument))
        return self._read(request[0])

    def once(self, name: str, action: Callable[[], Any]) -> Any:
        """Return the result of an action of this group alone, which no later call repeats."""
        if self._is_new():
            try:
                self.log.append((name, RowColumns(action(), self.rows)))
            except NotVectorized as graph_break:  # the action may have had its effect
                graph_break.keys = None
                graph_break.fallback = ""
                raise
            except Exception as error:
                raise NotVectorized(f"raises {error!r} on some rank") from error
        return self._read(name)

    def _is_new(self) -> bool:
        if graph_breaks := GRAPH_BREAKS.get():  # a handler has caught it
            raise graph_breaks[0]
        return self.answers == len(self.log)

    def _read(self, name: str) -> Any:
        logged, block = self.log[self.answers]
        if logged != name:
            raise NotVectorized("makes other calls when its step is repeated")
        self.answers += 1
        return block.take(self.rows)
