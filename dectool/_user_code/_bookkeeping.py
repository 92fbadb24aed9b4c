"""Statements that read a variable only to print it or to update it, so that no result follows."""

from __future__ import annotations

import ast
import linecache
import re
from contextlib import suppress
from functools import lru_cache
from types import CodeType
from typing import Any

GROWING = frozenset({"append", "extend"})
"""The methods with which a log grows."""
_PRINTING = frozenset({"print", "debug", "info", "warning", "warn", "write", "set_description"})


def is_bookkeeping(code: CodeType, position: tuple[Any, int] | None, name: str) -> bool:
    """Return whether a line and column of some code lie in such a statement for a variable.

    Examples are ``if calls % 100 == 0: print(calls)``, ``best = min(best, loss)`` and
    ``note(log, loss)``. Without the source, nothing is known to be one.
    """
    linecache.checkcache(code.co_filename)
    source = "".join(linecache.getlines(code.co_filename))
    spans = _find_spans(source, name)
    return position is not None and any(first <= position < last for first, last in spans)


@lru_cache(16)
def _find_spans(source: str, name: str) -> list[tuple[Any, Any]]:
    with suppress(SyntaxError):  # the file has been edited since
        return [
            ((node.lineno, node.col_offset), (node.end_lineno, node.end_col_offset))
            for node in ast.walk(ast.parse(source))
            if isinstance(node, ast.stmt) and _has_no_result(node, name)
        ]
    return []


def _has_no_result(node: ast.stmt, name: str) -> bool:
    match node:
        case ast.If(body=body, orelse=others):
            return all(_has_no_result(part, name) for part in body + others)
        case ast.Assign(targets=[target]) | ast.AugAssign(target=target):
            return _find_last_name(target) == name
        case ast.Expr(ast.Call(func=ast.Attribute(value=owner, attr=method))) if method in GROWING:
            return _find_last_name(owner) == name
        case ast.Expr(ast.Call(func=ast.Name(), args=[ast.Name(id=first), *_])) if first == name:
            return True
        case ast.Expr(ast.Call(func=function)):
            return _find_last_name(function) in _PRINTING
    return False


def _find_last_name(node: ast.expr) -> str:
    """Return "m" for ``m``, ``m[:]``, ``self.m`` and ``memory["m"]``."""
    return str(["", *re.findall(r"\w+", ast.unparse(node))][-1])
