"""The variables that a user's code reaches but never reads: counters, and unused settings.

A run cannot show this, since it takes only some branches. Every doubt counts as a read.
"""

from __future__ import annotations

import argparse
import dis
import inspect
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from types import CellType, CodeType, FunctionType, GeneratorType, SimpleNamespace
from typing import Any, NamedTuple, final

from dectool._user_code._bookkeeping import GROWING, is_bookkeeping
from dectool._user_code._code import names_in
from dectool._user_code._inputs import ABSENT, Inputs, is_users_module, read_structure
from dectool._utils._origin import is_builtin

MOST_OBJECTS = 50_000
"""Size of a search that reads no data."""
_WHOLE = ""
"""Stands for a field where a value is used in any other way."""
_REFLECTIVE = frozenset({
    "eval", "exec", "globals", "locals", "vars", "getattr", "attrgetter", "asdict", "astuple",
    "__dict__", "__getattribute__",
})  # fmt: skip
"""With these, code can read a variable without naming it."""
_VARIABLES = ("LOAD_FAST", "LOAD_GLOBAL", "LOAD_NAME", "DEREF", "LOAD_FROM_DICT")
_ATTRIBUTES = ("LOAD_ATTR", "LOAD_SUPER_ATTR", "IMPORT_FROM")


class _Use(NamedTuple):
    """A load of a variable, or else of an attribute or item, and the field that is taken of it."""

    name: str
    is_variable: bool
    field: str
    is_increment: bool
    start: tuple[Any, int] | None


@final
class Uses:
    """How the functions that a value reaches use their variables.

    Attributes:
        counters: The names that occur only on the left of ``+=``, or in methods that no code calls.
    """

    def __init__(self, root: Any) -> None:
        inputs = Inputs(self, {"root": root}, read_structure, most=MOST_OBJECTS)
        self._objects = inputs.objects
        self._referrers: dict[int, list[tuple[Any, Any]]] = defaultdict(list)
        self._fields: dict[int, set[str] | None] = {}
        self._uses: list[_Use] = []
        classes = [value for value, _ in self._objects.values() if issubclass(type(value), type)]
        self._our_classes = [*filter(is_builtin, classes)]
        written = [value for value, _ in self._objects.values() if _is_users_function(value)]
        # The methods that a dataclass generates name all of its fields.
        functions = [one for one in written if "__create_fn__" not in one.__code__.co_qualname]
        codes = [function.__code__ for function in functions]
        has_generator = any(type(value) is GeneratorType for value, _ in self._objects.values())
        is_reflective = any(_REFLECTIVE.intersection(names_in(code)) for code in codes)
        if inputs.is_complete and not (has_generator or is_reflective):
            self._uses = [use for code in codes for use in _list_uses(code)]
            for holder, contents in self._objects.values():
                for key, value in (contents or {}).items():
                    self._referrers[id(value)].append((holder, key))
        self.counters = {use.name for use in self._uses if use.is_increment}
        named = {use.name for use in self._uses}
        self._running = [one.__code__ for one in functions if self._may_run(one, named)]
        self._reads = [
            use for code in self._running for use in _list_uses(code) if not use.is_increment
        ]
        self.counters -= {use.name for use in self._reads}

    def has_read(self, name: str, owner: str = "") -> bool:
        """Return whether the code spells out a read of a variable, or of a field of ``owner``.

        Statements that only print, or only update that variable, do not count.
        """
        for code in self._running:
            for use in _list_uses(code):
                if owner:
                    is_named = (use.name, use.field) == (owner, name)
                else:
                    is_named = use.is_variable and use.name == name and use.field not in GROWING
                if is_named and not (use.is_increment or is_bookkeeping(code, use.start, name)):
                    return True
        return False

    def may_read(self, name: str) -> bool:
        """Return whether the code may read any variable or attribute of a name."""
        return not self._uses or any(use.name == name for use in self._reads)

    def _may_run(self, function: Any, named: set[str]) -> bool:
        """Return whether a function is more than a method that only the user's script calls."""
        for holder, key in self._referrers[id(function)]:
            if type(holder) is property:
                if self._may_run(holder, named):
                    return True
            elif not (issubclass(type(holder), type) and _has_known_bases(holder)):
                return True
            elif key not in ("__repr__", "__str__"):
                is_hook = any(hasattr(base, key) for base in self._our_classes)
                if is_hook or key in (*named, "sample_grad") or key.startswith("_"):
                    return True
        return False

    def is_unread(self, identity: int, key: Any) -> bool:
        """Return whether no result depends on a variable of the object with an id."""
        if identity not in self._objects or type(key) is not str or key.startswith("_"):
            return False
        holder = self._objects[identity][0]
        if key in self.counters and (_is_users_function(holder) or self._is_self(holder)):
            return True
        fields = self._find_read_fields(holder)
        return fields is not None and key not in fields

    def _is_self(self, value: Any) -> bool:
        """Return whether a value is an object whose methods are called, all of them the user's."""
        kind = type(value)
        if not _has_known_bases(kind):
            return False
        is_bound = any(key == "__self__" for _, key in self._referrers[id(value)])
        return is_bound or callable(value) or any(map(is_builtin, kind.__mro__))

    def _find_read_fields(self, value: Any) -> set[str] | None:
        """Return the fields that are read of a configuration; ``None`` if it may be used whole."""
        if id(value) not in self._fields:
            self._fields[id(value)] = None  # it ends a cycle
            if _is_configuration(value) and self._referrers[id(value)]:
                fields = {*self._list_fields(value)}
                if all(_is_plain_field(value, field) for field in fields):
                    self._fields[id(value)] = fields
        return self._fields[id(value)]

    def _list_fields(self, value: Any) -> Iterator[str]:
        for holder, key in self._referrers[id(value)]:
            if type(holder) is CellType:
                yield from self._list_fields(holder)
            elif _is_users_function(holder) and type(key) is tuple:  # a module and its member
                yield from _select_fields(self._uses, key[1], is_variable=False)
            elif type(key) is not str or key.startswith("__"):
                yield _WHOLE
            elif _is_users_function(holder):
                yield from _select_fields(_list_uses(holder.__code__), key, is_variable=True)
            elif self._is_self(holder):
                # An attribute that its methods never name may be one that dectool uses.
                yield from _select_fields(self._uses, key, is_variable=False) or [_WHOLE]
            elif self._find_read_fields(holder) is not None:
                yield from _select_fields(self._uses, key, is_variable=False)
            else:
                yield _WHOLE


