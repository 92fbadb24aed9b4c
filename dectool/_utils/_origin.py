"""Who has written a module, a class or its members."""

from __future__ import annotations

import sys
from types import FunctionType
from typing import Any


def is_dectool(module: str | None) -> bool:
    """Return whether a module belongs to dectool."""
    return module is not None and module.partition(".")[0] == "dectool"


def is_builtin(kind: type) -> bool:
    """Return whether a class is defined in dectool."""
    return is_dectool(kind.__module__)


def read_members(kind: type) -> dict[str, Any]:
    """Return ``vars(kind)`` as written: PyTorch wraps an optimizer's ``step`` at its first use."""
    members = dict(vars(kind))
    step = members.get("step")
    if type(step) is FunctionType and vars(step).keys() >= {"hooked", "__wrapped__"}:
        written = members["step"] = vars(step)["__wrapped__"]
        if any(read_members(base).get("step") is written for base in kind.__mro__[1:]):
            del members["step"]
    return members


def get_version() -> str:
    """Return ``dectool.__version__``, for the modules that the package itself imports."""
    return str(sys.modules["dectool"].__version__)
