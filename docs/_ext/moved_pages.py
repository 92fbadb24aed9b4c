"""Redirects the addresses of pages and sections that have moved."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # a test reads the tables below, in an environment without Sphinx
    from sphinx.application import Sphinx

MOVED: dict[str, str] = {
    "accuracy": "benchmarks#simulated-against-real-time",
    "checkpoints": "fault_tolerance#saving-and-resuming",
    "planning": "comparing#planning-a-training-run",
    "sharding": "scripts#sharded-models-fsdp",
}
"""The page, with an optional anchor, that has the contents of each removed one."""

MOVED_SECTIONS: dict[str, dict[str, tuple[str, ...]]] = {
    "reference/solve": {
        "reference/vectorization": (
            "steps-that-are-not-vectorized",
            "data-dependent-branches",
            "collectives-and-edge-arrays",
            "the-spot-check",
        ),
        "reference/checkpoints": (
            "checkpoints",
            "resuming",
            "changes-between-jobs",
            "signals",
            "ctrl-c",
            "runs-that-do-not-gather",
        ),
        "reference/timed_runs": (
            "timed-runs",
            "what-a-record-shows",
            "records-of-real-processes",
            "faults",
            "channels",
        ),
    },
}
"""For a page that was split, the anchors that each other page has taken over."""


def list_redirects(app: Sphinx) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the name, the context and the template of each redirecting page."""
    for old, new in MOVED.items():
        page, _, anchor = new.partition("#")
        target = app.builder.get_relative_uri(old, page)
        yield old, {"target": target, "anchor": anchor}, "moved.html"


def redirect_sections(app: Sphinx, page: str, *_: Any) -> None:
    """Give a page that was split a script that forwards the links to its former sections."""
    targets = {
        f"#{anchor}": app.builder.get_relative_uri(page, new)
        for new, anchors in MOVED_SECTIONS.get(page, {}).items()
        for anchor in anchors
    }
    if targets:
        script = "if (target) location.replace(target + location.hash);"
        app.add_js_file(
            None, body=f"{{ const target = {json.dumps(targets)}[location.hash]; {script} }}"
        )


def setup(app: Sphinx) -> dict[str, Any]:
    """Register the redirects."""
    app.connect("html-collect-pages", list_redirects)
    app.connect("html-page-context", redirect_sections)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
