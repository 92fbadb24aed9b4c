"""The lines of a user's code that go on without a file, since they catch the error."""

from __future__ import annotations

import ast
import functools
import linecache
import re
from types import CodeType, FrameType

_CATCHES = re.compile(r"\b(FileNotFoundError|OSError|IOError|(Base)?Exception)\b")


def catches_missing_file(frame: FrameType) -> bool:
    """Return whether the line of a frame is in a ``try`` or ``suppress`` for a missing file."""
    return any(frame.f_lineno in lines for lines in _list_blocks(frame.f_code))


@functools.lru_cache(1024)
def _list_blocks(code: CodeType) -> list[range]:
    """Return the lines of such blocks within a function; none if it has no source."""
    if not code.co_exceptiontable:
        return []
    try:
        tree = ast.parse("".join(linecache.getlines(code.co_filename)))
    except SyntaxError:
        return []
    return [
        range(node.body[0].lineno, (node.body[-1].end_lineno or 0) + 1)
        for node in ast.walk(tree)
        if isinstance(node, ast.Try | ast.With)
        and node.lineno >= code.co_firstlineno
        and _goes_on(node)
    ]


def _goes_on(block: ast.Try | ast.With) -> bool:
    if isinstance(block, ast.With):
        return any(
            "suppress(" in text and _CATCHES.search(text) for text in map(ast.unparse, block.items)
        )
    return any(
        (handler.type is None or _CATCHES.search(ast.unparse(handler.type)))
        and not isinstance(handler.body[-1], ast.Raise)
        for handler in block.handlers
    )
