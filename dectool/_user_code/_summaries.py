"""Text summaries of module-level settings, to compare them between processes."""

from __future__ import annotations

import argparse
import enum
import math
import numbers
import os
import re
import socket
from collections import deque
from collections.abc import Container
from dataclasses import fields, is_dataclass
from pathlib import PurePath
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from dectool._user_code._inputs import WRAPPED

MAX_ITEMS = 1000
"""Maximum number of items in a setting; larger objects are treated as data."""
_SCALARS = (
    type(None), numbers.Number, str, bytes, range, PurePath, enum.Enum, re.Pattern,
    np.dtype, np.bool_, np.ufunc,
)  # fmt: skip


def summarize_setting(value: Any, modules: Container[str] = ()) -> str:
    """Return a string that is equal for equal settings, in any process.

    Objects are represented by their type, unless they are dataclasses, namespaces or defined in one
    of ``modules``. A function has its name and scalar defaults, and a partial or a bound method its
    parts. Large containers are represented by their length. The process ID and the host name are
    expected to differ, so they map to an empty string.

    Example:
        >>> summarize_setting({"lr": 0.1, "sizes": (1, 2), "log": object()})
        "{'log': <object>, 'lr': 0.1, 'sizes': [1, 2]}"
    """
    if type(value) in (int, str) and value in (os.getpid(), socket.gethostname()):
        return ""
    return _summary(value, modules, [MAX_ITEMS], 0)


def _summary(value: Any, modules: Container[str], budget: list[int], depth: int) -> str:
    """Return the text of :func:`summarize_setting` for a value at nesting level ``depth``.

    ``budget`` is a one-element list, shared by all recursive calls, with the number of container
    items that may still be read. It and the limit on depth bound the work on large or cyclic data.
    """

    def summarize(item: Any) -> str:
        return _summary(item, modules, budget, depth + 1)

    kind = type(value)
    name = f"{kind.__module__}.{kind.__name__}"
    if issubclass(kind, _SCALARS) or name in ("torch.dtype", "torch.device"):
        return repr(value)[:MAX_ITEMS]
    if issubclass(kind, (type, ModuleType)):
        return str(value.__name__)
    if kind is FunctionType:  # a default may come from a setting; a mutable one may be a cache
        defaults = (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        return f"{value.__qualname__}{summarize([d for d in defaults if isinstance(d, _SCALARS)])}"
    if kind in WRAPPED:
        return summarize([getattr(value, attribute) for attribute in WRAPPED[kind]])
    if name in ("numpy.ndarray", "torch.Tensor"):
        is_small = math.prod(value.shape) <= MAX_ITEMS
        return summarize(value.tolist()) if is_small else f"<array {tuple(value.shape)}>"
    if is_dataclass(kind):
        return name + summarize({f.name: getattr(value, f.name, None) for f in fields(kind)})
    # Namespaces and instances of the user's classes (`modules`) show their public attributes.
    if kind in (SimpleNamespace, argparse.Namespace) or (
        kind.__module__ in modules and not issubclass(kind, (dict, list, tuple))
    ):
        state = getattr(value, "__dict__", {})
        return name + summarize({k: item for k, item in state.items() if not k.startswith("_")})
    if not issubclass(kind, (dict, list, tuple, deque, set, frozenset)):
        return f"<{kind.__name__}>"
    budget[0] -= len(value)
    if budget[0] < 0 or depth > 20:
        return f"<{len(value)} items>"
    # Dicts and sets are sorted, since their order may differ between processes.
    if isinstance(value, dict):
        return (
            "{"
            + ", ".join(sorted(f"{summarize(k)}: {summarize(v)}" for k, v in value.items()))
            + "}"
        )
    items = [summarize(item) for item in value]
    return "[" + ", ".join(sorted(items) if isinstance(value, (set, frozenset)) else items) + "]"
