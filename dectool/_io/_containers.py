"""The types that keep their type in every stored form: histories, checkpoints and messages.

An encoder writes ``None``, numbers, strings, lists, tuples and dicts itself, and the arrays that
its format holds. :func:`take_apart` reduces every other type to these, and :func:`rebuild` inverts
that.

Invariant: the kinds and their parts are a stored format, and may come from another machine. So
rebuilding imports no module and calls no constructor that they name.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable, Iterator
from enum import Enum
from types import MemberDescriptorType
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.format import descr_to_dtype, dtype_to_descr

from dectool.errors import DataError

_FACTORIES: dict[str, Any] = {
    factory.__name__: factory
    for factory in (bool, int, float, complex, str, list, tuple, dict, set, deque, Counter)
}
"""The factories that a stored ``defaultdict`` can have."""


class Parts(NamedTuple):
    """A value in terms of simpler ones.

    Attributes:
        kind: Its entry in :data:`KINDS`.
        about: Numbers and strings that describe it, such as the ``maxlen`` of a deque.
        content: What it holds: a list, a dict, or for a value without items a simpler form.
    """

    kind: str
    about: Any
    content: Any


class Kind(NamedTuple):
    """How the values of one type are stored.

    Attributes:
        matches: Returns whether a value is of this kind.
        split: Returns the ``about`` and ``content`` of a value.
        build: Returns the value, given these and the ``like`` of :func:`rebuild`.
    """

    matches: Callable[[Any], bool]
    split: Callable[[Any], tuple[Any, Any]]
    build: Callable[[Any, Any, Any], Any]


def take_apart(value: object) -> Parts | None:
    """Return the parts of a value, or ``None`` if it has none of the :data:`KINDS`.

    Example:
        >>> take_apart(deque([1, 2], maxlen=3))
        Parts(kind='deque', about=3, content=[1, 2])
        >>> rebuild(*_)
        deque([1, 2], maxlen=3)
    """
    if value is None or type(value) in (bool, int, float, str, list, tuple, dict):
        return None
    for name, kind in KINDS.items():
        if kind.matches(value):
            return Parts(name, *kind.split(value))
    return None


def rebuild(kind: str, about: Any, content: Any, like: object = None) -> Any:
    """Invert :func:`take_apart`.

    A named tuple or dataclass gets the class of ``like`` or of a loaded module, if that has the
    same name and fields. Otherwise it gets a new class with these, and without the methods.

    Raises:
        DataError: The kind is unknown.
    """
    if kind not in KINDS:
        raise DataError(f"a stored value has the unknown type {kind!r}; upgrade dectool")
    return KINDS[kind].build(about, content, like)


def map_items(function: Callable[[Any], Any], value: Any) -> Any:
    """Return a container with a function applied to its items, and any other value as it is."""
    if (parts := take_apart(value)) is not None:
        if not isinstance(parts.content, (list, dict)):
            return value
        return rebuild(parts.kind, parts.about, map_items(function, parts.content), value)
    if isinstance(value, dict):
        return {key: function(item) for key, item in value.items()}
    return type(value)(map(function, value)) if isinstance(value, (list, tuple)) else value


def fits_tensor(value: object) -> bool:
    """Return whether a value is an array with a dtype that every PyTorch and safetensors has."""
    if not isinstance(value, np.ndarray):
        return False
    codes = ("b1", "u1", "i1", "i2", "i4", "i8", "f2", "f4", "f8", "c8", "c16")
    return value.dtype.str[1:] in codes


# -- classes -------------------------------------------------------------------------------------


def name_class(value: object) -> tuple[str, str]:
    """Return the module and the qualified name of a value's class."""
    return type(value).__module__, type(value).__qualname__


def list_classes(module: str, name: str, like: object) -> Iterator[Any]:
    """Yield the classes that may be meant: that of ``like``, and that of a loaded module."""
    if type(like).__name__ == name.rpartition(".")[2]:
        yield type(like)
    owner: object = sys.modules.get(module)
    for part in name.split("."):
        # Unlike getattr, this does not make a lazy module import anything.
        owner = inspect.getattr_static(owner, part, None)
    if issubclass(type(owner), type):
        yield owner


def _build_named_tuple(about: Any, items: list[Any], like: object) -> Any:
    module, name, fields = about
    if len(items) != len(fields):
        raise DataError(f"a stored {name} has {len(items)} items for the fields {fields}")
    return tuple.__new__(find_named_tuple(module, name, tuple(fields), like), items)


def find_named_tuple(module: str, name: str, fields: tuple[str, ...], like: object = None) -> Any:
    """Return the class of a named tuple as :func:`rebuild` does."""
    classes = (cls for cls in list_classes(module, name, like) if issubclass(cls, tuple))
    alike = (cls for cls in classes if getattr(cls, "_fields", None) == fields)
    return next(alike, None) or _create_named_tuple(module, name, fields)


@functools.lru_cache(maxsize=256)
def _create_named_tuple(module: str, name: str, fields: tuple[str, ...]) -> Any:
    cls = namedtuple(name.rpartition(".")[2], fields, rename=True, module=module)  # type: ignore[misc]
    cls.__qualname__ = name
    return cls


def _list_fields(cls: Any) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(cls))


def _split_dataclass(value: Any) -> tuple[Any, dict[str, Any]]:
    fields = _list_fields(value)
    # Other attributes count too, since no __post_init__ will compute them.
    attributes = {name: getattr(value, name) for name in fields if hasattr(value, name)}
    attributes |= getattr(value, "__dict__", {})
    attributes.pop("__orig_class__", None)  # the type arguments of a generic class
    return (*name_class(value), fields, value.__dataclass_params__.frozen), attributes


