"""Decides which variables of the user's modules a job takes along: those that the script changed.

A variable may differ from a rank's for three reasons: the script has changed it, the module derives
it from the process, as with a rank or a process id, or every import gives another value. To tell
them apart, a new process imports the module with the script's environment and process id. Its hash
is called the reference.

Likewise, such a process repeats the calls whose results the script holds in a ``functools.cache``.
If it gets the same results, then so do the ranks, or each its own; otherwise, the results are sent.
"""

from __future__ import annotations

import builtins
import hashlib
import io
import linecache
import os
import re
import sys
import warnings
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import _lru_cache_wrapper, partial
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple, final

from dectool._user_code._code import names_in
from dectool._user_code._files import WRITES
from dectool._user_code._lru_cache import Entry, list_entries
from dectool._user_code._mutable_parts import find_fields
from dectool._user_code._variables import Changes, Variables, digest_roots, import_modules
from dectool._user_code.hashing._digest import Digest, Location
from dectool._user_code.hashing._fingerprint import is_generator
from dectool._user_code.hashing._imports import compile_source
from dectool._utils._installed import is_installed
from dectool.backends._jobs._global_settings import change_environment, read_environment
from dectool.backends._jobs._pickling import find_function, goes_by_value, pack_code, unpack_code
from dectool.errors import ArgumentError, ArgumentTypeError

Call = Callable[[], Any]
Hashes = dict[Location, str]

_OF_A_RANK = re.compile("rank|procid|comm_world", re.IGNORECASE)


class _Process(NamedTuple):
    """The script's process, as it was when the ranks started.

    Attributes:
        stages: Its environments since then, each with the modules that ranks have imported in it.
    """

    pid: int
    directory: str
    environment: Mapping[str, str]
    stages: list[tuple[dict[str, str], set[str]]]


