"""Decides whether batched values can serve a user's code.

A batched value stops the run at any operation that it cannot imitate. This module finds what such a
value never notices: a test of its identity or exact type, a handler that hides the error of a
library, another thread, and state that no restart can rewind. It reads bytecode, only to decline.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from numbers import Number
from types import CodeType, FunctionType
from typing import Any

import numpy as np

from dectool._batched._graph_breaks import NotVectorized
from dectool._batched._values import Batched, is_singleton
from dectool._user_code._code import (
    globals_in,
    is_user_module,
    list_codes,
    list_instructions,
    list_operations,
)
from dectool._user_code._operands import UNKNOWN, Operands
from dectool._user_code._walk import list_names

_PROTOCOLS = {"__len__", "__iter__", "__getitem__", "__array__", "Iterable", "Sized", "Collection"}
_SPECIAL = {name for name, member in vars(Batched).items() if name[:2] == "__" and callable(member)}
_INSPECTING = _SPECIAL - {"__init__"} | {
    "Container", "Hashable", "Reversible", "SupportsAbs", "SupportsComplex", "SupportsFloat",
    "SupportsIndex", "SupportsInt", "SupportsRound", "getsizeof", "is_", "is_dataclass", "is_not",
}  # fmt: skip
"""Names of the tests that would examine the class :class:`Batched` instead of a rank's value."""
_PATTERNS = ("MATCH_MAPPING", "MATCH_SEQUENCE")
_REPLACED = (Number, np.generic, np.ndarray, dict, list, tuple)
"""The variables and options for which a step may get stand-ins."""
_TRUE_ERRORS = (
    ArithmeticError,
    LookupError,
    OSError,
    StopIteration,
    Warning,
    np.linalg.LinAlgError,
)
"""Errors that depend on values; no library raises them for a type that it does not know."""
_WORKERS = {"Parallel", "Pool", "ProcessPoolExecutor", "Thread", "ThreadPool", "ThreadPoolExecutor"}
"""The classes that run code outside the step's context, where a batched value is a whole array."""
_READS = {"get", "get_nowait", "next", "read", "readline", "readlines"}
_CATCH_LESS = "catch only specific errors, such as np.linalg.LinAlgError"


def check_batchable(
    reached: list[Any],
    of_problem: Sequence[Any] = (),
    advise: Callable[[NotVectorized], None] | None = None,
) -> None:
    """Check that each rank would get its own result from the code of an algorithm.

    Args:
        reached: The objects that the algorithm refers to, beginning with itself.
        of_problem: Those of its problem, which gets plain values, but may have to start over.
        advise: Gets the reason instead, if the result is only in doubt.

    Raises:
        NotVectorized: The reason, with its line. If it has a fallback, the code may run in groups.
    """
    # It imports dectool.compression, which `import dectool` must not.
    from dectool._user_code._generators import USE_RNG, find_creators

    if find_creators(reached):
        raise NotVectorized("creates a random generator", USE_RNG)
    # The constructor of an enumeration tests for a member, and those are never batched.
    functions = [value for value in reached if list_names(value) and value.__module__ != "enum"]
    for function in functions:
        if "type" in globals_in(function.__code__) or _PROTOCOLS & list_names(function):
            where = _locate(function.__code__, {"type", *_PROTOCOLS})
            what = f"tests a type in {function.__name__} {where}"
            raise NotVectorized(what, "use np.ndim or isinstance")
    own = [function for function in functions if not _is_library(function)]
    doubts = [doubt for function in own for doubt in find_doubts(function, reached[0], own)]
    # np.isscalar knows numbers by their class, but a string by its exact type.
    names = set().union(*map(list_names, own))
    if "isscalar" in names and ("per_rank" in names or str in map(type, reached)):
        doubts.append(NotVectorized("may pass a rank's string to np.isscalar", "use np.ndim"))
    if _WORKERS & {kind.__name__ for value in reached for kind in type(value).__mro__}:
        doubts.append(NotVectorized("may pass a rank's value to another thread"))
    reads = _READS & names.union(*map(list_names, of_problem))
    if any(_is_stream(value, reads) for value in (*reached, *of_problem)):
        fix = "index an array with grad.step"
        doubts.append(NotVectorized("reads an iterator that a restart could not rewind", fix))
    if doubts:
        worst = min(doubts, key=lambda doubt: bool(doubt.fallback))
        if advise is None:
            raise worst
        advise(worst)


