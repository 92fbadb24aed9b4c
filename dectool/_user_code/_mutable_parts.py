"""The parts of a variable that a process changes in place, so that the variable keeps its identity.

Functions and classes have their code, defaults and members. A logger has its level and those above
it, a context variable its value, and a ``singledispatch`` function its implementations. The fields
of a record, such as a configuration, are parts only if it cannot be sent as a whole.
"""

from __future__ import annotations

import argparse
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import accumulate
from types import FunctionType, SimpleNamespace
from typing import Any

from dectool._user_code._inputs import ABSENT
from dectool._user_code._walk import read_cells
from dectool._user_code.hashing._digest import is_dispatcher
from dectool._user_code.hashing._hashing import is_users, list_members

_OF_FUNCTIONS = ("__code__", "__defaults__", "__kwdefaults__")
_LEVEL = "level of "


def list_definition(definition: Any) -> dict[str, Any]:
    """Return the attributes of a function or a class that a script can change."""
    if isinstance(definition, FunctionType):
        parts = {name: getattr(definition, name) for name in _OF_FUNCTIONS}
        return parts | {name: part for name, part in vars(definition).items() if name[:2] != "__"}
    # The constructor that a dataclass generates has the defaults of its fields.
    members = {"__init__": vars(definition).get("__init__"), **list_members(definition)}
    methods = {name: part for name, part in members.items() if isinstance(part, FunctionType)}
    public = {name: part for name, part in members.items() if name[:2] != "__"}
    return methods | public | {"__bases__": definition.__bases__}


def list_state(value: Any) -> dict[str, Any]:
    """Return the parts of a logger, context variable or dispatcher, which no pickle of it has."""
    if issubclass(type(value), logging.Logger):
        names = ["root", *accumulate(value.name.split("."), "{}.{}".format)]
        return {_LEVEL + name: logging.getLogger(name).level for name in names}
    if type(value) is ContextVar:
        with suppress(LookupError):
            return {"value": value.get()}
    return {"registry": dict(value.registry)} if is_dispatcher(value) else {}


def find_fields(value: Any) -> dict[str, Any] | None:
    """Return the dict that holds the whole state of a record; ``None`` for any other value."""
    kind = type(value)
    if kind is dict:
        return value if all(type(key) is str for key in value) else None
    is_plain = all(is_users(base) and not vars(base).get("__slots__") for base in kind.__mro__[:-1])
    is_record = kind in (SimpleNamespace, argparse.Namespace) or is_plain
    return getattr(value, "__dict__", None) if is_record else None


@contextmanager
def replace_part(owner: Any, name: str, value: Any = ABSENT) -> Iterator[None]:
    """Assign to a part, or to a variable of a module, for a block; without a value, delete it."""
    if type(owner) is ContextVar:
        with owner.set(value):
            yield
        return
    fields = owner if type(owner) is dict else {**vars(owner), **list_state(owner)}
    is_special = name in (*_OF_FUNCTIONS, "__bases__")
    before = getattr(owner, name) if is_special else fields.get(name, ABSENT)
    _assign(owner, name, value)
    yield
    _assign(owner, name, before)


def _assign(owner: Any, name: str, value: Any) -> None:
    if isinstance(owner, logging.Logger):
        logging.getLogger(name.removeprefix(_LEVEL)).setLevel(value)
    elif is_dispatcher(owner):
        read_cells(owner.register)["registry"].clear()  # there is no API to remove one
        for kind, implementation in value.items():
            owner.register(kind, implementation)
    elif (fields := find_fields(owner)) is not None:  # setattr would fail on a frozen dataclass
        fields[name] = value
        if value is ABSENT:
            del fields[name]
    elif value is not ABSENT:
        setattr(owner, name, value)
    elif name in vars(owner):
        delattr(owner, name)