@final
class Imports:
    """What other processes have after their own import of the user's modules.

    Args:
        call_afresh: Returns the result of a function in a new process on this machine.
        with_caches: Whether jobs take cached results along; a study sends those itself.
    """

    def __init__(self, call_afresh: Callable[[Call], Any], *, with_caches: bool = True) -> None:
        self._with_caches = with_caches
        self._call_afresh = call_afresh
        stages = [(read_environment(), set[str]())]
        self._process = _Process(os.getpid(), os.getcwd(), dict(os.environ), stages)
        self._ranks: list[Hashes] = []
        self._asked: list[set[Location]] = []
        self._roots: set[Location] = set()
        # The records that are compared field by field, each with the reason.
        self._opened: dict[Location, Exception] = {}
        # What the latest job has sent that cached results may depend on.
        self._sent: Hashes | None = {}
        self._version = 0
        self._recomputed: dict[tuple[bytes, str], list[str]] = {}
        self._references: tuple[Hashes, Hashes] = {}, {}
        self._imported: tuple[set[Location], set[Location]] = set(), set()
        self._files: set[str] = set()

    def find_changes(
        self, job: Any, call_on_ranks: Callable[[Call], Sequence[Any]] | None = None, size: int = 0
    ) -> Changes:
        """Return what the processes that get a job must change in the user's modules.

        Args:
            job: What they get.
            call_on_ranks: Returns the results of a function on the ``size`` ranks. Without it, the
                processes are taken to have the reference.
            size: The number of ranks.

        Raises:
            ArgumentError: The ranks can neither keep a variable nor take the script's value.
            ArgumentTypeError: A changed variable that the job uses cannot be sent.
        """
        opened = set(self._opened)
        variables = Variables(job, everywhere=size > 0, opened=opened)
        script = {location: digest.text for location, digest in variables.digests.items()}
        environment = read_environment()
        new = {root[0] for root in variables.roots} - {root[0] for root in self._roots}
        if new or environment != self._process.stages[-1][0]:
            self._process.stages.append((environment, new))
        if new:
            self._imported = set(), set()  # a new module may change the others
        self._roots |= variables.roots
        if call_on_ranks is None:
            ranks = [self._find_reference(0, variables.roots, variables)]
        else:
            ranks = self._ask_ranks(variables, call_on_ranks, size)
        differing = _list_differences(script, ranks, variables.roots)
        per_rank = {
            location for location in differing if len({rank.get(location) for rank in ranks}) > 1
        }
        # These need no reference; a container may have been filled by the import itself.
        edited = (variables.edited & differing) - per_rank
        changed = {location for location in edited if not variables.digests[location].mutable}
        # The script is like rank 0 if the module takes 0 for a missing rank.
        unlike_first = {
            location for location in differing if script.get(location) != ranks[0].get(location)
        }
        doubtful = unlike_first - changed
        reference = self._find_reference(0, doubtful, variables)
        unchanged = {
            location for location in doubtful if script.get(location) == reference.get(location)
        }
        if call_on_ranks and unchanged - per_rank and self._have_other_files(call_on_ranks):
            changed |= unchanged - per_rank
        changed |= doubtful - unchanged
        changed -= self._list_staying(variables, changed, per_rank)
        if opened != self._opened.keys():
            return self.find_changes(job, call_on_ranks, size)
        changes = variables.select(changed, per_rank=differing - changed)
        sent = {location: script.get(location, "") for location in changed}
        if variables.names & {"environ", "getenv"}:
            first = self._process.stages[0][0]
            names = {name for name, _ in environment.items() ^ first.items()}
            sent |= {(name,): repr(environment.get(name)) for name in names}
        self._version += sent != self._sent
        self._sent = sent
        caches = self._list_caches(variables, changes, per_rank) if self._with_caches else []
        if any(entries for _, entries in caches):
            self._sent = None  # they must not outlast this job
        return changes._replace(caches=caches, version=self._version)

    def _list_caches(
        self, variables: Variables, changes: Changes, per_rank: set[Location]
    ) -> list[tuple[Any, list[Entry]]]:
        """Return the cached functions of a job, each with its results if ranks would get others."""
        caches: dict[Any, list[Entry]] = {}
        filled = []
        for cached, function in _locate_caches(variables, changes):
            if cached is not function:
                caches[cached] = []
            entries = [*list_entries(function)]
            if entries and not (digest := Digest(entries, variables.modules)).local:
                filled.append((cached, function, entries, digest.text))
        calls = [(cached, [entry[:2] for entry in entries]) for cached, _, entries, _ in filled]
        texts = self._recompute(calls, changes._replace(caches=[*caches.items()])) if calls else []
        for (cached, function, entries, text), other in zip(filled, texts, strict=True):
            if text != other:
                _check_cache(function, per_rank)
                caches[cached] = entries
        return [*caches.items()]

    def _recompute(self, calls: list[Any], changes: Changes) -> list[str]:
        """Return the hash of each function's entries, as a process with some changes gets them."""
        try:
            packed = pack_code(calls, changes._replace(version=min(self._version, 1)))
        except Exception:  # packing the job names the cause
            return [""] * len(calls)
        key = hashlib.sha256(packed).digest(), repr(sorted((self._sent or {}).items()))
        if key not in self._recomputed:
            call = partial(_call_as, self._process, packed, changes.modules)
            self._recomputed[key] = self._call_afresh(call)
        return self._recomputed[key]

    def _list_staying(
        self, variables: Variables, changed: set[Location], per_rank: set[Location]
    ) -> set[Location]:
        """Return the locations that differ from the reference, but stay local to each process.

        ``per_rank`` has the locations that differ between the ranks. It raises as
        :meth:`find_changes`.
        """
        first = self._references[0]
        kept = variables.find_kept(changed)
        local = {
            location
            for location in changed & variables.values.keys()
            if not variables.can_send(location, kept)
        }
        names = {location for location in changed if _may_be_name(location, variables, first)}
        generators = {
            location for location in changed if is_generator(variables.values.get(location))
        }
        unclear = (changed & per_rank) | local | names | generators
        staying = {location for location in unclear if location[:2] not in variables.used}
        staying |= generators & per_rank
        second = self._find_reference(1, unclear - staying, variables)
        for location in sorted(unclear - staying):
            is_random = second.get(location) != first.get(location)
            is_handle = location in local and not variables.digests[location].has_arrays
            if is_random and (is_handle or location in names | generators):
                staying.add(location)
            elif error := _find_refusal(
                location, variables, is_random, location in per_rank, location in local
            ):
                if location in self._opened or find_fields(variables.values.get(location)) is None:
                    raise self._opened.get(location, error)
                # Its fields may be compared and sent one by one.
                self._opened[location] = error
                self._imported = set(), set()
                self._asked = [set() for _ in self._asked]
        return staying

    def _ask_ranks(
        self, variables: Variables, call_on_ranks: Callable[[Call], Sequence[Any]], size: int
    ) -> list[Hashes]:
        """Return the hashes of each rank."""
        while len(self._ranks) < size:
            self._ranks.append({})
            self._asked.append(set())
        if variables.roots - self._asked[size - 1]:
            call = partial(digest_roots, variables.roots, variables.modules, set(self._opened))
            for rank, hashes in enumerate(call_on_ranks(call)):
                self._ranks[rank] = hashes
                self._asked[rank] |= {root for root in variables.roots if root[:1] in hashes}
        return self._ranks[:size]

    def _find_reference(
        self, index: int, locations: Collection[Location], variables: Variables
    ) -> Hashes:
        """Return the hashes of the first or the second new process, for at least some locations."""
        if {location[:2] for location in locations} - self._imported[index]:
            # All modules are imported as on the ranks, since one may change another.
            roots = {root for root in self._roots if root[0] in variables.modules}
            call = partial(_import_as, self._process, roots, variables.modules, set(self._opened))
            hashes, files = self._call_afresh(call)
            self._references[index].update(hashes)
            self._imported[index].update(roots)
            self._files |= files
        return self._references[index]

    def _have_other_files(self, call_on_ranks: Callable[[Call], Sequence[Any]]) -> bool:
        """Return whether a rank's host has another version of a file that the import reads."""
        call = partial(_hash_files, sorted(self._files))
        return {*call_on_ranks(call)} != {call()}


