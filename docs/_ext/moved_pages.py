"""Redirects the addresses of pages that are part of another page."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from sphinx.application import Sphinx

MOVED: dict[str, str] = {
    "accuracy": "benchmarks#simulated-against-real-time",
    "checkpoints": "fault_tolerance#saving-and-resuming",
    "planning": "comparing#planning-a-training-run",
    "sharding": "scripts#sharded-models-fsdp",
}
"""The page, with an optional anchor, that has the contents of each removed one."""


def list_redirects(app: Sphinx) -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the name, the context and the template of each redirecting page."""
    for old, new in MOVED.items():
        page, _, anchor = new.partition("#")
        target = app.builder.get_relative_uri(old, page)
        yield old, {"target": target, "anchor": anchor}, "moved.html"


def setup(app: Sphinx) -> dict[str, Any]:
    """Register the redirects."""
    app.connect("html-collect-pages", list_redirects)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
