"""The results in the user's caches that the stored runs of ``compare`` depend on.

A result that was computed or changed outside a run may be random, or edited in place, so the code
in the key of a run does not determine it. Unlike ``study``, ``compare`` never empties a cache.
"""

from __future__ import annotations

import itertools
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

from dectool._studies._cached_files import find_cached_functions
from dectool._studies._cached_results import MOST_ENTRIES, fingerprint_function, list_sampled_parts
from dectool._studies._trial import Trial
from dectool._user_code._lru_cache import list_entries
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool._user_code.hashing._hashing import Hasher

_computed: WeakKeyDictionary[Any, tuple[str, set[bytes]]] = WeakKeyDictionary()
"""For a function, its fingerprint and the hashes of the entries that runs have computed with it."""


@contextmanager
def hash_given_results(trials: Sequence[Trial], parts: Sequence[Any]) -> Iterator[Sequence[Trial]]:
    """Yield the trials with ``given_results``, and note the results that their runs add.

    Args:
        trials: What the block runs.
        parts: What their jobs consist of; empty if nothing is stored.
    """
    functions = find_cached_functions(parts)
    misses = {function: function.cache_info().misses for function in functions}
    given = {function: _hash_entries(function) - _get_computed(function) for function in functions}
    if any(given.values()):
        trials = [_add_hash(trial, given) for trial in trials]
    try:
        yield trials
    finally:
        for function in functions:
            if function.cache_info().misses != misses[function]:
                computed = _hash_entries(function) - given[function]
                _computed[function] = fingerprint_function(function).key, computed


def _get_computed(function: Any) -> set[bytes]:
    """Return the hashes of the entries that runs have computed with the present code."""
    key, hashes = _computed.get(function, ("", set()))
    return hashes if key and key == fingerprint_function(function).key else set()


def _hash_entries(function: Any) -> set[bytes]:
    hasher = Hasher(list_sampled_parts, os.getcwd())
    hashes = set()
    for entry in itertools.islice(list_entries(function), MOST_ENTRIES):
        try:
            hashes.add(hasher.digest(tuple(entry)))
        except Exception:  # any object may be a result; without a hash, no stored run is reused
            hashes.add(secrets.token_bytes())
    return hashes


def _add_hash(trial: Trial, given: dict[Any, set[bytes]]) -> Trial:
    functions = find_cached_functions([trial.job])
    hashes = [sorted(given[function]) for function in functions if given.get(function)]
    return trial._replace(given_results=fingerprint(hashes)[:16]) if hashes else trial
