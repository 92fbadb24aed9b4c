"""Finds the user's modules, and the settings in them that differ from their files.

A module is compared with its source, for names to which the file assigns plain data exactly once,
by an expression that is safe to evaluate again, for aliases of functions and classes, and for
functions without decorators. This needs no second import, and stored keys depend on the result.
What other processes get is decided by ``backends/_jobs/_changed_variables.py``, for variables of
any kind.

After ``importlib.reload``, a cluster starts new processes, since a rank cannot distinguish
references to the old classes from references to the new ones.
"""

from __future__ import annotations

import ast
import dataclasses
import marshal
import os
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import SourceFileLoader
from operator import attrgetter
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from dectool._user_code._code import list_codes
from dectool._utils._installed import is_installed
from dectool._utils._origin import read_members

QualifiedName = tuple[str, ...]
"""A qualified name: the module, then a variable, or a class and its attribute."""

_MAX_ITEMS = 1000
"""Maximum number of items in a setting; larger objects are treated as data."""
_PLAIN = {type(None), bool, int, float, complex, str, bytes}

_PURE = (
    ast.Constant, ast.UnaryOp, ast.BinOp, ast.Tuple, ast.List, ast.Set, ast.Dict, ast.Name,
    ast.Load, ast.operator, ast.unaryop, ast.Call, ast.keyword, ast.Attribute,
)  # fmt: skip
_PURE_CALLS = frozenset({
    "dict", "list", "tuple", "set", "bool", "int", "float", "str", "min", "max", "round",
    "Path", "pathlib.Path", "os.path.join", "np.array", "numpy.array", "math.ceil", "math.sqrt",
    "os.environ.get", "os.getenv",
})  # fmt: skip
"""Functions, as a file names them, that return plain data and have no side effects."""

_installed_modules: dict[str, ModuleType] = {}
"""Cache of the standard-library and installed modules by name; there are thousands of them."""


class _ParsedSource(NamedTuple):
    """The parsed source file of a module.

    Attributes:
        values: Expressions of plain data that are assigned exactly once, by qualified name.
        names: All names that the code binds or mentions.
        functions: Qualified names of functions without decorators.
        codes: Code objects of all functions.
    """

    values: Mapping[QualifiedName, ast.expr]
    names: frozenset[str]
    functions: frozenset[QualifiedName]
    codes: frozenset[CodeType]


class _FunctionSpec(NamedTuple):
    """A function that the file does not contain, as stored keys have it."""

    code: bytes
    name: str
    defaults: Any
    keywords: Any


def find_loaded() -> dict[str, Any]:
    """Return the specs of the user's own modules by name; a reload replaces them."""
    return {name: module.__spec__ for name, module in _user_modules()}


def changes(among: Collection[str]) -> dict[QualifiedName, Any]:
    """Return the settings and functions of some modules that differ from their files."""
    changed: dict[QualifiedName, Any] = {}
    for name, module in _user_modules(among):
        file = _read_source(str(module.__file__))
        if file is None:
            continue
        for qualified_name, value in _contents(module):
            if _differs(module, qualified_name, value, file):
                changed[name, *qualified_name] = _describe_change(value, name)
    return changed


def list_mentioned(module: ModuleType) -> frozenset[str]:
    """Return the names that the source file of a module binds or mentions."""
    file = _read_source(str(module.__file__))
    return file.names if file else frozenset()


def _user_modules(among: Collection[str] | None = None) -> Iterator[tuple[str, ModuleType]]:
    """Yield the name and module of each imported source file of the user.

    Python's modules, installed packages, dectool and ``__main__`` are left out. Those with a spec
    are added to ``_installed_modules``, so that later calls need not inspect them.
    """
    named = dict(sys.modules) if among is None else {n: sys.modules.get(n) for n in sorted(among)}
    for name, module in named.items():
        # Inspecting every module would take ten times as long, as most are not in the CPU cache.
        if module is None or _installed_modules.get(name) is module:
            continue
        spec = module.__dict__.get("__spec__") if type(module) is ModuleType else None
        if spec is None:
            continue
        if (
            type(spec.loader) is not SourceFileLoader
            or name.partition(".")[0] in ("__main__", "dectool")
            or is_installed(spec.origin)
        ):
            _installed_modules[name] = module
        else:
            yield name, module


