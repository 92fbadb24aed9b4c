"""The positions of a rank's random streams, which a resumed run continues from."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._io._containers import map_items
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._global_generators import (
    GLOBAL,
    LIBRARIES,
    changed_since,
    global_states,
    set_global_states,
)
from dectool._utils._types import T
from dectool.algorithms._rank_states import find_stream
from dectool.algorithms._states import ByRank, map_leaves
from dectool.communicator import Clock, Communicator, seeded_process
from dectool.communicator.operations._types import SHARED

if TYPE_CHECKING:
    from dectool.sim._global_rng import RNGState

UNUSED: dict[str, Any] = {"comm": {}, "global": {}}
"""The streams of a rank that has drawn nothing."""

_OWN = "a random generator of its own"


@final
class SideStreams:
    """Generators for code that must not disturb those of the ranks, such as a metric.

    Args:
        code: That code, which may hold the same generators as the ranks' code.
        seed: Seed of the run.
        size: Number of ranks.
        reaches_globals: Whether it may draw from a global generator.
        repeats: Whether the first call that draws is repeated with the seeded generators.
    """

    def __init__(
        self, code: Any, seed: int, size: int, *, reaches_globals: bool = True, repeats: bool = True
    ) -> None:
        self._reaches_globals = reaches_globals
        self._repeats = repeats
        self._key = seed, size  # as for one more rank
        self._own = OwnGenerators(code, seed)
        self._states: dict[str, Any] | None = None

    def call(self, function: Callable[[], T]) -> T:
        """Return the result of a function that may draw random numbers."""
        if not self._own:
            return self._call_with_globals(function)
        self._own.turn("records")
        try:
            return self._call_with_globals(function)
        finally:
            self._own.turn(None)

    def _call_with_globals(self, function: Callable[[], T]) -> T:
        if not self._reaches_globals:
            return function()
        before = global_states()
        if self._states is None:  # switching is slow, so it begins only after a first draw
            result = function()
            if not changed_since(before):
                return result
            with seeded_process(*self._key):
                self._states = global_states()
            if not self._repeats:
                set_global_states(before)
                return result
        set_global_states(self._states)
        try:
            return function()
        finally:
            self._states = global_states()
            set_global_states(before)


@final
class Draws:
    """Notes which generators besides ``comm.rng`` the running rank draws from, from now on.

    Args:
        own: The generators that its code holds.
        watches_globals: Whether its code may draw from the global generators.
        simulated: The global generators of a simulated rank, which exist only after a draw and
            need no comparison.
    """

    def __init__(
        self, own: OwnGenerators, *, watches_globals: bool, simulated: RNGState | None = None
    ) -> None:
        self._own, self._simulated = own, simulated
        self._own_before = own.read()
        compared = ("torch",) if simulated else LIBRARIES
        self._globals_before = global_states(compared if watches_globals else ())

    def save_globals(self) -> dict[str, Any]:
        """Return the states of the global generators that were used."""
        created = () if self._simulated is None else self._simulated.list_created()
        return global_states(created) | changed_since(self._globals_before)

    def save_own(self) -> list[Any]:
        """Return the states of all own generators if any was used, else nothing."""
        return self._own.save() if self._own and self._own.read() != self._own_before else []

    def name_used(self) -> str:
        """Return a kind of generator that was used, or nothing."""
        before = self._globals_before
        # The generator of a library that a step has imported may have been used unnoticed.
        is_new = "torch" not in before and "torch" in sys.modules
        if before and (is_new or changed_since(before)):
            return GLOBAL
        return _OWN if self.save_own() else ""


def name_saved(saved: list[dict[str, Any]]) -> str:
    """Return a kind of generator besides ``comm.rng`` that saved streams have, or nothing."""
    if any(rank["global"] for rank in saved):
        return GLOBAL
    return _OWN if any("own" in rank for rank in saved) else ""


def save_streams(clock: Clock, rows: int, draws: Draws | None = None) -> list[dict[str, Any]]:
    """Return the states of the generators in use, for each of the ranks that a clock serves.

    Args:
        clock: Holds the generators of ``comm.rng``.
        rows: The number of these ranks.
        draws: Knows the other generators.
    """
    generators = clock._generators
    used, own = ({}, []) if draws is None else (draws.save_globals(), draws.save_own())
    if not (generators or used or own):
        return []
    found = []
    for row in range(rows):
        named = {name: _of_row(rng, row).bit_generator.state for name, rng in generators.items()}
        counts = zip(generators, map(_count_spawned, list_streams(clock, row)), strict=True)
        optional = {"own": own, "spawned": {name: count for name, count in counts if count}}
        found.append({"comm": named, "global": used} | {k: v for k, v in optional.items() if v})
    return found


def restore_streams(
    comm: Communicator, saved: Mapping[int, dict[str, Any]], own: OwnGenerators
) -> None:
    """Continue the streams that :func:`save_streams` returned, given by rank."""
    for row, rank in enumerate(np.atleast_1d(comm.rank).tolist() if saved else ()):
        for name, state in saved[rank]["comm"].items():
            rng = comm.rng(name.removeprefix(SHARED), shared=name.startswith(SHARED))
            rng = _of_row(rng, row)
            rng.bit_generator.state = state
            rng.spawn(max(saved[rank].get("spawned", {}).get(name, 0) - _count_spawned(rng), 0))
        set_global_states(saved[rank]["global"])
        own.restore(saved[rank].get("own"))


def rejoin_streams(state: dict[str, Any], comm: Communicator, row: int = 0) -> dict[str, Any]:
    """Return a restored state whose copies of generators of ``comm.rng`` are those again."""

    def rejoin(leaf: Any, row: int) -> Any:
        if type(leaf) is ByRank:
            each = ByRank(rejoin(item, rank) for rank, item in enumerate(leaf))
            is_shared = isinstance(each[0], np.random.Generator) and len({*map(id, each)}) == 1
            return each[0] if is_shared else each
        if is_dataclass(type(leaf)):
            return map_items(partial(map_leaves, partial(rejoin, row=row)), leaf)
        is_generator = type(leaf) is np.random.Generator
        return find_stream(leaf, list_streams(comm._clock, row)) if is_generator else leaf

    rejoined: dict[str, Any] = map_leaves(partial(rejoin, row=row), state)
    return rejoined


def list_streams(clock: Clock, row: int) -> list[Any]:
    """Return the generators of ``comm.rng`` for one of the ranks that a clock serves."""
    return [_of_row(rng, row) for rng in clock._generators.values()]


def _count_spawned(rng: Any) -> int:
    return getattr(rng.bit_generator.seed_seq, "n_children_spawned", 0)


def _of_row(rng: Any, row: int) -> Any:
    return rng if isinstance(rng, np.random.Generator) else rng.of(row)
