"""What a study does with the results of the user's functions in a ``functools.cache``.

It empties a cache whose results may be outdated, and keeps any other, as a loop would. Its workers
get the results that it keeps. A run notes the hash of each result, which may be random or may have
been changed in place, so that it is never taken for a run on other data.
"""

from __future__ import annotations

import functools
import itertools
import math
import os
import secrets
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, final
from weakref import WeakKeyDictionary

import numpy as np

from dectool._solve._inputs import InputFiles
from dectool._studies import _cached_files
from dectool._studies._cache_reads import list_changeable, may_read_files
from dectool._user_code._files import find_edited
from dectool._user_code._lru_cache import Entry, add_entries, list_entries
from dectool._user_code.hashing._fingerprint import Fingerprint, list_own_parts
from dectool._user_code.hashing._hashing import Hasher
from dectool._utils._warnings import Advice, warn
from dectool.backends._jobs._pickling import dumps

MOST_ENTRIES = 1000
"""Number of a cache's entries that are hashed."""
_LARGE = 1 << 24
"""Number of elements above which an array is hashed by a sample."""
_SAMPLE = 10_007
_MOST_SENT = 1 << 28
"""Size up to which the results of a function that may read files are sent to workers [byte]."""


@dataclass
class _Cache:
    """What this process knows of a cached function.

    Attributes:
        key: The fingerprint of its code and variables in the latest study.
        generators: The random generators among those variables, whose states do not count.
        misses: Its calls that computed a result, up to the end of the latest study.
        has_outside_results: Whether it holds results that were made or changed outside a study.
        hashes: The hash of each result when it was first seen, by the hash of its arguments.
        checksums: The hashes after the latest study, whose runs may have updated a counter.
        given: The entries among those that no stored run has computed.
        nbytes: The size of the arrays in the results that were hashed last.
        seen: The hashes of the arguments, by the ids of the objects of an entry.
    """

    key: str = ""
    generators: list[Any] = field(default_factory=list)
    misses: int = 0
    has_outside_results: bool = False
    hashes: dict[str, str] = field(default_factory=dict)
    checksums: dict[str, str] = field(default_factory=dict)
    given: set[str] = field(default_factory=set)
    nbytes: int = 0
    seen: dict[tuple[int, ...], str] = field(default_factory=dict)


_caches: WeakKeyDictionary[Any, _Cache] = WeakKeyDictionary()


# -- in the process that calls the study -----------------------------------------------------------


@contextmanager
def follow_caches(
    calls: Sequence[Any],
    *,
    is_stored: bool,
    is_loop: bool,
    variables: Callable[[], Collection[Any]],
) -> Iterator[list[Kept]]:
    """Empty the outdated caches of a study's calls, and yield what each call keeps.

    Args:
        calls: One call of the experiment for each setting.
        is_stored: Whether the study has a directory.
        is_loop: Whether it has none and runs in this process, so that nothing needs a hash.
        variables: Returns the values of the global and enclosing variables that the calls use.
    """
    functions = _cached_files.find_cached_functions(calls)
    if functions and is_loop:  # there, the cache of a method is left to its object
        identities = {*map(id, variables())}
        functions = [function for function in functions if id(function) in identities]
    for function in functions:
        _check(function, is_stored=is_stored, is_loop=is_loop)
    hashed = [] if is_loop else functions
    results = {function: _Results(function, is_stored=is_stored) for function in hashed}
    counts = {function: function.cache_info() for function in functions}
    known = {*_caches}
    try:
        yield [Kept.of(call, results) if results else Kept({}) for call in calls]
    finally:
        for function in [*_caches]:
            # A function is new if a run has imported its module.
            is_used = function in counts and function.cache_info() != counts[function]
            if is_used or function not in known:
                _note_end(function, is_stored=is_stored, is_loop=is_loop)


def _check(function: Any, *, is_stored: bool, is_loop: bool) -> None:
    """Empty a cache if it may be outdated, and note the results that the user has added."""
    cache = _caches.setdefault(function, _Cache())
    used = fingerprint_function(function)
    cache.has_outside_results |= function.cache_info().misses != cache.misses
    if not is_loop:
        _note_outside_results(function)
    reason = _explain_edit(function, used) or (_explain_files(function) if is_stored else "")
    if reason and function.cache_info().currsize and cache.has_outside_results:
        text = (
            f"the study empties the cache of {_name(function)}, because {reason}. Results that "
            "were made outside a study are computed again, so random data differ, and changes in "
            "place are lost. To keep a result, assign it to a variable, and use that in the "
            "experiment"
        )
        warn(Advice(text), always=True)
    if reason:
        _clear(function)
    _note_variables(function, used)


