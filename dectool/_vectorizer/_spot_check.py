"""Repeats some calls of a batched step for a few ranks, on plain values, and compares the two.

The guards of :mod:`dectool._batched` decline what is known to go wrong. This check finds what they
miss, on the user's own run. It is no proof, since it sees only some ranks and steps.

In the first calls, a rank keeps the state that it has computed alone, so that its aliases and
objects are real. Later it starts from a copy of its row. On a GPU, the two agree up to rounding.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, final

import numpy as np

from dectool._batched._graph_breaks import LOOKUPS, Mismatch
from dectool._batched._values import Batched
from dectool._device_arrays._placement import current_device
from dectool._user_code._global_generators import GLOBAL, changed_since, global_states
from dectool._user_code._undo import prepare_undo
from dectool._user_code._vectorized import is_vectorized
from dectool._utils._types import T
from dectool._vectorizer._gpu_tolerance import Rounding
from dectool._vectorizer._one_row import list_parts
from dectool._vectorizer._repeatable import (
    count_changeable,
    find_audible,
    hide_effects,
    is_constant,
    may_repeat,
)
from dectool._vectorizer._special_ranks import Roles
from dectool._vectorizer._tape import LONGEST, Recording, Tape
from dectool._vectorizer._vectorize import draws_outside
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator

FIRST_CALLS = 4
"""The calls, with ``init``, that are all checked."""
_LATER_STEPS = {m * 10**j - before for m in (4, 12) for j in range(9) for before in (0, 1)}
"""3, 4, 11, 12, 39, 40, ... Unlike powers of 2, they meet ``(k + 1) % period == 0``."""
_RARE_ROWS = 2
"""The most rows of rare roles in one check."""
_FIELDS = 32
"""The parts of a state that may tell a role."""
_BYTES_PER_VALUE = 1 << 13
"""The bytes that take as long to copy and compare as a small value does."""
_FREE_COST = 500
"""The work that any run may spend on checks, in small values."""
_SHARE = 0.01
"""The part of a run's own work that it may spend beyond that."""


