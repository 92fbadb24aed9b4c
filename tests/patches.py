"""Compares the table of patches with the libraries; ``python -m`` prints the missing targets."""

import importlib.util
import os
import pkgutil
import sys
import types
from fnmatch import fnmatchcase

from dectool._training import _script_patches
from dectool._utils import _patches


def list_rows(*modules):
    """Return the rows of some modules by name."""
    items = (item for module in modules for item in vars(module).items())
    return {name: row for name, row in items if isinstance(row, _patches.Patch)}


def list_targets(row):
    """Return the targets of a row, without those in a module that PyTorch 2.14 has added."""
    added = "torch.accelerator.random"
    has_module = importlib.util.find_spec(added) is not None
    return [target for target in row.targets if has_module or not target.startswith(added)]


def find_missing(rows):
    """Return the targets that an installed library lacks."""
    missing = []
    for row in rows.values():
        for target in list_targets(row):
            path, _, pattern = target.rpartition(".")
            # PyTorch's writer cannot be imported without TensorBoard.
            library = path.removeprefix("torch.utils.") if ".tensorboard." in path else path
            if importlib.util.find_spec(library.partition(".")[0]) is None:
                continue
            try:
                names = dir(pkgutil.resolve_name(path))
            except AttributeError, ImportError:
                missing.append(target)
                continue
            if not (row.may_be_absent or any(fnmatchcase(name, pattern) for name in names)):
                missing.append(target)
    return missing


class Snapshot:
    """The attributes of the imported modules of some packages, and of their classes."""

    def __init__(self, *packages):
        self._owners = {}
        for name, module in [*sys.modules.items()]:
            if name.partition(".")[0] in packages and isinstance(module, types.ModuleType):
                self._owners[id(module)] = module, name
                for value in vars(module).values():
                    is_class = issubclass(type(value), type)
                    if is_class and str(value.__module__).partition(".")[0] in packages:
                        self._owners[id(value)] = value, f"{value.__module__}.{value.__name__}"
        self._before = {key: dict(vars(owner)) for key, (owner, _) in self._owners.items()}

    def take_changes(self):
        """Return the changes since the last call, as a dict from path to owner and name."""
        changes = {}
        for key, (owner, path) in self._owners.items():
            before, now = self._before[key], dict(vars(owner))
            for name in before.keys() | now.keys():
                old, new = before.get(name), now.get(name)
                # Counters, flags and imported submodules are the libraries' own changes.
                if old is not new and not isinstance(new, (int, types.ModuleType)):
                    changes[f"{path}.{name}"] = owner, name, old
            self._before[key] = now
        return changes


def find_rows(rows, owner, name):
    """Return the names of the rows that list an attribute."""
    found = set()
    for key, row in rows.items():
        for path, _, pattern in (target.rpartition(".") for target in list_targets(row)):
            is_imported = path.partition(".")[0] in sys.modules
            if is_imported and fnmatchcase(name, pattern) and pkgutil.resolve_name(path) is owner:
                found.add(key)
    return found


if __name__ == "__main__":
    os.environ["MPI4PY_RC_INITIALIZE"] = "0"  # mpi4py.MPI is imported only to list its names
    print("missing:", find_missing(list_rows(_script_patches)))
