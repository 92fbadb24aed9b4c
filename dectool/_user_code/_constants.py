"""The variables of the running script that have had one value since it began."""

from __future__ import annotations

import ast
import functools
import linecache
import sys
from collections import Counter
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import FunctionType


def list_assigned_once(function: FunctionType) -> frozenset[str]:
    """Return the globals of a function that only one top-level statement of its script binds.

    There are none in a notebook, whose cells can run again, or in a module, which others can edit.
    """
    scope = function.__globals__
    is_script = type(scope.get("__loader__")) is SourceFileLoader and not sys.flags.interactive
    file = function.__code__.co_filename
    if is_script and scope.get("__name__") == "__main__" and scope.get("__file__") == file:
        with suppress(SyntaxError):
            return _find_assigned_once("".join(linecache.getlines(file)))
    return frozenset()


@functools.lru_cache(1)
def _find_assigned_once(source: str) -> frozenset[str]:
    module = ast.parse(source)
    nodes = [*ast.walk(module)]
    if any(type(node) is ast.Name and node.id in ("exec", "globals") for node in nodes):
        return frozenset()
    shared = {name for node in nodes if type(node) is ast.Global for name in node.names}
    counts = Counter(name for statement in module.body for name in _list_bound(statement))
    simple = (ast.Assign, ast.AnnAssign, ast.FunctionDef)
    definitions = [statement for statement in module.body if isinstance(statement, simple)]
    once = {name for statement in definitions for name in _list_bound(statement)}
    return frozenset(name for name in once - shared if counts[name] == 1 and "*" not in counts)


def _list_bound(node: ast.AST) -> list[str]:
    """Return the names that a statement binds or deletes, outside of its definitions."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.alias):
        return [(node.asname or node.name).partition(".")[0]]
    if isinstance(node, ast.Name):
        return [] if isinstance(node.ctx, ast.Load) else [node.id]
    return [name for child in ast.iter_child_nodes(node) for name in _list_bound(child)]
