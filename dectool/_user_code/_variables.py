"""The variables of the user's modules that a job reaches, and their hashes in any process.

Ranks import these modules from their files: modules that are sent by value would define every class
twice. So each variable is compared with the rank's own. A function or class that a module defines
counts by name, and its parts (``_mutable_parts``) are variables of their own.
"""

from __future__ import annotations

import importlib
import sys
import types
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import _lru_cache_wrapper, reduce
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, final

from dectool._user_code._code import globals_in, list_codes, names_in
from dectool._user_code._deferred_imports import read_globals
from dectool._user_code._inputs import ABSENT
from dectool._user_code._lru_cache import Entry
from dectool._user_code._modules import changes, find_loaded, list_mentioned
from dectool._user_code._mutable_parts import find_fields, list_definition, list_state
from dectool._user_code.hashing._digest import Digest, Location, locate
from dectool._user_code.hashing._hashing import is_users
from dectool._user_code.hashing._imports import (
    add_imported_files,
    compile_source,
    list_with_parents,
)

_REFLECTIVE = frozenset({"getattr", "vars", "__dict__", "getmembers", "attrgetter"})
"""With these, code can read any variable of a module that it refers to."""
_OWN_SCOPE = frozenset({"globals", "eval", "exec"})
"""With these, it can read any variable of its own module."""
_UNRESOLVED = getattr(types, "LazyImportType", None)

_imported: dict[Location, str] = {}
"""On a rank, the hashes as its imports have left them; its programs may change the values."""
_opened: set[Location] = set()
"""On a rank, the records that are hashed field by field."""


class Changes(NamedTuple):
    """What a process must change in the user's modules before it runs a job.

    Attributes:
        values: The new values.
        deleted: The locations that must be empty.
        kept: By id, the locations of objects of which the process must use its own, such as a lock.
        modules: The names of the user's modules.
        imports: The modules to import first, since one may change another.
        subclasses: Classes that the job finds only through their bases.
        caches: Cached functions or their locations, and the results that they must hold.
        version: Rises if results that were cached in earlier jobs, or by an import, are outdated.
    """

    values: dict[Location, Any]
    deleted: list[Location]
    kept: dict[int, Location]
    modules: Container[str]
    imports: Collection[str] = ()
    subclasses: Sequence[type] = ()
    caches: Sequence[tuple[Any, list[Entry]]] = ()
    version: int = 0


