"""Decides whether a further call of a user's code can be hidden, and hides it.

Prints, logs and warnings are muted, and changes to lists, attributes and variables are undone. Code
that may do anything else, such as write a file or advance an iterator, is not called again.
"""

from __future__ import annotations

import array
import io
import logging
import re
import sys
import threading
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from functools import lru_cache
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, cast, final

import numpy as np

from dectool._batched._values import Batched
from dectool._user_code._code import (
    globals_in,
    is_user_module,
    is_written,
    list_codes,
    list_instructions,
    names_in,
)
from dectool._user_code._effects import find_data
from dectool._user_code._undo import prepare_undo
from dectool._user_code._walk import walk
from dectool._utils._optional import is_tensor
from dectool._utils._patches import MUTED_LOGS
from dectool._utils._scopes import set_attribute

_PACKAGES = frozenset({
    "__future__", "abc", "argparse", "array", "bisect", "builtins", "cmath", "collections",
    "contextlib", "copy", "dataclasses", "decimal", "dectool", "enum", "fractions", "functools",
    "heapq", "inspect", "itertools", "json", "math", "networkx", "numbers", "numpy",
    "operator", "pickle", "re", "scipy", "sklearn", "statistics", "string", "struct", "sys",
    "torch", "types", "typing", "warnings", "weakref", "zlib",
})  # fmt: skip
"""Packages whose functions have no lasting effect, unless ``_EFFECTS`` matches their names."""
_CLOCKS = frozenset({"datetime", "time", "timeit"})
_MUTED = _CLOCKS | {"logging"}
"""Packages of which a repeated call leaves no trace, though a run that starts over would."""
_EFFECTS = re.compile(
    r"save(z|z_compressed|txt|mat|_npz)?|dump|dump_\w+_file|(mm|hb_)?write(lines|_\w+)?|\w*Writer|"
    r"(open_)?memmap|open|(to|from_|netcdf_)file|export|draw_networkx\w*|fetch_\w+|hub|"
    r"\w*Handler|distributed|modules|stdin|__std\w+__"
)
_KEYWORDS = frozenset({"checkpoint", "disp", "iprint"})
"""The options with which a solver writes a file, or prints from native code."""
_BUILTINS = frozenset({"__import__", "breakpoint", "eval", "exec", "globals", "input"})
"""The built-in functions whose effects are unknown."""
_HIDDEN_STATE = (
    io.IOBase, Iterator, array.array, bytearray, memoryview, np.memmap, Batched,
    np.random.BitGenerator, np.random.RandomState, np.random.SeedSequence,
)  # fmt: skip
"""What :func:`prepare_undo` cannot restore."""
_OF_THE_RUN = (
    "dectool._solve.",
    "dectool._studies.",
    "dectool._vectorizer.",
    "dectool.communicator.",
    "dectool.problems._oracle",
)
"""The modules of a run's communicator and oracle, which would really send and count."""
_MOST_BYTES = 1 << 23
"""Size of the data that is copied around each repeated call."""


def find_audible(code: Any) -> tuple[list[Any], bool]:
    """Return the objects of some code without its logs and clocks, and whether it has a clock."""
    parts = walk(code, lambda value, _: not issubclass(type(value), logging.Logger)).values()
    packages = [(part.value, _name_package(part.value)) for part in parts]
    reachable = [value for value, package in packages if package not in _MUTED]
    names = {package for _, package in packages}
    names.update(*(_list_imports(value.__code__) for value in reachable if is_written(value)))
    return reachable, not _CLOCKS.isdisjoint(names)


def _name_package(value: Any) -> str | None:
    """Return the module of a value, unless it is or makes a handler, which writes when called."""
    kind = type(value)
    if issubclass(kind, logging.Logger):
        return "logging"
    if kind is ModuleType:
        return str(value.__name__)
    owner = (
        value if issubclass(kind, (type, BuiltinFunctionType, FunctionType, MethodType)) else kind
    )
    is_handler = isinstance(owner, type) and issubclass(owner, logging.Handler)
    return None if is_handler else getattr(owner, "__module__", None)


