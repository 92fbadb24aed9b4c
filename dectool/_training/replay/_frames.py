"""The variables of the user's running functions, which tell where an unchanged script is.

Invariant: only integers are kept between calls, so that no tensor of the program stays alive.
"""

from __future__ import annotations

import dis
import functools
import itertools
import sys
import traceback
from collections.abc import Collection, Iterator, Mapping
from types import CodeType, FrameType
from typing import final

from dectool._display._tracebacks import LIBRARIES

_MAX_OFFSET = 2
"""Largest difference between a variable that counts all steps and their number."""


def _walk_user_frames() -> Iterator[FrameType]:
    """Yield the frames of the user's running functions, the innermost first."""
    has_yielded = False
    for frame, _ in traceback.walk_stack(sys._getframe()):
        code = frame.f_code
        module = str(frame.f_globals.get("__name__"))
        if code.co_filename.startswith(LIBRARIES) or module.partition(".")[0] == "dectool":
            # These start a program: integrations/script/_rank.py and communicator/_ambient.py.
            if code.co_name in ("run_rank", "call") and has_yielded:
                return  # further out is the launcher, or the simulation with all ranks' objects
            continue
        has_yielded = True
        yield frame


def read_variables(names: Collection[str] | None = None) -> dict[str, object]:
    """Return the variables of the user's frames, or some of them, as "function:variable"."""
    by_name: dict[str, object] = {}
    for frame in _walk_user_frames():
        code = frame.f_code
        for name, value in [*frame.f_locals.items()]:
            if names is None or f"{code.co_name}:{name}" in names:
                by_name.setdefault(f"{code.co_name}:{name}", value)
    return by_name


def read_outer_loop() -> dict[str, int]:
    """Return the variable of the user's outermost running ``for`` loop, such as the epoch.

    The result has one entry, named as by :func:`read_variables`, or none unless it is an integer.
    """
    for frame in reversed([*_walk_user_frames()]):
        for offsets, variable in _list_loops(frame.f_code):
            if frame.f_lasti in offsets:
                variables = read_variables([f"{frame.f_code.co_name}:{variable}"])
                return {name: value for name, value in variables.items() if type(value) is int}
    return {}


@functools.lru_cache(maxsize=64)
def _list_loops(code: CodeType) -> list[tuple[range, str]]:
    """Return the bytecode offsets and the variable of each ``for`` loop, outer loops first.

    A loop that unpacks its items has no variable here.
    """
    instructions = [i for i in dis.get_instructions(code) if i.opname != "EXTENDED_ARG"]
    loops = []
    for head, store in itertools.pairwise(instructions):
        if head.opname == "FOR_ITER":
            # A store may be fused with the next instruction, and has two names.
            target = store.argval[0] if isinstance(store.argval, tuple) else store.argval
            variable = target if store.opname.startswith("STORE_") else ""
            loops.append((range(head.offset, head.argval), variable))
    return loops


@final
class StepCounters:
    """The integer variables that count the steps of the run, such as ``step`` or ``iter_num``.

    Attributes:
        offsets: For each, its value minus the number of steps that had ended when it was read.
    """

    def __init__(self) -> None:
        self.offsets: dict[str, int] = {}
        self._first: dict[str, int] | None = None
        self._is_known = False

    def update(self, position: int) -> None:
        """Keep the variables that have risen by one with each step so far."""
        if self._first is None:
            self._first = {
                k: v for k, v in _read_offsets(None, position).items() if abs(v) <= _MAX_OFFSET
            }
        elif before := self.offsets if self._is_known else self._first:
            now = _read_offsets(before, position)
            self.offsets = {
                name: offset for name, offset in before.items() if now.get(name) == offset
            }
            self._is_known = True


def measure_lead(theirs: Mapping[str, int], position: int) -> int:
    """Return by how many steps this loop is further than ``position``, going by a peer's counters.

    A script that resumes may repeat a step, or restore no step count. A variable that is far
    behind counts from the start of the process, and says nothing.
    """
    leads = [offset - theirs[name] for name, offset in _read_offsets(theirs, position).items()]
    return max((lead for lead in leads if lead >= -_MAX_OFFSET), default=0)


def _read_offsets(names: Collection[str] | None, position: int) -> dict[str, int]:
    """Return the user's integer variables, or those in ``names``, minus ``position``."""
    if names is not None and not names:
        return {}
    return {
        name: value - position
        for name, value in read_variables(names).items()
        if type(value) is int
    }
