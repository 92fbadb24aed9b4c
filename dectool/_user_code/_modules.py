"""Synchronizes the user's modules on ranks and workers with their state in the driver process.

Ranks import modules from their files, since modules sent by value would define every class twice
and fail on objects that cannot be pickled. However, the caller may have changed a setting after the
import, replaced a function, or edited the file without a reload. These changes are detected by
comparing the module with its source, for names to which the file assigns plain data exactly once,
by an expression that is safe to evaluate again, for aliases of functions and classes, and for
functions without decorators. Other values that a module computes on import, such as a device name
or a start time, may be meant to differ between processes, so they are not among the changes. Under
MPI, rank 0 reports its values, and a warning lists those that differ from the driver's. Studies and
elastic runs check the values that their jobs use; see ``backends/_jobs/_manifest.py``.

After ``importlib.reload``, a cluster starts new processes, since a rank cannot distinguish
references to the old classes from references to the new ones.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib
import marshal
import os
import sys
import warnings
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import SourceFileLoader
from operator import attrgetter
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from dectool._user_code._code import list_codes
from dectool._user_code._summaries import MAX_ITEMS, summarize_setting
from dectool._utils._installed import is_installed
from dectool._utils._origin import read_members
from dectool._utils._unpickling import unmarshal_code, unpickle

QualifiedName = tuple[str, ...]
"""A qualified name: the module, then a variable, or a class and its attribute."""

_PLAIN = {type(None), bool, int, float, complex, str, bytes}

_PURE = (
    ast.Constant, ast.UnaryOp, ast.BinOp, ast.Tuple, ast.List, ast.Set, ast.Dict, ast.Name,
    ast.Load, ast.operator, ast.unaryop, ast.Call, ast.keyword, ast.Attribute,
)  # fmt: skip
_PURE_CALLS = frozenset({
    "dict", "list", "tuple", "set", "bool", "int", "float", "str", "min", "max", "round",
    "Path", "pathlib.Path", "os.path.join", "np.array", "numpy.array", "math.ceil", "math.sqrt",
})  # fmt: skip
"""Functions, as a file names them, that return plain data and have no side effects."""
_ENVIRONMENT_CALLS = frozenset({"os.environ.get", "os.getenv"})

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
    """A function that the file does not contain, to be rebuilt in the rank's module."""

    code: bytes
    name: str
    defaults: Any
    keywords: Any


def find_loaded() -> dict[str, Any]:
    """Return the specs of the user's own modules by name; a reload replaces them."""
    return {name: module.__spec__ for name, module in _own_modules()}


def changes(
    known: set[QualifiedName], among: Collection[str] | None = None
) -> dict[QualifiedName, Any]:
    """Return the settings and functions in the user's modules that differ from their source files.

    Ranks import those files, so the driver sends them what has changed since its own import.

    Args:
        known: Names sent to these ranks before, which are always sent again; updated in place.
        among: The modules to inspect; default: all.
    """
    changed: dict[QualifiedName, Any] = {}
    for name, module in _own_modules(among):
        file = _read_source(str(module.__file__))
        if file is None:
            continue
        for qualified_name, value in _contents(module):
            if _differs(
                module, qualified_name, value, file, was_sent=(name, *qualified_name) in known
            ):
                changed[name, *qualified_name] = prepare_to_send(value, name)
    known.update(changed)
    return changed


def summarize_modules(names: Collection[str], modules: Container[str]) -> dict[QualifiedName, str]:
    """Return summaries of the public values in ``names``, a subset of the user's ``modules``."""
    summaries = {}
    for name in names:
        for qualified_name, value in _contents(sys.modules[name]):
            with suppress(Exception):  # a diagnostic must not fail the run
                summaries[name, *qualified_name] = summarize_setting(value, modules)
    return summaries


def warn_of_differences(
    theirs: Mapping[QualifiedName, str], sent: Container[QualifiedName]
) -> None:
    """Warn of module-level values that differ between the driver and rank 0.

    ``theirs`` has the summaries of rank 0's values. Names in ``sent`` are
    skipped, since the driver has sent its own values for them.
    """
    modules = dict(_own_modules())
    differing = []
    for qualified_name, local in summarize_modules(
        {name[0] for name in theirs} & modules.keys(), modules
    ).items():
        remote = theirs.get(qualified_name, local)
        # An empty summary marks a value that is expected to differ, such as a process ID.
        if local and remote and remote != local and qualified_name not in sent:
            module = modules[qualified_name[0]]
            # If the value here matches the file, rank 0 has changed its own in an earlier run.
            if not _is_as_in_file(module, qualified_name[1:], local, modules):
                differing.append(
                    f"{'.'.join(qualified_name)} ({local:.60} here, {remote:.60} on rank 0)"
                )
    if differing:
        warnings.warn(
            f"module-level values differ between this process and the ranks: "
            f"{'; '.join(differing)}. Ranks compute these values themselves on import. Pass them "
            "with args=, or set them inside the program; if a value is meant to differ, start its "
            "name with an underscore",
            RuntimeWarning,
            stacklevel=2,
        )


def _is_as_in_file(
    module: ModuleType, qualified_name: QualifiedName, summary: str, modules: Container[str]
) -> bool:
    """Return whether ``summary`` is the summary of the value that the source file assigns."""
    file = _read_source(str(module.__file__))
    if file is not None and qualified_name in file.values:
        with suppress(Exception):
            # The ranks may have another environment, so a value from there proves nothing.
            value = _evaluate(qualified_name, module, file, _PURE_CALLS)
            return summarize_setting(value, modules) == summary
    return False