def _contents(module: ModuleType) -> Iterator[tuple[QualifiedName, Any]]:
    """Yield the public contents of a module, and of the classes it defines."""
    for name, value in list(vars(module).items()):
        if name.startswith("_"):
            continue
        yield (name,), value
        if isinstance(value, type) and value.__module__ == module.__name__:
            for inner, content in read_members(value).items():
                if not inner.startswith("_") or isinstance(content, FunctionType):
                    yield (name, inner), content


def _differs(
    module: ModuleType, qualified_name: QualifiedName, value: Any, file: _ParsedSource
) -> bool:
    """Return whether a module's value is a function or plain data that ``file`` does not have."""
    if callable(value) and qualified_name in file.values:
        with suppress(Exception):  # the file does not just name an object, as in ACT = np.tanh
            path = ast.unparse(file.values[qualified_name])
            # If the value has that name, it is the target that has changed, as by a patch.
            return (
                value != attrgetter(path)(module)
                and getattr(value, "__name__", "") != path.rpartition(".")[2]
            )
    if isinstance(value, FunctionType):
        if qualified_name in file.functions:
            return value.__code__ not in file.codes
        if len(qualified_name) > 1 and value.__module__ in ("collections", "enum"):
            return False  # a generated method, such as a named tuple's _replace
        # A name that the file never mentions was added later, unless it is a special method, which
        # decorators such as dataclass generate.
        return not (qualified_name[-1] in file.names or qualified_name[-1].startswith("__"))
    try:
        current = _canonicalize(value)
    except TypeError:
        # Only small, plain data are treated as settings.
        return False
    if qualified_name in file.values:
        # An expression that cannot be evaluated here is treated as no constant.
        with suppress(Exception):
            in_file = _evaluate(qualified_name, module, file)
            return repr(_canonicalize(in_file)) != repr(current)
    # The file gives no constant to compare with. If it mentions the name, each rank computes the
    # value itself; otherwise the value was added after the import.
    return qualified_name[-1] not in file.names


def _describe_change(value: Any, module_name: str) -> Any:
    """Return a value, or the spec of a function of the module itself that is no closure."""
    is_defined_here = isinstance(value, FunctionType) and value.__module__ == module_name
    if not is_defined_here or value.__closure__:
        return value
    code = marshal.dumps(value.__code__)
    return _FunctionSpec(code, value.__name__, value.__defaults__, value.__kwdefaults__)


def _canonicalize(value: Any, budget: list[int] | None = None) -> Any:
    """Return plain data in a canonical form, so that equal data have an equal ``repr``.

    ``budget`` is a one-element list, shared by the recursive calls, with the number of items left.

    Raises:
        TypeError: The value is not plain data, or larger than :data:`_MAX_ITEMS`.
    """
    budget = budget or [_MAX_ITEMS]
    budget[0] -= 1
    if budget[0] < 0:
        raise TypeError
    if type(value) in _PLAIN or isinstance(value, (np.generic, PurePath)):
        return value
    if type(value) in (tuple, list):
        return [type(value).__name__, *(_canonicalize(each, budget) for each in value)]
    if type(value) is np.ndarray and value.size <= _MAX_ITEMS:
        return [value.dtype.str, _canonicalize(value.tolist(), budget)]
    if type(value) in (set, frozenset):
        return sorted(repr(_canonicalize(each, budget)) for each in value)
    if type(value) is dict:
        return [
            (_canonicalize(key, budget), _canonicalize(each, budget)) for key, each in value.items()
        ]
    # A record is a dataclass without `__post_init__`.
    if type(value) is SimpleNamespace or _is_record(type(value)):
        return [type(value).__name__, _canonicalize(dict(vars(value)), budget)]
    raise TypeError


def _is_record(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) and not hasattr(kind, "__post_init__")


