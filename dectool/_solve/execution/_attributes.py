"""What a user's algorithm keeps outside its state, where checkpoints and other ranks miss it."""

from __future__ import annotations

import copy
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cached_property, partial
from types import NoneType
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._values import Batched
from dectool._solve.execution._reporter import FIRST_REPORTS
from dectool._user_code._changes import Holder, list_changes, take_snapshot
from dectool._user_code._unread_variables import Uses
from dectool._utils._scopes import set_attribute
from dectool._utils._warnings import Advice, warn
from dectool.algorithms import Algorithm
from dectool.errors import UnsupportedOperation

if TYPE_CHECKING:
    from dectool._solve.execution._program import Program
    from dectool._solve.records._recorder import HistoryRecorder

_CHECKED_RECORDS = (0, 1, *range(FIRST_REPORTS - 3, FIRST_REPORTS))
"""The records around which snapshots tell the changes of steps from those of metrics."""

_FIX = "keep each rank's values in the State that init and step return"


@final
class Instances:
    """The algorithm of each rank, as it was before the run; each process has its own too.

    Rank 0 has the caller's object, so the caller sees the results that it assigns. Containers stay
    shared, since they may collect results.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        self._first, self._unused = algorithm, copy.copy(algorithm)

    def of(self, rank: Any) -> Algorithm:
        """Return the instance of a rank, or of all ranks at once."""
        return self._first if np.ndim(rank) or rank == 0 else copy.copy(self._unused)

    def reset(self) -> None:
        """Undo the assignments of a run that is started again."""
        vars(self._first).clear()
        vars(self._first).update(vars(self._unused))


@contextmanager
def watch_attributes(algorithm: Algorithm) -> Iterator[None]:
    """Give advice if a run assigns attributes, and restore those that the next run would read."""
    before = dict(vars(algorithm))
    try:
        yield
    finally:
        now = vars(algorithm)
        names = [name for name, value in now.items() if before.get(name, before) is not value]
        for name in filter(Uses(algorithm).may_read, names) if names else ():
            if name in before:
                now[name] = before[name]
            else:
                del now[name]
    if names:
        text = "of which each rank has its own, and which neither a history nor a checkpoint has"
        warn(Advice(f"{algorithm.name} assigns self.{names[0]}, {text}; {_FIX}"))


@final
class SharedVariables:
    """Judges the changes that an algorithm makes to variables outside its state.

    It compares a fixed number of snapshots. What a metric or the stop function reaches too counts
    only if it changes between two snapshots with no record in between.

    A variable that the steps change and read is part of the method's state. That is an error if
    the ranks share it, or if a resumed run would lack it. A counter, which they never read, must
    get the increments of every rank. Any other change may be a log or a cache, and gets advice.
    """

    def __init__(self, program: Program, recorder: HistoryRecorder) -> None:
        self._program = program
        self._algorithm = program.algorithm
        self._recorder = recorder
        self._recording_code = recorder.records.metrics, recorder.records.stop
        self._is_resumed = program.saves or program.resume is not None

    @cached_property
    def _uses(self) -> Uses:
        return Uses(self._algorithm)

    @contextmanager
    def watch(self, path: str, *, may_fall_back: bool) -> Iterator[None]:
        """Watch one attempt at the run, on one of the ``PATHS``."""
        recorder = self._recorder
        self._batched = path in ("batched", "indexed")
        self._is_by_rank = path in ("lockstep", "per rank") and self._program.problem.size > 1
        self._changed = ""
        self._records = 0
        self._take_snapshot()
        self._first = self._before
        self._checked: tuple[int, ...] = (0, 1) if self._is_by_rank or self._is_resumed else (1,)
        if any(self._recording_code):
            self._checked = _CHECKED_RECORDS
        with set_attribute(recorder, "around_record", partial(self._watch_record, may_fall_back)):
            yield
        self._judge_changes(may_fall_back=False)  # the recorder has ended
        self._advise()

    def _take_snapshot(self) -> None:
        self._before = take_snapshot(self._algorithm)
        self._has_recorded = False

    @contextmanager
    def _watch_record(self, may_fall_back: bool) -> Iterator[None]:
        is_checked = self._records in self._checked
        if is_checked:
            self._judge_changes(may_fall_back=may_fall_back)
        yield
        self._has_recorded = True
        if is_checked:
            self._take_snapshot()
        if self._records > self._checked[-1]:
            self._recorder.around_record = nullcontext
        self._records += 1

    def _judge_changes(self, *, may_fall_back: bool) -> None:
        """Raise at a change since the snapshot that makes the run wrong, and note any other."""
        recorded = take_snapshot(self._recording_code)
        is_change = _is_change_when_batched if self._batched else _is_change_by_rank
        for before, key, new in list_changes(self._before, take_snapshot(self._algorithm)):
            is_recorded = id(before.value) in recorded
            if is_recorded and self._has_recorded:
                continue
            is_read_list = self._extends_read_list(before, key)
            if not (is_read_list or is_change(before, key, new)):
                continue
            name = before.name_item(key)
            words = re.findall(r"\w+", name)  # as in self.memory["m"]
            is_state = self._is_log(before) if is_read_list else self._is_state(before, key, words)
            if self._program.check and is_state:
                self._check_state(before, name)
            # A metric may see the increments of ranks that are ahead of its record.
            is_counter = words[-1] in self._uses.counters and not is_recorded
            if before.value is self._algorithm or (is_counter and not self._batched):
                continue
            if is_counter and may_fall_back:
                raise NotVectorized(f"counts in '{name}', outside its state", "")
            self._changed = self._changed or name

    def _extends_read_list(self, before: Holder, key: Any) -> bool:
        """Return whether a key is the first new one of a list that the steps read."""
        is_extended = type(before.value) is list and key == len(before.contents)
        if not (is_extended and type(before.reached.key) is str):
            return False
        words = re.findall(r"\w+", before.name_item(key))
        return self._uses.has_read(words[-1], *words[-2:-1])

    def _is_log(self, before: Holder) -> bool:
        """Return whether each step of each rank has extended a list, unlike a table by step."""
        program = self._program
        first = self._first.get(id(before.value), before)
        calls = program.problem.size * (program.steps - program.first)
        return self._is_by_rank and len(before.value) - len(first.contents) >= calls

    def _is_state(self, before: Holder, key: Any, words: list[str]) -> bool:
        """Return whether a step has replaced a value that it reads, and that is no rank's item."""
        # Instead of a step, init may have set a constant, or on_record a hyperparameter.
        if self._before is self._first or (self._has_recorded and self._recorder.feed.takes_all):
            return False
        problem = self._program.problem
        if type(before.value) is np.ndarray:
            is_named = type(before.reached.key) is str
            is_value = is_named and before.value.shape == (problem.dim,) != (problem.size,)
        else:  # None and flags stand for what is done once
            is_value = type(key) is str and type(before.contents.get(key)) not in (NoneType, bool)
        return is_value and self._uses.has_read(words[-1], *words[-2:-1])

    def _check_state(self, before: Holder, name: str) -> None:
        """Raise if the ranks share a part of the state, or if a resumed run lacks it."""
        is_new = before.value is self._algorithm or id(before.value) not in self._first
        is_shared = self._is_by_rank and not (is_new and name.startswith("self."))
        if is_shared or self._is_resumed:
            effect = "all simulated ranks share that" if is_shared else "a resumed run lacks that"
            raise UnsupportedOperation(
                f"{self._algorithm.name} reads and changes '{name}' outside its state, but "
                f"{effect}; {_FIX}, or pass check=False if the iterates do not depend on it"
            )

    def _advise(self) -> None:
        if not self._changed:
            return
        effect = "all simulated ranks share that"
        if self._batched:
            effect = "backend 'stacked' does that once for all ranks"
        text = (
            f"{self._algorithm.name} changes '{self._changed}' outside its state, and {effect}; "
            f"{_FIX}, and read them from history.state or record them with metrics="
        )
        warn(Advice(text))


def _is_change_when_batched(before: Holder, key: Any, new: Any) -> bool:
    """Return whether a new value is more than a cache: set once, and equal on all ranks."""
    accumulates = isinstance(before.value, list | deque | Counter | defaultdict)
    if accumulates or before.contents.get(key) is not None:
        return True
    return any(type(holder.value) is Batched for holder in take_snapshot(new).values())


def _is_change_by_rank(before: Holder, key: Any, new: Any) -> bool:
    """Return whether a new value is more than an entry of a log, or the item of one rank."""
    if isinstance(before.value, deque):  # a delay line rather than a log
        return True
    if isinstance(before.value, list) and len(before.contents) > 1:
        return False
    if isinstance(before.value, dict) and not isinstance(key, str):
        return False
    return key in before.contents
