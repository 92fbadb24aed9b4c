"""The inputs of the user's modules that code loads as it runs, which no key can cover in full.

A module runs once in a process, and serves all later runs. So its inputs are those of its import:
its file, and the variables and files that it has read then.
"""

from __future__ import annotations

import hashlib
import inspect
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from dectool._user_code._code import is_written, list_codes, names_in
from dectool._user_code._deferred_imports import list_imported
from dectool._user_code._environment import PREFIX, digest_variable, is_setting
from dectool._user_code._modules import find_loaded
from dectool._user_code.hashing._imports import compile_source, list_imports, list_with_parents
from dectool._utils._installed import is_installed

_OWN = os.path.join(os.path.dirname(os.path.dirname(__file__)), "")

_inputs: dict[str, dict[str, str]] = {}
"""The digests of each module's inputs by path, by the module's file."""
_codes: dict[str, CodeType] = {}
"""The code of each of those files."""


def note_execution(code: CodeType) -> dict[str, str]:
    """Note that some code is about to run; return its inputs so far if it is a user's module."""
    file = code.co_filename
    if code.co_name != "<module>" or not _is_users_source(file):
        return {}
    _inputs.pop(file := os.path.abspath(file), None)
    return find_module_inputs(list_imports(code, None)) | _read_inputs(file)


def note_input(path: str, digest: str) -> None:
    """Add an input to those of the module that is being imported, if any."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is not None and frame.f_code.co_filename in _inputs:
        _inputs[frame.f_code.co_filename][path] = digest


def forget_input(path: str) -> None:
    """Remove an input from those of all modules."""
    for digests in [*_inputs.values()]:
        digests.pop(path, None)


def find_module_inputs(names: Iterable[str]) -> dict[str, str]:
    """Return the inputs of the user's modules with some names, and of those that they import."""
    digests: dict[str, str] = {}
    seen = {"__main__"}
    pending = [parent for name in names for parent in list_with_parents(name)]
    for name in pending:
        scope = getattr(sys.modules.get(name), "__dict__", {})
        file = scope.get("__file__")
        if name not in seen and isinstance(file, str) and _is_users_source(file):
            seen.add(name)
            digests |= _read_inputs(file := os.path.abspath(file))
            if file in _codes:
                pending += list_imports(_codes[file], scope.get("__package__"))
    return digests


def find_function_inputs(values: Iterable[Any]) -> dict[str, str]:
    """Return the inputs of the modules that the user's functions among some values may use."""
    modules: list[str] = []
    digests: dict[str, str] = {}
    for value in filter(is_written, values):
        modules += list_imported(value)
        names = set(names_in(value.__code__))
        if "__import__" in names or {"sys", "modules"} <= names:  # no patch sees the name
            modules += find_loaded()
        file = value.__code__.co_filename
        if ("globals" in names or {"sys", "modules"} <= names) and _is_users_source(file):
            digests |= _read_inputs(os.path.abspath(file))  # it may use any of its definitions
    return digests | find_module_inputs(modules)


def _is_users_source(file: str) -> bool:
    return file.endswith(".py") and not file.startswith(_OWN) and not is_installed(file)


def _read_inputs(file: str) -> dict[str, str]:
    """Return the inputs of a module; if its import was not seen, as they are now."""
    if file not in _inputs:
        with suppress(OSError, SyntaxError, ValueError):  # it has been deleted or edited since
            source = Path(file).read_bytes()
            _codes[file] = compile_source(source)
            variables = [PREFIX + name for name in _list_variables(_codes[file])]
            _inputs[file] = {path: digest_variable(path) for path in variables}
            _inputs[file][file] = hashlib.sha256(source).hexdigest()
    return _inputs.get(file, {})


def _list_variables(module: CodeType) -> list[str]:
    """Return the environment variables that a module may read outside of its functions."""
    if {"environ", "getenv"}.isdisjoint(names_in(module)):
        return []
    bodies = [code for code in list_codes(module) if not code.co_flags & inspect.CO_OPTIMIZED]
    texts = [constant for code in bodies for constant in code.co_consts if type(constant) is str]
    return [text for text in texts if text.isidentifier() and text.isupper() and is_setting(text)]
