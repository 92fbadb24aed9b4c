"""Compressors by name: ``name:value,key=value``, joined by ``|``, with wrappers as prefixes."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from typing import Any

from dectool._utils import _spec
from dectool._utils._text import nearest
from dectool.compression._compressor import REGISTERED, Compressor
from dectool.compression._stateful import StatefulCompressor
from dectool.errors import ArgumentError, ArgumentTypeError

COMPRESSORS: dict[str, type[Compressor] | type[StatefulCompressor]] = REGISTERED
"""Compressor classes, keyed by their name in :func:`get`."""

_ALIASES = {"fp16": "cast:float16", "bf16": "cast:bfloat16"}


def get(text: str | Compressor | StatefulCompressor) -> Compressor | StatefulCompressor:
    """Parse a compressor specification string; a compressor instance is returned unchanged.

    A specification is ``name``, ``name:value``, or ``name:value,key=value``, with positional
    parameters in constructor order; a shape is written 64x100. ``a|b`` applies b to the values that
    a keeps. A wrapper precedes its inner compressor, ``ef:topk:0.01``, with its own parameters in
    brackets, ``difference:[rate=0.5]:qsgd:4``. Class names work too, and "fp16" and "bf16" are
    aliases of the 16-bit casts. Names and keys are case-insensitive.

    Raises:
        ArgumentError: No compressor has that name, or it has no such parameter.

    Example:
        >>> get("topk:0.01"), get("qsgd:4,norm=max"), get("ef:sign")
        (TopK(k=0.01), QSGD(levels=4, norm='max', block=None, elias=False),
         ErrorFeedback(inner=ScaledSign()))
        >>> get("topk:0.01|cast:float16").name
        'topk:0.01|cast:float16'
    """
    if isinstance(text, (Compressor, StatefulCompressor)):
        return text
    if not isinstance(text, str):
        raise ArgumentTypeError(
            f"get({text!r}): expected a name, such as 'topk:0.01', or a compressor"
        )
    text = _ALIASES.get(text.strip().lower(), text)
    name, _, rest = (part.strip() for part in text.partition(":"))
    kind = _find_class(name.lower())
    if kind is not None and _is_wrapper(kind):
        return _parse_wrapper(kind, text, rest)
    if "|" in text:
        first, _, second = text.partition("|")
        return _get_stateless(first) | _get_stateless(second)
    if kind is None:
        raise ArgumentError(f"compressor {name!r} is unknown; {nearest(name, COMPRESSORS)}")
    made: Compressor | StatefulCompressor = kind(**_parse_parameters(kind, text, rest))
    return made


def _find_class(name: str) -> type[Any] | None:
    """Return the class with this registered name or class name."""
    by_class = {kind.__name__.lower(): kind for kind in COMPRESSORS.values()}
    return COMPRESSORS.get(name) or by_class.get(name)


def _get_stateless(text: str) -> Compressor:
    found = get(text)
    if isinstance(found, Compressor):
        return found
    raise ArgumentError(f"{text!r} is stateful, so '|' cannot join it; put it first, as in ef:a|b")


def _is_wrapper(kind: type[Any]) -> bool:
    return dataclasses.fields(kind)[:1] != () and dataclasses.fields(kind)[0].name == "inner"


def _parse_wrapper(kind: type[Any], text: str, rest: str) -> Compressor | StatefulCompressor:
    if not rest:
        raise ArgumentError(
            f"{text!r} wraps a compressor: append one, as in {text.strip(':')}:topk:1"
        )
    options, closing, inner = rest.partition("]") if rest.startswith("[") else ("", "", rest)
    given = _parse_parameters(kind, text, options.removeprefix("[")) if closing else {}
    made: Compressor | StatefulCompressor = kind(inner=get(inner.removeprefix(":")), **given)
    return made


def _parse_parameters(kind: type[Any], text: str, items: str) -> dict[str, Any]:
    """Parse the comma-separated parameters in a specification, apart from a wrapper's ``inner``."""
    form = _spec.derive_form(kind, _parse_value, "qsgd:4,norm=max")
    if _is_wrapper(kind):
        form = form._replace(
            parameters=dict([*form.parameters.items()][1:]), required=form.required[1:]
        )
    # No comma is taken for a decimal mark: "moniqua:1,4" is Moniqua(1, bits=4).
    with _spec.explain_errors("compressor", text, form.example):
        return _spec.bind_items(form, [item for item in _spec.split(items) if item])


def _parse_value(text: str) -> Any:
    words = {"true": True, "false": False, "none": None}
    if text.lower() in words:
        return words[text.lower()]
    if "x" in text and all(part.isdigit() for part in text.split("x")):
        return tuple(int(part) for part in text.split("x"))
    for convert in (int, float):
        with suppress(ValueError):
            return convert(text)
    return text
