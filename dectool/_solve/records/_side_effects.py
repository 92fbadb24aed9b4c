"""Notices if a record changes what the user's gradient holds, such as its position in a stream."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, final

from dectool._user_code._changes import (
    Snapshot,
    hides_position,
    list_changes,
    take_problem_snapshot,
)
from dectool._user_code._unread_variables import Uses
from dectool._utils._types import T
from dectool.problems import Problem
from dectool.problems._overrides import overrides


@final
class SideEffectCheck:
    """Compares the user's objects before and after the first record; it calls none of their code.

    A value that is set for the first time may be a cache, so the second record decides on it.
    What the user's own metrics change is taken to be intended.

    Args:
        problem: The problem that the built-in metrics evaluate.
        rank: A rank whose local function the records of this process evaluate.
        is_active: Whether to check.

    Attributes:
        warning: The message for the user, if a record has changed something.
    """

    def __init__(self, problem: Problem, rank: int, *, is_active: bool) -> None:
        self._source = problem._source
        self._rank = rank
        self._is_first = True
        self._is_active = is_active
        self.warning = ""

    def watch(self, call: Callable[..., T], evaluate: Callable[[], Any]) -> T:
        """Return ``call(evaluate)``, which evaluates the problem for a record."""
        if not self._is_active:
            return call(evaluate)
        before = self._take_snapshot()
        result = call(evaluate)
        changes = [*list_changes(before, self._take_snapshot())]
        names = [
            holder.name_item(key)
            for holder, key, _ in changes
            if holder.contents.get(key) is not None
        ]
        if names:
            counters = Uses(self._source).counters
            names = [name for name in names if counters.isdisjoint(re.findall(r"\w+", name))]
        # A stream that hides its position is assumed to have moved.
        if not overrides(self._source, "sample_grad"):
            streams = filter(hides_position, before.values())
            names += [holder.name_item(None) for holder in streams]
        self._is_active = self._is_first and bool(changes) and not names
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
