"""The manual's handwritten lists agree with the code, and with each other."""

import re
from pathlib import Path

import dectool
from docs._ext.moved_pages import MOVED_SECTIONS

ROOT = Path(__file__).resolve().parents[2]


def read(path):
    return (ROOT / path).read_text(encoding="utf-8")


def sources():
    return [file for top in ("dectool", "sim", "backends") for file in (ROOT / top).rglob("*.py")]


def test_every_environment_variable_is_listed():
    name = r"((?:DECTOOL|BLUEFOG|BAGUA)_[A-Z_]*[A-Z])"
    used = {found for file in sources() for found in re.findall(f'"{name}"', read(file))}
    listed = set(re.findall(f"`{name}`", read("docs/cli.md")))
    assert listed == used, "add or remove a row in docs/cli.md"


def test_the_sidebar_has_every_page_once():
    groups = re.findall(r":caption: .+?\n\n(.*?)```", read("docs/index.md"), re.DOTALL)
    generated = ("api/", "gallery/", "notebooks/")
    listed = [page for group in groups for page in group.split() if not page.startswith(generated)]
    pages = {page.stem for page in (ROOT / "docs").glob("*.md")} - {"index"}
    pages |= {f"reference/{page.stem}" for page in (ROOT / "docs/reference").glob("*.md")}
    assert sorted(listed) == sorted(pages), "add or remove a page in docs/index.md"


def test_moved_sections_are_on_their_new_pages():
    def list_anchors(page):
        titles = re.findall(r"^#+ (.+)", read(f"docs/{page}.md"), re.MULTILINE)
        return {title.lower().replace(" ", "-") for title in titles}

    for old, pages in MOVED_SECTIONS.items():
        for new, anchors in pages.items():
            sections = set(anchors) - {Path(new).name}  # that one has become the whole page
            assert sections <= list_anchors(new) - list_anchors(old)


def test_troubleshooting_quotes_messages_of_the_source():
    # Join the literals of a message that spans lines.
    source = re.sub(r'"\n\s*f?"', "", "\n".join(map(read, sources())))
    prose = re.sub(r"```.*?```|`.*?`", "", read("docs/troubleshooting.md"), flags=re.DOTALL)
    parts = [part for quote in re.findall(r'"(.+?)"', prose) for part in quote.split("…")]
    assert len(parts) > 20
    assert [part for part in parts if part not in source] == []


def test_the_citation_and_the_changelog_have_the_version():
    assert f"version = {{{dectool.__version__}}}" in read("docs/index.md")
    assert re.findall(r"^## (\d\S+)", read("CHANGELOG.md"), re.MULTILINE)[0] == dectool.__version__
