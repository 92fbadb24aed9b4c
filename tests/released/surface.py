"""What the manual shows, as text: one line for each name, with its arguments, and for each flag.

After ``make docs``, ``python -m tests.released.surface docs/_build/html`` prints it.
"""

from __future__ import annotations

import html
import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from typer.main import get_command

import dectool

PROGRAMS = ("dectool.__main__", "dectool.testing.__main__")
OTHER_PAGES = ("_modules", "architecture.html", "changelog.html", "contributing.html")
"""Parts of the site that describe the source or the past, and so promise nothing."""


class Manual:
    """The names that the HTML pages of a manual show."""

    def __init__(self, folder: Path) -> None:
        pages = [p for p in folder.rglob("*.html") if set(p.parts).isdisjoint(OTHER_PAGES)]
        markup = "\n".join(page.read_text(encoding="utf-8") for page in pages)
        spans = re.findall(r"<(code|pre|dt)\b[^>]*>(.*?)</\1>", markup, re.DOTALL)
        self._entries = set(re.findall(r'<dt [^>]*id="(dectool[\w.]+)"', markup))
        self._code = html.unescape(re.sub(r"<[^>]+>", "", "\n".join(text for _, text in spans)))
        self._words = set(re.findall(r"\w+", self._code))

    def list_names(self, module: Any) -> list[str]:
        """Return the names of a module that the API reference has, or that some code uses."""
        path = module.__name__
        if _is_compatibility_layer(path):
            return names_of(module)
        entries = {name for name in dir(module) if f"{path}.{name}" in self._entries}
        return sorted(entries | {name for name in names_of(module) if self._uses(path, name)})

    def _uses(self, module: str, name: str) -> bool:
        attribute = rf"\b{re.escape(module.removeprefix('dectool.'))}\.{name}\b"
        imported = rf"from {re.escape(module)} import .*\b{name}\b"
        return name in self._words and bool(re.search(f"{attribute}|{imported}", self._code))

    def shows_member(self, module: str, member: str) -> bool:
        """Return whether some code or signature has the name of a method or property."""
        return _is_compatibility_layer(module) or member in self._words


def _is_compatibility_layer(module: str) -> bool:
    """The manual promises the interfaces of BlueFog and BAGUA without listing them."""
    return module.startswith("dectool.compat.")


def modules() -> Iterator[Any]:
    """Yield the modules whose names have no underscore in front, nor those of their packages."""
    yield dectool
    for found in pkgutil.walk_packages(dectool.__path__, "dectool."):
        if found.name not in PROGRAMS and not any(p[0] == "_" for p in found.name.split(".")):
            yield importlib.import_module(found.name)


def names_of(module: Any) -> list[str]:
    """Return the public names of a module: those that it lists, or defines itself."""
    if hasattr(module, "__all__"):
        return sorted(module.__all__)
    own = (n for n, v in vars(module).items() if getattr(v, "__module__", "") == module.__name__)
    return sorted(name for name in own if not name.startswith("_"))


def arguments(value: Any) -> str:
    """Return the arguments of a callable, a ``=`` behind those that may be left out."""
    if inspect.isabstract(value):
        return ""
    try:
        parameters = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return ""
    found, named = [], False
    for one in parameters:
        if one.name in ("self", "cls"):
            continue
        if one.kind is one.VAR_POSITIONAL:
            found.append(f"*{one.name}")
            named = True
        elif one.kind is one.VAR_KEYWORD:
            found.append(f"**{one.name}")
        else:
            if one.kind is one.KEYWORD_ONLY and not named:
                found.append("*")
                named = True
            found.append(one.name + ("" if one.default is one.empty else "="))
    return f"({', '.join(found)})"


def members(owner: type) -> Iterator[tuple[str, str]]:
    """Yield the public methods and properties that a class defines itself, and their arguments."""
    for name in sorted(vars(owner)):
        if name.startswith("_"):
            continue
        value = vars(owner)[name]
        if isinstance(value, (staticmethod, classmethod)):
            value = getattr(owner, name)
        yield name, arguments(value) if inspect.isroutine(value) else ""


def surface(manual: Manual) -> dict[str, str]:
    """Return the arguments of every name that a manual shows, or nothing for what is not called."""
    found = {}
    seen = set()
    for module in modules():
        for name in manual.list_names(module):
            value = getattr(module, name)
            path = f"{module.__name__}:{name}"
            found[path] = arguments(value) if callable(value) else ""
            if not inspect.isclass(value):
                continue
            # Of a class that several modules offer, and of what others derive from, once.
            for base in value.__mro__:
                if base.__module__.partition(".")[0] == "dectool" and base not in seen:
                    seen.add(base)
                    for member, given in members(base):
                        if manual.shows_member(module.__name__, member):
                            found[f"{path}.{member}"] = given
    return found


def flags() -> set[str]:
    """Return the flags of every command, all of which the manual lists."""
    app: Any = get_command(importlib.import_module("dectool.cli._app").app)
    return {
        f"dectool.cli:{name} {flag}"
        for name, command in app.commands.items()
        for option in command.params
        for flag in option.opts
    }


if __name__ == "__main__":
    names = [path + given for path, given in surface(Manual(Path(sys.argv[1]))).items()]
    print(*sorted([*names, *flags()]), sep="\n")