def may_repeat(reachable: list[Any], changeable: list[Any], *, is_muted: bool = False) -> bool:
    """Return whether :func:`hide_effects` hides all that a call of some code does.

    Args:
        reachable: The objects that the code refers to.
        changeable: Those that it may change.
        is_muted: Whether the code may import the modules of logs and clocks.
    """
    codes = [value.__code__ for value in reachable if is_written(value)]
    names = {name for code in codes for name in names_in(code)}
    # Neither the gradients of parameters nor the order of a set can be restored.
    if "backward" in names and any(is_tensor(one) and one.requires_grad for one in changeable):
        return False
    # A call such as np.add.at writes even to a read-only array, of which no copy is made.
    has_ufunc = np.ufunc in map(type, (*reachable, *map(vars(np).get, names)))
    if "at" in names and has_ufunc and np.ndarray in map(type, reachable):
        return False
    if "pop" in names and set in map(type, changeable):
        return False
    imports = {name for code in codes for name in _list_imports(code)}
    if is_muted:
        imports -= _MUTED
    if any(map(_names_effect, codes)) or not all(map(_is_known, imports)):
        return False
    return all(map(_is_restorable, reachable)) and count_changeable(changeable) <= _MOST_BYTES


def is_constant(reachable: list[Any]) -> bool:
    """Return whether the code with these objects can change none of them."""
    data = find_data(reachable)
    return data is not None and not (data.writes_items and any(map(_is_changeable, data.values)))


def _is_changeable(value: Any) -> bool:
    return type(value) is not np.ndarray or value.flags.writeable


def count_changeable(reachable: list[Any]) -> int:
    """Return the size of the containers and writable arrays among some objects [byte]."""
    arrays = (value for value in reachable if type(value) is np.ndarray and value.flags.writeable)
    items = sum(len(value) for value in reachable if type(value) in (deque, dict, list, set))
    return 64 * items + sum(int(value.nbytes) for value in (*arrays, *filter(is_tensor, reachable)))


@lru_cache(1024)
def _list_imports(code: CodeType) -> list[str]:
    return [step.argval for step in list_instructions(code) if step.opname == "IMPORT_NAME"]


@lru_cache(1024)
def _names_effect(code: CodeType) -> bool:
    constants = [value for part in list_codes(code) for value in part.co_consts]
    texts = [value for value in constants if type(value) is str]
    keywords = [word for value in constants if type(value) is tuple for word in value]
    if _BUILTINS.intersection(globals_in(code)) or _KEYWORDS.intersection([*texts, *keywords]):
        return True
    return any(map(_EFFECTS.fullmatch, (*names_in(code), *texts)))


def _is_known(module: str) -> bool:
    return module.partition(".")[0].lstrip("_") in _PACKAGES or is_user_module(module)


def _is_restorable(value: Any) -> bool:
    kind = type(value)
    if kind in (bool, dict, float, int, list, str, tuple, np.ndarray) or value is None:
        return True
    if issubclass(kind, _HIDDEN_STATE) or hasattr(kind, "cache_info"):
        return False
    if is_tensor(value):
        return bool(value.is_contiguous())
    if kind is ModuleType:
        return _is_known(value.__name__) and not _EFFECTS.fullmatch(value.__name__.split(".")[-1])
    is_function = callable(value) and isinstance(getattr(value, "__name__", None), str)
    module = getattr(value if is_function else kind, "__module__", None) or "builtins"
    if is_function:
        return is_user_module(module) or (
            _is_known(module) and not _EFFECTS.fullmatch(value.__name__)
        )
    is_stream = kind.__name__ == "Generator" and kind is not np.random.Generator
    return _is_known(module) and not (is_stream or module.startswith(_OF_THE_RUN))


@final
class _Muted:
    """A stream that drops what the creating thread writes."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._thread = threading.get_ident()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> Any:
        return len(text) if threading.get_ident() == self._thread else self._stream.write(text)


@contextmanager
def hide_effects(changeable: list[Any]) -> Iterator[None]:
    """Mute the prints, logs and warnings of a block, and undo its changes to some objects."""
    MUTED_LOGS.check("handle")
    thread = threading.get_ident()
    handle = logging.Logger.handle

    def handle_others(logger: logging.Logger, record: logging.LogRecord) -> None:
        if threading.get_ident() != thread:
            handle(logger, record)

    with ExitStack() as stack:
        stack.callback(prepare_undo(changeable))
        with (
            redirect_stdout(cast(Any, _Muted(sys.stdout))),
            redirect_stderr(cast(Any, _Muted(sys.stderr))),
            # A change of the filters would let Python show earlier warnings again.
            set_attribute(warnings, "showwarning", lambda *args, **options: None),
            # Unlike logging.disable, this leaves the result of isEnabledFor as it is.
            set_attribute(logging.Logger, "handle", handle_others),
        ):
            yield
