"""The class or object that ``FILE.py:NAME`` names, with options as in ``FILE.py:NAME:lr=0.1``.

The file's module is kept out of ``sys.modules``. Its definitions then reach every other process by
value, as those of a notebook do, so no rank or host reads the file. The modules that it imports
are imported by the ranks, like any other module of the user's.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import cache_from_source
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, final

from dectool._io._paths import expand_home
from dectool._user_code._annotations import read_signature
from dectool._user_code._code import NAMED_FILE
from dectool._user_code._loading import annotate_errors, compile_file, extend_path, import_file
from dectool._user_code.hashing._imports import add_imported_files
from dectool._utils import _spec
from dectool._utils._spec import Convert
from dectool._utils._system import split_path
from dectool._utils._text import listing, nearest
from dectool.errors import ArgumentError, ArgumentTypeError

_NUMBERS = (int, float, "int", "float")
"""Annotations, evaluated or not, of the options that take no other text than a number."""


class _LoadedFile(NamedTuple):
    """A file's module, and the contents of that file and of the user's modules that it imports."""

    module: ModuleType
    source: bytes
    imported: Mapping[str, bytes]


_loaded: dict[Path, _LoadedFile] = {}

_siblings: dict[str, tuple[Path, bytes]] = {}
"""The file and the contents of each module that was first imported by a named file."""


@final
@dataclass(frozen=True)
class Named:
    """A class or an object of a user's file.

    Attributes:
        label: ``FILE.py:NAME``, as it was written.
        value: The class or the object.
        options: The text after the name.
    """

    label: str
    value: Any
    options: str

    @property
    def kind(self) -> Any:
        """The class, or that of the object."""
        return self.value if isinstance(self.value, type) else type(self.value)

    @property
    def parameters(self) -> dict[str, inspect.Parameter]:
        """The arguments of the class that have a name; none for an object."""
        if not isinstance(self.value, type):
            return {}
        return {
            name: parameter
            for name, parameter in read_signature(self.value).parameters.items()
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
        }

    def parse_options(self, what: str, special: Mapping[str, Convert]) -> dict[str, Any]:
        """Return the options by name.

        Args:
            what: Kind of the object, for messages.
            special: The parsers of options whose text is more than a number or a word.
        """
        self._check_takes(self.options)
        parameters = self.parameters
        converters = {
            name: special.get(name) or _choose_converter(parameter)
            for name, parameter in parameters.items()
        }
        example = f"{self.label}:{next(iter(parameters))}=VALUE" if parameters else self.label
        form = _spec.Form(dict, converters, example, nests=True)
        with _spec.explain_errors(what, f"{self.label}:{self.options}", example):
            return _spec.parse_arguments(form, self.options)

    def build(self, /, **options: Any) -> Any:
        """Return the object, or an instance of the class.

        Raises:
            ArgumentError: An option is unknown or missing.
        """
        self._check_takes(",".join(f"{name}={value}" for name, value in options.items()))
        if not isinstance(self.value, type):
            return self.value
        parameters = self.parameters
        for name in options:
            if name not in parameters:
                choices = nearest(name, parameters) if parameters else "it has none"
                raise ArgumentError(f"{self.label} has no parameter {name!r}; {choices}")
        for name, parameter in parameters.items():
            if parameter.default is parameter.empty and name not in options:
                raise ArgumentError(f"{self.label} needs {name}; write {self.label}:{name}=VALUE")
        return self.value(**options)

    def _check_takes(self, options: str) -> None:
        if options and not isinstance(self.value, type):
            raise ArgumentError(
                f"{self.label} is an object, so it takes no options; omit {options}, or name its "
                f"class, {self.kind.__name__}"
            )


def names_file(text: str) -> bool:
    """Return whether a text begins with the path of a Python file.

    Example:
        >>> names_file("methods/mine.py:Mine:lr=0.1"), names_file("pernode:mine.py:Mine")
        (True, False)
    """
    return split_path(text)[0].strip().endswith(".py")


def find_named(text: str, bases: tuple[type, ...]) -> Named:
    """Run the file of ``FILE.py:NAME:OPTIONS``, and return its subclass or instance of ``bases``.

    Raises:
        ArgumentError: The file or the name is missing.
        ArgumentTypeError: The name is that of something else, or of an abstract class.
        DataError: The file is not valid Python.
    """
    written, rest = map(str.strip, split_path(text))
    name, _, options = (part.strip() for part in rest.partition(":"))
    label = f"{written}:{name}"
    file = Path(expand_home(written))
    if not file.is_file():
        raise ArgumentError(
            f"{label}: there is no file {file.absolute()}; give its path from the working "
            "directory, or an absolute one"
        )
    members = vars(_load(file))
    wanted = " or ".join(base.__name__ for base in bases)
    usable = [
        key
        for key, member in members.items()
        if _is_of(member, bases) and not inspect.isabstract(member)
    ]
    choices = f"name one of {listing(usable)}" if usable else f"define a subclass of {wanted} there"
    if not name:
        raise ArgumentError(f"{written} needs a name, as in {written}:NAME; {choices}")
    if name not in members:
        fix = nearest(name, usable) if usable else choices
        raise ArgumentError(f"{written} has no {wanted} {name!r}; {fix}")
    value = members[name]
    if not _is_of(value, bases):
        kind = "class" if isinstance(value, type) else type(value).__name__
        raise ArgumentTypeError(f"{label} is no {wanted}, but a {kind}; {choices}")
    if inspect.isabstract(value):
        missing = listing(sorted(value.__abstractmethods__))
        raise ArgumentTypeError(f"{label} is abstract; define {missing} in it, or name a subclass")
    return Named(label, value, options)


def refuse_namesakes(file: Path) -> None:
    """Raise if a file would get a module from beside a named file, in place of its own sibling."""
    folder = file.resolve().parent
    for name in _list_imported(file):
        if name not in _siblings:
            continue
        taken = _siblings[name][0]
        for own in (folder / f"{name}.py", folder / name / "__init__.py"):
            if own.is_file() and not own.samefile(taken):
                raise ArgumentError(
                    f"{file} imports {own}, but the module {name!r} is already {taken}; rename "
                    "one of them, or move them into packages"
                )


def _is_of(value: Any, bases: tuple[type, ...]) -> bool:
    return issubclass(value if isinstance(value, type) else type(value), bases)


def _choose_converter(parameter: inspect.Parameter) -> Convert:
    """Return the parser of an option's text, from its annotation."""
    if parameter.annotation in (str, "str"):
        return str

    def convert(text: str) -> Any:
        if text.lower() == "none":
            return None
        if parameter.name == "compressor":
            from dectool.compression._registry import get  # `import dectool` stays light

            return get(text.replace(";", ","))
        value = _spec.parse_value(text)
        if isinstance(value, str) and parameter.annotation in _NUMBERS:
            raise ArgumentError(f"{parameter.name}={text!r} must be a number")
        if isinstance(value, str) and parameter.annotation in (bool, "bool"):
            raise ArgumentError(f"{parameter.name}={text!r} must be true or false")
        return value

    return convert


