"""Finds the values of an instruction's operands, where they are constants or named variables."""

from __future__ import annotations

import bisect
import dis
import inspect
from collections.abc import Sequence
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any, cast, final

from dectool._user_code._code import list_codes, list_instructions
from dectool._user_code._walk import read_cells

UNKNOWN: Any = NotImplemented
"""The value of an operand that only the run can tell."""

_CONSTANTS = ("LOAD_COMMON_CONSTANT", "LOAD_CONST", "LOAD_SMALL_INT")
_OUTER_STORES = ("STORE_ATTR", "STORE_DEREF", "STORE_GLOBAL")


@final
class Operands:
    """The instructions of some code, and the variables that keep their values during a run.

    Args:
        code: The code of ``function``, or of a function within it.
        function: It has the variables.
        algorithm: The value of its first parameter, if it is a method of that object.
        others: The functions that may assign its variables, or attributes.

    Attributes:
        steps: The instructions; each load pushes one value.
    """

    def __init__(
        self, code: CodeType, function: FunctionType, algorithm: Any, others: Sequence[FunctionType]
    ) -> None:
        self.code = code
        self.steps = _list_steps(code)
        # mypy's cache drops the attribute __builtins__.
        self._globals: dict[str, Any] = cast("Any", function).__builtins__ | function.__globals__
        self._assigned = {
            step.argval
            for other in (function, *others)
            for step in list_instructions(other.__code__)
            if step.opname in _OUTER_STORES
        }
        outermost, *inner = list_codes(function.__code__)
        self._locals = read_cells(function)
        members = (member for kind in type(algorithm).__mro__ for member in vars(kind).values())
        is_method = any(member is function for member in members)
        if is_method and outermost.co_argcount:
            self._locals[outermost.co_varnames[0]] = algorithm
        hidden = [name for part in inner for name in part.co_varnames]
        hidden += [step.argval for step in _list_steps(outermost) if step.opname == "STORE_FAST"]
        for name in hidden:
            self._locals.pop(name, None)

    def read(self, end: int) -> tuple[Any, int]:
        """Return the value that the instructions before ``end`` push, and the first one's index.

        The index is 0 if they are more than a constant, a variable with attributes, or a tuple.
        """
        if not end or self.steps[end].is_jump_target:
            return UNKNOWN, 0
        step = self.steps[end - 1]
        if step.opname in _CONSTANTS:
            return step.argval, end - 1
        if step.opname == "BUILD_TUPLE":
            items = []
            start = end - 1
            for _ in range(step.argval):
                item, start = self.read(start)
                items.append(item)
            return tuple(items), start
        if step.opname == "LOAD_ATTR":
            owner, start = self.read(end - 1)
            value = _read_attribute(owner, step.argval)
        elif step.opname.startswith(("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST")):
            variables = self._globals if step.opname == "LOAD_GLOBAL" else self._locals
            value = variables.get(step.argval, UNKNOWN)
            start = end - 1
        else:
            return UNKNOWN, 0
        return UNKNOWN if step.argval in self._assigned else value, start

    def find_target(self, index: int) -> int:
        """Return the index of the instruction that a jump goes to."""
        return bisect.bisect_left(self.steps, self.steps[index].argval, key=lambda s: s.offset)

    def list_next(self, index: int) -> list[int]:
        """Return the indices of the instructions that may follow one, unless it raises."""
        step = self.steps[index]
        following = [] if step.opname.startswith(("JUMP_BACK", "JUMP_FORW")) else [index + 1]
        if step.opcode in dis.hasjrel:
            following.append(self.find_target(index))
        return following


@lru_cache(1024)
def _list_steps(code: CodeType) -> list[dis.Instruction]:
    steps = []
    for step in dis.get_instructions(code):
        if "_FAST" in step.opname and type(step.argval) is tuple:  # two in one
            kinds = [word for word in step.opname.split("_") if word in ("LOAD", "STORE")]
            for kind, name in zip(kinds, step.argval, strict=True):
                steps.append(step._replace(opname=f"{kind}_FAST", argval=name))
        elif step.opname != "EXTENDED_ARG" or step.is_jump_target:
            steps.append(step)
    return steps


def _read_attribute(owner: Any, name: str) -> Any:
    """Return an attribute, unless that would run a property."""
    if isinstance(owner, (ModuleType, type)):
        return getattr(owner, name, UNKNOWN)
    value = inspect.getattr_static(owner, name, UNKNOWN)
    is_computed = hasattr(type(value), "__get__") and type(value) is not FunctionType
    return UNKNOWN if is_computed or owner is UNKNOWN else value