@final
class SpotCheck:
    """Checks the calls of one attempt.

    Args:
        algorithm: The algorithm.
        comm: The communicator of all rows.
        steps: Number of steps, at most.
        first: The step at which the run begins.
        keeps_states: Whether each call gets the state that the last one has returned.

    Attributes:
        calls: Number of calls so far.
        has_checked: Whether a call of ``step`` has been repeated.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        comm: Communicator,
        steps: int,
        *,
        first: int = 0,
        keeps_states: bool = True,
    ) -> None:
        self.calls = 0
        self._roles = Roles()
        self._was_repeatable = True
        self.has_checked = False
        self._size = comm.size
        (self._rows,) = comm._operations.lead
        self._steps = steps
        self._last = first + steps - 1
        self._keeps_states = keeps_states
        self._tapes: list[Tape] = []
        self._recorded: list[Tape] = []  # those of a running call for all rows
        self._spent = 0
        self._allowed = float(_FREE_COST)
        self._is_on = not is_vectorized(algorithm)
        device = current_device.get()
        self._rounding = None if device is None else Rounding(device)
        self._is_pure = False
        self._reads_clock = False
        self._generators = global_states()

    @property
    def has_unchecked_roles(self) -> bool:
        """Whether the last check has shown a rare role that the next one would cover."""
        return self._was_repeatable and self._roles.has_unchecked

    def close(self) -> None:
        """Forget the states of the ranks."""
        while self._tapes:
            self._tapes.pop().clear()

    def confirm(self) -> None:
        """Raise the :class:`Mismatch` that a GPU has found, if any; call this before a record."""
        if self._rounding is not None:
            self._rounding.confirm()

    def forget(self, is_dropped: Any) -> None:
        """Let the ranks in a mask start from their rows again, and not from their own results."""
        for tape in self._tapes:
            if is_dropped[tape.row]:
                tape.clear()

    def is_due(self, k: int) -> bool:
        """Count a call of step k, and return whether to check it."""
        if not self._keeps_states:  # the caller revisits steps, and repeats a call for a new role
            if self.has_unchecked_roles:
                return True
            k = self.calls
        self.calls += 1
        if self._is_on and k == self._last:  # a fault that has begun late still shows here
            return True
        if not (self._is_on and (self.calls <= FIRST_CALLS or k in _LATER_STEPS)):
            return False
        is_affordable = self._spent < self._allowed or not self.has_checked
        if is_affordable or self._roles.has_unchecked:
            return True
        self.close()
        return False

    def check(
        self, call: Callable[[], T], algorithm_of: Callable[[int], Algorithm], k: int, name: str
    ) -> T:
        """Return the result of a batched call, whose method must come from :meth:`record`.

        Args:
            call: Makes the call.
            algorithm_of: Returns the plain algorithm of a row.
            k: The step.
            name: "init" or "step".

        Raises:
            Mismatch: A rank does something else on plain values.
        """
        reachable: list[Any] = []
        if not self._is_pure:
            reachable, self._reads_clock = find_audible(algorithm_of(0))
        is_pure = self._is_pure or is_constant(reachable)
        changeable = [] if is_pure else reachable
        self._was_repeatable = may_repeat(reachable, changeable, is_muted=True)
        if not self._was_repeatable:
            self.close()
            self._is_on = self.calls < FIRST_CALLS  # a call may import the user's module
            return call()
        self._is_pure = is_pure
        for table in reachable if self.calls == 1 else ():
            if type(table) in (list, tuple) or (type(table) is np.ndarray and table.ndim):
                self._roles.note(range(self._size), table)
        self._choose_rows(is_last=k == self._last)
        undo = prepare_undo(changeable)
        try:
            result = call()
            with hide_effects(changeable) if self._tapes else nullcontext():
                for tape in self._tapes:
                    undo()
                    undo = prepare_undo(changeable)
                    self._repeat(tape, copy.copy(algorithm_of(tape.row)), k, name)
        except BaseException:
            self.close()
            raise
        self._spent += len(changeable) // 4 + count_changeable(changeable) // _BYTES_PER_VALUE
        if self.calls >= FIRST_CALLS or not self._keeps_states:
            self.close()
        return result

    def _choose_rows(self, *, is_last: bool) -> None:
        """Add the rows of this check; those of the last one stay, with their own states."""
        # An object that all ranks share by mistake harms the last rank most.
        rows = [self._rows - 1 if self.calls <= FIRST_CALLS else self.calls * 7919 % self._rows]
        if is_last and self.calls > FIRST_CALLS and self._rows > 1:  # no later check tries others
            rows.append((rows[0] - 1) % self._rows)
        rows += self._roles.choose(rows, _RARE_ROWS)
        middle = max(rows[0] - 1 - self._rows // 4 * 2, 0)  # it has the other parity
        has_middle = self.calls <= 2 and middle not in rows
        if has_middle:
            rows.append(middle)
        kept = {tape.row: tape for tape in self._tapes if tape.is_usable and tape.row in rows}
        self._tapes = [tape for tape in self._tapes if tape.row not in kept]
        self.close()
        self._tapes = [kept.get(row) or Tape(row, row % self._size, self._rounding) for row in rows]
        for tape in self._tapes:  # a long call is not worth a second ordinary rank
            tape.longest = _FREE_COST // 2 if has_middle and tape.row == middle else LONGEST

    def _repeat(self, tape: Tape, algorithm: Algorithm, k: int, name: str) -> None:
        if not tape.is_usable:
            return
        # A batched step handles a value six times as fast, but the bytes of all rows.
        size = tape.nbytes // _BYTES_PER_VALUE
        self._allowed = _FREE_COST + _SHARE * self._steps * (tape.values / 6 + self._rows * size)
        self._spent += tape.values + size
        try:
            tape.repeat(getattr(algorithm, name), f"step {k}" if name == "step" else name)
        except Mismatch:
            if changed_since(self._generators):  # the reason that is of more use
                raise draws_outside(GLOBAL) from None
            raise
        self.has_checked |= name == "step"

    def record(self, method: Callable[..., Any], rows: Any = None) -> Callable[..., Any]:
        """Return a method that writes the tapes, given the rows if it runs for a group of them."""
        return partial(self._call_recorded, method, rows) if self._tapes else method

    def _call_recorded(
        self, method: Callable[..., Any], group: Any, comm: Any, state: Any, grad: Any
    ) -> Any:
        rows: Sequence[int] = range(self._rows) if group is None else group.tolist()
        tapes = self._recorded if group is None else []
        tapes += [tape for tape in self._tapes if tape.row in rows]
        if not tapes:  # each group of a branch gets one
            tapes.append(Tape(rows[-1], rows[-1] % self._size, self._rounding))
            self._tapes += tapes
        for tape in tapes:
            tape.reads_clock = self._reads_clock
            tape.start(state, rows.index(tape.row))
        if self.calls == 1 and type(state) is not Batched:  # a resumed state may have the roles
            for _, given, _ in list_parts(state, 0, "", _FIELDS):
                if type(given) is Batched:
                    self._roles.note(rows, given._rows)
        try:
            with LOOKUPS.set(partial(self._roles.note, rows)):
                result = method(
                    Recording(comm, "comm", tapes), state, Recording(grad, "grad", tapes)
                )
                for tape in tapes:
                    tape.note_call("return", tape.describe(result, "state"), None)
        finally:
            tapes.clear()
        return result
