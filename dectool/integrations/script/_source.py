"""What a script's source says: whether it is a script, and what it imports."""

from __future__ import annotations

import ast
import importlib
import importlib.util
import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path

from dectool._utils._processes import pause_collection
from dectool.compat import LIBRARIES
from dectool.errors import ArgumentError, DataError

_DEFINITIONS = (
    ast.FunctionDef,
    ast.ClassDef,
    ast.Import,
    ast.ImportFrom,
    ast.Assign,
    ast.AnnAssign,
)
_TRAINING = {"torch", "accelerate", "lightning", "pytorch_lightning", "transformers"}
_ON_TORCH = {*_TRAINING, "diffusers", "peft", "timm", "torchmetrics", "torchvision", "trl"}
_SHARED = {*_ON_TORCH, "dectool", "datasets", "lightning_fabric", "pandas", "scipy", "sklearn"}
"""Large packages whose import does not depend on the rank."""

_SETTERS = ("environ.setdefault", "environ.update", "environ.pop", "putenv", "load_dotenv")


def locate(target: str | Path, *, module: bool) -> Path:
    """Return the file of a script or a module, without importing anything.

    Raises:
        ArgumentError: There is no such module.
    """
    if not module:
        return Path(target)
    roots = [os.getcwd(), *sys.path]
    # As with python -m, a package runs its __main__.
    for name in (f"{target}.__main__", str(target)):
        # The last entry is the innermost module that was found; it may be only a parent package.
        if (files := _files(name, roots)) and files[-1][0] == name:
            return files[-1][1]
    raise ArgumentError(
        f"-m {target}: there is no such module in the working directory or the installed "
        "packages; pass a dotted name such as package.train, or a file without -m"
    )


def _files(name: str, roots: Sequence[str]) -> list[tuple[str, Path]]:
    """Return the names and source files of the modules that an import of a dotted name runs.

    They are the parent packages and the module itself, searched in ``roots`` without importing
    them. With a single root, which is the script's directory, installed packages are not searched.
    """
    files = []
    path = list(roots)
    parts = name.split(".")
    for k, part in enumerate(parts):
        spec = PathFinder.find_spec(part, path) if part.isidentifier() else None
        if spec is None and k == 0 and len(roots) > 1 and part.isidentifier():
            spec = importlib.util.find_spec(part)  # an editable installation
        if spec is None:
            break
        if spec.origin and spec.origin.endswith(".py"):
            files.append((".".join(parts[: k + 1]), Path(spec.origin)))
        # The path of a namespace package looks up its parent, which is not imported.
        inside = spec.submodule_search_locations
        path = [*inside] if isinstance(inside, list) else [os.path.join(p, part) for p in path]
    return files


def parse(file: Path) -> ast.Module:
    """Return the syntax tree of a Python file."""
    if file.suffix != ".py":
        raise ArgumentError(f"{file} is not a Python file; its name must end in .py")
    try:
        return ast.parse(file.read_bytes(), str(file))
    except SyntaxError as error:
        raise DataError(f"{error.filename}, line {error.lineno}: {error.msg}") from error


def is_script(tree: ast.Module) -> bool:
    """Return whether a file is to be run as ``__main__``, rather than to provide ``program``.

    ``dectool run`` accepts both. A file that defines ``program`` provides a program. Otherwise it
    is a script if it joins a job. Of the rest, a file provides a program if it has a function of
    ``comm``, has ``import *`` but imports no training framework, or has only definitions.
    """
    if _joins_job(list(ast.walk(tree))):
        return "program" not in _find_bindings(tree)
    # With a star, it may import its program.
    if "*" in _find_bindings(tree) and not any(imports(tree, name) for name in _TRAINING):
        return False
    functions = [node for node in tree.body if isinstance(node, ast.FunctionDef)]
    if "program" in _find_bindings(tree) or any(
        argument.arg == "comm" for function in functions for argument in function.args.args[:1]
    ):
        return False
    body = tree.body[1:] if ast.get_docstring(tree) else tree.body
    return not all(isinstance(node, _DEFINITIONS) for node in body)


def is_safe_to_import(file: Path) -> bool:
    """Return whether a child process can import a script without running it again.

    It must have a main guard, and must not call ``init_process_group`` or ``dectool.init`` at the
    top level outside of it.
    """
    if file.name == "__main__.py":  # multiprocessing never imports a package's script
        return False
    try:
        body = ast.parse(file.read_bytes()).body
    except OSError, SyntaxError:  # it has been edited or removed since it started
        return False
    guards = [
        statement
        for statement in body
        if isinstance(statement, ast.If) and "__name__" in ast.unparse(statement.test)
    ]
    others = [
        statement
        for statement in body
        if not isinstance(statement, (ast.FunctionDef, ast.ClassDef))
    ]
    nodes = [
        node for statement in others if statement not in guards for node in ast.walk(statement)
    ]
    return bool(guards) and not _joins_job(nodes)


