"""The directive ``picture``: the figure that the Python blocks above it have drawn.

The blocks of a page with a picture run when the manual is built; its content is the caption. What
they print is saved as ``outputs/PAGE.json`` beside the doctrees, where ``make test-manual`` checks
it without running them again.
"""

from __future__ import annotations

import json
import math
import os
import tempfile
import warnings
from contextlib import chdir
from pathlib import Path
from types import ModuleType
from typing import Any

from docutils import nodes
from snippets import run, script, snippets
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective


class PageRun:
    """The blocks of one page, run in one module and an empty working directory."""

    def __init__(self, page: Path) -> None:
        self.page = page
        self.module = ModuleType("__main__")
        self.directory = tempfile.TemporaryDirectory()
        self.printed: dict[int, str] = {}
        """The output of each block that has run, by its line."""

    def run_until(self, line: float) -> None:
        """Run the remaining blocks above a line. As in the tests, a warning is an error."""
        with (
            script(self.module),
            chdir(self.directory.name),
            warnings.catch_warnings(action="error"),
        ):
            for snippet in snippets(self.page.read_text(encoding="utf-8")):
                if snippet.line < line and snippet.line not in self.printed and not snippet.not_run:
                    self.printed[snippet.line] = run(snippet, self.page, self.module)


class Picture(SphinxDirective):
    """Show the last figure that the blocks above have drawn."""

    has_content = True

    def run(self) -> list[nodes.Node]:
        """Run the blocks that no earlier picture has run, and return the figure."""
        import matplotlib as mpl
        from matplotlib import pyplot

        # A picture depends on all of dectool, not on its page alone.
        self.env.note_reread()
        page = Path(self.env.doc2path(self.env.docname))
        store = self.env.temp_data
        if "page_run" not in store:
            store["page_run"] = PageRun(page)
        folder = Path(self.env.doctreedir) / "pictures"
        folder.mkdir(exist_ok=True)
        target = folder / f"{self.env.docname.replace('/', '-')}-{self.lineno}.svg"
        look = {"svg.hashsalt": "dectool", "figure.figsize": (7.0, 3.8)}
        with mpl.rc_context(look):
            store["page_run"].run_until(self.lineno)
            if not pyplot.get_fignums():
                raise self.error("the Python blocks above this picture draw nothing")
            pyplot.savefig(target, metadata={"Date": None})
            pyplot.close("all")
        caption = " ".join(self.content)
        image = nodes.image(uri=os.path.relpath(target, page.parent), alt=caption)
        figure = nodes.figure("", image, nodes.caption(caption, caption))
        return [figure]


def save_outputs(app: Sphinx, doctree: nodes.document) -> None:
    """Run the blocks below the last picture of a page, and save what all have printed."""
    from matplotlib import pyplot

    if (page_run := app.env.temp_data.get("page_run")) is None:
        return
    with page_run.directory:
        page_run.run_until(math.inf)
    pyplot.close("all")  # or the next page's picture could show one of these figures
    file = Path(app.doctreedir, "outputs", f"{app.env.docname}.json")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(page_run.printed), encoding="utf-8")


def setup(app: Sphinx) -> dict[str, Any]:
    """Register the directive."""
    import matplotlib as mpl

    mpl.use("Agg")
    app.add_directive("picture", Picture)
    app.connect("doctree-read", save_outputs)
    return {"parallel_read_safe": True}
