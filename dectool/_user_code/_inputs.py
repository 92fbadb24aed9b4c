"""The inputs of a user's function: its code and the values that it can read.

Unlike a fingerprint, they are compared within one process. So nothing is pickled, none of the
user's code runs, and the work is bounded: large values are sampled, and an object that cannot be
read counts by its identity, as do generators and iterators.
"""

from __future__ import annotations

import copy
import itertools
import operator
import sys
from collections import deque
from collections.abc import Callable, Container, Iterator
from functools import cached_property, partial
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MethodType,
    ModuleType,
)
from typing import Any, NamedTuple, final

import numpy as np

from dectool._user_code._code import globals_in, is_user_module, names_in
from dectool._user_code._deferred_imports import list_imported, read_globals
from dectool._user_code._walk import READ_ONLY_MAPPINGS, read_slots
from dectool._utils._origin import is_builtin, read_members

_MOST_OBJECTS = 4000
_LONG = 64
"""Length above which the items of a container are read last, or only so many of them."""
_MOST_ITEMS = 80_000
"""Number of items that are read in all containers together."""
_MOST_BYTES = 1 << 27
"""Size of the arrays that are read in full, together [byte]."""
_LARGE = 1 << 20
"""Size from which an array is read in full only once in a call [byte]."""
_SAMPLE = 1021
"""Number of entries that are read of any array; a prime, which few shapes divide."""

_VALUES = (type(None), int, float, complex, str, bytes, range, np.number, np.bool_, PurePath)
_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
WRAPPED: dict[type, tuple[str, ...]] = {
    BuiltinMethodType: ("__self__", "__name__"),
    MethodType: ("__func__", "__self__"),
    cached_property: ("func",),
    classmethod: ("__func__",),
    partial: ("func", "args", "keywords"),
    property: ("fget",),
    staticmethod: ("__func__",),
}
_DATA_MODULES = (
    "argparse", "collections", "ml_collections", "networkx", "omegaconf", "scipy.sparse",
    "torch.nn", "torch.utils.data.dataset", "types",
)  # fmt: skip
"""Libraries whose objects have all their data in attributes."""

_CONTAINERS = (dict, list, tuple, deque, set, frozenset, *READ_ONLY_MAPPINGS)
_EMPTY_CELL = CellType()

ABSENT = object()
CHECKSUM = object()
"""The key of an array's only content."""
Contents = dict[Any, Any]
Variable = tuple[int, Any]
"""The id of an object or a namespace, and a key in it."""
Path = tuple[tuple[Any, Any], ...]
"""The objects that lead to a value, each with the key of the next; the owner is ``None``."""
Reader = Callable[[Any], Contents | None]


class Change(NamedTuple):
    """A variable with the path to it, and its two values; one may be ``ABSENT``.

    If an object on that path has been replaced, ``origin`` is the variable that was assigned.
    """

    variable: Variable
    origin: Variable
    path: Path
    path_of_origin: Path
    old: Any
    new: Any

    @property
    def holder(self) -> Any:
        """The object that has the variable."""
        return self.path[-1][0]

    @property
    def assigned_name(self) -> str:
        """The user's expression for ``origin``; empty for an item, or the owner's attribute."""
        path = [step for step in self.path_of_origin if type(step[0]) is not CellType]
        holder, last = path[-1]
        is_member = type(holder) is FunctionType and type(last) is tuple
        if holder is None or not (is_member or _is_name(last)):
            return ""
        name = ""
        for holder, key in path:
            kind = type(holder)
            if kind is FunctionType:
                name = ".".join(key) if type(key) is tuple else key
                name = holder.__name__ if key == "__dict__" else name
            elif issubclass(kind, type):
                name = f"{holder.__name__}.{key}"
            elif kind in WRAPPED or is_builtin(kind):
                name = ""
            elif name and issubclass(kind, _CONTAINERS):
                name += f"[{key!r}]" if type(key) in _PLAIN else "[...]"
            elif _is_name(key):
                name = f"{name}.{key}" if name else key
        return name

    @property
    def is_deletion(self) -> bool:
        """Whether a function's variable is gone, as after ``del`` of data that are loaded."""
        return self.new is ABSENT and type(self.holder) in (FunctionType, CellType)

    @property
    def is_removal(self) -> bool:
        """Whether any variable or item is gone or ``None``, as when memory is freed."""
        return self.new is None or self.new is ABSENT