def _build_dataclass(about: Any, attributes: dict[str, Any], like: object) -> Any:
    module, name, fields, is_frozen = about
    for cls in list_classes(module, name, like):
        if _is_dataclass(cls) and _list_fields(cls) == tuple(fields):
            break
    else:
        cls = _create_dataclass(module, name, tuple(fields), is_frozen)
    value = object.__new__(cls)
    for key, item in attributes.items():
        slot = inspect.getattr_static(cls, key, None)
        if isinstance(slot, MemberDescriptorType):
            slot.__set__(value, item)
        else:
            vars(value)[key] = item
    return value


def _is_dataclass(cls: type) -> bool:
    """Return whether a class is a dataclass, without a base such as ``dict`` or ``nn.Module``."""
    return dataclasses.is_dataclass(cls) and all(
        dataclasses.is_dataclass(base) or vars(base).keys().isdisjoint(("__init__", "__new__"))
        for base in cls.__mro__[:-1]
    )


@functools.lru_cache(maxsize=256)
def _create_dataclass(module: str, name: str, fields: tuple[str, ...], is_frozen: bool) -> type:
    cls = dataclasses.make_dataclass(name.rpartition(".")[2], fields, frozen=is_frozen)
    cls.__module__ = module
    cls.__qualname__ = name
    return cls


def _build_member(about: Any, content: tuple[Any], like: object) -> Any:
    """Return the member of an enum that has a value; without its class, that value."""
    classes = (cls for cls in list_classes(about[0], about[1], like) if issubclass(cls, Enum))
    members = (member for cls in classes for member in cls.__members__.values())
    return next((member for member in members if member.value == content[0]), content[0])


# -- other types ---------------------------------------------------------------------------------


def _split_defaultdict(value: defaultdict[Any, Any]) -> tuple[str | None, dict[Any, Any]]:
    names = (name for name, factory in _FACTORIES.items() if factory is value.default_factory)
    return next(names, None), dict(value)


def _build_defaultdict(factory: str | None, entries: dict[Any, Any], like: object) -> Any:
    if factory is None:
        return defaultdict(like.default_factory if isinstance(like, defaultdict) else None, entries)
    return defaultdict(_FACTORIES[factory], entries)


def _read_array(description: Any, shape: Any, data: bytes) -> Any:
    dtype = descr_to_dtype(description)
    if not dtype.itemsize:  # such as the empty string
        return np.zeros(shape, dtype)
    return np.frombuffer(data, dtype).reshape(shape).copy()  # it refuses dtypes with objects


def _split_generator(value: Any) -> tuple[Any, dict[str, Any]]:
    # A copy is an ordinary SeedSequence, also if the original computes its seed on demand.
    seed = copy.copy(value.bit_generator.seed_seq)
    return seed.state if type(seed) is np.random.SeedSequence else None, value.bit_generator.state


def _build_generator(seed: Any, state: dict[str, Any], like: object) -> np.random.Generator:
    name = state["bit_generator"]
    if name not in ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"):
        raise DataError(f"a stored generator uses {name!r}, which is not one of NumPy's")
    bits = getattr(np.random, name)(np.random.SeedSequence(**seed) if seed else 0)
    bits.state = state
    return np.random.Generator(bits)


def _is_instance(cls: type) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, cls)


def _collection(cls: type, content: type) -> Kind:
    """Return the kind of a container that its items describe."""
    return Kind(_is_instance(cls), lambda x: (None, content(x)), lambda _, items, like: cls(items))


KINDS: dict[str, Kind] = {
    "enum": Kind(_is_instance(Enum), lambda x: (name_class(x), (x.value,)), _build_member),
    "scalar": Kind(
        _is_instance(np.generic),
        lambda x: (dtype_to_descr(x.dtype), x.tobytes().hex()),
        lambda dtype, digits, like: _read_array(dtype, (), bytes.fromhex(digits))[()],
    ),
    "ndarray": Kind(
        lambda x: isinstance(x, np.ndarray) and not x.dtype.hasobject,
        lambda x: ((dtype_to_descr(x.dtype), x.shape), np.frombuffer(x.tobytes(), np.uint8)),
        lambda about, data, like: _read_array(about[0], about[1], memoryview(data).tobytes()),
    ),
    "complex": Kind(
        _is_instance(complex),
        lambda x: (None, (x.real, x.imag)),
        lambda _, pair, like: complex(*pair),
    ),
    "bytes": Kind(
        _is_instance(bytes),
        lambda x: (None, x.hex()),
        lambda _, digits, like: bytes.fromhex(digits),
    ),
    "generator": Kind(_is_instance(np.random.Generator), _split_generator, _build_generator),
    "namedtuple": Kind(
        lambda x: isinstance(x, tuple) and hasattr(x, "_fields"),
        lambda x: ((*name_class(x), x._fields), list(x)),
        _build_named_tuple,
    ),
    "deque": Kind(
        _is_instance(deque),
        lambda x: (x.maxlen, list(x)),
        lambda maxlen, items, like: deque(items, maxlen),
    ),
    "set": _collection(set, list),
    "frozenset": _collection(frozenset, list),
    "Counter": _collection(Counter, dict),
    "OrderedDict": _collection(OrderedDict, dict),
    "defaultdict": Kind(_is_instance(defaultdict), _split_defaultdict, _build_defaultdict),
    "dataclass": Kind(lambda x: _is_dataclass(type(x)), _split_dataclass, _build_dataclass),
}
"""The kinds by their stored name; the first that matches counts. ``State`` adds its own."""

SUPPORTED = (
    "arrays, numbers, strings and NumPy generators, in lists, tuples, deques, sets, dicts or "
    "dataclasses"
)
"""What can be stored, for error messages."""
