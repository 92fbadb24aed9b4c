"""Decides which variables of the user's modules a job takes along: those that the script changed.

A variable may differ from a rank's for three reasons: the script has changed it, the module derives
it from the process, as with a rank or a process id, or every import gives another value. To tell
them apart, a new process imports the module with the script's environment and process id. Its hash
is called the reference.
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
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from contextlib import suppress
from functools import _lru_cache_wrapper, partial
from pathlib import Path
from typing import Any, NamedTuple, final

from dectool._user_code._files import WRITES
from dectool._user_code._variables import Changes, Variables, digest_roots
from dectool._user_code.hashing._digest import Place
from dectool._user_code.hashing._fingerprint import is_generator
from dectool._user_code.hashing._imports import compile_source
from dectool._utils._installed import is_installed
from dectool.errors import ArgumentError, ArgumentTypeError

Call = Callable[[], Any]
Hashes = dict[Place, str]

_OF_A_RANK = re.compile("rank|procid|comm_world", re.IGNORECASE)


class _Process(NamedTuple):
    """The script's process, as it was when the ranks started."""

    pid: int
    directory: str
    environment: Mapping[str, str]


@final
class Imports:
    """What other processes have after their own import of the user's modules.

    Args:
        call_afresh: Returns the result of a function in a new process on this machine.
    """

    def __init__(self, call_afresh: Callable[[Call], Any]) -> None:
        self._call_afresh = call_afresh
        self._process = _Process(os.getpid(), os.getcwd(), dict(os.environ))
        self._ranks: list[Hashes] = []
        self._asked: list[set[Place]] = []
        self._roots: set[Place] = set()
        self._sent: Hashes = {}
        self._references: tuple[Hashes, Hashes] = {}, {}
        self._imported: tuple[set[Place], set[Place]] = set(), set()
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
        variables = Variables(job, everywhere=size > 0)
        script = {place: digest.text for place, digest in variables.digests.items()}
        if {root[0] for root in variables.roots} - {root[0] for root in self._roots}:
            self._imported = set(), set()  # a new module may change the others
        self._roots |= variables.roots
        if call_on_ranks is None:
            ranks = [self._find_reference(0, variables.roots, variables)]
        else:
            ranks = self._ask_ranks(variables, call_on_ranks, size)
        differing = _list_differences(script, ranks, variables.roots)
        own = {place for place in differing if len({rank.get(place) for rank in ranks}) > 1}
        # These need no reference; a container may have been filled by the import itself.
        edited = (variables.edited & differing) - own
        changed = {place for place in edited if not variables.digests[place].mutable}
        # The script is like rank 0 if the module takes 0 for a missing rank.
        unlike_first = {place for place in differing if script.get(place) != ranks[0].get(place)}
        doubtful = unlike_first - changed
        reference = self._find_reference(0, doubtful, variables)
        unchanged = {place for place in doubtful if script.get(place) == reference.get(place)}
        if call_on_ranks and unchanged - own and self._have_other_files(call_on_ranks):
            changed |= unchanged - own
        changed |= doubtful - unchanged
        changed -= self._list_staying(variables, changed, own)
        changes = variables.select(changed, own=differing - changed)
        sent_before = self._sent
        self._sent = {place: script.get(place, "") for place in changed}
        # The ranks' caches may hold results for the values of an earlier job.
        caches = [
            place for place, one in variables.values.items() if type(one) is _lru_cache_wrapper
        ]
        return changes._replace(caches=caches if size and sent_before != self._sent else ())

    def _list_staying(
        self, variables: Variables, changed: set[Place], own: set[Place]
    ) -> set[Place]:
        """Return the places that differ from the reference, but stay each process's own.

        ``own`` has the places that differ between the ranks. It raises as :meth:`find_changes`.
        """
        first = self._references[0]
        kept = variables.find_kept(changed)
        local = {
            place
            for place in changed & variables.values.keys()
            if not variables.can_send(place, kept)
        }
        names = {place for place in changed if _may_be_name(place, variables, first)}
        generators = {place for place in changed if is_generator(variables.values.get(place))}
        unclear = (changed & own) | local | names | generators
        staying = {place for place in unclear if place[:2] not in variables.used}
        staying |= generators & own
        second = self._find_reference(1, unclear - staying, variables)
        for place in sorted(unclear - staying):
            is_random = second.get(place) != first.get(place)
            is_handle = place in local and not variables.digests[place].has_arrays
            if is_random and (is_handle or place in names | generators):
                staying.add(place)
            else:
                _check(place, variables, is_random, place in own, place in local)
        return staying

    def _ask_ranks(
        self, variables: Variables, call_on_ranks: Callable[[Call], Sequence[Any]], size: int
    ) -> list[Hashes]:
        """Return the hashes of each rank."""
        while len(self._ranks) < size:
            self._ranks.append({})
            self._asked.append(set())
        if variables.roots - self._asked[size - 1]:
            call = partial(digest_roots, variables.roots, variables.modules)
            for rank, hashes in enumerate(call_on_ranks(call)):
                self._ranks[rank] = hashes
                self._asked[rank] |= {root for root in variables.roots if root[:1] in hashes}
        return self._ranks[:size]

    def _find_reference(
        self, index: int, places: Collection[Place], variables: Variables
    ) -> Hashes:
        """Return the hashes of the first or the second new process, for at least some places."""
        if {place[:2] for place in places} - self._imported[index]:
            # All modules are imported as on the ranks, since one may change another.
            roots = {root for root in self._roots if root[0] in variables.modules}
            call = partial(_import_as, self._process, roots, variables.modules)
            hashes, files = self._call_afresh(call)
            self._references[index].update(hashes)
            self._imported[index].update(roots)
            self._files |= files
        return self._references[index]

    def _have_other_files(self, call_on_ranks: Callable[[Call], Sequence[Any]]) -> bool:
        """Return whether a rank's host has another version of a file that the import reads."""
        call = partial(_hash_files, sorted(self._files))
        return {*call_on_ranks(call)} != {call()}