@final
class Inputs:
    """The present contents of the objects that some values reach.

    Args:
        owner: The object that has these values; no reference to it is kept.
        roots: The values, by name.
        read_special: Returns the contents of an object, or ``None`` to read it as usual.
        recent: Inputs since which the user has edited nothing; large arrays are then only sampled.
        most: Number of objects after which it stops.
        is_read: Tells by a module's name whether to read the variables of its functions and
            classes; default: only for the user's modules.

    Attributes:
        objects: Each object with its contents, by id; ``None`` where only its identity counts.
        is_complete: Whether it has read all objects that it has met.
    """

    def __init__(
        self,
        owner: Any,
        roots: Contents,
        read_special: Reader,
        recent: Inputs | None = None,
        most: int = _MOST_OBJECTS,
        is_read: Callable[[str | None], bool] | None = None,
    ) -> None:
        self._read_function = partial(_read_function, is_read or is_users_module)
        self._read_class = partial(_read_class, is_read or is_users_module)
        self._root = id(owner)
        self._roots = roots
        self.objects: dict[int, tuple[Any, Contents | None]] = {self._root: (None, roots)}
        self._mutable: list[tuple[Reader, Any, Contents]] = []
        self._sums: dict[Any, int] = {} if recent is None else recent._sums
        self._bytes_left = _MOST_BYTES
        self._items_left = _MOST_ITEMS
        left = deque(roots.values())
        data: deque[Any] = deque()
        while (left or data) and len(self.objects) < most:
            value = (left or data).popleft()
            if id(value) in self.objects or issubclass(type(value), _VALUES):
                continue
            read = read_special
            if (contents := _try_reading(read, value)) is None:
                read = self._choose_reader(value)
                contents = _try_reading(read, value)
            self.objects[id(value)] = value, contents
            if contents is not None:
                queue = data if len(contents) > _LONG else left
                queue += [part for part in contents.values() if type(part) not in _PLAIN]
                if type(value) is not tuple:
                    self._mutable.append((read, value, contents))
        self.is_complete = not (left or data)

    def is_current(self, roots: Contents, *, is_recent: bool) -> bool:
        """Return whether each object has the contents that it had; that needs no new search."""
        if not is_recent:
            self._sums.clear()
        if not _has_same_items(self._roots, roots):
            return False
        for read, value, contents in self._mutable:
            now = _try_reading(read, value)
            if not (contents == now if CHECKSUM in contents else _has_same_items(contents, now)):
                return False
        return True

    def without(self, skipped: Container[int]) -> Inputs:
        """Return these inputs with an :meth:`is_current` that skips some objects, by their ids."""
        other = copy.copy(self)
        other._mutable = [entry for entry in self._mutable if id(entry[1]) not in skipped]
        return other

    def list_variables(self) -> set[Variable]:
        """Return all variables that were read."""
        return {
            self._name_variable(identity, key)
            for identity, (_, contents) in self.objects.items()
            for key in contents or ()
        }

    def list_changes(
        self, now: Inputs, is_unread: Callable[[int, Any], bool] | None = None
    ) -> Iterator[Change]:
        """Yield the differences to later inputs; an equal copy of an object is none.

        ``is_unread`` takes the id of an object of ``now`` and a key, and says whether to skip that.
        """
        left: list[tuple[int, int, Path, tuple[Variable, Path] | None]]
        left = [(self._root, now._root, (), None)]
        seen = {(self._root, now._root)}
        while left:
            first, second, path_of_holder, assigned = left.pop()
            holder, before = self.objects[first]
            after = now.objects[second][1]
            assert before is not None
            assert after is not None
            for key in before | after:
                old, new = before.get(key, ABSENT), after.get(key, ABSENT)
                if old is new and id(old) not in self.objects:
                    continue
                if is_unread is not None and is_unread(second, key):
                    continue
                variable = self._name_variable(first, key)
                path = (*path_of_holder, (holder, key))
                origin = assigned or (variable, path)
                if self._has_read(old) and now._has_read(new):
                    if (pair := (id(old), id(new))) not in seen:
                        seen.add(pair)
                        left.append((*pair, path, None if old is new else origin))
                elif not is_equal(old, new):
                    yield Change(variable, origin[0], path, origin[1], old, new)

    def _has_read(self, value: Any) -> bool:
        return self.objects.get(id(value), (None, None))[1] is not None

    def _name_variable(self, identity: int, key: Any) -> Variable:
        holder = self.objects[identity][0]
        return id(holder.__globals__) if type(holder) is FunctionType else identity, key

    def _choose_reader(self, value: Any) -> Reader:
        """Return the function that lists an object's variables or items, within the budgets."""
        kind = type(value)  # isinstance could run the user's code
        if issubclass(kind, np.ndarray):
            return self._choose_array_reader(np.asarray(value))
        if kind is FunctionType:
            return self._read_function
        if kind is CellType:
            return _read_cell
        if kind in WRAPPED:
            return _read_wrapper
        if issubclass(kind, type):
            return self._read_class
        if is_tensor_type(kind):
            array = _try_reading(_view_tensor, value)  # NumPy lacks GPUs, and some types
            if array is None:
                return _read_tensor_version
            read = self._choose_array_reader(array)
            return lambda tensor: read(_view_tensor(tensor))
        if _is_table(kind):
            return _read_table
        for base in _CONTAINERS:
            if issubclass(kind, base):
                most = max(_LONG, self._items_left // 4)  # it leaves room for the others
                if (length := base.__len__(value)) <= most:
                    self._items_left -= length
                return partial(_read_items, base, most)
        return _read_instance

    def _choose_array_reader(self, array: np.ndarray[Any, Any]) -> Reader:
        if array.dtype.hasobject:
            return _read_objects
        if array.size <= _SAMPLE:
            return _read_small_array
        if array.nbytes > self._bytes_left:
            return partial(_read_array, None)
        self._bytes_left -= array.nbytes
        return partial(_read_array, self._sums)


def read_structure(value: Any) -> Contents | None:
    """Read all attributes of any object and none of its data; it is a ``read_special``."""
    kind = type(value)
    if (
        is_tensor_type(kind)
        or _is_table(kind)
        or (kind is np.ndarray and not value.dtype.hasobject)
    ):
        return {}
    if kind in (FunctionType, ModuleType, *WRAPPED) or issubclass(kind, (type, *_CONTAINERS)):
        return None
    if is_builtin(kind) and not kind.__dictoffset__ and hasattr(kind, "_list_cache_inputs"):
        return dict(value._list_cache_inputs())
    if not kind.__dictoffset__:
        return None
    return read_attributes(value) | {"__wrapped__": vars(value).get("__wrapped__")}


def _try_reading(read: Callable[[Any], Any], value: Any) -> Any:
    try:
        return read(value)
    except RuntimeWarning:  # the user's filter has made it an error
        raise
    except Exception:  # such as a tensor without memory
        return None


def _has_same_items(before: Contents, now: Contents | None) -> bool:
    if now is None or [*before] != [*now]:
        return False
    pairs = before.values(), now.values()
    return all(map(operator.is_, *pairs, strict=True)) or all(map(is_equal, *pairs, strict=True))


def _is_name(key: Any) -> bool:
    return type(key) is str and not key.startswith("__")


def is_tensor_type(kind: type) -> bool:
    """Return whether a class is that of a tensor; unlike ``isinstance``, it runs no user code."""
    return "torch" in sys.modules and issubclass(kind, sys.modules["torch"].Tensor)


def _is_table(kind: type) -> bool:
    return str(kind.__module__).startswith("pandas") and hasattr(kind, "iloc")


def _view_tensor(tensor: Any) -> Any:
    return tensor.detach().numpy()


def _read_tensor_version(tensor: Any) -> Contents:
    from dectool._utils._torch_compat import version

    return {CHECKSUM: hash((id(tensor), version(tensor)))}


def _read_table(table: Any) -> Contents:
    blocks = [block.values for block in table._mgr.blocks]
    names = table.columns.tolist() if table.ndim == 2 else []
    return dict(enumerate([*blocks, *names]))


def _read_cell(cell: CellType) -> Contents:
    return {} if cell == _EMPTY_CELL else {"cell_contents": cell.cell_contents}


def _read_wrapper(wrapper: Any) -> Contents:
    return {name: getattr(wrapper, name) for name in WRAPPED[type(wrapper)]}


def _read_items(base: Any, most: int, container: Any) -> Contents:
    length = base.__len__(container)
    is_mapping = base in (dict, *READ_ONLY_MAPPINGS)
    items = base.items(container) if is_mapping else enumerate(base.__iter__(container))
    if length > most:
        items = [*itertools.islice(items, _LONG), ("__len__", length), ("__id__", id(container))]
    return dict(items) if type(container) is base else dict(items) | read_attributes(container)


def _take_sample(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    stride = array.size // _SAMPLE | 1
    return array.ravel()[::stride] if array.flags.c_contiguous else array.flat[::stride]


def _read_objects(value: Any) -> Contents:
    return dict(enumerate(_take_sample(np.asarray(value))))


def _read_small_array(value: Any) -> Contents:
    array = np.asarray(value)
    return {CHECKSUM: hash((array.dtype, array.shape, array.strides, array.tobytes()))}


def _read_array(sums: dict[Any, int] | None, value: Any) -> Contents:
    """Read a sample, and with ``sums``, which has the latest results for large arrays, the rest."""
    array = np.asarray(value)
    checksum = hash((array.dtype, array.shape, array.strides, _take_sample(array).tobytes()))
    if sums is None:
        return {CHECKSUM: checksum + array.ctypes.data}
    if array.nbytes < _LARGE:
        return {CHECKSUM: checksum + _sum_bytes(array)}
    if (key := (array.ctypes.data, checksum)) not in sums:
        sums[key] = _sum_bytes(array)
    return {CHECKSUM: checksum + sums[key]}


def read_attributes(value: Any) -> Contents:
    """Return the class and the attributes of an object, without its cached properties."""
    kind = type(value)
    attributes = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else {}
    found = {
        name: part
        for name, part in attributes.items()
        if not (name.startswith("__") or isinstance(getattr(kind, name, None), cached_property))
    }
    return found | read_slots(value) | {"__class__": kind}


def is_users_module(module: str | None) -> bool:
    """Return whether the definitions of a module are the user's."""
    # A module that was loaded from its file may not be in sys.modules.
    return is_user_module(module) or module not in sys.modules


def _read_instance(value: Any) -> Contents | None:
    kind = type(value)
    if kind in (CodeType, ModuleType):
        return None
    if is_users_module(kind.__module__) or kind.__module__.startswith(_DATA_MODULES):
        return read_attributes(value)
    if not kind.__dictoffset__:
        return None
    if is_builtin(kind) and hasattr(kind, "__dataclass_fields__"):
        return read_attributes(value)
    # A library's object may wrap a function, or hold parameters; the rest is its own state.
    found = {
        name: part
        for name, part in vars(value).items()
        if callable(part) or (type(part) is np.ndarray and not is_builtin(kind))
    }
    if is_builtin(kind) and not found:
        return None
    return found | {"__id__": id(value)}


def _read_class(is_read: Callable[[str | None], bool], kind: type) -> Contents | None:
    if not is_read(kind.__module__):
        return None
    members = {
        name: member
        for name, member in read_members(kind).items()
        if type(member) is FunctionType or not name.startswith(("__", "_abc_"))
    }
    return members | {"__bases__": kind.__bases__}


def _read_function(is_read: Callable[[str | None], bool], function: FunctionType) -> Contents:
    code, scope = function.__code__, read_globals(function)
    found: Contents = {"__code__": code}
    found |= zip(code.co_freevars, function.__closure__ or (), strict=True)
    if defaults := function.__defaults__:
        found |= zip(code.co_varnames[: code.co_argcount][::-1], defaults[::-1], strict=False)
    found |= function.__kwdefaults__ or {}
    if not is_read(scope.get("__name__")):
        return found
    found |= {name: scope[name] for name in globals_in(code) if name in scope}
    names = names_in(code)
    modules = [*found.values(), *map(sys.modules.get, (*list_imported(function), *names))]
    modules += [cell.cell_contents for cell in function.__closure__ or () if cell != _EMPTY_CELL]
    entered = set()
    while modules:
        module = modules.pop()
        if (
            type(module) is ModuleType
            and module not in entered
            and is_users_module(module.__name__)
        ):
            entered.add(module)
            members = {name: vars(module)[name] for name in names if name in vars(module)}
            found |= {(module.__name__, name): member for name, member in members.items()}
            modules += members.values()
    return found | {"__dict__": vars(function)}


def _sum_bytes(array: np.ndarray[Any, Any]) -> int:
    """Return a checksum of an array; summing its blocks is much faster than hashing them."""
    data = array.ravel("K").view(np.uint8)
    end = data.size - data.size % (8 * _SAMPLE)
    sums = data[:end].view(np.uint64).reshape(-1, _SAMPLE).sum(axis=0)
    return hash(sums.tobytes() + data[end:].tobytes())


_describe_code = operator.attrgetter("co_code", "co_names", "co_varnames", "co_freevars")


def is_equal(old: Any, new: Any) -> bool:
    """Return whether two values are one object, or equal constants; it runs no code of the user."""
    kind = type(old)
    if old is new or kind is not type(new):
        return old is new
    if kind is CodeType:  # == would also compare the line numbers
        is_same = _describe_code(old) == _describe_code(new)
        return is_same and is_equal(old.co_consts, new.co_consts)
    if kind is tuple:
        return len(old) == len(new) and all(map(is_equal, old, new, strict=True))
    return issubclass(kind, _VALUES) and bool(old == new)
