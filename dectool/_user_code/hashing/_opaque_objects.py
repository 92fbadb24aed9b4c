"""The contents of objects that have no ``__reduce__``, so that keys have only their class.

Stored keys must not change, so these contents are hashed beside them. Objects whose state differs
between processes, such as locks, files and iterators, are not listed.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable
from contextvars import copy_context
from operator import attrgetter
from typing import Any

_READERS: dict[tuple[str, str], Callable[[Any], Iterable[Any]]] = {
    # Only the garbage collector shows the function of np.frompyfunc, and a variable's default.
    ("numpy", "ufunc"): lambda ufunc: [ufunc.__name__, *filter(callable, gc.get_referents(ufunc))],
    ("_contextvars", "ContextVar"): lambda var: [*gc.get_referents(var), copy_context().get(var)],
    ("builtins", "SuperLU"): attrgetter("L", "U", "perm_r", "perm_c"),
    ("builtins", "dict_items"): list,
    ("builtins", "dict_keys"): list,
    ("builtins", "dict_values"): list,
    ("re", "Pattern"): attrgetter("pattern", "flags"),
    ("_struct", "Struct"): lambda layout: [layout.format],
    ("typing", "TypeAliasType"): lambda alias: [alias.evaluate_value],
    ("typing", "Union"): attrgetter("__args__"),
}


def list_hidden(value: Any) -> list[Any]:
    """Return what determines such an object, as the name of ``np.tanh``; else an empty list."""
    kind = type(value)
    read = _READERS.get((kind.__module__, kind.__name__))
    return list(read(value)) if read else []
