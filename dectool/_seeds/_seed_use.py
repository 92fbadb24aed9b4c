"""Tells whether a run has used its seed; whatever derives random numbers from it reports here."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, final

import numpy as np

_KEPT = 1 << 14
"""Number of generators that are watched; with more, the seed counts as used."""


@final
class SeedUse:
    """The uses of any seed in this process, during a block."""

    def __init__(self) -> None:
        self._is_certain = False
        self._offered: list[tuple[np.random.Generator, Any]] = []

    def add(self, offered: np.random.Generator | None) -> None:
        """See :func:`note_seed_use`."""
        if offered is None or len(self._offered) >= _KEPT:
            self._is_certain = True
        elif not self._is_certain:
            self._offered.append((offered, _read_state(offered)))

    def has_drawn(self) -> bool:
        """Return whether random numbers may have been drawn."""
        return self._is_certain or any(_read_state(rng) != state for rng, state in self._offered)


_watchers: list[SeedUse] = []  # no context variable, which simulated ranks would not inherit


def _read_state(rng: Any) -> Any:
    return rng.bit_generator.state, rng.bit_generator.seed_seq.n_children_spawned


def is_watched() -> bool:
    """Return whether uses of seeds are being collected."""
    return bool(_watchers)


def note_seed_use(offered: np.random.Generator | None = None) -> None:
    """Report a use of a seed; a new generator that is ``offered`` counts once it is drawn from."""
    for watcher in _watchers:
        watcher.add(offered)


@contextmanager
def watch_seeds() -> Iterator[SeedUse]:
    """Collect the uses of seeds in a block."""
    use = SeedUse()
    _watchers.append(use)
    try:
        yield use
    finally:
        _watchers.remove(use)