@final
class Variables:
    """The variables that a job reaches in this process; uncertain uses are included.

    Args:
        job: A program with its arguments, or any other value.
        everywhere: Whether to include the edited settings of modules that the job does not name.
        opened: The records whose fields are variables of their own.

    Attributes:
        modules: The names of the user's modules that another process can import.
        roots: The names of module-level variables, of which some may have been deleted.
        values: The value in each of those locations, and in the locations below them.
        digests: Likewise, the hashes.
        used: The roots that the code of the job may read.
        edited: The locations whose values differ from the constants in their source files.
        code: By id, the user's functions, classes and modules that the job reaches.
        names: The names and strings in that code.
    """

    def __init__(
        self, job: Any, *, everywhere: bool = False, opened: Container[Location] = ()
    ) -> None:
        self._opened = opened
        loaded = find_loaded()
        packages = set(filter(_can_import, {name.partition(".")[0] for name in loaded}))
        self.modules = frozenset(name for name in loaded if name.partition(".")[0] in packages)
        self.roots: set[Location] = set()
        self.values: dict[Location, Any] = {}
        self.digests: dict[Location, Digest] = {}
        self.names: set[str] = set()
        self._held: set[str] = set()
        self.code: dict[int, Any] = {}
        self._sources: dict[str, bytes] = {}
        self._pending: list[Any] = []
        self._subclasses: dict[int, type] = {}
        self._follow(job)
        self.add([])
        self.used = set(self.roots)
        named = self._held | {module for module, _ in self.roots}
        self.edited = set(changes(self.modules if everywhere else self.modules & named))
        self.add(location[:2] for location in self.edited)

    def add(self, roots: Iterable[Location]) -> None:
        """Include some module-level variables, and all that they reach."""
        new = set(roots)
        while True:
            while self._pending:
                new.update(self._list_named(self._pending.pop()))
            self._follow_subclasses()
            new.update(self._list_attributes())
            new = {root for root in new - self.roots if root[0] in self.modules}
            if not (new or self._pending):
                return
            self.roots |= new
            for location, value, digest in _list_locations(new, self.modules, self._opened):
                self.values[location] = value
                self.digests[location] = digest
                self._pending += digest.code

    def can_send(self, location: Location, kept: Container[int] = ()) -> bool:
        """Return whether a value has nothing that belongs to this process, except for ``kept``."""
        return all(id(part) in kept for part in self.digests[location].local)

    def find_kept(self, changed: Container[Location]) -> dict[int, Location]:
        """Return the locations of the unchanged objects of which a copy would not do, by id."""
        return {
            id(value): location
            for location, value in self.values.items()
            if len(location) == 2 and location not in changed
            if type(value) in (object, FunctionType, _lru_cache_wrapper)
            or not self.can_send(location)
        }

    def select(self, changed: Collection[Location], per_rank: Container[Location] = ()) -> Changes:
        """Return the changes of some locations; those in ``per_rank`` stay local to a process.

        Variables that share objects with a changed one are sent too, so that they still do.
        """
        sent = self.values.keys() & changed
        others = {
            location
            for location in self.values
            if location not in per_rank and self.can_send(location)
        }
        new = set(sent)
        while new:
            shared = {identity for location in new for identity in self.digests[location].mutable}
            new = {
                location
                for location in others - sent
                if shared & self.digests[location].mutable.keys()
            }
            sent |= new
        values = {location: self.values[location] for location in sorted(sent)}
        deleted = sorted({*changed} - sent)
        imports = {root[0] for root in self.roots}
        # The others are defined by these imports.
        subclasses = [kind for kind in self._subclasses.values() if kind.__module__ not in imports]
        return Changes(values, deleted, self.find_kept(sent), self.modules, imports, subclasses)

    def _follow(self, value: Any) -> None:
        """Note the code in a value that is sent with the job."""
        self._pending += Digest(value, self.modules, reads_arrays=False).code

    def _follow_subclasses(self) -> None:
        """Note the subclasses of the user's classes, if the code asks for any."""
        if "__subclasses__" in self.names:
            bases = [value for value in self.code.values() if issubclass(type(value), type)]
            for kind in (kind for base in bases for kind in type.__subclasses__(base)):
                if is_users(kind) and id(kind) not in self._subclasses:
                    self._subclasses[id(kind)] = kind
                    self._follow(kind)

    def _list_named(self, value: Any) -> Iterator[Location]:
        """Yield the variables that a function or a class of the user's names, and its own."""
        if id(value) in self.code:
            return
        self.code[id(value)] = value
        if location := locate(value, self.modules):
            yield location[:2]
        if isinstance(value, ModuleType):
            self._held.add(value.__name__)
        elif isinstance(value, FunctionType):
            scope = read_globals(value)
            module = str(scope.get("__name__"))
            self._note_code(value.__code__, scope.get("__package__"))
            names = set(globals_in(value.__code__))
            if names & _OWN_SCOPE:
                names |= _list_resolved(scope)
            if module in self.modules:
                yield module, "__name__"
                yield from ((module, name) for name in names & _list_names(module))
            else:
                self._follow([scope[name] for name in names & scope.keys() if name[:2] != "__"])

    def _note_code(self, code: CodeType, package: str | None) -> None:
        """Note the names in some code, and in the modules that it imports as it runs."""
        known = set(self._sources)
        add_imported_files(code, package, self._sources)
        self._held.update(self._sources)
        codes = [code]
        for module in self._sources.keys() - known - self.modules:
            with suppress(SyntaxError, ValueError):  # the import reports it
                codes.append(compile_source(self._sources[module]))
        for whole in codes:
            self.names.update(names_in(whole))
            constants = (value for part in list_codes(whole) for value in part.co_consts)
            self.names.update(value for value in constants if type(value) is str)

    def _list_attributes(self) -> Iterator[Location]:
        """Yield the variables that the code may read as attributes of modules."""
        # A string may be an argument of import_module.
        self._held |= self.names & self.modules
        for module in sorted(self.modules):  # packages come first
            package, _, name = module.rpartition(".")
            if name in self.names and self._held.intersection(list_with_parents(package)):
                self._held.add(module)
            if module in self._held:
                yield module, "__name__"  # so that it is imported
                scope = vars(sys.modules[module])
                names = self.names & _list_names(module)
                if self.names & _REFLECTIVE:
                    names |= _list_resolved(scope)
                # A package has only those submodules that its process has imported.
                for variable in names:
                    if scope.get(variable) is not sys.modules.get(f"{module}.{variable}", ABSENT):
                        yield module, variable


