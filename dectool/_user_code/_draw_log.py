"""Lets a user's function draw the same random numbers when its results are computed again."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, final

from dectool._user_code._generators import _freeze, _get_state, _select, _set_state
from dectool._user_code._global_generators import changed_since, global_states, set_global_states
from dectool._user_code._walk import find_reachable
from dectool._utils._types import T


class _States(NamedTuple):
    """The states of global generators by library, and own generators with theirs."""

    shared: dict[str, Any]
    own: list[tuple[Any, Any]]

    def restore(self) -> None:
        """Give the generators these states."""
        set_global_states(self.shared)
        for generator, state in self.own:
            _set_state(generator, state)

    def select_used(self) -> _States:
        """Return the states of those generators that have drawn since."""
        shared = {name: self.shared[name] for name in changed_since(self.shared)}
        private = [(one, old) for one, old in self.own if _freeze(_get_state(one)) != _freeze(old)]
        return _States(shared, private)


def _read_states(generators: list[Any]) -> _States:
    return _States(global_states(), [(one, _get_state(one)) for one in generators])


def find_failure(
    name: str,
    function: Callable[[int], Any],
    indices: list[int],
    is_empty: Callable[[Any], bool] | None = None,
) -> str:
    """Return how a function fails for one of some indices, or ""; no generator advances."""
    states = _read_states(_select(find_reachable(function)))
    try:
        for index in indices:
            try:
                result = function(index)
            except Exception as error:  # the caller reports it
                return f"{name}({index}) raises {error!r}"
            if is_empty is not None and is_empty(result):
                return f"{name}({index}) returns no samples"
        return ""
    finally:
        states.restore()


@final
class DrawLog:
    """The states of the generators with which a function of an index has computed each result.

    An edit that has no effect on the function may also empty the caches. With the same draws, the
    results then stay the same.

    It has slots so that the search for the generators of a run does not enter it.
    """

    __slots__ = ("_generators", "_starts")

    def __init__(self) -> None:
        self._generators: list[Any] | None = None
        self._starts: dict[int, _States] = {}

    def __contains__(self, index: int) -> bool:
        """Return whether the latest call with this index has drawn random numbers."""
        return index in self._starts

    def has_global_draws(self, index: int) -> bool:
        """Whether the latest call with an index has drawn from a global generator."""
        return index in self._starts and bool(self._starts[index].shared)

    def note_edit(self) -> None:
        """Search for the function's generators again at the next call."""
        self._generators = None

    def call(self, function: Callable[[int], T], index: int) -> T:
        """Return ``function(index)``; a repeated call does not advance the generators it reuses."""
        if self._generators is None:
            self._generators = _select(find_reachable(function))
        earlier = self._starts.get(index)
        present = None
        if earlier is not None:
            present = _read_states([generator for generator, _ in earlier.own])
            earlier.restore()
        start = _read_states(self._generators)
        try:
            result = function(index)
            used = start.select_used()
        finally:
            if present is not None:
                present.restore()
        self._starts.pop(index, None)
        if used.shared or used.own:
            self._starts[index] = used
        return result
