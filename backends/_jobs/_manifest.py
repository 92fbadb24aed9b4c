"""Checks that a process which has received a job has the caller's version of the user's modules."""

from __future__ import annotations

import importlib
import secrets
import sys
from collections.abc import Hashable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from types import FunctionType
from typing import Any, NamedTuple

from dectool._user_code._modules import find_loaded
from dectool._user_code.hashing._fingerprint import Fingerprint, Variable, hash_variable
from dectool._utils._text import listing

_differences: dict[tuple[str, str], list[Variable]] = {}
"""The results of this process's checks, by the token of a manifest and the name of a module."""

_versions: dict[str, str] = {}
"""The version of each module in the latest job that this process has received."""


class Manifest(NamedTuple):
    """What some jobs use of the modules that their receiver imports.

    Attributes:
        token: A random name for these jobs.
        hashes: The hash of each variable in the caller, by module and name.
        ties: For each of those variables, the names among them for the same mutable object.
        imports: The modules that the jobs import only as they run.
        versions: The hash of each module's file and of the changes that are sent for it.
    """

    token: str
    hashes: Mapping[str, Mapping[str, str]]
    ties: Mapping[Variable, list[str]]
    imports: frozenset[str]
    versions: Mapping[str, str]

    def find_differences(self) -> list[Variable]:
        """Return the variables that have other values in this process, once a job is unpickled.

        Each module is checked before its first job, which may fill its caches.
        """
        differences = []
        for module, hashes in self.hashes.items():
            if module in self.imports:
                with suppress(Exception):  # the job reports it, if it gets there
                    importlib.import_module(module)
            # What a job uses of a module that it has not imported has come by value.
            if (self.token, module) not in _differences and module in sys.modules:
                scope = vars(sys.modules[module])
                _differences[self.token, module] = [
                    (module, name)
                    for name, expected in hashes.items()
                    if name not in scope
                    or hash_variable(scope[name]) != expected
                    or _list_ties(module, name, hashes) != self.ties[module, name]
                ]
            differences += _differences.get((self.token, module), [])
        return differences

    def unload_stale_modules(self) -> None:
        """Forget the user's modules if an earlier job of this process had another version."""
        if any(_versions.get(name, new) != new for name, new in self.versions.items()):
            for name in find_loaded():
                del sys.modules[name]
            _versions.clear()
            _differences.clear()
            importlib.invalidate_caches()
        _versions.update(self.versions)


def find_used(value: Any) -> Fingerprint:
    """Return what a value uses of the user's code; nothing if it cannot be inspected."""
    try:
        return Fingerprint(value, reads_arrays=False)
    except Exception:  # any object may be an argument, and none must keep a run from starting
        return Fingerprint(None)


def create_manifest(used: Fingerprint) -> Manifest:
    """Return the manifest of the jobs with a fingerprint."""
    loaded = find_loaded()
    hashes: dict[str, dict[str, str]] = {}
    for (module, name), value in used.variables.items():
        scope = getattr(sys.modules.get(module), "__dict__", {})
        # An import hook, such as pytest's, compiles a file differently in this process.
        is_comparable = module in loaded or not isinstance(value, FunctionType | type)
        if module != "__main__" and scope.get("__spec__") and name in scope and is_comparable:
            with suppress(Exception):
                hashes.setdefault(module, {})[name] = hash_variable(scope[name])
    sources = dict(used.imports)
    for module in used.list_modules() & loaded.keys():
        with suppress(OSError):
            sources[module] = Path(loaded[module].origin).read_bytes()
    versions = {
        module: hash_variable([source, *(c for c in used.changes.items() if c[0][0] == module)])
        for module, source in sources.items()
    }
    ties = {
        (module, name): _list_ties(module, name, names)
        for module, names in hashes.items()
        for name in names
    }
    return Manifest(secrets.token_hex(8), hashes, ties, frozenset(used.imports), versions)


def _list_ties(module: str, name: str, names: Iterable[str]) -> list[str]:
    """Return those among some variables of a module that are the same mutable object as one."""
    scope = vars(sys.modules[module])
    value = scope[name]
    is_mutable = not isinstance(value, Hashable) or hasattr(value, "__dict__")
    return [other for other in names if is_mutable and scope.get(other) is value]


def name_variables(variables: Iterable[Variable]) -> str:
    """Return some variables as the user writes them."""
    return listing([".".join(name).removeprefix("__main__.") for name in variables], most=4)
