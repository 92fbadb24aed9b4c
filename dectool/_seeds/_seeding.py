"""NumPy's seeding for many generators at once, bit for bit.

A ``SeedSequence`` takes ten times as long as a short draw. Its hash is computed here on arrays.
One result of each call is compared with NumPy's, and NumPy computes all if the two differ.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, cached_property
from itertools import count, repeat
from typing import Any, final

import numpy as np
from numpy.random import PCG64, Generator, SeedSequence
from numpy.random.bit_generator import ISpawnableSeedSequence
from numpy.typing import NDArray

POOL = 4
"""Number of 32-bit words in the pool of a ``SeedSequence``, to which it pads a seed."""
FEWEST = 8
"""Number of seeds from which hashing them together is faster."""


def hash_seeds(entropy: NDArray[np.uint32]) -> NDArray[np.uint64]:
    """Return the states (k, 4) from which PCG64 starts, for k seeds of at least ``POOL`` words."""
    states = _hash_columns(np.ascontiguousarray(entropy.T))
    if np.array_equal(states[-1], SeedSequence(entropy[-1].tolist()).generate_state(4, np.uint64)):
        return states
    return np.array([SeedSequence(row).generate_state(4, np.uint64) for row in entropy.tolist()])


def create_generators(
    states: NDArray[np.uint64], sequence_of: Callable[[int], SeedSequence]
) -> Iterator[Generator]:
    """Yield ``default_rng(sequence_of(row))`` for each row of a result of :func:`hash_seeds`."""
    seeds: Iterator[Any] = map(_HashedSeed, states, repeat(sequence_of), count())
    return map(Generator, map(PCG64, seeds))


@final
class _HashedSeed(ISpawnableSeedSequence):
    """Stands for a ``SeedSequence``, which is created only for spawning or copying."""

    def __init__(self, state: Any, sequence_of: Callable[[int], SeedSequence], row: int) -> None:
        self._state = state
        self._sequence_of = sequence_of
        self._row = row

    @cached_property
    def _sequence(self) -> SeedSequence:
        return self._sequence_of(self._row)

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> Any:
        state, self._state = self._state, None  # the first call is that of PCG64
        return self._sequence.generate_state(n_words, dtype) if state is None else state

    def spawn(self, n_children: int) -> Any:
        return self._sequence.spawn(n_children)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sequence, name)

    def __reduce__(self) -> Any:
        return self._sequence.__reduce__()


def _hash_columns(words: NDArray[np.uint32]) -> NDArray[np.uint64]:
    """Follow ``mix_entropy`` and ``generate_state`` in NumPy's ``bit_generator.pyx``."""
    constants = _list_constants(0x43B0D7E5, 0x931E8875, POOL * len(words))
    pool = _scramble(words[:POOL], constants[: POOL + 1])
    used = POOL
    for source, word in enumerate(words):
        targets = [target for target in range(POOL) if target != source]
        value = pool[source] if source < POOL else word
        scrambled = _scramble(value, constants[used : used + len(targets) + 1])
        mixed = 0xCA01F9DD * pool[targets] - 0x4973F715 * scrambled
        pool[targets] = mixed ^ (mixed >> 16)
        used += len(targets)
    halves = _scramble(np.tile(pool, (2, 1)), _list_constants(0x8B51F9DD, 0x58F38DED, 2 * POOL))
    return np.ascontiguousarray(halves.T).view(np.uint64)


def _scramble(words: Any, constants: NDArray[np.uint32]) -> Any:
    product = (words ^ constants[:-1]) * constants[1:]
    return product ^ (product >> 16)


@cache
def _list_constants(first: int, factor: int, steps: int) -> NDArray[np.uint32]:
    return np.array([[first * factor**step % 2**32] for step in range(steps + 1)], np.uint32)
