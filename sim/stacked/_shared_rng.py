"""Lets one shared generator stand for the equal copies that the ranks have on other backends."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, final
from weakref import WeakKeyDictionary

import numpy as np

from dectool._batched._values import RUNNING_RANK
from dectool.sim._random import for_all_ranks

UNEQUAL_DRAWS = "draws from a shared generator in comm.per_rank, but not equally on all ranks"
DRAW_EQUALLY = "make the same draws on every rank, or use comm.rng(name) without shared=True"


@final
class _SharedGenerator(np.random.Generator):
    """A generator that supports weak references."""


@final
class SharedGenerators:
    """The shared generators of a run that are in use, wherever the program keeps them."""

    def __init__(self) -> None:
        self._starts: WeakKeyDictionary[np.random.Generator, Any] = WeakKeyDictionary()

    def track(self, rng: np.random.Generator) -> np.random.Generator:
        """Return the generator to use in place of a new one."""
        tracked = _SharedGenerator(rng.bit_generator)
        self._starts[tracked] = rng.bit_generator.state
        return tracked

    def call_per_rank(self, function: Callable[[int], Any], size: int) -> tuple[list[Any], bool]:
        """Call a function for each rank, each time from the same states of the generators.

        Returns:
            The results, and whether all ranks have left the generators in the same states.
        """
        for rng in list(self._starts):
            self._starts[rng] = rng.bit_generator.state
        results = []
        ends = []
        with for_all_ranks():
            for rank in range(size):
                RUNNING_RANK.set(rank)
                results.append(function(rank))
                ends.append(self._rewind() if self._starts else {})
        for moved in filter(None, ends):
            for rng, state in moved.items():
                rng.bit_generator.state = state
        return results, ends.count(ends[0]) == size

    def _rewind(self) -> dict[np.random.Generator, Any]:
        """Undo a rank's draws; return the states that they have led to."""
        moved = {}
        for rng, start in self._starts.items():
            if (state := rng.bit_generator.state) != start:
                moved[rng] = state
                rng.bit_generator.state = start
        return moved