def _joins_job(nodes: Sequence[ast.AST]) -> bool:
    calls = {ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)}
    return any(call in ("init", "dectool.init") or "init_process_group" in call for call in calls)


def _find_bindings(node: ast.AST) -> set[str]:
    """Return the names that a module binds."""
    if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
        return {node.name}
    if isinstance(node, ast.alias):
        return {node.asname or node.name}
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return {node.id}
    return {name for child in ast.iter_child_nodes(node) for name in _find_bindings(child)}


def _imports(tree: ast.AST) -> set[str]:
    """Return the dotted names that a module imports."""
    names: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            module = getattr(node, "module", None)
            names |= {f"{module}.{alias.name}" if module else alias.name for alias in node.names}
    return names


def imports(tree: ast.Module, package: str) -> bool:
    """Return whether a module imports from a package."""
    return any(name.partition(".")[0] == package for name in _imports(tree))


def library(tree: ast.Module, requested: str | None) -> str | None:
    """Return the library of ``dectool.compat`` that ``--compat`` names or that a script imports."""
    if requested not in (None, *LIBRARIES):
        raise ArgumentError(f"--compat {requested} is unknown; choose {' or '.join(LIBRARIES)}")
    imports = [f"{name}." for name in _imports(tree)]
    # Detect it only without --compat, and not for a file that provides program(comm).
    for name in () if requested or "program" in _find_bindings(tree) else LIBRARIES:
        if any(imported.startswith(f"dectool.compat.{name}.") for imported in imports):
            return name
    return requested


def _sets_environment(node: ast.AST) -> bool:
    """Return whether a statement sets an environment variable when its module is imported."""
    if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
        return False
    if isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return ast.unparse(node.value).endswith("environ")
    if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(_SETTERS):
        return True
    return any(map(_sets_environment, ast.iter_child_nodes(node)))


def _find_imports(file: Path, root: str, seen: set[Path]) -> Iterator[str | None]:
    """Yield the external names that a file imports, in order, also through the user's own modules.

    ``None`` marks a statement that sets an environment variable, which later imports may read.
    ``root`` is the directory of the user's modules, and ``seen`` collects the files already
    visited.
    """
    seen.add(file)
    try:
        body = parse(file).body
    except DataError, OSError:  # the import will say so, if it happens
        return
    for statement in body:
        if _sets_environment(statement):
            yield None
        for name in sorted(_imports(statement)):
            own_files = _files(name, [root]) or _files(name, [str(file.parent)])
            for _, other in own_files:
                if other not in seen:
                    yield from _find_imports(other, root, seen)
            if not own_files:
                yield name
        for node in ast.walk(statement):  # its attributes are imported on first use
            if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "transformers":
                yield f"transformers.{node.attr}"


@pause_collection()
def preload(file: Path, root: str, compat: str | None) -> None:
    """Import a script's frameworks, so that forked ranks share their memory and start fast.

    Those imported after the script has set an environment variable are left to the ranks, as they
    may read it.

    Args:
        file: The script.
        root: The directory of its own modules.
        compat: The library of ``dectool.compat`` that it uses.
    """
    names = list(_find_imports(file, root, set()))
    packages = {name.partition(".")[0] for name in names if name}
    uses_torch = compat or "dectool.optim" in names or not packages.isdisjoint(_ON_TORCH)
    if uses_torch and importlib.util.find_spec("torch"):
        import torch

        torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports the compiler
        torch.manual_seed(torch.initial_seed())  # formats the stack, which caches its source files
    for name in names:
        # This marks the first statement that sets an environment variable.
        if name is None:
            break
        first, *rest = name.split(".")
        # Preload only known large packages, and none that a module of the user shadows.
        if first not in _SHARED or _files(first, [root]):
            continue
        # The script's own import raises again, where it may catch the error.
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            imported = importlib.import_module(first)
            # Each part is a submodule, or an attribute that is imported on first access.
            for part in rest:
                inner = getattr(imported, part, None)
                imported = inner or importlib.import_module(f"{imported.__name__}.{part}")


def rebind_ranks(rank: int) -> None:
    """Tell the rank to the preloaded packages that read it from the environment on import."""
    for name in ("lightning_utilities.core.rank_zero", "torchmetrics.utilities.prints"):
        if (decorator := getattr(sys.modules.get(name), "rank_zero_only", None)) is not None:
            decorator.rank = rank
