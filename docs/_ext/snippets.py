"""The Python blocks of a Markdown page: read them, and run them as a reader does who copies them.

Blocks marked ``python`` run in order, in one namespace for each page. A block marked ``output`` is
what the block above it prints; ``...`` stands for text that differs between machines. A comment
above a block changes what happens to it:

- ``<!-- not run: REASON -->`` leaves a Python block out;
- ``<!-- file: NAME -->`` writes a Python block to that file instead of running it;
- ``<!-- run -->`` runs a ``console`` block, which has one ``dectool`` command and what it prints.

``tests/docs/test_snippets.py`` runs all pages, and ``refresh_pages.py`` draws their figures.
"""

from __future__ import annotations

import io
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType

from markdown_it import MarkdownIt

_FILE = "import pathlib; pathlib.Path({!r}).write_text({!r}, encoding='utf-8')"
_COMMAND = (
    "import subprocess, sys; "
    "print(subprocess.check_output([sys.executable, '-m', *{!r}], text=True), end='')"
)


@dataclass(frozen=True)
class Snippet:
    """A Python block.

    Attributes:
        code: Its text.
        line: Number of its first line in the page, from 1.
        output: What the page says that it prints, if it says so.
        not_run: The reason why it is not run, else empty.
    """

    code: str
    line: int
    output: str | None = None
    not_run: str = ""


def snippets(text: str) -> list[Snippet]:
    """Return the Python blocks of a page, in order.

    Raises:
        ValueError: An output has no block above it that runs, or a comment has none below it.
    """
    found: list[Snippet] = []
    mark, value, above = "", "", False
    for token in MarkdownIt("commonmark").parse(text):
        line = token.map[0] + 1 if token.map else 0
        kind = token.info if token.type == "fence" else ""
        comment = re.match(r"<!-- (not run|file|run)(?:: (.+?))? -->", token.content, re.DOTALL)
        if token.type == "html_block" and comment:
            mark, value = comment[1], " ".join((comment[2] or "").split())
            continue
        if mark and kind != ("console" if mark == "run" else "python"):
            expected = "console" if mark == "run" else "Python"
            raise ValueError(f'line {line}: a {expected} block must be right below "{mark}"')
        if mark == "run":
            command, _, output = token.content.removeprefix("$ ").partition("\n")
            found.append(Snippet(_COMMAND.format(shlex.split(command)), line + 1, output))
        elif mark == "file":
            found.append(Snippet(_FILE.format(value, token.content), line + 1))
        elif kind == "python":
            found.append(Snippet(token.content, line + 1, not_run=value))
        elif kind == "output":
            if not above:
                raise ValueError(
                    f"line {line}: no Python block that runs is right above this output"
                )
            found[-1] = replace(found[-1], output=token.content)
        mark, value, above = "", "", kind == "python" and not mark
    return found


@contextmanager
def script(module: ModuleType) -> Iterator[None]:
    """Let the blocks of a page run in a module as if they were one script."""
    caller = sys.modules["__main__"]
    sys.modules["__main__"] = module
    try:
        yield
    finally:
        sys.modules["__main__"] = caller


def run(snippet: Snippet, page: Path, module: ModuleType) -> str:
    """Run a block in a module; return what it prints. Tracebacks show its lines in the page."""
    # A reader's file does not have this module's future import.
    code = compile("\n" * (snippet.line - 1) + snippet.code, str(page), "exec", dont_inherit=True)
    with redirect_stdout(io.StringIO()) as printed:
        exec(code, vars(module))
    return printed.getvalue()