def _load(file: Path) -> ModuleType:
    """Return the module of a file, which runs again only after an edit of it or of its imports."""
    _forget_edited_siblings()
    refuse_namesakes(file)
    source = file.read_bytes()
    imported = _list_imported(file)
    known = _loaded.get(file.resolve())
    folder = str(file.resolve().parent)
    if imported and folder not in sys.path:
        sys.path.insert(0, folder)  # ranks get this path, and import those modules from it
    if known is not None and (known.source, known.imported) == (source, imported):
        return known.module
    new_names = imported.keys() - sys.modules.keys()
    try:
        with extend_path(file), annotate_errors(file):
            module = import_file(file, NAMED_FILE)
    finally:
        sys.modules.pop(NAMED_FILE + file.stem, None)
    for name in new_names & sys.modules.keys():
        _siblings[name] = Path(str(sys.modules[name].__file__)), imported[name]
    _loaded[file.resolve()] = _LoadedFile(module, source, imported)
    return module


def _list_imported(file: Path) -> dict[str, bytes]:
    """Return the source of each module of the user's that a file imports, directly or not."""
    imported: dict[str, bytes] = {}
    importlib.invalidate_caches()
    with extend_path(file):
        add_imported_files(compile_file(file), None, imported)
    return imported


def _forget_edited_siblings() -> None:
    """Unload the modules that named files have imported, if one of them is edited or gone."""
    if all(file.is_file() and file.read_bytes() == source for file, source in _siblings.values()):
        return
    for name, (file, _) in _siblings.items():
        sys.modules.pop(name, None)
        # Python's cache misses an edit within the same second that keeps the size.
        with suppress(OSError):
            Path(cache_from_source(str(file))).unlink()
    _siblings.clear()
    _loaded.clear()
