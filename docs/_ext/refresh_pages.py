"""Store the figures and generated tables of the manual's pages.

The image ``figures/NAME.png`` in a page is the last figure that the Python blocks above it draw.
The text between ``<!-- table: MODULE -->`` and ``<!-- end of table -->`` is a copy of the module's
main table in the API reference, for Markdown viewers.
"""

from __future__ import annotations

import argparse
import io
import re
import tempfile
from contextlib import chdir
from pathlib import Path
from types import ModuleType

import matplotlib as mpl
from matplotlib import pyplot

from docs._ext.plain_markdown import STORED_TABLE
from docs._ext.reference import format_main_table
from docs._ext.snippets import Snippet, run, script, snippets
from docs._ext.stored import digest_code, shrink_png

DOCS = Path(__file__).resolve().parents[1]
PAGES = sorted([*DOCS.glob("*.md"), *DOCS.glob("reference/*.md"), *DOCS.glob("api/*.md")])


def find_figures(page: Path) -> dict[Path, list[Snippet]]:
    """Return the files of a page's figures, each with all blocks that run above it."""
    text = page.read_text(encoding="utf-8")
    figures = {}
    for image in re.finditer(r"!\[.*\]\((figures/.+\.png)\)", text):
        above = snippets(text[: image.start()])
        figures[page.parent / image[1]] = [block for block in above if not block.not_run]
    return figures


def draw_figures(page: Path) -> None:
    """Run the blocks of a page in an empty working directory, and store its figures."""
    module = ModuleType("__main__")
    finished = 0
    with (
        tempfile.TemporaryDirectory() as directory,
        chdir(directory),
        script(module),
        mpl.rc_context({"figure.figsize": (7.0, 3.8)}),
    ):
        for file, blocks in find_figures(page).items():
            for block in blocks[finished:]:
                run(block, page, module)
            finished = len(blocks)
            if not pyplot.get_fignums():
                raise ValueError(f"{page.name}: the Python blocks above {file.name} draw nothing")
            image = io.BytesIO()
            pyplot.savefig(image, format="png", dpi=120)
            pyplot.close("all")
            digest = digest_code(block.code for block in blocks)
            file.parent.mkdir(exist_ok=True)
            file.write_bytes(shrink_png(image.getvalue(), digest))


def fill_tables(text: str) -> str:
    """Return the text of a page with current tables."""
    return STORED_TABLE.sub(
        lambda table: f"{table['start']}\n\n{format_main_table(table['module'])}\n\n{table['end']}",
        text,
    )


def main() -> None:
    """Refresh the pages that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pages", nargs="*", help="such as docs/plots.md; by default, all pages")
    pages = [Path(name).resolve() for name in parser.parse_args().pages]
    for page in pages:
        if page not in PAGES:
            parser.error(f"{page} is not a page of the manual; pass a path such as docs/plots.md")
    mpl.use("Agg")
    for page in pages or PAGES:
        print(page.relative_to(DOCS.parent), flush=True)
        text = page.read_text(encoding="utf-8")
        if (filled := fill_tables(text)) != text:
            page.write_text(filled, encoding="utf-8", newline="\n")
        draw_figures(page)


if __name__ == "__main__":
    main()
