"""The code blocks of the last release's manual run on today's source, and print what it shows.

``python -m tests.released.test_manual`` stores today's blocks as those of the last release.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from docs._ext import snippets as reader
from tests.docs.blocks import check_blocks, choose_marks

ROOT = Path(__file__).resolve().parent.parent.parent
STORED = Path(__file__).with_name("manual.json")


@dataclass(frozen=True)
class Upgrade:
    """An upgrade step, applied to a block of the released manual.

    Attributes:
        page: Path of the page.
        line: Number of the block's first line.
        step: Words of the step under "Upgrading" in the changelog.
        old: Text in the block's code or output.
        new: What the step makes of that text.
    """

    page: str
    line: int
    step: str
    old: str
    new: str

    def apply(self, block: reader.Snippet) -> reader.Snippet:
        """Return the block after the step."""
        assert self.old in block.code + (block.output or ""), f"{self} does not fit its block"
        output = block.output and block.output.replace(self.old, self.new)
        return replace(block, code=block.code.replace(self.old, self.new), output=output)


UPGRADES: list[Upgrade] = []
"""Each block that an upgrade step changes."""


def read_todays_blocks() -> dict[str, list[reader.Snippet]]:
    """Return the blocks that run, by page."""
    found = {}
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        blocks = [b for b in reader.snippets(page.read_text(encoding="utf-8")) if not b.not_run]
        if blocks and "_build" not in page.parts:
            found[page.relative_to(ROOT).as_posix()] = blocks
    return found


TODAY = read_todays_blocks()
RELEASED = {
    page: [reader.Snippet(**block) for block in blocks]
    for page, blocks in json.loads(STORED.read_text(encoding="utf-8")).items()
}


def upgrade_blocks(page: str) -> list[reader.Snippet]:
    """Return the released blocks of a page after their upgrade steps."""
    blocks = {block.line: block for block in RELEASED[page]}
    for upgrade in UPGRADES:
        if upgrade.page == page:
            blocks[upgrade.line] = upgrade.apply(blocks[upgrade.line])
    return list(blocks.values())


def marked(page: str) -> Any:
    """Return a page as a parameter, whose id says if today's has other blocks: CI then runs it."""
    blocks = upgrade_blocks(page)
    released = [(block.code, block.output) for block in blocks]
    current = [(block.code, block.output) for block in TODAY.get(page, [])]
    name = page if released == current else f"{page}-edited"
    return pytest.param(page, marks=choose_marks(blocks), id=name)


@pytest.mark.slow
@pytest.mark.parametrize("page", [marked(page) for page in RELEASED])
def test_released_blocks_print_what_their_page_showed(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    check_blocks(Path("released", page), upgrade_blocks(page))


def test_each_changed_block_has_its_step_in_the_changelog():
    newest = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    steps = newest.partition("### Upgrading")[2].partition("\n### ")[0]
    assert [u for u in UPGRADES if u.step not in steps or u.page not in RELEASED] == []


def test_a_block_that_prints_something_else_needs_an_upgrade():
    block = reader.Snippet("print(1 + 2)", line=1, output="2\n")
    with pytest.raises(AssertionError, match="line 1 prints\n3"):
        check_blocks(Path("page.md"), [block])
    check_blocks(Path("page.md"), [Upgrade("page.md", 1, "", "1 + 2", "1 + 1").apply(block)])


if __name__ == "__main__":
    pages = {page: [asdict(block) for block in blocks] for page, blocks in TODAY.items()}
    STORED.write_text(json.dumps(pages, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