def _evaluate(name: QualifiedName, module: ModuleType, file: _ParsedSource) -> Any:
    """Return the value that the source file assigns to one of its constants.

    The expression may refer only to classes and other constants. It may call only the functions
    in ``_PURE_CALLS``, ``SimpleNamespace`` and dataclasses without ``__post_init__``, so that
    evaluating it again does not repeat a computation or a side effect.

    Raises:
        TypeError: It uses anything else.
    """
    scope = dict(vars(module))
    nodes: list[ast.AST] = [file.values[name]]
    for node in nodes:
        if isinstance(node, ast.Call):
            callee = ast.unparse(node.func)
            kind = scope.get(callee)
            is_record = kind is SimpleNamespace or (isinstance(kind, type) and _is_record(kind))
            if not (is_record or callee in _PURE_CALLS):
                raise TypeError
            nodes += [*node.args, *node.keywords]
        elif isinstance(node, ast.Name) and (node.id,) in file.values:
            scope[node.id] = _evaluate((node.id,), module, file)
        elif not isinstance(node, ast.Name | ast.Attribute):
            nodes += ast.iter_child_nodes(node)
        elif not isinstance(scope.get(ast.unparse(node)), type):
            raise TypeError
    return eval(compile(ast.Expression(file.values[name]), "<a setting>", "eval"), scope)


def _read_source(name: str) -> _ParsedSource | None:
    """Return the parsed file, cached until it changes; ``None`` if it cannot be parsed."""
    try:
        status = os.stat(name)
        return _parse(name, status.st_mtime_ns, status.st_size)
    except OSError, SyntaxError, ValueError:
        return None


@lru_cache(maxsize=4096)
def _parse(name: str, mtime_ns: int, size: int) -> _ParsedSource:
    """Find the constants, names and functions of a source file, to compare them with its module.

    A constant is a name that is assigned exactly once, with an expression of plain data
    (``_PURE``). The modification time and size only key the cache.
    """
    tree = ast.parse(Path(name).read_bytes())
    values: dict[QualifiedName, ast.expr] = {}
    computed_or_reassigned: set[QualifiedName] = set()
    for outer, statement in _statements(tree):
        targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
        for target in targets:
            if isinstance(target, ast.Name):
                qualified_name = (*outer, target.id)
                # A name that already has a value is being assigned a second time.
                computed_or_reassigned |= {qualified_name} & values.keys()
                is_pure = statement.value is not None and all(
                    isinstance(node, _PURE) for node in ast.walk(statement.value)
                )
                if is_pure and isinstance(statement, (ast.Assign, ast.AnnAssign)):
                    values[qualified_name] = statement.value  # type: ignore[assignment]
                else:
                    computed_or_reassigned.add(qualified_name)
    # The file is compiled but not run, to learn its code objects and the names that they mention.
    codes = set(list_codes(compile(tree, name, "exec", dont_inherit=True)))
    names = {each for code in codes for each in (*code.co_names, *code.co_varnames)}
    constants = {
        qualified_name: value
        for qualified_name, value in values.items()
        if qualified_name not in computed_or_reassigned
    }
    return _ParsedSource(constants, frozenset(names), frozenset(_functions(tree)), frozenset(codes))


def _statements(tree: ast.Module) -> Iterator[tuple[QualifiedName, Any]]:
    """Yield all assignments outside of functions, with the name of the enclosing class."""
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            for inner in node.body:
                if isinstance(inner, (ast.Assign, ast.AnnAssign)):
                    yield (node.name,), inner
        else:
            for part in ast.walk(node) if not isinstance(node, ast.FunctionDef) else ():
                if isinstance(part, (ast.Assign, ast.AnnAssign, ast.AugAssign)):
                    yield (), part


def _functions(
    tree: ast.Module | ast.ClassDef, outer: QualifiedName = ()
) -> Iterator[QualifiedName]:
    """Yield the names of the functions and methods that have no decorators."""
    for node in tree.body:
        if isinstance(node, ast.FunctionDef) and not node.decorator_list:
            yield (*outer, node.name)
        # Only top-level classes are searched, as only their attributes are compared.
        elif isinstance(node, ast.ClassDef) and not outer:
            yield from _functions(node, (node.name,))