def apply(sent: Sequence[bytes]) -> None:
    """Apply the driver's changes to the modules of this process."""
    for content in sent:
        # If a module is missing on this host, the program itself fails with a clearer error.
        with suppress(Exception):
            (name, *outer, last), value = unpickle(content, "parent or child")
            owner: Any = importlib.import_module(name)
            for part in outer:
                owner = getattr(owner, part)
            _assign(owner, last, value, vars(sys.modules[name]))


def _assign(owner: Any, name: str, value: Any, scope: dict[str, Any]) -> None:
    """Set an attribute; containers are updated in place, since other modules may refer to them.

    ``scope`` has the globals of the module, for a function that is rebuilt from its code.
    """
    current = vars(owner).get(name)
    if isinstance(value, _FunctionSpec):
        code = unmarshal_code(value.code, "parent or child")
        function = FunctionType(code, scope, value.name, value.defaults)
        function.__kwdefaults__ = value.keywords
        function.__module__ = scope["__name__"]
        setattr(owner, name, function)
    elif type(current) is type(value) is list:
        current[:] = value
    elif type(current) is type(value) and type(value) in (dict, set):
        current.clear()
        current.update(value)
    elif type(current) is type(value) and (
        type(value) is SimpleNamespace or _is_record(type(value))
    ):
        # Namespaces and dataclasses without `__post_init__` (records) are plain attributes.
        vars(current).update(vars(value))
    else:
        setattr(owner, name, value)


def _own_modules(among: Collection[str] | None = None) -> Iterator[tuple[str, ModuleType]]:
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
        # Private names hold per-process state.
        if name.startswith("_"):
            continue
        yield (name,), value
        if isinstance(value, type) and value.__module__ == module.__name__:
            for inner, content in read_members(value).items():
                if not inner.startswith("_") or isinstance(content, FunctionType):
                    yield (name, inner), content


def _differs(
    module: ModuleType,
    qualified_name: QualifiedName,
    value: Any,
    file: _ParsedSource,
    *,
    was_sent: bool,
) -> bool:
    """Return whether the driver must send a module's value to ranks that import its source file.

    That is so for functions and plain data that differ from the parsed ``file``, and for those sent
    in an earlier run (``was_sent``), since the ranks no longer hold the file's value.
    """
    if callable(value) and qualified_name in file.values:
        with suppress(Exception):  # the file does not just name an object, as in ACT = np.tanh
            path = ast.unparse(file.values[qualified_name])
            # If the value has that name, it is the target that has changed, as by a patch.
            return was_sent or (
                value != attrgetter(path)(module)
                and getattr(value, "__name__", "") != path.rpartition(".")[2]
            )
    if isinstance(value, FunctionType):
        if qualified_name in file.functions:
            return was_sent or value.__code__ not in file.codes
        if len(qualified_name) > 1 and value.__module__ in ("collections", "enum"):
            return was_sent  # a generated method, such as a named tuple's _replace
        # A name that the file never mentions was added later, unless it is a special method, which
        # decorators such as dataclass generate.
        return was_sent or not (
            qualified_name[-1] in file.names or qualified_name[-1].startswith("__")
        )
    try:
        current = _canonicalize(value)
    except TypeError:
        # Only small, plain data are treated as settings.
        return False
    if was_sent:
        return True
    if qualified_name in file.values:
        # An expression that cannot be evaluated here is treated as no constant.
        with suppress(Exception):
            in_file = _evaluate(qualified_name, module, file, _PURE_CALLS | _ENVIRONMENT_CALLS)
            return repr(_canonicalize(in_file)) != repr(current)
    # The file gives no constant to compare with. If it mentions the name, each rank computes the
    # value itself; otherwise the value was added after the import.
    return qualified_name[-1] not in file.names


def prepare_to_send(value: Any, module_name: str) -> Any:
    """Return a value, or the spec of a function that must get the globals of the rank's module.

    A function of the module itself is sent as code, and the rank rebuilds it in its own copy of the
    module. A closure cannot be rebuilt from its code, so it is pickled like any other value.
    """
    is_own_function = isinstance(value, FunctionType) and value.__module__ == module_name
    if not is_own_function or value.__closure__:
        return value
    code = marshal.dumps(value.__code__)
    return _FunctionSpec(code, value.__name__, value.__defaults__, value.__kwdefaults__)


def _canonicalize(value: Any, budget: list[int] | None = None) -> Any:
    """Return plain data in a canonical form, so that equal data have an equal ``repr``.

    ``budget`` is a one-element list, shared by the recursive calls, with the number of items left.

    Raises:
        TypeError: The value is not plain data, or larger than :data:`MAX_ITEMS`.
    """
    budget = budget or [MAX_ITEMS]
    budget[0] -= 1
    if budget[0] < 0:
        raise TypeError
    if type(value) in _PLAIN or isinstance(value, (np.generic, PurePath)):
        return value
    if type(value) in (tuple, list):
        return [type(value).__name__, *(_canonicalize(each, budget) for each in value)]
    if type(value) is np.ndarray and value.size <= MAX_ITEMS:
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


def _evaluate(
    name: QualifiedName, module: ModuleType, file: _ParsedSource, calls: Container[str]
) -> Any:
    """Return the value that the source file assigns to one of its constants.

    The expression may refer only to classes and other constants. It may call only the functions
    named in ``calls``, ``SimpleNamespace`` and dataclasses without ``__post_init__``, so that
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
            if not (is_record or callee in calls):
                raise TypeError
            nodes += [*node.args, *node.keywords]
        elif isinstance(node, ast.Name) and (node.id,) in file.values:
            scope[node.id] = _evaluate((node.id,), module, file, calls)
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
