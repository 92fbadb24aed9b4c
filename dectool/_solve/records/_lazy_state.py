"""A state whose fields are gathered and copied only if a metric reads them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, final

from dectool.algorithms._algorithm import _state
from dectool.algorithms._states import expand, snapshot


@final
class LazyFields(Mapping[str, Any]):
    """The values of some names, each of which a function returns when it is first read."""

    def __init__(self, names: Collection[str], read: Callable[[str], Any]) -> None:
        self._names = names
        self._read = read
        self._known: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._known:
            if name not in self._names:
                raise KeyError(name)
            self._known[name] = self._read(name)
        return self._known[name]

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def __or__(self, other: dict[str, Any]) -> dict[str, Any]:
        return dict(self) | other

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

    def read_all(self) -> None:
        """Read the remaining fields now, since their source is about to change."""
        self._known = dict(self)
        self._names = self._known
        del self._read


def call_with_state(
    function: Callable[..., Any], state: Mapping[str, Any], X: Any, alive: Any = None
) -> Any:
    """Return a metric of the iterates and of its own copy of the state, with an entry per rank.

    ``alive`` is the mask of the live ranks, if some are lost.
    """
    size = len(X)
    fields: Any = LazyFields(state, lambda name: expand(snapshot(state[name]), size, alive))
    reference = weakref.ref(fields)
    try:
        return function(X, _state(fields))
    finally:
        del fields
        if (kept := reference()) is not None:  # the metric may read it later
            kept.read_all()
