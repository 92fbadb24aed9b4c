"""The source of a function, in a form that is the same in every version of Python."""

from __future__ import annotations
import __future__

import ast
import linecache
import warnings
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any

from dectool._user_code._code import list_codes

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


def describe_source(function: FunctionType) -> str | None:
    """Return the syntax tree of a function's definition, which has no comments or line numbers.

    Returns:
        ``None`` if there is no source, or if it does not compile to the code that is running, as
        after an edit of the file.
    """
    code = function.__code__
    linecache.checkcache(code.co_filename)
    return _describe(code, "".join(linecache.getlines(code.co_filename, function.__globals__)))


@lru_cache(4096)
def _describe(code: CodeType, text: str) -> str | None:
    flags = code.co_flags & __future__.annotations.compiler_flag
    tree, compiled = _compile(text, flags)
    for statement in tree.body:
        if not _get_first_line(statement) <= code.co_firstlineno <= (statement.end_lineno or 0):
            continue
        # A notebook compiles each statement of a cell by itself, which can give other bytecode.
        is_running = code in compiled or code in _list_code(ast.Module([statement], []), flags)
        if is_running and (node := _find_definition(statement, code)) is not None:
            return ascii(_to_plain(node))
    return None


@lru_cache(64)
def _compile(text: str, flags: int) -> tuple[ast.Module, list[CodeType]]:
    """Return the tree of a file and its code objects; both are empty if it is not Python."""
    try:
        with warnings.catch_warnings(action="ignore"):  # its import has shown them
            tree = ast.parse(text)
    except SyntaxError, ValueError:
        return ast.Module([], []), []
    return tree, _list_code(tree, flags)


def _list_code(tree: ast.Module, flags: int) -> list[CodeType]:
    try:
        with warnings.catch_warnings(action="ignore"):
            return list_codes(compile(tree, "<source>", "exec", flags, dont_inherit=True))
    except SyntaxError, ValueError:
        return []


def _get_first_line(node: ast.stmt | ast.expr) -> int:
    parts: list[ast.stmt | ast.expr] = [node, *getattr(node, "decorator_list", ())]
    return min(part.lineno for part in parts)


def _find_definition(statement: ast.stmt, code: CodeType) -> _Definition | None:
    """Return the definition of some code; lambdas on one line are told apart by their columns."""
    nodes = [
        node
        for node in ast.walk(statement)
        if isinstance(node, _Definition)
        and _get_first_line(node) == code.co_firstlineno
        and getattr(node, "name", "<lambda>") == code.co_name
    ]
    if len(nodes) == 1:
        return nodes[0]
    # Instructions that stand for no source, such as the first, have no width.
    starts = [
        (line, column)
        for line, last_line, column, last_column in code.co_positions()
        if line and column is not None and (line, column) != (last_line, last_column)
    ]
    # The walk is breadth-first, so the last one that has all instructions is the innermost.
    for node in reversed(nodes):
        if starts and isinstance(node, ast.Lambda):
            first = node.body.lineno, node.body.col_offset
            last = node.body.end_lineno or 0, node.body.end_col_offset or 0
            if all(first <= start < last for start in starts):
                return node
    return None


def _to_plain(node: Any) -> Any:
    if isinstance(node, ast.Constant):
        return ("Constant", node.value)
    if isinstance(node, ast.AST):
        return (type(node).__name__, *_list_children(node))
    return [_to_plain(item) for item in node] if isinstance(node, list) else node


def _list_children(node: ast.AST) -> Iterator[tuple[str, Any]]:
    """Yield the fields of a node without the empty ones, which new versions of Python add."""
    for name, child in sorted(ast.iter_fields(node)):
        if isinstance(node, ast.JoinedStr):  # some versions leave empty texts in an f-string
            child = [part for part in child if getattr(part, "value", None) != ""]
        if child is not None and child != []:
            yield name, _to_plain(child)
