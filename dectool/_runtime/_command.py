"""What identifies the command of an elastic run, and the name that the run gets from it.

Invariant: a description depends neither on the path of the user's directory nor on the version of
dectool, so a run can be moved and upgraded. The name leaves out the code and the number of
workers: a change of those finds the same run, which then asks what to do.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import os
import re
import shlex
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import CodeType
from typing import Any

import numpy as np

from dectool._io._run_directory import VALUE, Command, hash_text
from dectool._user_code._code import list_instructions

_DEPTH = 5
"""Levels of containers and objects that count in a description."""

_LONGEST = 80
"""Number of characters of a description that an error message shows."""


def describe_script(
    file: str | os.PathLike[str],
    arguments: Sequence[str],
    *,
    module: str | None = None,
    **settings: object,
) -> Command:
    """Return the command of a script that each worker reads as it starts.

    Args:
        file: Its main file.
        arguments: Its arguments.
        module: Its name, if it is run as with ``python -m``.
        **settings: Whatever else makes another run, such as the strategy.
    """
    path = Path(file).resolve()
    root = Path.cwd().resolve() if module and path.is_relative_to(Path.cwd()) else path.parent
    texts = {"arguments": shlex.join(arguments), **_describe_settings(settings)}
    name = _name(module or path.stem, texts)
    return Command(name, texts, str(root), str(path.relative_to(root)))


def describe_process(seed: int) -> Command:
    """Return the command of this process, which another launcher has started."""
    # torch.distributed.launch passes each rank its own.
    arguments = [word for word in sys.argv[1:] if not re.match(r"--local[-_]rank=", word)]
    if (file := getattr(sys.modules["__main__"], "__file__", None)) is None:
        texts = {"arguments": shlex.join(arguments), "seed": str(seed)}
        return Command(_name("run", texts), texts)
    return describe_script(file, arguments, seed=seed)


def describe_call(program: Callable[..., Any], args: Sequence[Any], seed: int) -> Command:
    """Return the command of a function, which the workers get from their launcher."""
    function = program
    while isinstance(function, functools.partial):
        function = function.func
    label = getattr(function, "__name__", type(function).__name__)
    texts = _describe_settings({"arguments": (program, *args), "seed": seed})
    try:
        source = inspect.getsource(function if inspect.isroutine(function) else type(function))
    except OSError, TypeError:
        source = ""
    sent_code = {f"{label}()": hash_text(source.encode())}
    sent_code |= hash_used(program, args)
    return Command(_name(label, texts), texts, sent_code=sent_code, may_share_name=True)


def hash_used(program: object, args: Sequence[Any]) -> dict[str, str]:
    """Return a hash for each function, file and variable of the user's that a call refers to."""
    from dectool._user_code.hashing._fingerprint import hash_variable
    from dectool._user_code.hashing._source_text import describe_source
    from dectool.backends._jobs._manifest import find_used

    used = find_used((program, args))
    parts: defaultdict[str, list[Any]] = defaultdict(list)
    for function in used.functions:
        code = function.__code__
        parts[f"definition of {code.co_qualname}()"].append(describe_source(function) or code)
    for module, source in used.imports.items():
        parts[f"module {module}"].append(source)
    for (module, name), value in used.variables.items():
        if module not in used.imports:  # such a module may or may not be loaded yet
            parts[f"{VALUE}{name}"].append(value)
    if used.hidden:
        parts[f"{VALUE}a ufunc or similar object"].append(used.hidden)
    hashes = {}
    for name, values in parts.items():
        with suppress(Exception):  # as in `describe`
            digests = (hash_variable(value, reads_hidden=value is used.hidden) for value in values)
            hashes[name] = hash_variable(frozenset(digests))
    return hashes


def _describe_settings(settings: Mapping[str, object]) -> dict[str, str]:
    """Return a short text for each value; one that is cut short ends with a hash of the whole."""
    texts = {}
    for name, value in settings.items():
        text = value if isinstance(value, str) else "" if value is None else describe(value)
        is_long = len(text) > _LONGEST
        texts[name] = f"{text[:_LONGEST]}... {hash_text(text.encode())}" if is_long else text
    return texts


