"""Carries out the imports that a user's code defers, so that its modules can be examined.

Otherwise, a module's generators, variables and functions would appear only during a run, after all
checks. An import that fails is left to the code, which raises the error if it ever gets there.
"""

from __future__ import annotations

import importlib
import sys
import types
from contextlib import suppress
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from dectool._user_code._code import is_user_module, is_written, names_in
from dectool._user_code.hashing._imports import find_file, list_imports


def read_globals(function: FunctionType) -> dict[str, Any]:
    """Return the globals of a function, after resolving each ``lazy import`` that it names.

    That includes those in the user's modules that it names, as in ``helpers.solver``.
    """
    if sys.version_info >= (3, 15) and is_written(function):
        scopes = [function.__globals__]
        for scope in scopes:
            for name in names_in(function.__code__):
                if type(scope.get(name)) is types.LazyImportType:
                    with suppress(Exception):
                        scope[name] = scope[name].resolve()
                elif (submodule := f"{scope.get('__name__')}.{name}") in sys.lazy_modules:
                    _try_import(submodule)
                value = scope.get(name)
                is_own = type(value) is ModuleType and is_user_module(value.__name__)
                if is_own and id(vars(value)) not in map(id, scopes):
                    scopes.append(vars(value))
    return function.__globals__


def list_imported(function: FunctionType) -> tuple[str, ...]:
    """Return the absolute names in the import statements inside a function."""
    return list_imports(function.__code__, function.__globals__.get("__package__"))


def run_imports(function: FunctionType) -> None:
    """Import the user's modules that the import statements inside a function name."""
    for name in list_imported(function):
        file = None if name in sys.modules else find_file(name)
        # The running script would run a second time.
        if file and file != Path(getattr(sys.modules["__main__"], "__file__", "")):
            _try_import(name)


def _try_import(name: str) -> None:
    with suppress(Exception):
        importlib.import_module(name)
