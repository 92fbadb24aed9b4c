"""Flattening of nested containers to a list of arrays, and the inverse."""

from __future__ import annotations

import abc
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from dectool._utils._types import DICTS
from dectool.communicator.arrays._arrays import open_array


class ArrayGroup(abc.ABC):
    """Base class of objects that stand for several arrays in a container, such as buckets."""

    @property
    @abc.abstractmethod
    def flats(self) -> list[Any]:
        """The arrays."""

    @property
    @abc.abstractmethod
    def hollow(self) -> ArrayGroup:
        """The same without data, from which :meth:`of` makes another."""

    @abc.abstractmethod
    def of(self, flats: Sequence[Any]) -> ArrayGroup:
        """Return an object like this of other arrays."""


def flatten(
    x: Any, leaves: list[Any], lead: int, opener: Callable[[Any, int], Any] = open_array
) -> Any:
    """Append the arrays of a container to ``leaves``; return its structure.

    Args:
        x: An array, or nested lists, tuples and dicts of arrays.
        leaves: Receives the result of ``opener`` for each array: its buffer and description.
        lead: Leading axes to keep.
        opener: Function that converts an array.

    Returns:
        ``None`` for an array; for a container its type (or itself, hollow, for :class:`Several`),
        the structures of its children, and the keys of a dict in their original order.

    Raises:
        ArgumentTypeError: The container holds something that is not an array.
    """
    if isinstance(x, DICTS):
        # Sorted, so that ranks agree even if they filled their dicts in different orders.
        children = {key: flatten(x[key], leaves, lead, opener) for key in sorted(x, key=repr)}
        return (dict, children, tuple(x))
    if isinstance(x, (list, tuple)):
        return (type(x), [flatten(item, leaves, lead, opener) for item in x], ())
    if isinstance(x, ArrayGroup):
        return (x.hollow, [flatten(flat, leaves, lead, opener) for flat in x.flats], ())
    leaves.append(opener(x, lead))
    return None


def unflatten(structure: Any, pieces: Iterator[Any]) -> Any:
    """Return a container of this structure, filled with the pieces in order."""
    if structure is None:
        return next(pieces)
    kind, children, order = structure
    if kind is dict:
        rebuilt = {key: unflatten(child, pieces) for key, child in children.items()}
        return {key: rebuilt[key] for key in order}
    items = [unflatten(child, pieces) for child in children]
    if isinstance(kind, ArrayGroup):
        return kind.of(items)
    return kind(*items) if hasattr(kind, "_fields") else kind(items)


def shape_of(structure: Any) -> Any:
    """Return a hashable form of a structure, which treats named tuples as tuples."""
    if structure is None:
        return None
    kind, children, _ = structure
    if kind is dict:
        return ("dict", *((key, shape_of(child)) for key, child in children.items()))
    if isinstance(kind, ArrayGroup):
        return ("several", *(shape_of(child) for child in children))
    name = "list" if issubclass(kind, list) else "tuple"
    return (name, *(shape_of(child) for child in children))


def places(structure: Any, before: str = "") -> Iterator[str]:
    """Yield the index expression of each array in a container.

    Example:
        >>> leaves = []
        >>> list(places(flatten({"w": [1.0, 2.0], "b": 3.0}, leaves, 0)))
        ["['b']", "['w'][0]", "['w'][1]"]
    """
    if structure is None:
        yield before
        return
    _, children, _ = structure
    named = children.items() if isinstance(children, dict) else enumerate(children)
    for key, child in named:
        yield from places(child, f"{before}[{key!r}]")
