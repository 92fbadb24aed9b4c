"""Imports SciPy without the parts of NumPy that it loads and never uses.

SciPy copies every name of NumPy, which imports ``numpy.f2py`` and ``numpy.testing``. They would
take a fifth of the time of ``import dectool``, in every rank.
"""

from __future__ import annotations

import importlib
from types import ModuleType

import numpy as np

_UNUSED = ("f2py", "testing")


def import_sparse() -> None:
    """Import ``scipy.sparse``. Only SciPy's copy of NumPy's names keeps proxies of the modules."""
    proxies = {name: _create_proxy(f"numpy.{name}") for name in _UNUSED if name not in vars(np)}
    vars(np).update(proxies)
    try:
        importlib.import_module("scipy.sparse")
    finally:
        for name, proxy in proxies.items():
            if vars(np).get(name) is proxy:
                delattr(np, name)


def _create_proxy(name: str) -> ModuleType:
    """Return a module that imports the one of this name when an attribute is read."""
    proxy = ModuleType(name)
    vars(proxy)["__getattr__"] = lambda wanted: getattr(importlib.import_module(name), wanted)
    return proxy
