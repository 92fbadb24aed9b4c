"""Import of optional packages, with an error that says how to install them."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType

from dectool.errors import MissingDependencyError


def require(module: str, *, extra: str, purpose: str) -> ModuleType:
    """Import ``module``, or name the extra of dectool that installs it.

    Raises:
        MissingDependencyError: The module is not installed.

    Example:
        >>> require("math", extra="plot", purpose="drawing").pi > 3
        True
    """
    try:
        return importlib.import_module(module)
    except ImportError as error:
        package = module.partition(".")[0]
        raise MissingDependencyError(
            f"{purpose} needs {package}, which is not installed. Install it from the dectool "
            f"checkout with: pip install '.[{extra}]'"
        ) from error


def is_tensor(value: object) -> bool:
    """Return whether a value is a PyTorch tensor, without importing PyTorch."""
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)
