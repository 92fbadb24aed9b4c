"""Training code that was not written for dectool: torchrun scripts, Hugging Face and Lightning.

:mod:`dectool.integrations.transformers` has a ``Trainer``, and
:mod:`dectool.integrations.lightning` a strategy. Unchanged scripts run with ``dectool run``.
:mod:`dectool.integrations.ddp` has a communication hook that needs no launcher.
"""

import importlib as _importlib
from types import ModuleType as _ModuleType

__all__: list[str] = []


def __getattr__(name: str) -> _ModuleType:
    """Import ``script`` on first access, so that ``import dectool`` suffices to use it."""
    if name == "script":
        return _importlib.import_module("dectool.integrations.script")
    raise AttributeError(f"module 'dectool.integrations' has no attribute {name!r}")