def fingerprint_function(function: Any) -> Fingerprint:
    """Return the fingerprint of a function; if it has none, one that equals no other."""
    try:
        return Fingerprint(function.__wrapped__, reads_generators=False)
    except Exception:  # any object may be a variable, and none must keep a study from starting
        return Fingerprint(secrets.token_hex())


def _explain_edit(function: Any, used: Fingerprint) -> str:
    """Return why the results of a function may be those of other code or variables, or nothing."""
    cache = _caches[function]
    if not cache.key:
        if names := [*list_changeable(used)]:
            return f"it reads {names[0]}, which may have changed since the cache was filled"
        return ""
    if cache.key != used.key or [*map(id, cache.generators)] != [*map(id, used.generators)]:
        return "its code or a variable that it reads has changed"
    return ""


def _explain_files(function: Any) -> str:
    """Return why a stored run would not know the files behind a cache, or nothing."""
    if path := find_edited(_cached_files.get_files(function).digests):
        return f"{path} has changed"
    is_outside = _caches[function].has_outside_results
    if (is_outside or _cached_files.has_unwatched_results(function)) and may_read_files(function):
        return "it may read files, which a stored study must check"
    return ""


def _clear(function: Any) -> None:
    function.cache_clear()
    _cached_files.forget_files(function)
    old = _caches[function]
    _caches[function] = _Cache(old.key, old.generators)


def _note_variables(function: Any, used: Fingerprint) -> None:
    cache = _caches[function]
    cache.key = used.key
    cache.generators = used.generators
    cache.misses = function.cache_info().misses


def _note_outside_results(function: Any) -> None:
    """Hash the results of a function; those that differ from the latest study's are the user's."""
    cache = _caches[function]
    checksums = _hash_entries(function)
    for call, checksum in checksums.items():
        if cache.checksums.get(call) != checksum:
            cache.has_outside_results |= call in cache.checksums
            cache.given.add(call)
            cache.hashes[call] = checksum
    cache.hashes = {call: cache.hashes[call] for call in checksums}
    cache.checksums = checksums


def _note_end(function: Any, *, is_stored: bool, is_loop: bool) -> None:
    """Note what the runs of a study have changed, which is no edit for the next study."""
    cache = _caches[function]
    if function.cache_info().misses != cache.misses:
        _note_variables(function, fingerprint_function(function))
    if is_loop:
        return
    checksums = _hash_entries(function)
    if not is_stored:
        cache.given |= checksums.keys() - cache.checksums.keys()
    cache.hashes = checksums | cache.hashes
    cache.checksums = checksums


def _name(function: Any) -> str:
    """Return the name of a function, or that of the variable which holds a lambda."""
    name = str(getattr(function, "__name__", "a function"))
    scope = getattr(function.__wrapped__, "__globals__", {}) if name == "<lambda>" else {}
    return next((variable for variable, value in scope.items() if value is function), name)


# -- hashes ----------------------------------------------------------------------------------------


def _hash_entries(function: Any, *, only_new: bool = False) -> dict[str, str]:
    """Return the hash of each result by that of its arguments; optionally, reuse earlier ones."""
    cache = _caches[function]
    hasher = Hasher(list_sampled_parts, os.getcwd())
    seen = {}
    hashes = {}
    for entry in itertools.islice(list_entries(function), MOST_ENTRIES):
        ids = tuple(map(id, (*entry.args, *entry.kwargs.values(), entry.result)))
        if only_new and cache.seen.get(ids) in cache.hashes:
            call = seen[ids] = cache.seen[ids]
            hashes[call] = cache.hashes[call]
            continue
        with suppress(Exception):  # any object may be a result, and none must fail a run
            call = seen[ids] = hasher.digest((entry.args, entry.kwargs)).hex()[:8]
            hashes[call] = hasher.digest(entry.result).hex()[:16]
    cache.seen = seen
    cache.nbytes = sum(value.nbytes for value, _ in hasher.known.values() if _is_dense(value))
    return hashes


