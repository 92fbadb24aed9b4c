"""The PyTorch APIs of BlueFog and BAGUA, translated to dectool.

Import ``dectool.compat.bluefog.torch`` or ``dectool.compat.bagua.torch_api``, or call
:func:`install` to keep the original imports. Both serve scripts; BlueFog's calls also work in a
function given to :func:`dectool.run`.
"""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import numpy as np

from dectool._utils._patches import NETWORKX
from dectool.errors import ArgumentError

__all__ = ["LIBRARIES", "install"]

LIBRARIES = ("bluefog", "bagua")
"""The libraries that :func:`install` provides."""


def install(name: str) -> None:
    """Make ``import bluefog`` or ``import bagua`` load dectool's version, in this process.

    For BlueFog, whose scripts predate NetworkX 3, it also restores ``networkx.to_numpy_matrix`` and
    ``networkx.from_numpy_matrix``.

    Args:
        name: "bluefog" or "bagua".

    Raises:
        ArgumentError: The name is unknown, or the original library is already imported.
    """
    if name not in LIBRARIES:
        raise ArgumentError(f"name={name!r} must be 'bluefog' or 'bagua'")
    if name in sys.modules and sys.modules[name].__name__ == name:
        raise ArgumentError(f"the original {name} is already imported; call install before that")
    _aliases.names.add(name)
    if _aliases not in sys.meta_path:
        sys.meta_path.insert(0, _aliases)
    if name == "bluefog":
        import networkx as nx

        removed = {
            "from_numpy_matrix": nx.from_numpy_array,
            "to_numpy_matrix": lambda *a, **k: nx.to_numpy_array(*a, **k).view(np.matrix),
        }
        for old in removed.keys() - vars(nx).keys():
            NETWORKX.set(nx, old, removed[old])


class _Aliases(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports the modules of this package under their old names, as the same objects."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name.partition(".")[0] not in self.names:
            return None
        if importlib.util.find_spec(f"{__name__}.{name}") is None:
            parent, _, last = name.rpartition(".")
            hasattr(sys.modules[parent], last)  # raises if it was left out, with its replacement
            return None
        return ModuleSpec(name, self)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(f"{__name__}.{module.__name__}")


_aliases = _Aliases()
