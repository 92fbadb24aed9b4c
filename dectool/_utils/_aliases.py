"""Alternative names for the keyword arguments of a dataclass."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

from dectool.errors import ArgumentTypeError


def aliases[Class: type](**fields: str) -> Callable[[Class], Class]:
    """Return a class decorator that accepts each ``alias="field"`` as argument and attribute."""

    def decorate(cls: Any) -> Any:
        init = cls.__init__

        @functools.wraps(init)
        def with_aliases(self: Any, *args: Any, **kwargs: Any) -> None:
            init(self, *args, **resolve_aliases(cls, kwargs))

        cls.__init__, cls._aliases = with_aliases, fields
        for alias, field in fields.items():
            read = functools.partial(lambda field, self: getattr(self, field), field)
            setattr(cls, alias, property(read, doc=f"Alias of ``{field}``."))
        return cls

    return decorate


def resolve_aliases(cls: type, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return keyword arguments under the names of the fields of ``cls``.

    Raises:
        ArgumentTypeError: Two of them name the same field.
    """
    passed_as: dict[str, str] = {}
    for name in arguments:
        first = passed_as.setdefault(getattr(cls, "_aliases", {}).get(name, name), name)
        if first != name:
            raise ArgumentTypeError(
                f"{cls.__name__}: {first}={arguments[first]!r} and {name}={arguments[name]!r} are "
                "the same argument; pass only one of them"
            )
    return {field: arguments[name] for field, name in passed_as.items()}