def import_modules(names: Iterable[str]) -> set[str]:
    """Import some modules in a fixed order, and return the names of those that have no error."""
    imported = set()
    for name in sorted(names):
        with suppress(Exception, SystemExit):  # the job reports it, if it needs the module
            importlib.import_module(name)
            imported.add(name)
    return imported


def digest_roots(
    roots: set[Location], modules: Container[str], opened: set[Location]
) -> dict[Location, str]:
    """Import some of the user's ``modules``; return the hashes of all roots that were asked for.

    The result has the location ``(name,)`` for each module that could be imported.
    """

    def digest(some: Iterable[Location]) -> dict[Location, str]:
        return {
            location: variable_digest.text
            for location, _, variable_digest in _list_locations(some, modules, opened)
        }

    outdated = {location[:2] for location in opened - _opened}
    _opened.update(opened)
    roots = roots | outdated
    known = {location[:2] for location in _imported if len(location) > 1} - outdated
    names = {root[0] for root in roots}
    # A new module may change the variables of an earlier one.
    watched = known if names - sys.modules.keys() else set()
    before = digest(watched)
    imported = import_modules(names)
    _imported.update(digest(watched).items() - before.items())
    _imported.update(digest(root for root in roots if root[0] in imported and root not in known))
    _imported.update(((name,), "") for name in imported)
    return _imported


def read_variable(location: Location) -> Any:
    """Return the value in a location, after importing its module."""

    def read(owner: Any, name: str) -> Any:
        return owner[name] if type(owner) is dict else getattr(owner, name)

    return reduce(read, location[1:], importlib.import_module(location[0]))


def _can_import(package: str) -> bool:
    """Return whether a top-level module is found by its name, unlike one loaded from a path."""
    return any(finder.find_spec(package, None) for finder in sys.meta_path)


def _list_names(module: str) -> set[str]:
    """Return the variables that a module has, or may have had."""
    names = vars(sys.modules[module]).keys() | list_mentioned(sys.modules[module])
    return {name for name in names if name[:2] != "__"}


def _list_resolved(scope: dict[str, Any]) -> set[str]:
    """Return the variables of a module, without the lazy imports that have not run."""
    return {name for name in scope if name[:2] != "__" and type(scope[name]) is not _UNRESOLVED}


def _list_locations(
    roots: Iterable[Location], modules: Container[str], opened: Container[Location]
) -> Iterator[tuple[Location, Any, Digest]]:
    """Yield the location, value and hash of some module-level variables, and of their parts.

    The hash of a mutable value covers its other names in the module.
    """
    pending: list[tuple[Location, Any]] = [
        ((module, name), getattr(sys.modules[module], name))  # it resolves a lazy import
        for module, name in sorted(roots)
        if name in vars(sys.modules[module])
    ]
    for location, value in pending:
        parts = find_fields(value) if location in opened else None
        if parts is None:
            digest = Digest(value, modules)
            parts = (
                list_definition(value) if locate(value, modules) == location else list_state(value)
            )
        else:
            digest = Digest(type(value), modules)
            digest.local.append(value)
            digest.mutable[id(value)] = value
        is_data = id(value) in digest.mutable or (digest.has_arrays and not callable(value))
        if is_data and len(location) == 2:
            scope = vars(sys.modules[location[0]])
            digest.text += ",".join(sorted(name for name in scope if scope[name] is value))
        yield location, value, digest
        pending += [((*location, name), part) for name, part in parts.items()]