def _select_fields(uses: list[_Use], name: str, *, is_variable: bool) -> list[str]:
    loads = [use for use in uses if (use.name, use.is_variable) == (name, is_variable)]
    return [use.field for use in loads if not use.is_increment]


def _is_users_function(value: Any) -> bool:
    return type(value) is FunctionType and is_users_module(value.__globals__.get("__name__"))


def _has_known_bases(kind: type) -> bool:
    """Return whether a class is the user's, and inherits from no library but dectool."""
    others = [base for base in kind.__mro__ if not is_users_module(base.__module__)]
    are_known = all(is_builtin(base) or base.__module__ in ("abc", "builtins") for base in others)
    return are_known and kind not in others


def _is_configuration(value: Any) -> bool:
    kind = value if type(value) is type else type(value)
    if kind in (dict, SimpleNamespace, argparse.Namespace):
        return True
    hooks = ("__getitem__", "__getattr__", "__getattribute__")
    bases = kind.__mro__[:-1]
    return all(is_users_module(b.__module__) and vars(b).keys().isdisjoint(hooks) for b in bases)


def _is_plain_field(configuration: Any, name: str) -> bool:
    """Return whether a name is no method or property, which could read other fields."""
    if type(configuration) is dict:
        return name != _WHOLE and not hasattr(dict, name)
    member = inspect.getattr_static(configuration, name, ABSENT)
    is_slot = inspect.ismemberdescriptor(member)
    return member is not ABSENT and (is_slot or not hasattr(type(member), "__get__"))


@lru_cache(4096)
def _list_uses(code: CodeType) -> list[_Use]:
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    # In `a.b[i] += 1`, the loads of a and b start where the statement starts, unlike that of i.
    increments = {_get_start(step) for step in steps if step.argrepr == "+="}
    increments -= {None, *(_get_start(step) for step in steps if "CALL" in step.opname)}
    uses = []
    for index, step in enumerate(steps):
        start = _get_start(step)
        if name := _read_field(steps, index):
            end = index + 1 if step.opname == "LOAD_CONST" else index
            is_increment = _get_start(steps[end]) in increments
            uses.append(_Use(name, False, _read_field(steps, end + 1), is_increment, start))
        elif "LOAD" in step.opname and any(kind in step.opname for kind in _VARIABLES):
            # One instruction can have two variables.
            *others, name = step.argval if type(step.argval) is tuple else [step.argval]
            uses += [_Use(other, True, _WHOLE, False, start) for other in others]
            is_increment = start in increments and not others
            uses.append(_Use(name, True, _read_field(steps, index + 1), is_increment, start))
    inner = [constant for constant in code.co_consts if type(constant) is CodeType]
    return uses + [use for part in inner for use in _list_uses(part)]


def _get_start(step: dis.Instruction) -> tuple[Any, int] | None:
    if step.positions is None or step.positions.col_offset is None:
        return None
    return step.positions.lineno, step.positions.col_offset


def _read_field(steps: list[dis.Instruction], index: int) -> str:
    """Return the name in ``.name`` or ``["name"]``, if that starts at an instruction."""
    step = steps[index]
    if step.opname in _ATTRIBUTES:
        return str(step.argval)
    if step.opname == "LOAD_CONST" and type(step.argval) is str:
        # An augmented assignment first copies the container and the key.
        following = next(other for other in steps[index + 1 :] if other.opname != "COPY")
        if following.argrepr == "[]":
            return step.argval
    return _WHOLE