def add_cached_results(variables: Variables, changes: Changes) -> Changes:
    """Return the changes with all results of the job's cached functions that can be sent."""
    caches = []
    for cached, function in _locate_caches(variables, changes):
        entries = [*list_entries(function)]
        if entries and not Digest(entries, variables.modules, reads_arrays=False).local:
            caches.append((cached, entries))
    return changes._replace(caches=caches)


def _locate_caches(variables: Variables, changes: Changes) -> Iterator[tuple[Any, Any]]:
    """Yield each cached function of a job as ``Changes.caches`` names it, and the function."""
    locations = {id(value): location for location, value in variables.values.items()}
    # A function inside a variable that stays is the rank's own, and has no name there.
    staying = (
        variables.digests[location] for location in variables.digests.keys() - changes.values
    )
    hidden = {id(code) for digest in staying for code in digest.code}
    for key, function in variables.code.items():
        if type(function) is not _lru_cache_wrapper:
            continue
        if key in locations:
            yield locations[key], function
        elif key not in hidden and goes_by_value(function):
            yield function, function


def _list_differences(
    script: Hashes, ranks: list[Hashes], roots: Container[Location]
) -> set[Location]:
    """Return the locations that differ on a rank, without the parts of a replaced definition."""
    locations = set()
    for rank in ranks:
        for location in script.keys() | rank.keys():
            is_comparable = location[:1] in rank and location[:2] in roots
            has_same_owner = len(location) == 2 or script.get(location[:-1]) == rank.get(
                location[:-1]
            )
            if is_comparable and has_same_owner and script.get(location) != rank.get(location):
                locations.add(location)
    return locations


def _may_be_name(location: Location, variables: Variables, reference: Hashes) -> bool:
    """Return whether a text may be one that each import makes up, such as a temporary path.

    Such texts have a fixed length. The user's code must not seem to assign to this one.
    """
    if location not in variables.digests:
        return False
    length = variables.digests[location].text.partition(" ")[2]
    if not length or length != reference.get(location, "").partition(" ")[2]:
        return False
    modules = [sys.modules[name] for name in ("__main__", *variables.modules)]
    files = {getattr(module, "__file__", None) or "" for module in modules}
    # The cells of a notebook are only in this cache.
    files |= {file for file in linecache.cache if not os.path.exists(file)}
    name = re.escape(location[-1])
    assignment = re.compile(rf"(\.{name}|\[.{name}.\])\s*[+/]?=[^=]|setattr\(")
    return not any(assignment.search("".join(linecache.getlines(file))) for file in files)


