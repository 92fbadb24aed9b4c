"""Reads users' annotations, which may name what is undefined at run time."""

from __future__ import annotations

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FunctionType
from typing import Any


def is_annotate_function(value: Any) -> bool:
    """Return whether Python made a function to evaluate annotations.

    Classes and the wrappers of methods hold one, and its closure has the namespace of the class.
    """
    return type(value) is FunctionType and value.__name__ == "__annotate__"


def read_signature(function: Callable[..., Any], **options: Any) -> inspect.Signature:
    """Return ``inspect.signature``, with forward references for names that are undefined."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF, **options)


def read_annotations(owner: Any) -> dict[str, Any]:
    """Return the annotations of a class or function; as strings if they cannot be evaluated."""
    try:
        return get_annotations(owner)
    except Exception:  # an annotation can be any expression
        return get_annotations(owner, format=Format.STRING)


@contextmanager
def evaluate_annotations(value: Any) -> Iterator[None]:
    """Make a function's ``__annotations__`` readable for a while; ignore any other value."""
    is_function = type(value) is FunctionType
    annotate = getattr(value, "__annotate__", None) if is_function else None
    if annotate is None:
        yield
        return
    value.__annotations__ = read_annotations(value)
    try:
        yield
    finally:
        value.__annotate__ = annotate
