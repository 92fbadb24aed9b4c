"""The fingerprint of a job: a hash of its values, and of all the user's code that they refer to.

It names stored runs and checkpoints. The same walk lists the module-level variables that the job
uses, by which a worker checks that it has the caller's code.
"""

from __future__ import annotations

import random
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator
from itertools import chain
from types import FunctionType, ModuleType
from typing import Any, final

import numpy as np

from dectool._user_code._caches import CacheOwner, list_assigned
from dectool._user_code._code import globals_in, names_in
from dectool._user_code._deferred_imports import read_globals
from dectool._user_code._modules import changes
from dectool._user_code.hashing import _hashing
from dectool._user_code.hashing._hashing import Hasher, is_users
from dectool._user_code.hashing._imports import add_imported_files
from dectool._user_code.hashing._opaque_objects import list_hidden
from dectool._utils._installed import is_installed
from dectool._utils._optional import is_tensor
from dectool._utils._origin import is_dectool

Variable = tuple[str, str]
"""The name of a module, and a name in it."""

_ANNOTATIONS = frozenset({"__annotations__", "get_annotations", "get_type_hints"})


def fingerprint(value: Any, root: str | None = None) -> str:
    """Return the hash of a value, with the user's source code and the globals that it refers to.

    The classes and modules of installed packages count only by name, and so do the functions of
    dectool and Python. dectool's objects count by their fields that differ from the defaults. A
    function without source counts by its bytecode, which only the same version of Python matches.
    Paths below ``root`` count relative to it.

    Example:
        >>> fingerprint(lambda x: x + 1) == fingerprint(lambda x: x + 1)
        True
        >>> fingerprint(lambda x: x + 1) == fingerprint(lambda x: x + 2)
        False
    """
    return Fingerprint(value, root).key


@final
class Fingerprint:
    """The hash of a value, and what it covers.

    Args:
        value: A job, or any part of one.
        root: Paths below this directory count relative to it.
        reads_arrays: Whether the contents of arrays count; only the keys need them.
        reads_generators: Whether the states of random generators count.
        parts: Fingerprints of parts of the value, with the same root. A part without code of the
            user's is not read again; the keys are the same, but other attributes leave it out.

    Attributes:
        key: See :func:`fingerprint`.
        earlier_key: The key of version 0.5, only for reading. It lacks the attributes of modules
            and functions, and the imports inside functions; without those, both keys are equal.
        functions: The user's functions and methods.
        variables: The module-level variables and definitions that they use.
        imports: The source of the user's modules that they import as they run, by name.
        changes: The settings and functions of all these modules that differ from their files.
        trainable: The flag ``requires_grad`` of each tensor as a digit, which the keys leave out.
        assigned: The values that were assigned to each problem's cached properties; likewise.
        hidden: The result of ``list_hidden`` for each reference to such an object; likewise.
        generators: The random generators, unless their states count.
    """

    def __init__(
        self,
        value: Any,
        root: str | None = None,
        *,
        reads_arrays: bool = True,
        reads_generators: bool = True,
        parts: Iterable[Fingerprint] = (),
    ) -> None:
        self.functions: list[FunctionType] = []
        self.variables: dict[Variable, Any] = {}
        self.imports: dict[str, bytes] = {}
        self.trainable = ""
        self.assigned: list[dict[str, Any]] = []
        self.generators: list[Any] = []
        self._hidden: list[Any] = []
        self._modules: dict[str, ModuleType] = {}
        self._classes: list[type] = []
        self._names: set[str] = set()
        self._reusable: dict[int, tuple[Any, bytes]] = {}
        self._reads_arrays = reads_arrays
        self._reads_generators = reads_generators
        hasher = Hasher(self._list_parts, root)
        for known in parts:
            hasher.known |= known._reusable
            self._names |= known._names
        self.earlier_key = hasher.digest(value).hex()
        # dectool's own wrapper may pickle a function as its path and its earlier key.
        for part, _ in list(hasher.known.values()):
            if is_dectool(type(part).__module__):
                hasher.digest(getattr(part, "__dict__", {}).get("__wrapped__"))
        extras: dict[tuple[str, ...], bytes] = {}
        # A hash may meet further functions, which name further attributes.
        while new := [item for item in self._list_attributes() if item[0] not in extras]:
            extras |= {name: hasher.digest(attribute) for name, attribute in new}
            self._hidden += [part for _, attribute in new for part in list_hidden(attribute)]
        extras |= {(name,): hasher.digest(source) for name, source in self.imports.items()}
        # Whether these modules are loaded yet must not change the key, so only their changes count.
        for name, change in changes(among=self.imports).items():
            extras[name] = hasher.digest(change)
        self.hidden = list(self._hidden)  # without those of the modules below
        self.key = self.earlier_key
        if extras:
            self.key = hasher.digest((self.earlier_key, sorted(extras.items()))).hex()
        for module in sorted(self.imports.keys() & sys.modules.keys()):
            hasher.digest(sys.modules[module])
        self.variables |= self._find_named()
        self.changes = changes(among=self.list_modules())
        # What the user's code adds to a key depends on the rest of the value.
        if not (self.functions or self._modules or hasher.has_cycle):
            self._reusable[id(value)] = value, hasher.digest(value)

    def list_modules(self) -> set[str]:
        """Return the names of the user's modules that the value depends on."""
        return {*self._modules, *self.imports, *(module for module, _ in self.variables)}

    def _list_parts(self, value: Any) -> Iterator[Any]:
        """Yield the parts of a value, and note the user's code among them."""
        if is_tensor(value) or (isinstance(value, np.ndarray) and not value.dtype.hasobject):
            if hasattr(value, "requires_grad"):
                self.trainable += str(int(value.requires_grad))
            if not self._reads_arrays:
                return
        if not self._reads_generators and is_generator(value):
            self.generators.append(value)
            return
        if isinstance(value, ModuleType):
            if is_users(value) or _is_users_namespace(value):
                self._modules[value.__name__] = value
        elif is_users(value):
            self._note_definition(value)
        elif issubclass(type(value), CacheOwner) and hasattr(type(value), "optimum"):
            self.assigned.append({name: vars(value)[name] for name in sorted(list_assigned(value))})
        for part in _hashing.list_parts(value):
            if type(part) is str:  # it may be an argument of getattr
                self._names.add(part)
            self._hidden += list_hidden(part)
            yield part

    def _note_definition(self, value: FunctionType | type) -> None:
        name = value.__qualname__.partition(".")[0]
        if name in (scope := getattr(sys.modules.get(value.__module__), "__dict__", {})):
            self.variables[value.__module__, name] = scope[name]
        if isinstance(value, type):
            self._classes.append(value)
        elif _hashing.has_users_code(value):
            code = value.__code__
            scope = read_globals(value)
            self.functions.append(value)
            self._names.update(names_in(code), (c for c in code.co_consts if type(c) is str))
            names = [name for name in globals_in(code) if name in scope and name[:2] != "__"]
            self.variables |= {(str(scope.get("__name__")), name): scope[name] for name in names}
            add_imported_files(code, scope.get("__package__"), self.imports)

    def _find_named(self) -> dict[Variable, Any]:
        """Return the attributes of the user's modules whose names occur in the code."""
        return {
            (module_name, name): vars(module)[name]
            for module_name, module in self._modules.items()
            for name in sorted(vars(module).keys() & self._names)
            if not name.startswith("__")
        }

    def _list_attributes(self) -> Iterator[tuple[tuple[str, ...], Any]]:
        """Yield the attributes that the hash of a module or function does not cover."""
        for (module, name), value in self._find_named().items():
            is_covered = is_users(self._modules[module]) and is_users(value)
            is_library = isinstance(value, ModuleType) and not (
                is_users(value) or _is_users_namespace(value)
            )
            if not (is_covered or is_library):
                yield (module, name), value
        for number, function in enumerate(self.functions):
            for name in sorted(vars(function).keys() & self._names):
                if not name.startswith("__"):
                    yield (str(number), name), vars(function)[name]
        if any(map(_may_read_annotations, self.functions)):
            for number, kind in enumerate(self._classes):
                yield ("annotations", str(number)), get_annotations(kind, format=Format.STRING)


