"""Imports a user's file by its path."""

from __future__ import annotations

import importlib.util
import linecache
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, ModuleType

from dectool.errors import DataError, DectoolError


def compile_file(file: Path) -> CodeType:
    """Return the present code of a file; a cached one may miss an edit within the same second."""
    try:
        return compile(file.read_bytes(), str(file.absolute()), "exec", dont_inherit=True)
    except SyntaxError as error:
        raise DataError(f"{file}, line {error.lineno}: {error.msg}") from error


def import_file(file: Path, prefix: str = "_dectool_run_") -> ModuleType:
    """Run a file as a module; ``prefix`` keeps a file such as random.py from shadowing one."""
    name = prefix + file.stem
    spec = importlib.util.spec_from_file_location(name, file)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    # The module is registered before it runs, because dataclasses look it up in sys.modules.
    sys.modules[name] = module
    try:
        exec(compile_file(file), vars(module))
    except SyntaxError as error:  # in a module that it imports
        raise DataError(f"{error.filename}, line {error.lineno}: {error.msg}") from error
    return module


@contextmanager
def extend_path(file: Path) -> Iterator[None]:
    """Put the file's directory on ``sys.path``, so that it can import sibling modules."""
    folder = str(file.resolve().parent)
    sys.path.insert(0, folder)
    try:
        yield
    finally:
        sys.path.remove(folder)


@contextmanager
def annotate_errors(file: Path) -> Iterator[None]:
    """Annotate errors from user code with the innermost traceback line in the file."""
    try:
        yield
    except DectoolError:
        raise
    except Exception as error:
        text = "".join(traceback.format_exception(error))  # includes a worker's traceback
        frames = re.findall(r'File "(.+)", line (\d+), in ', text)
        lines = [int(line) for name, line in frames if Path(name).resolve() == file.resolve()]
        if lines:
            source = linecache.getline(str(file), lines[-1]).strip()
            error.add_note(f"{file}, line {lines[-1]}: {source}")
        raise