def _find_refusal(
    location: Location, variables: Variables, is_random: bool, is_per_rank: bool, is_local: bool
) -> Exception | None:
    """Return the error to raise, unless every rank can take the script's value of a variable.

    It may differ in every import, differ between ranks, or have a part that cannot be sent.
    """
    name = ".".join(location)
    # A time of day does not depend on the rank.
    may_be_shard = is_per_rank and type(variables.values.get(location)) is not float
    file = Path(str(sys.modules[location[0]].__file__))
    if is_random and (
        is_local or (may_be_shard and _reads_rank(compile_source(file.read_bytes())))
    ):
        reason = "cannot be sent" if is_local else "may also depend on the rank"
        return ArgumentError(
            f"{name} is different each time that {location[0]} is imported, and {reason}; seed the "
            "random numbers that it is drawn from, or create it inside the program"
        )
    if is_local:
        kind = type(variables.digests[location].local[0]).__name__
        return ArgumentTypeError(
            f"{name} was changed, but cannot be sent to other processes: a {kind} in it belongs "
            "to this one, as memory maps, arrays on a GPU and unpicklable objects do; make this "
            "change inside the program"
        )
    if is_per_rank and not is_random:
        return ArgumentError(
            f"{name} was changed, but each rank computes its own value when it imports "
            f"{location[0]}; make this change inside the program, or pass the value with args="
        )
    return None


def _check_cache(function: Any, per_rank: set[Location]) -> None:
    """Raise if a function whose results would be sent seems to have others on each rank."""
    code = function.__wrapped__.__code__
    if _reads_rank(code) or any(location[-1] in names_in(code) for location in per_rank):
        raise ArgumentError(
            f"the cache of {function.__qualname__} holds a result that a new call does not give, "
            "and that may depend on the rank; call its cache_clear() before the run, and change "
            "the result inside the program"
        )


def _reads_rank(code: CodeType) -> bool:
    """Return whether the code of a module or a function seems to use the rank of its process."""
    words = [word for word in (*code.co_names, *code.co_consts) if type(word) is str]
    return any(_OF_A_RANK.search(word) for word in words if word.isidentifier())


# -- in another process ----------------------------------------------------------------------------


def _import_as(
    script: _Process, roots: set[Location], modules: Container[str], opened: set[Location]
) -> tuple[Hashes, set[str]]:
    """Pose as the script; return the hashes of some roots, and the files that the import reads."""
    files = _pose_as(script, modules)
    hashes = digest_roots(roots, modules, opened)
    files |= {str(module.__file__) for name, module in [*sys.modules.items()] if name in modules}
    return hashes, {file for file in files if not is_installed(file) and file[:6] != "/proc/"}


def _call_as(script: _Process, packed: bytes, modules: Container[str]) -> list[str]:
    """Pose as the script; return the hashes of the entries that some cached functions compute."""
    _pose_as(script, modules)
    texts = []
    for cached, calls in unpack_code(packed):
        function = find_function(cached)
        entries = []
        with suppress(Exception):  # the script's results are then sent
            entries = [Entry(args, kwargs, function(*args, **kwargs)) for args, kwargs in calls]
        texts.append(Digest(entries, modules).text)
    return texts


def _pose_as(script: _Process, modules: Container[str]) -> set[str]:
    """Import as the ranks have, but as the script; return a set that gets each file that is read.

    It prints nothing, and overwrites no file with ``open``, since a log may be named after its id.
    """
    files = set()

    def open_descriptor(path: Any, flags: int) -> int:
        if flags & WRITES and os.path.isfile(path) and flags & (os.O_TRUNC | os.O_APPEND):
            return os.open(os.devnull, os.O_RDWR)
        if not flags & WRITES:
            files.add(os.path.abspath(os.fsdecode(path)))
        return os.open(path, flags, 0o666)

    os.environ.clear()
    os.environ.update(script.environment)
    os.chdir(script.directory)
    vars(os)["getpid"] = lambda: script.pid
    vars(builtins)["open"] = vars(io)["open"] = staticmethod(partial(open, opener=open_descriptor))
    for stream in (1, 2):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
    warnings.simplefilter("ignore")
    latest = read_environment()
    for environment, names in script.stages:
        change_environment(latest, environment)
        import_modules(name for name in names if name in modules)
        latest = environment
    return files


def _hash_files(files: Sequence[str]) -> tuple[str, ...]:
    hashes = []
    for path in filter(os.path.isfile, files):
        with suppress(OSError), open(path, "rb") as file:
            hashes.append(hashlib.file_digest(file, "sha256").hexdigest())
    return tuple(hashes)