def hash_variable(value: Any, *, reads_hidden: bool = True) -> str:
    """Return a hash of one variable that other processes of the same Python can repeat.

    A function counts by its bytecode, and without its globals, which are variables of their own.
    Hashes that earlier versions have stored lack the results of ``list_hidden``.
    """

    def list_parts(part: Any) -> Iterator[Any]:
        return chain(list_own_parts(part), list_hidden(part) if reads_hidden else ())

    return Hasher(list_parts, None).digest(value).hex()[:16]


def list_own_parts(value: Any) -> Iterator[Any]:
    """Yield the parts of a value for :func:`hash_variable`."""
    if isinstance(value, ModuleType):
        yield value.__name__
    elif isinstance(value, FunctionType) and _hashing.has_users_code(value):
        yield from (value.__code__, value.__defaults__, value.__kwdefaults__)
        yield {name: item for name, item in vars(value).items() if not name.startswith("__")}
        yield from _hashing.list_closure(value)
    else:
        yield from _hashing.list_parts(value)


def _may_read_annotations(function: FunctionType) -> bool:
    """Return whether a function may read a class's annotations, which its hash leaves out."""
    names = set(names_in(function.__code__))
    return bool(names & _ANNOTATIONS) or (
        "type" in names and bool(names & {"fields", "__dataclass_fields__"})
    )


def is_generator(value: Any) -> bool:
    """Return whether a value is a random generator of Python, NumPy or PyTorch."""
    if isinstance(value, np.random.Generator | np.random.RandomState | random.Random):
        return True
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Generator)


def _is_users_namespace(module: ModuleType) -> bool:
    """Return whether a module is a directory of the user's without ``__init__.py``."""
    scope = vars(module)
    if scope.get("__file__") or is_dectool(module.__name__):
        return False
    return any(not is_installed(path) for path in scope.get("__path__", ()))
