"""Analysis of bytecode: names that functions refer to or assign, and possible side effects."""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Iterable, Sequence
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any

from dectool._utils._installed import is_installed
from dectool._utils._origin import is_dectool

NAMED_FILE = "_dectool_named_"
"""Begins the name of the module of ``FILE.py:NAME``, which is not in ``sys.modules``."""

_HARMLESS = frozenset({
    "range", "len", "enumerate", "zip", "reversed", "abs", "min", "max", "sum", "int", "float",
    "bool", "round",
})  # fmt: skip
"""Functions that never change their arguments."""

_LOADS = ("LOAD_FAST", "LOAD_GLOBAL", "LOAD_DEREF", "LOAD_CONST", "LOAD_SMALL_INT")
_EXPRESSIONS = ("LOAD_", "BINARY_", "UNARY_", "BUILD_", "FORMAT_", "PUSH_NULL", "CALL")
"""Prefixes of the instructions that only push values, and of those that can compute a key."""


def may_change(codes: Iterable[CodeType], harmless: frozenset[str]) -> bool:
    """Return whether code assigns anything but local names, or calls a function that might.

    The attributes with ``harmless`` names are known to change nothing.

    Example:
        >>> may_change([(lambda comm, x: abs(x[comm.rank])).__code__], frozenset({"rank"}))
        False
        >>> may_change([(lambda comm, x: x.sort()).__code__], frozenset({"rank"}))
        True
    """
    return not all(_is_harmless(code, harmless) for code in codes)


@lru_cache(4096)
def _is_harmless(code: CodeType, harmless: frozenset[str]) -> bool:
    if not (_HARMLESS | harmless).issuperset(code.co_names):
        return False
    for one in dis.get_instructions(code):
        name = one.opname
        if name.startswith(("STORE_", "DELETE_")) and not name.startswith("STORE_FAST"):
            return False
        if name == "BINARY_OP" and one.argrepr.endswith("="):
            return False
    return not may_change((part for part in code.co_consts if type(part) is CodeType), harmless)


@lru_cache(4096)
def is_only_indexed(code: CodeType, name: str) -> bool:
    """Return whether code uses a variable in no other way than ``name[key]`` and ``len(name)``.

    Example:
        >>> is_only_indexed((lambda xs, i: xs[i % len(xs)].sort()).__code__, "xs")
        True
        >>> is_only_indexed((lambda xs, i: xs.sort()[i]).__code__, "xs")
        False
    """
    if not {"eval", "exec", "globals", "locals"}.isdisjoint(globals_in(code)):
        return False
    instructions = [*dis.get_instructions(code)]
    for index, instruction in enumerate(instructions):
        # One instruction can have two variables.
        names = instruction.argval if type(instruction.argval) is tuple else (instruction.argval,)
        if instruction.opname in ("LOAD_CONST", "LOAD_CLOSURE", "MAKE_CELL") or name not in names:
            continue
        opname = instruction.opname
        if opname == "STORE_FAST_LOAD_FAST" and names[0] != name:
            opname = "LOAD_FAST"
        if names.count(name) > 1 or not opname.startswith(_LOADS):
            return False
        before = instructions[index - 1]
        after = instructions[index + 1 :]
        is_length = (before.opname, before.argval) == ("LOAD_GLOBAL", "len") and len(names) == 1
        if is_length and after[0].opname == "CALL" and after[0].arg == 1:
            continue
        if not _is_subscript(after, len(names) - 1 - names.index(name)):
            return False
    return all(is_only_indexed(part, name) for part in code.co_consts if isinstance(part, CodeType))


def _is_subscript(instructions: Sequence[dis.Instruction], depth: int) -> bool:
    """Return whether instructions read an item of the value that lies below ``depth`` others."""
    for instruction in instructions:
        if depth == 1 and instruction.argrepr == "[]":
            return True
        if not instruction.opname.startswith(_EXPRESSIONS if depth else _LOADS):
            return False
        depth += dis.stack_effect(instruction.opcode, instruction.arg)
        if depth < 1:
            return False
    return False


@lru_cache(4096)
def is_user_module(name: str | None) -> bool:
    """Return whether a module is user code: a script, a notebook, or a module next to them."""
    if name is None or name == "__main__" or name.startswith(NAMED_FILE):
        return True
    if is_dectool(name):
        return False
    file = getattr(sys.modules.get(name), "__file__", None)
    return file is not None and not is_installed(file)


def list_codes(code: CodeType) -> list[CodeType]:
    """Return some code, followed by that of its nested functions."""
    nested = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return [code, *(part for constant in nested for part in list_codes(constant))]


@lru_cache(256)
def list_instructions(code: CodeType) -> tuple[dis.Instruction, ...]:
    """Return the instructions of code, nested functions included."""
    return tuple(step for part in list_codes(code) for step in dis.get_instructions(part))


@lru_cache(4096)
def list_operations(code: CodeType) -> frozenset[str]:
    """Return the names of the instructions in code, nested functions included."""
    return frozenset(step.opname for step in list_instructions(code))


@lru_cache(4096)
def names_in(code: CodeType) -> tuple[str, ...]:
    """Return the names of globals and attributes in code, nested functions included."""
    return tuple(dict.fromkeys(name for part in list_codes(code) for name in part.co_names))


@lru_cache(4096)
def globals_in(code: CodeType) -> tuple[str, ...]:
    """Return the names of globals in code, nested functions included."""
    named = (step for step in list_instructions(code) if step.opcode in dis.hasname)
    others = re.compile("ATTR|METHOD|IMPORT")
    return tuple(dict.fromkeys(step.argval for step in named if not others.search(step.opname)))


@lru_cache(4096)
def assigned_in(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Return the globals that code assigns, and the nonlocal names that it assigns."""
    names: tuple[set[str], set[str]] = (set(), set())
    for one in dis.get_instructions(code):
        if one.opname in ("STORE_GLOBAL", "DELETE_GLOBAL"):
            names[0].add(one.argval)
        elif one.opname in ("STORE_DEREF", "DELETE_DEREF") and one.argval in code.co_freevars:
            names[1].add(one.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            inner = assigned_in(constant)
            names[0].update(inner[0])
            names[1].update(inner[1] & set(code.co_freevars))
    return frozenset(names[0]), frozenset(names[1])


@lru_cache(4096)
def attributes_assigned_in(code: CodeType) -> frozenset[str]:
    """Return the attributes that code assigns, except in statements that start with ``self``.

    Example:
        >>> def step(self, config):
        ...     self.k += 1
        ...     config.lr /= 2
        >>> attributes_assigned_in(step.__code__)
        frozenset({'lr'})
    """
    steps = list_instructions(code)
    starts = [
        (step.positions.lineno, step.positions.col_offset) for step in steps if step.positions
    ]
    on_self = {start for start, step in zip(starts, steps, strict=True) if step.argval == "self"}
    return frozenset(
        step.argval
        for start, step in zip(starts, steps, strict=True)
        if step.opname == "STORE_ATTR" and start not in on_self
    )


def is_written(value: Any) -> bool:
    """Return whether a value is a function whose code is in a module of the user."""
    return type(value) is FunctionType and is_user_module(value.__globals__.get("__name__"))