def find_doubts(
    function: FunctionType, algorithm: Any = None, others: Sequence[FunctionType] = ()
) -> Iterator[NotVectorized]:
    """Yield what a function does that may have another meaning for batched values.

    Args:
        function: The function.
        algorithm: The object that it may be a method of.
        others: The functions that may assign its variables.
    """
    outermost = function.__code__
    names = list_names(function)
    if inspecting := _INSPECTING & names | {"id"}.intersection(globals_in(outermost)):
        what = f"inspects a value with {min(inspecting)} {_locate(outermost, inspecting)}"
        yield NotVectorized(what, "use == or isinstance")
    if "suppress" in names or function.__name__ == "__exit__":
        yield NotVectorized(f"catches errors {_locate(outermost, {'suppress'})}", _CATCH_LESS)
    if _WORKERS & names:
        yield NotVectorized(f"starts another thread {_locate(outermost, _WORKERS)}")
    if ("catch_warnings" in names and _passes(outermost, "record")) or "seterrcall" in names:
        where = _locate(outermost, {"catch_warnings", "seterrcall"})
        yield NotVectorized(f"records the warnings of all ranks at once {where}")
    if "errstate" in names and _passes(outermost, "call"):
        yield NotVectorized(f"handles errors of all ranks {_locate(outermost, {'errstate'})}")
    for code in list_codes(outermost):
        if list_operations(code).isdisjoint({"IS_OP", "PUSH_EXC_INFO", *_PATTERNS}):
            continue
        operands = Operands(code, function, algorithm, others)
        for index, step in enumerate(operands.steps):
            if step.opname == "IS_OP":
                yield from _check_identity(operands, index)
            elif step.opname in _PATTERNS:
                what = f"matches a sequence or a mapping {_describe_line(code, step)}"
                yield NotVectorized(what, "use if")
            elif step.opname == "PUSH_EXC_INFO" and _hides_errors(operands, index):
                where = _describe_line(code, operands.steps[index + 1])
                yield NotVectorized(f"catches errors {where}", _CATCH_LESS)


def _check_identity(operands: Operands, index: int) -> Iterator[NotVectorized]:
    """Yield the doubt about a test with ``is``, unless no operand can be a stand-in."""
    loads = [operands.steps[index - 2].opname, operands.steps[index - 1].opname]
    # Python 3.14 gives such a constant by its number. A bool there comes from `case True`.
    if loads == ["COPY", "LOAD_COMMON_CONSTANT"] and type(operands.read(index)[0]) is not bool:
        return  # a call such as any(...) first tests for the built-in function
    right, start = operands.read(index)
    left, _ = operands.read(start)
    if any(value is None or is_singleton(value) for value in (left, right)):
        return
    if all(map(_is_never_replaced, (left, right))):
        return
    what = f"tests identity with `is` {_describe_line(operands.code, operands.steps[index])}"
    # In groups, ranks with different bools divide at once.
    is_flag = bool in (type(left), type(right))
    yield NotVectorized(what, "use ==, or `if flag:`", fallback="groups" if is_flag else "")


def _is_never_replaced(value: Any) -> bool:
    return type(value) is bool or not (value is UNKNOWN or isinstance(value, _REPLACED))


def _hides_errors(operands: Operands, start: int) -> bool:
    """Return whether a handler can end or replace an error that is not in ``_TRUE_ERRORS``."""
    steps = operands.steps
    left = [start]
    seen = set()
    while left:
        index = left.pop()
        if index in seen:
            continue
        seen.add(index)
        name = steps[index].opname
        if name == "POP_EXCEPT" or (name == "RAISE_VARARGS" and steps[index].arg):
            return True
        if name == "CHECK_EXC_MATCH" and _is_true_error(operands.read(index)[0]):
            jump = next(k for k in range(index, len(steps)) if "JUMP" in steps[k].opname)
            left.append(operands.find_target(jump))  # other errors go to the next clause
        elif name not in ("RAISE_VARARGS", "RERAISE", "WITH_EXCEPT_START"):
            left += operands.list_next(index)
    return False


def _is_true_error(caught: Any) -> bool:
    if type(caught) is tuple:
        return all(map(_is_true_error, caught))
    # Only the user's code raises an exception that the user has defined.
    return isinstance(caught, type) and (
        issubclass(caught, _TRUE_ERRORS) or is_user_module(caught.__module__)
    )


def _is_library(function: FunctionType) -> bool:
    """Return whether a function belongs to a package that converts values before it tests them."""
    package = str(function.__globals__.get("__name__")).partition(".")[0]
    return package in ("numpy", "scipy") or package in sys.stdlib_module_names


def _passes(code: CodeType, keyword: str) -> bool:
    """Return whether code may pass a keyword argument."""
    constants = [value for part in list_codes(code) for value in part.co_consts]
    return any(type(value) is tuple and keyword in value for value in constants)


def _is_stream(value: Any, reads: set[str]) -> bool:
    """Return whether code that calls some of ``_READS`` may consume a value."""
    kind = type(value)
    if issubclass(kind, io.IOBase):  # a log does not affect the results
        return not value.closed and value.readable() and (bool(reads) or not value.writable())
    if hasattr(kind, "get_nowait"):  # a queue
        return bool(reads)
    if hasattr(kind, "cache_info"):  # the iterators in a cache cannot be seen
        return "next" in reads
    return hasattr(kind, "__next__")


def _locate(code: CodeType, names: set[str]) -> str:
    """Return the file and the line in which code first has one of some names."""
    steps = [step for step in list_instructions(code) if type(step.argval) is str]
    return _describe_line(code, next((step for step in steps if step.argval in names), None))


def _describe_line(code: CodeType, step: Any) -> str:
    line = (step and step.positions.lineno) or code.co_firstlineno
    return f"({os.path.basename(code.co_filename)}, line {line})"
