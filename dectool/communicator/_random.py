"""Random streams: one generator for each (seed, rank, purpose)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from dectool._seeds._seed_use import note_seed_use
from dectool._seeds._seeding import FEWEST, POOL, create_generators, hash_seeds
from dectool.errors import ArgumentTypeError

NO_RANK = 2**32 - 1
"""Stands for the rank in a stream that all ranks share."""

_BLOCK = 4096
"""Number of streams whose seeds are hashed together: those of all ranks, for several numbers."""


def generator(seed: int, rank: int, purpose: str, number: int | None = None) -> np.random.Generator:
    """Return the generator of (seed, rank, purpose), or of (seed, rank, purpose, number).

    Example:
        >>> a, b = generator(0, 1, "noise"), generator(0, 1, "noise")
        >>> a.random() == b.random()
        True
    """
    rng = np.random.default_rng(_seed_stream(seed, rank, purpose, number))
    # Only compressors get a generator whether they draw or not.
    note_seed_use(rng if purpose == "compression" else None)
    return rng


def create_streams(
    seed: int, size: int, purpose: str, number: int | None = None
) -> Iterator[np.random.Generator]:
    """Yield the :func:`generator` of each of ``size`` ranks."""
    if number is None or size < FEWEST or not _is_usual(seed, purpose, number):
        return (generator(seed, rank, purpose, number) for rank in range(size))
    note_seed_use()
    count = min(32, max(1, _BLOCK // size))
    block, offset = divmod(int(number), count)
    states = _hash_block(int(seed), size, purpose, block * count, count)[offset]
    return create_generators(states, lambda rank: _seed_stream(seed, rank, purpose, number))


def create_joint_streams(
    seeds: Sequence[int], size: int, purpose: str, number: int | None
) -> list[np.random.Generator]:
    """Return the generators of :func:`create_streams` for each of several seeds in turn."""
    if not all(_is_usual(seed, purpose, number or 0) for seed in seeds):
        return [rng for seed in seeds for rng in create_streams(seed, size, purpose, number)]
    note_seed_use()
    entropy = np.repeat([_list_words(seed, purpose) for seed in seeds], size, axis=0)
    entropy[:, POOL] = np.tile(np.arange(size), len(seeds))
    entropy[:, -1] = number or 0
    states = hash_seeds(entropy[:, :-1] if number is None else entropy)

    def seed_row(row: int) -> np.random.SeedSequence:
        return _seed_stream(seeds[row // size], row % size, purpose, number)

    return [*create_generators(states, seed_row)]


def _is_usual(seed: int, purpose: str, number: int | None) -> bool:
    """Return whether :func:`_list_words` applies to a stream."""
    return issubclass(type(purpose), str) and _fits(number, 1) and _fits(seed, POOL)


def _fits(value: Any, words: int) -> bool:
    return issubclass(type(value), (int, np.integer)) and 0 <= int(value) < 1 << 32 * words


@lru_cache(maxsize=32)
def _hash_block(seed: int, size: int, purpose: str, first: int, count: int) -> Any:
    """Return the hashed seeds (count, size, 4) of the streams with numbers from ``first``."""
    entropy = np.empty((count, size, POOL + 4), np.uint32)
    entropy[...] = _list_words(seed, purpose)
    entropy[..., POOL] = np.arange(size)
    entropy[..., -1] = np.arange(first, first + count)[:, None]
    return hash_seeds(entropy.reshape(count * size, -1)).reshape(count, size, -1)


@lru_cache(maxsize=256)
def _list_words(seed: int, purpose: str) -> Any:
    """Return the words that NumPy hashes for a numbered stream, with rank and number zero."""
    words = np.frombuffer(int(seed).to_bytes(4 * POOL, "little"), "<u4")
    return np.array([*words, 0, *_hash_purpose(purpose), 0], np.uint32)


def _seed_stream(seed: int, rank: int, purpose: str, number: int | None) -> np.random.SeedSequence:
    if _is_usual(seed, purpose, number):  # NumPy takes longer to convert a key than to hash it
        words = _list_words(seed, purpose).copy()
        words[POOL], words[-1] = rank, number
        return np.random.SeedSequence(words)
    key = (rank, *_hash_purpose(purpose))
    return np.random.SeedSequence(seed, spawn_key=key if number is None else (*key, number))


def _hash_purpose(purpose: str) -> tuple[int, int]:
    if not isinstance(purpose, str):
        raise ArgumentTypeError(
            f"rng(purpose={purpose!r}): purpose must be a string, such as 'minibatch'"
        )
    digest = hashlib.sha256(purpose.encode()).digest()
    return int.from_bytes(digest[:4], "little"), int.from_bytes(digest[4:8], "little")


_ENTRY_FOR_EACH: WeakValueDictionary[int, Any] = WeakValueDictionary()


def entry_for_each(x: Any) -> Any:
    """Mark an array as having one entry per rank, and return it.

    The shape cannot tell: with four ranks, a vector of four numbers may be one argument for all.
    """
    if isinstance(x, np.ndarray):
        _ENTRY_FOR_EACH[id(x)] = x
    return x


def has_entry_for_each(x: Any) -> bool:
    """Tell whether an array is marked as having one entry per rank."""
    return _ENTRY_FOR_EACH.get(id(x)) is x
