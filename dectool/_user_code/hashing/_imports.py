"""Finds the user's files that code imports when it runs, without importing them."""

from __future__ import annotations

import dis
import importlib.util
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import CodeType

from dectool._utils._installed import is_installed
from dectool._utils._origin import is_dectool


def add_imported_files(code: CodeType, package: str | None, files: dict[str, bytes]) -> None:
    """Add the source of each module of the user's that code imports, directly or not, by name."""
    for name in list_imports(code, package):
        if name in files or (file := find_file(name)) is None:
            continue
        with suppress(OSError, SyntaxError, ValueError):  # the import itself reports these
            files[name] = file.read_bytes()
            parent = name if file.name == "__init__.py" else name.rpartition(".")[0]
            add_imported_files(compile_source(files[name]), parent, files)


@lru_cache(256)
def compile_source(source: bytes) -> CodeType:
    """Return the code of a module, without the warnings that its import gives."""
    with warnings.catch_warnings(action="ignore"):
        return compile(source, "<source>", "exec", dont_inherit=True)


@lru_cache(4096)
def list_imports(code: CodeType, package: str | None) -> tuple[str, ...]:
    """Return the dotted names that import statements mention, which need not all be modules."""
    names: list[str] = []
    # Disassembling is slow, and most functions import nothing.
    decoded = dis.get_instructions(code) if dis.opmap["IMPORT_NAME"] in code.co_code else ()
    steps = [step for step in decoded if step.opname != "EXTENDED_ARG"]
    for level, members, step in zip(steps, steps[1:], steps[2:], strict=False):
        if step.opname == "IMPORT_NAME":
            with suppress(ImportError):
                name = importlib.util.resolve_name("." * level.argval + step.argval, package)
                names += list_with_parents(name)
                names += [f"{name}.{member}" for member in members.argval or ()]
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += list_imports(constant, package)
    return tuple(names)


def list_with_parents(name: str) -> Iterator[str]:
    """Yield the name of a module, and those of the packages that contain it."""
    while name:
        yield name
        name = name.rpartition(".")[0]


def find_file(name: str) -> Path | None:
    """Return the source file of a module, if it is the user's."""
    top, *parts = name.split(".")
    try:
        # For a dotted name, this function would import the parents.
        spec = None if is_dectool(top) or top == "__main__" else importlib.util.find_spec(top)
    except ImportError, ValueError:
        return None
    if spec is None:
        return None
    candidates = [] if parts else [Path(spec.origin or "")]
    for location in spec.submodule_search_locations or () if parts else ():
        path = Path(location, *parts)
        candidates += [path / "__init__.py", path.with_suffix(".py")]
    sources = (file for file in candidates if file.suffix == ".py" and file.is_file())
    return next((file for file in sources if not is_installed(str(file))), None)
