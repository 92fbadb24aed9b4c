"""Sphinx extension that lets pages be plain Markdown, which any viewer can show.

- Inline code with a qualified name, such as ``dectool.solve`` or ``optim.DiLoCo``, links to the
  API reference.
- A link to ``../notebooks/NAME.ipynb`` leads to the notebook's page.
- Directives go between the lines ``<!-- sphinx`` and ``-->``, which hide them from viewers.
- A table that ``refresh_pages.py`` stores is left out; the API reference has it with links.
"""

from __future__ import annotations

import re
from typing import Any

STORED_TABLE = re.compile(
    r"(?P<start><!-- table: (?P<module>\S+) -->).*?(?P<end><!-- end of table -->)", re.DOTALL
)
SPHINX_ONLY = re.compile(r"^<!-- sphinx$(.*?)^-->$", re.DOTALL | re.MULTILINE)


def translate(app: Any, name: str, source: list[str]) -> None:
    """Turn the text of a page into what Sphinx should read."""
    text = STORED_TABLE.sub("", source[0])
    text = SPHINX_ONLY.sub(r"\1", text)
    source[0] = re.sub(r"\]\((?:\.\./)+(notebooks/\w+)\.ipynb\)", r"](/\1)", text)


def link_names(app: Any, doctree: Any) -> None:
    """Wrap qualified names in references. Sphinx leaves one without a target as it is."""
    # The tests import this module without Sphinx.
    from docutils import nodes
    from sphinx.addnodes import pending_xref

    for code in list(doctree.findall(nodes.literal)):
        name = re.fullmatch(r"(\w+(?:\.\w+)+)(?:\(.*\))?", code.astext())
        if name and isinstance(code.parent, nodes.paragraph):
            target = f"dectool.{name[1].removeprefix('dectool.')}"
            link = pending_xref(
                "", code.deepcopy(), refdomain="py", reftype="obj", reftarget=target
            )
            code.parent.replace(code, link)


def setup(app: Any) -> dict[str, Any]:
    """Register the extension."""
    app.connect("source-read", translate)
    app.connect("doctree-read", link_names)
    return {"parallel_read_safe": True}
