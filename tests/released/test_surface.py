"""Compatibility with the release: every name and argument of its manual still exists."""

from __future__ import annotations

import enum
import importlib
import re
from pathlib import Path

import pytest

from tests.released.surface import Manual, arguments, flags, surface

RELEASED = Path(__file__).with_name("surface.txt").read_text().splitlines()
"""What the manual of the last release shows; see ``surface.py``."""


def lost(then: str, now: str, *, named: bool = False) -> str:
    """Return what is wrong now with a call that was right, or nothing.

    Args:
        then: The arguments of the released function.
        now: Those of today's.
        named: Whether arguments are given by name alone.
    """
    before, after = (
        [part for part in text.strip("()").split(", ") if part] for text in (then, now)
    )
    names = {part.strip("*="): part for part in after}
    positions = [part.rstrip("=") for part in after]
    for place, part in enumerate(before):
        name = part.strip("*=")
        named = named or part == "*"
        if part.startswith("*"):
            continue
        if name not in names:
            return f"argument {name} is gone"
        if not named and positions[place] != name:
            return f"argument {name} is at another place"
    for name, part in names.items():
        known = name in {one.strip("*=") for one in before}
        if name and not part.startswith("*") and not part.endswith("=") and not known:
            return f"argument {name} is new, and must be given"
        if known and not part.endswith("=") and f"{name}=" in before:
            return f"argument {name} must be given now"
    return ""


@pytest.mark.slow
@pytest.mark.parametrize("module", sorted({line.partition(":")[0] for line in RELEASED}))
def test_released_names_and_arguments_are_there(module: str) -> None:
    here = importlib.import_module(module)
    problems = []
    for line in RELEASED:
        home, _, rest = line.partition(":")
        if home != module or " " in rest.partition("(")[0]:
            continue
        path, given = re.fullmatch(r"([\w.]+)(\(.*\))?", rest).groups()  # type: ignore[union-attr]
        value = here
        try:
            for name in path.split("."):
                value = getattr(value, name)
        except AttributeError:
            problems.append(f"{rest} is gone")
            continue
        # The signature of an enumeration is Python's own, and differs between its versions.
        if given is not None and callable(value) and not isinstance(value, enum.EnumType):
            words = lost(given, arguments(value), named=module.startswith("dectool.cli"))
            if words:
                problems.append(f"{rest}: {words}; it is {path}{arguments(value)}")
    assert not problems, "\n".join(problems)


def test_released_flags_are_there() -> None:
    released = {line for line in RELEASED if re.match(r"dectool\.cli:\w+ ", line)}
    assert len(released) == 243
    assert not released - flags()


@pytest.mark.slow
def test_the_surface_has_only_what_a_manual_shows(tmp_path: Path) -> None:
    entry = '<dt class="sig" id="dectool.History"><span>History</span></dt>'
    code = "<pre><span>topology</span>.<span>ring</span>(8)</pre> <code>history.rate()</code>"
    (tmp_path / "guide.html").write_text(f"{entry} {code} <p>topology.star, save</p>")
    (tmp_path / "architecture.html").write_text("<code>topology.torus</code>")
    shown = [path for path in surface(Manual(tmp_path)) if not path.startswith("dectool.compat.")]
    assert shown == ["dectool:History", "dectool:History.rate", "dectool.topology:ring"]


def test_what_counts_as_lost() -> None:
    assert lost("(a, b=, *, c=)", "(a, b=, d=, *, c=, e=)") == ""
    assert lost("(a, b=)", "(b=, a=)") == "argument a is at another place"
    assert lost("(a, *, c=)", "(a)") == "argument c is gone"
    assert lost("(a)", "(a, b)") == "argument b is new, and must be given"
    assert lost("(a=)", "(a)") == "argument a must be given now"