def _list_differences(script: Hashes, ranks: list[Hashes], roots: Container[Place]) -> set[Place]:
    """Return the places that differ on a rank, without the parts of a replaced definition."""
    places = set()
    for rank in ranks:
        for place in script.keys() | rank.keys():
            is_comparable = place[:1] in rank and place[:2] in roots
            has_same_owner = len(place) == 2 or script.get(place[:-1]) == rank.get(place[:-1])
            if is_comparable and has_same_owner and script.get(place) != rank.get(place):
                places.add(place)
    return places


def _may_be_name(place: Place, variables: Variables, reference: Hashes) -> bool:
    """Return whether a text may be one that each import makes up, such as a temporary path.

    Such texts have a fixed length. The user's code must not seem to assign to this one.
    """
    if place not in variables.digests:
        return False
    length = variables.digests[place].text.partition(" ")[2]
    if not length or length != reference.get(place, "").partition(" ")[2]:
        return False
    modules = [sys.modules[name] for name in ("__main__", *variables.modules)]
    files = {getattr(module, "__file__", None) or "" for module in modules}
    # The cells of a notebook are only in this cache.
    files |= {file for file in linecache.cache if not os.path.exists(file)}
    assignment = re.compile(rf"\.{place[-1]}\b\s*[+/]?=[^=]|setattr\(")
    return not any(assignment.search("".join(linecache.getlines(file))) for file in files)


def _check(
    place: Place, variables: Variables, is_random: bool, is_own: bool, is_local: bool
) -> None:
    """Raise unless every rank can take the script's value of a variable.

    It may differ in every import, differ between ranks, or have a part that cannot be sent.
    """
    name = ".".join(place)
    # A time of day does not depend on the rank.
    may_be_shard = is_own and type(variables.values.get(place)) is not float
    if is_random and (is_local or (may_be_shard and _reads_rank(place[0]))):
        reason = "cannot be sent" if is_local else "may also depend on the rank"
        raise ArgumentError(
            f"{name} is different each time that {place[0]} is imported, and {reason}; seed the "
            "random numbers that it is drawn from, or create it inside the program"
        )
    if is_local:
        kind = type(variables.digests[place].local[0]).__name__
        raise ArgumentTypeError(
            f"{name} was changed, but cannot be sent to other processes: a {kind} in it belongs "
            "to this one, as memory maps, arrays on a GPU and unpicklable objects do; make this "
            "change inside the program"
        )
    if is_own and not is_random:
        raise ArgumentError(
            f"{name} was changed, but each rank computes its own value when it imports "
            f"{place[0]}; make this change inside the program, or pass the value with args="
        )


def _reads_rank(module: str) -> bool:
    """Return whether a module seems to use its rank while it is imported."""
    code = compile_source(Path(str(sys.modules[module].__file__)).read_bytes())
    words = [word for word in (*code.co_names, *code.co_consts) if type(word) is str]
    return any(_OF_A_RANK.search(word) for word in words if word.isidentifier())


# -- in another process ----------------------------------------------------------------------------


def _import_as(
    script: _Process, roots: Collection[Place], modules: Container[str]
) -> tuple[Hashes, set[str]]:
    """Pose as the script; return the hashes of some roots, and the files that the import reads.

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
    with warnings.catch_warnings(action="ignore"):
        hashes = digest_roots(roots, modules)
    files |= {str(module.__file__) for name, module in [*sys.modules.items()] if name in modules}
    return hashes, {file for file in files if not is_installed(file) and file[:6] != "/proc/"}


def _hash_files(files: Sequence[str]) -> tuple[str, ...]:
    hashes = []
    for path in filter(os.path.isfile, files):
        with suppress(OSError), open(path, "rb") as file:
            hashes.append(hashlib.file_digest(file, "sha256").hexdigest())
    return tuple(hashes)