def list_sampled_parts(value: Any) -> Iterator[Any]:
    """Yield the parts of a value, but only a sample of a large array, which may be on disk."""
    if _is_dense(value) and (size := math.prod(value.shape)) > _LARGE:
        flat = value.flat if isinstance(value, np.ndarray) else value.reshape(-1)
        yield from (tuple(value.shape), flat[:: size // _SAMPLE])
    else:  # a function counts by its bytecode, since a worker lacks the source of a notebook
        yield from list_own_parts(value)


def _is_dense(value: Any) -> bool:
    if (torch := sys.modules.get("torch")) and isinstance(value, torch.Tensor):
        return bool(value.layout == torch.strided)
    return isinstance(value, np.ndarray)


def _name_functions(call: Any) -> dict[tuple[str, int], Any]:
    """Return the cached functions of a call, by their names and their order among namesakes."""
    named = {}
    counts = Counter[str]()
    for function in _cached_files.find_cached_functions([call]):
        if function not in _caches:  # this is a worker, or a run has imported its module
            _caches[function] = _Cache()
            _note_variables(function, fingerprint_function(function))
        name = str(getattr(function, "__name__", "a function"))
        counts[name] += 1
        named[name, counts[name]] = function
    return named


def _label(name: tuple[str, int], key: str, call: str) -> str:
    """Return the stored name of a result: the function, its fingerprint, and the arguments."""
    return f"{name[0]} {key[:8]}.{name[1]} {call}"


# -- from the caller to a run ----------------------------------------------------------------------


class _SentResults(NamedTuple):
    """The results of a function in the caller; see :class:`_Cache` for the key and hashes."""

    key: str
    hashes: dict[str, str]
    entries: list[Entry]
    files: InputFiles


@final
class _Results:
    """What a cache holds at the start of a study; it is pickled as :class:`_SentResults`."""

    def __init__(self, function: Any, *, is_stored: bool) -> None:
        cache = _caches[function]
        self.key = cache.key
        self.hashes = dict(cache.hashes)
        self.given = cache.given & cache.hashes.keys()
        self._entries = [*list_entries(function)]
        # A stored run must open the files itself, and large data are faster to read than to send.
        if self._entries and (is_stored or cache.nbytes > _MOST_SENT) and may_read_files(function):
            self._entries = []
        self._files = _cached_files.get_files(function)

    @functools.cached_property
    def _sendable(self) -> list[Entry]:
        with suppress(Exception):
            dumps(self._entries, lambda buffer: None)  # this copies no array
            return self._entries
        return []

    def __reduce__(self) -> tuple[Any, ...]:
        return _SentResults, (self.key, self.hashes, self._sendable, self._files)


class Kept(NamedTuple):
    """The results that a study keeps for one call, by the names of their functions."""

    results: dict[tuple[str, int], Any]

    @classmethod
    def of(cls, call: Any, results: dict[Any, _Results]) -> Kept:
        """Return those among the results of some functions that a call reaches."""
        named = _name_functions(call).items()
        return cls({name: results[function] for name, function in named if function in results})

    def list_hashes(self) -> dict[str, str]:
        """Return the hash of each result, by the name of its function and its arguments."""
        return {
            _label(name, results.key, call): result
            for name, results in self.results.items()
            for call, result in results.hashes.items()
        }

    def list_given(self) -> list[str]:
        """Return the names of the results that no stored run has computed; only in the caller."""
        pairs = self.results.items()
        return sorted(_label(name, one.key, call) for name, one in pairs for call in one.given)


@contextmanager
def use_kept_results(call: Any, kept: Kept, *, is_stored: bool) -> Iterator[dict[str, str]]:
    """Give a run the caller's results; afterwards, the yielded dict has the hashes of its own."""
    functions = _name_functions(call) if is_stored or kept.results else {}
    for name, function in functions.items():
        if is_stored and _explain_files(function):
            _clear(function)
        if isinstance(sent := kept.results.get(name), _SentResults) and sent.entries:
            _receive(function, sent)
    before = {name: dict(_caches[function].hashes) for name, function in functions.items()}
    hashes: dict[str, str] = {}
    yield hashes
    # A function that the run has not called may have filled another cache, which it has used.
    for name, function in functions.items():
        cache = _caches[function]
        cache.hashes = _hash_entries(function, only_new=True)
        used = before[name] | cache.hashes  # a bounded cache may have dropped a result
        key = kept.results.get(name, cache).key  # a fingerprint depends on the source, too
        hashes |= {_label(name, key, call): result for call, result in used.items()}


def _receive(function: Any, sent: _SentResults) -> None:
    """Put the caller's results into a worker's cache, unless it has them."""
    if sent.hashes.items() <= _caches[function].hashes.items():
        return
    _clear(function)
    add_entries(function, sent.entries)
    _cached_files.note_cache(function, sent.files)
    # A copy may have another hash than its original, as a set has another order.
    hashes = _hash_entries(function)
    _caches[function].hashes = {call: sent.hashes.get(call, hashes[call]) for call in hashes}


def find_conflict(first: dict[str, str], second: dict[str, str]) -> str:
    """Return the name of a function for which two dicts of hashes have different results."""
    names = (name for name in first if second.get(name, first[name]) != first[name])
    return next(names, "").rsplit(" ", 2)[0]


def describe_conflict(function: str) -> Advice:
    """Return the advice for runs that have used different results of one call."""
    return Advice(
        f"the runs have not all had the same result of {function} for the same arguments, or not "
        "the one that this process holds, since another process has computed it again. If it draws "
        "random numbers, let it create a generator with a fixed seed; if you change its result in "
        "place, do so inside the function"
    )
