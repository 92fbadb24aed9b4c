"""Parser of ``name:value,key=value``, the text form of compressors, strategies, graphs and models.

A value in brackets may contain commas, as in ``pernode:between=[diloco:every=8,topology=ring]``.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import Any, NamedTuple

from dectool._utils import _units as units
from dectool._utils._system import split_path
from dectool._utils._text import nearest
from dectool.errors import ArgumentError

Convert = Callable[[str], Any]
_COMMA = re.compile(r"\s*[+-]?\d+,\d+(?:e[+-]?\d+)?\s*", re.IGNORECASE)


class Form(NamedTuple):
    """The syntax of one kind of specification.

    Attributes:
        make: Function that builds the object from keyword arguments.
        parameters: Converter of each parameter, in positional order.
        example: A valid specification, shown in error messages.
        required: Parameters that must be given.
        context: Arguments of ``make`` that other options provide.
        nests: Whether a value may be a specification with commas, even without brackets.
        keyword_only: Parameters that have no position.
    """

    make: Callable[..., Any]
    parameters: Mapping[str, Convert]
    example: str
    required: tuple[str, ...] = ()
    context: tuple[str, ...] = ()
    nests: bool = False
    keyword_only: tuple[str, ...] = ()


def derive_form(kind: Any, convert: Convert, example: str, **special: Convert) -> Form:
    """Return the syntax of a dataclass; ``convert`` parses the fields that are not ``special``."""
    fields = [field for field in dataclasses.fields(kind) if field.init]
    required = (f.name for f in fields if f.default is dataclasses.MISSING is f.default_factory)
    parameters = {field.name: special.get(field.name, convert) for field in fields}
    return Form(kind, parameters, example, tuple(required))


def plain(name: str) -> str:
    """Return a name as the tables of text forms spell it.

    Example:
        >>> plain("One-Peer exponential")
        'one_peer_exponential'
    """
    return re.sub(r"[-\s]+", "_", name.strip().lower())


def split(text: str, keys: Collection[str] = ()) -> list[str]:
    """Return the items of the text after a name.

    Args:
        text: Items that are separated by commas outside of brackets.
        keys: The parameters, if a value may be a specification without brackets. It then extends to
            the next item that names one of them.

    Example:
        >>> split("a=[x:1,y=2], 3")
        ['a=[x:1,y=2]', '3']
        >>> split("compressor=qsgd:7,norm=max,64,every=8", {"compressor", "every"})
        ['compressor=qsgd:7,norm=max,64', 'every=8']
    """
    items: list[str] = []
    for part in text.split(",") if text.strip() else ():
        last = items[-1] if items else ""
        nested = keys and ":" in last and not last.endswith("]")
        if last.count("[") > last.count("]") or (nested and plain(part.split("=")[0]) not in keys):
            items[-1] += f",{part}"
        else:
            items.append(part.strip())
    return items


def key_and_value(item: str) -> tuple[str | None, str]:
    """Return the key of an item, if it has one, and its value without brackets.

    Example:
        >>> key_and_value("a = [1,2]"), key_and_value("qsgd:levels=4")
        (('a', '1,2'), (None, 'qsgd:levels=4'))
    """
    found = re.fullmatch(r"([^:=\[]*)=(.*)", item, re.DOTALL)
    key, value = (found[1].strip(), found[2].strip()) if found else (None, item.strip())
    return key, value[1:-1].strip() if value[:1] + value[-1:] == "[]" else value


def join(name: str, given: Mapping[str, str], keys: Collection[str]) -> str:
    """Return the text that :func:`split` reads back, with brackets only where they are needed.

    Example:
        >>> join("a", {"c": "qsgd:7,norm=max", "b": "x:1,c=2"}, {"b", "c"})
        'a:c=qsgd:7,norm=max,b=[x:1,c=2]'
    """
    items = [
        f"{key}={value}" if len(split(f"{key}={value}", keys)) == 1 else f"{key}=[{value}]"
        for key, value in given.items()
    ]
    return f"{name}:{','.join(items)}" if items else name


def parse_int(text: str) -> int:
    """Parse an integer."""
    try:
        return int(text)
    except ValueError:
        raise ArgumentError(f"{text!r} is not an integer, such as 4") from None


def parse_float(text: str) -> float:
    """Parse a floating-point number."""
    try:
        return float(text)
    except ValueError:
        point = text.replace(",", ".")
        such = f"; use a decimal point: {point}" if _COMMA.fullmatch(text) else ", such as 1e-3"
        raise ArgumentError(f"{text!r} is not a number{such}") from None


def parse_value(text: str) -> Any:
    """Parse a number, a comma-separated tuple or a boolean; return other strings unchanged.

    A time with a unit is converted to seconds.

    Example:
        >>> [parse_value(text) for text in ("3", "1e-2", "-0.5,0.9", "5 ms", "tight")]
        [3, 0.01, (-0.5, 0.9), 0.005, 'tight']
    """
    if "," in text:
        return tuple(parse_value(part) for part in text.split(","))
    for convert in (int, float, units.seconds):
        with suppress(ValueError):
            return convert(text)
    return {"true": True, "false": False}.get(text.lower(), text)


def parse_bool(text: str) -> bool:
    """Parse "true" or "false"; "symmetric" also means true."""
    known = {"true": True, "false": False, "symmetric": True}
    if text.lower() not in known:
        raise ArgumentError(f"{text!r} must be true or false")
    return known[text.lower()]


def parse_spec(
    what: str, text: str, forms: Mapping[str, Form], context: Mapping[str, Any] | None = None
) -> Any:
    """Build the object that a specification describes.

    Args:
        what: Kind of the object, for messages.
        text: The specification, such as "name:value,key=value".
        forms: The syntax of each known name.
        context: Arguments from other options.

    Raises:
        ArgumentError: The name or a parameter is unknown, missing or invalid, or a comma may be a
            decimal mark.
    """
    name, rest = split_path(text)  # the name may be that of a file
    form = forms.get(plain(name))
    if form is None:
        raise ArgumentError(f"{what} {name!r} is unknown; {nearest(plain(name), forms)}")
    with explain_errors(what, text, form.example):
        given = parse_arguments(form, rest)
    known = {key: (context or {})[key] for key in form.context}
    return form.make(**{**known, **given})


@contextmanager
def explain_errors(what: str, text: str, example: str) -> Iterator[None]:
    """Add the specification and a valid example to an ``ArgumentError``."""
    try:
        yield
    except ArgumentError as error:
        raise ArgumentError(f"{what} {text!r}: {error} (example: {example})") from None


def parse_arguments(form: Form, rest: str) -> dict[str, Any]:
    """Parse the parameters that follow the name.

    Raises:
        ArgumentError: A parameter is invalid, or a comma may be a decimal mark.
    """
    items = split(rest, form.parameters if form.nests else ())
    place = _find_decimal_comma(form, items)
    if place is None:
        return bind_items(form, items)
    left, right = items[place : place + 2]
    point = f"{left}.{right}"
    try:
        given = bind_items(form, items)
    except ArgumentError as error:
        raise ArgumentError(f"{error}; use a decimal point: {point}") from None
    first, second = list(given)[place : place + 2]
    left = left.rpartition("=")[2].strip()
    raise ArgumentError(
        f"'{left},{right}' may be {left}.{right}, or {first}={left} and {second}={right}; write "
        f"{point}, or {first}={left},{second}={right}"
    )


_BEFORE = re.compile(r"(?:\w+\s*=\s*)?[+-]?(\d+)")
_AFTER = re.compile(r"\d+(e[+-]?\d+)?\s*(?:[^\W\d].*)?", re.IGNORECASE)


def _find_decimal_comma(form: Form, items: list[str]) -> int | None:
    """Return the index of the first item whose trailing comma may be a decimal mark.

    A pair such as 0,1e9 counts as two numbers, since nobody writes 1e8 as 0.1e9.
    """
    for place, (left, right) in enumerate(pairwise(items)):
        before, after = _BEFORE.fullmatch(left), _AFTER.fullmatch(right)
        if before and after and not (int(before[1]) == 0 and after[1]):
            with suppress(ArgumentError):
                bind_items(form, [*items[:place], f"{left}.{right}", *items[place + 2 :]])
                return place
    return None


def bind_items(form: Form, items: list[str]) -> dict[str, Any]:
    """Convert positional and keyword items to a dictionary of parameters."""
    given: dict[str, Any] = {}
    order = [key for key in form.parameters if key not in form.keyword_only]
    for place, item in enumerate(items):
        name, text = key_and_value(item)
        if name is not None:
            key = _find_parameter(form, name)
        elif place < len(order):
            key = order[place]
        else:
            raise ArgumentError(f"unexpected extra value {item!r}")
        if key in given:
            raise ArgumentError(f"{key} is given twice")
        given[key] = form.parameters[key](text)
    for key in form.required:
        if key not in given:
            raise ArgumentError(f"{key} is required")
    return given


def _find_parameter(form: Form, name: str) -> str:
    """Look up a parameter name, ignoring case unless two parameters differ only by case."""
    name = name.strip()
    if name in form.parameters:
        return name
    alike = [key for key in form.parameters if plain(key) == plain(name)]
    if len(alike) == 1:
        return alike[0]
    known = nearest(name, form.parameters) if form.parameters else "it takes no parameters"
    raise ArgumentError(f"unknown parameter {name!r}; {known}")
