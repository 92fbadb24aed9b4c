"""Notices if a record changes what the user's gradient holds, such as its position in a stream."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TypeVar, final

from dectool._user_code._changes import Snapshot, list_changes, take_problem_snapshot
from dectool.problems import Problem
from dectool.problems._overrides import overrides

_T = TypeVar("_T")


@final
class SideEffectCheck:
    """Compares the user's objects before and after the first record; it calls none of their code.

    A value that is set for the first time may be a cache, so the second record decides on it.

    Args:
        problem: The problem of the run.
        rank: A rank whose local function the records of this process evaluate.
        evaluates: Whether the built-in metrics call the problem.

    Attributes:
        is_active: Whether the next record is to be taken through :meth:`watch`.
        warning: The message for the user, if a record has changed something.
    """

    def __init__(self, problem: Problem, rank: int, *, evaluates: bool) -> None:
        self._source = problem._source
        self._rank = rank
        self._calls_sampler = evaluates and not overrides(self._source, "sample_grad")
        self._is_first = True
        self.is_active = problem._has_own_code
        self.warning = ""

    def watch(self, record: Callable[[], _T]) -> _T:
        """Take a record, and return its result."""
        before = self._take_snapshot()
        result = record()
        changes = [*list_changes(before, self._take_snapshot())]
        names = [
            holder.name_item(key)
            for holder, key, _ in changes
            if holder.contents.get(key) is not None
        ]
        if self._calls_sampler:  # a cycle hides its position, so it is assumed to have moved
            cycles = [holder for holder in before.values() if type(holder.value) is itertools.cycle]
            names += [holder.name_item(None) for holder in cycles]
        self.is_active = self._is_first and bool(changes) and not names
        self._is_first = False
        if names:
            self.warning = (
                f"each record evaluates {self._source.name} and so changes '{names[0]}'. If the "
                "gradient depends on that, the iterates depend on record_every and on the backend. "
                "Pass the samples as data= with batch_size=, or read a stream only in the method "
                "sample_grad of a Problem, which records do not call; pass check=False if the "
                "change is harmless"
            )
        return result

    def _take_snapshot(self) -> Snapshot:
        return take_problem_snapshot(self._source._get_gradient_parts(self._rank))
