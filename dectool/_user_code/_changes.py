"""What a user's code has changed, from snapshots of the variables that it reaches.

The private data of libraries and of dectool, such as their caches, are left out.
"""

from __future__ import annotations

import io
import itertools
import operator
import queue
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import (
    BuiltinMethodType,
    FunctionType,
    GeneratorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

import numpy as np

from dectool._user_code._code import assigned_in, is_user_module
from dectool._user_code._walk import Reached, is_users_function, read_cells, read_slots, walk
from dectool._utils._origin import is_builtin, read_members

_LARGEST = 1 << 16
"""Number of items of an array or a container that are read."""

_SCALARS = frozenset({type(None), bool, int, float, str, bytes, np.float32, np.float64, np.int64})
_CONTAINERS = (dict, list, tuple, deque)
_ITERATORS = (itertools.cycle, GeneratorType)
_WRAPPERS = (partial, MethodType, BuiltinMethodType, staticmethod, classmethod, property)


class Holder(NamedTuple):
    """An object, the way to it, and the variables or items that it had."""

    reached: Reached
    contents: dict[Any, Any]

    @property
    def value(self) -> Any:
        """The object."""
        return self.reached.value

    def name_item(self, key: Any) -> str:
        """Return the expression for one of the contents, as the user's code would write it."""
        return _name(Reached(None, self.reached, key))


Snapshot = dict[int, Holder]


def take_snapshot(root: Any) -> Snapshot:
    """Return the objects that ``root``, named ``self``, can reach, by their ids."""
    return _read_all(walk(root, _is_watched).values(), _read_contents)


def take_problem_snapshot(roots: Mapping[str, Any]) -> Snapshot:
    """Return a snapshot of named objects that includes problems and the positions of iterators."""
    walks = [walk(root, _may_hold_position, name) for name, root in roots.items()]
    return _read_all([reached for found in walks for reached in found.values()], _read_position)


def _read_all(objects: Iterable[Reached], read: Callable[[Any], dict[Any, Any]]) -> Snapshot:
    # Functions come last, so that a module's variable has the module's name, as in `tally.n`.
    found = sorted(objects, key=lambda reached: type(reached.value) is FunctionType)
    return {
        id(reached.value): Holder(reached, read(reached.value))
        for reached in found
        if reached.key != "__dict__"  # its object has these contents
    }


def list_changes(before: Snapshot, now: Snapshot) -> Iterator[tuple[Holder, Any, Any]]:
    """Yield each object of ``before`` with a key whose value has changed, and its new value."""
    for identity, holder in now.items():
        if (earlier := before.get(identity)) is not None:
            removed = (key for key in earlier.contents if key not in holder.contents)
            for key in itertools.chain(holder.contents, removed):
                old, new = earlier.contents.get(key), holder.contents.get(key)
                is_equal = type(old) is type(new) and type(old) in _SCALARS and old == new
                if old is not new and not is_equal:
                    yield earlier, key, new


def _name(reached: Reached) -> str:
    value, parent, key = reached
    if parent is None or type(parent.value) is FunctionType or parent.key == "__kwdefaults__":
        return str(key)
    if issubclass(type(value), type):
        return str(value.__name__)
    if parent.key == "__defaults__" and parent.parent is not None:
        code = parent.parent.value.__code__
        return str(code.co_varnames[code.co_argcount - len(parent.value) + key])
    if not isinstance(key, str) or key == "__dict__":
        return _name(parent)
    is_item = issubclass(type(parent.value), dict) and parent.key != "__dict__"
    return f'{_name(parent)}["{key}"]' if is_item else f"{_name(parent)}.{key}"


def _is_own(kind: type) -> bool:
    """Return whether a class is the user's or an algorithm; problems have caches of dectool."""
    if is_builtin(kind) or hasattr(kind, "_has_own_code"):
        return False
    return is_user_module(kind.__module__) or hasattr(kind, "needs_whole")


def _has_users_attributes(value: Any) -> bool:
    kind = type(value)
    if kind is ModuleType:
        return is_user_module(value.__name__)
    if issubclass(kind, type):
        return _is_own(value)
    return kind is SimpleNamespace or kind.__module__ == "argparse" or _is_own(kind)


def _is_watched(value: Any, referent: Any) -> bool:
    """Return whether a reference may lead to a variable of the user's."""
    kind = type(value)
    if type(referent) in _SCALARS:
        return False
    if kind is FunctionType:  # a library's function may wrap one of the user
        return is_users_function(value) or callable(referent)
    if is_builtin(kind):
        return not hasattr(kind, "_has_own_code")
    return issubclass(kind, _CONTAINERS) or kind in _WRAPPERS or _has_users_attributes(value)


def _is_users_problem(kind: type) -> bool:
    return hasattr(kind, "_has_own_code") and not is_builtin(kind)


def _may_hold_position(value: Any, referent: Any) -> bool:
    kind = type(value)
    if type(referent) in _SCALARS:
        return False
    if _is_users_problem(value if issubclass(kind, type) else kind):
        return True
    if hasattr(kind, "_has_own_code"):  # the user may have assigned its methods
        return referent is vars(value) and callable(referent.get("grad"))
    if kind is dict and referent is value.get("_buffers"):  # a module's running statistics
        return False
    is_wrapper = issubclass(kind, Iterator) and not hasattr(value, "__dict__")
    return is_wrapper or _is_watched(value, referent)


def hides_position(holder: Holder) -> bool:
    """Return whether an object of :func:`take_problem_snapshot` can advance without a trace."""
    value = holder.value
    if issubclass(type(value), io.IOBase):
        return not (holder.contents or value.closed or value.writable())
    return type(value) is itertools.cycle


def _read_position(value: Any) -> dict[Any, Any]:
    """Return the contents of an object; for an iterator, values that change when it advances."""
    kind = type(value)
    if _is_users_problem(value if issubclass(kind, type) else kind):
        return _read_attributes(value)
    if issubclass(kind, (queue.Queue, queue.SimpleQueue)):
        return {0: value.qsize()}
    if "torch" in sys.modules and kind is sys.modules["torch"].Tensor:
        with suppress(RuntimeError, TypeError):  # it is on a GPU, or a part of autograd's graph
            return {0: _digest(value.numpy())}
    if not issubclass(kind, Iterator) or kind is itertools.count or _has_users_attributes(value):
        return _read_contents(value)
    if kind is GeneratorType:
        frame = value.gi_frame
        return {} if frame is None else dict(enumerate([frame.f_lasti, *frame.f_locals.values()]))
    if issubclass(kind, io.IOBase):
        with suppress(OSError, ValueError):  # a pipe, a closed file, or one that next() has read
            return {0: value.tell()} if value.readable() else {}
        return {}
    if hasattr(value, "__dict__"):  # that of a DataLoader counts its batches
        return dict(enumerate(vars(value).values()))
    return {0: operator.length_hint(value)}


def _read_contents(value: Any) -> dict[Any, Any]:
    kind = type(value)  # isinstance would take a batched value for an array or a list
    if kind is FunctionType:
        return _read_assigned(value) if is_users_function(value) else {}
    if kind is np.ndarray:
        return {0: _digest(value)}
    if kind is itertools.count:
        return {0: repr(value)}
    if kind in _ITERATORS:
        return {0: object()}  # its position cannot be read, and any use changes it
    if issubclass(kind, dict):
        return dict(itertools.islice(value.items(), _LARGEST))
    if issubclass(kind, _CONTAINERS):
        start = max(0, len(value) - _LARGEST)
        return dict(enumerate(itertools.islice(value, start, None), start))
    return _read_attributes(value) if _has_users_attributes(value) else {}


def _read_attributes(value: Any) -> dict[str, Any]:
    own = read_members(value) if issubclass(type(value), type) else getattr(value, "__dict__", {})
    found = read_slots(value) | {**own}
    return {name: one for name, one in found.items() if name == "__call__" or name[:2] != "__"}


def _read_assigned(function: FunctionType) -> dict[str, Any]:
    """Return the outer variables that a function assigns, and its attributes."""
    names, nonlocals = assigned_in(function.__code__)
    cells = read_cells(function)
    found = {name: cells.get(name) for name in sorted(nonlocals)}
    found |= {name: function.__globals__.get(name) for name in sorted(names)}
    return found | {f'{function.__name__}["{key}"]': one for key, one in vars(function).items()}


def _digest(array: np.ndarray[Any, Any]) -> int:
    """Return a number that changes with an array; summing is much faster than hashing."""
    stride = array.size // _LARGEST + 1
    flat = array.ravel() if stride == 1 else array.flat[::stride]
    if flat.dtype.kind not in "fiu" or flat.itemsize > 8:
        return hash(flat.tobytes())
    total = flat.view(f"u{flat.itemsize}").sum()
    return hash((total, flat[:: flat.size // 256 + 1].tobytes()))  # the sum misses a reordering
