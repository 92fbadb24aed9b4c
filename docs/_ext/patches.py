"""The tables of patches, in place of the comments ``<!-- library patches -->`` and the like."""

from __future__ import annotations

import itertools
from types import ModuleType
from typing import Any

from dectool._training import _script_patches
from dectool._utils import _patches


def table(module: ModuleType) -> str:
    """Return the rows of a module as a Markdown table."""
    lines = ["| attributes | reason | applied by |", "|---|---|---|"]
    for row in (one for one in vars(module).values() if isinstance(one, _patches.Patch)):
        undone = f"; undone {row.undone}" if row.undone else ""
        lines.append(f"| {_list(row.targets)} | {row.reason} | {row.trigger}{undone} |")
    return "\n".join(lines)


def _list(targets: tuple[str, ...]) -> str:
    """Name each owner once. Long paths may break after a dot, so that the column stays narrow."""
    groups = itertools.groupby((one.rpartition(".") for one in targets), lambda parts: parts[0])
    return "<br>".join(
        f"<code>{owner.replace('_', '&#95;').replace('.', '.<wbr>')}</code>: "
        + ", ".join(f"`{name}`" for _, _, name in names)
        for owner, names in groups
    )


def fill(app: Any, name: str, source: list[str]) -> None:
    """Put the tables into their page."""
    if name == "reference/script_runtime":
        app.env.note_reread()  # the page depends on the code
        for kind, module in (("library", _patches), ("script", _script_patches)):
            source[0] = source[0].replace(f"<!-- {kind} patches -->", table(module))


def setup(app: Any) -> dict[str, Any]:
    """Register the extension."""
    app.connect("source-read", fill)
    return {"parallel_read_safe": True}