def _name(label: str, texts: Mapping[str, str]) -> str:
    given = sorted((name, text) for name, text in texts.items() if text)
    stem = re.sub(r"[^\w.-]+", "", label).lstrip(".") or "run"
    return f"{stem}-{hash_text(repr(given).encode())[:8]}"


def describe(value: Any, depth: int = _DEPTH) -> str:
    """Return a text that is equal for equal values, in any process.

    Example:
        >>> describe([Path("data"), {"lr": 0.1}, {2, 1}])
        "['data', {'lr': 0.1}, {1, 2}]"
    """
    try:
        return _describe(value, depth)
    except Exception:  # any object may be an argument, and none must keep a run from starting
        return type(value).__name__


def _describe(value: Any, depth: int) -> str:
    inner = functools.partial(describe, depth=depth - 1)
    if value is None or isinstance(value, (bool, int, float, complex, str, range)):
        return repr(value)
    if isinstance(value, os.PathLike):
        return repr(os.fspath(value))
    if (data := _read_bytes(value)) is not None:
        return f"<data {hashlib.sha256(data).hexdigest()[:16]}>"
    if inspect.ismodule(value) or inspect.isclass(value):
        return str(value.__name__)
    if depth <= 0:
        return type(value).__name__
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(map(inner, value))}]"
    if isinstance(value, (set, frozenset)):
        return f"{{{', '.join(sorted(map(inner, value)))}}}"
    if isinstance(value, Mapping):
        items = sorted(f"{inner(key)}: {inner(item)}" for key, item in value.items())
        return f"{{{', '.join(items)}}}"
    fields = ", ".join(f"{name}={inner(item)}" for name, item in _list_fields(value).items())
    return f"{value.__name__ if inspect.isroutine(value) else type(value).__name__}({fields})"


def _read_bytes(value: Any) -> bytes | None:
    """Return the content of bytes, an array or a dense tensor."""
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        if value.is_meta or value.layout != torch.strided or value.is_quantized:
            return repr(value.shape).encode()
        value = value.detach().cpu().resolve_conj().contiguous().reshape(-1).clone()
        value = value.view(torch.uint8).numpy()
    if isinstance(value, (np.ndarray, np.generic)):
        return repr(value.tolist()).encode() if value.dtype.hasobject else value.tobytes()
    return value if isinstance(value, bytes) else None


def _list_fields(value: Any) -> Mapping[str, Any]:
    """Return what tells an object from others of its class, or a closure from others."""
    if isinstance(value, functools.partial):
        return {"function": value.func, "args": value.args, **value.keywords}
    if inspect.ismethod(value):
        return {"self": value.__self__}
    is_ours = str(getattr(value, "__module__", "")).partition(".")[0] == "dectool"
    if inspect.isfunction(value):
        return {} if is_ours else _list_variables(value)
    if dataclasses.is_dataclass(value):  # without defaults, since a later version may add fields
        fields = {field: getattr(value, field.name, None) for field in dataclasses.fields(value)}
        return {
            field.name: item
            for field, item in fields.items()
            if field.repr and not (is_ours and describe(item) == describe(field.default))
        }
    if is_ours:
        return {"name": getattr(value, "name", None)}
    return dict(sorted(getattr(value, "__dict__", {}).items()))


def _list_variables(function: Any) -> Mapping[str, Any]:
    """Return a function's defaults and closure, and in a main module the globals that it reads."""
    variables = {"defaults": function.__defaults__} if function.__defaults__ else {}
    for name in _list_globals(function.__code__) if function.__module__ == "__main__" else ():
        value = function.__globals__.get(name, print)  # a builtin
        if not (callable(value) or inspect.ismodule(value)):
            variables[name] = value
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it is empty
            variables[name] = cell.cell_contents
    return dict(sorted(variables.items()))


def _list_globals(code: CodeType) -> list[str]:
    return [step.argval for step in list_instructions(code) if step.opname == "LOAD_GLOBAL"]
