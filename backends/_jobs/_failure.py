"""Failures of ranks, and the exception that a failed job raises."""

from __future__ import annotations

import os
import re
import signal
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

from dectool._display._tracebacks import SourceLine, lines_of, mark
from dectool._utils._text import listing
from dectool._utils._unpickling import unpickle, unpickle_result
from dectool.backends._jobs._deadlock_report import PACKAGE_DIR, deadlock
from dectool.backends._jobs._exit_states import PeerFailed, StalledError
from dectool.backends._jobs._pickling import dumps
from dectool.communicator import left_by_exit
from dectool.errors import BackendError, DeadlockError

_EXTERNAL_SIGNALS = (signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_SHM_DIR = "/dev/shm"
_FRAME = re.compile(r'File "(?P<file>[^"]+)", line (?P<line>\d+) in (?P<function>\S+)')


class Failure(NamedTuple):
    """The failure of one rank.

    Attributes:
        kind: "failed" (its program raised), "stalled" (it waited too long), "stopped" (because
            another rank failed), "busy" (it did not stop), "ended" (the process died),
            "unwound" (it was asked to stop).
        error: The exception, if it can be pickled.
        text: The traceback, the rank's line of the report, or the exit code of the process.
        lines: The lines of the program in the traceback.
        message: The exception type and message, as at the end of a traceback.
        history: The pickled records so far, from the rank that has the observer; else empty.
    """

    kind: str
    error: BaseException | None
    text: str
    lines: Sequence[SourceLine] = ()
    message: str = ""
    history: bytes = b""


def failure_of(error: BaseException) -> Failure:
    """Return the failure that a rank sends for an exception.

    The exception itself is included if it survives pickling; the traceback is sent as text.
    """
    # These are no errors of the program: another rank has failed, or this one waited too long.
    if isinstance(error, (PeerFailed, StalledError)):
        kind = "stopped" if isinstance(error, PeerFailed) else "stalled"
        return Failure(kind, None, str(error), history=vars(error).get("packed_history", b""))
    text = "".join(traceback.format_exception(type(error), error, _trim_backend_frames(error)))
    # The lines of the user's program in the traceback.
    lines = lines_of(error)
    message = "".join(traceback.format_exception_only(error))
    try:
        copy = unpickle(dumps(error), "this process")
    except Exception:
        copy = None
    # An exception with its own pickling may come back as another type.
    copy = copy if type(copy) is type(error) else None
    return Failure("failed", copy, text, lines, message)


def pack_history(observer: Any) -> bytes:
    """Return the pickled records of an interrupted run's observer; empty if it keeps none."""
    with suppress(Exception):  # the interruption is the error to report
        return dumps(observer.interrupted())
    return b""


def unpack_history(error: BaseException, packed: bytes) -> None:
    """Give the caller's exception the attribute ``history``, unless its pickle is empty."""
    if packed:
        vars(error)["history"] = unpickle_result(packed, "communicator")


def _trim_backend_frames(error: BaseException) -> TracebackType | None:
    """Return the traceback without this backend's leading frames; all of it if none remain."""
    entry = error.__traceback__
    while (
        entry is not None
        and PACKAGE_DIR in Path(entry.tb_frame.f_code.co_filename).resolve().parents
    ):
        entry = entry.tb_next
    return entry or error.__traceback__


def error_of(
    failures: Mapping[int, Failure], size: int, hosts: Mapping[int, str]
) -> BaseException | None:
    """Return the exception to raise: that of the lowest rank whose failure is a root cause.

    An exception of a program comes first, then the death of a process, then a timeout, for which
    the reports of all ranks are combined. Returns ``None`` if no failure is of these kinds.

    Args:
        failures: The failure of each rank that failed.
        size: Number of ranks.
        hosts: Host of each rank, named in the message if there are several.
    """
    has_several_hosts = len(set(hosts.values())) > 1
    # A stall usually follows from a death, and a death may follow from an exception. "failed" is an
    # exception, "ended" the death of a process, and "stalled" a timeout.
    for kind in ("failed", "ended", "stalled"):
        # Among deaths, the likeliest cause comes first; the rank breaks ties.
        for rank in sorted(failures, key=lambda rank: (_rank_as_cause(failures[rank]), rank)):
            if failures[rank].kind == kind:
                if kind == "stalled":
                    lines = [failures[rank].text for rank in sorted(failures)]
                    error = DeadlockError(deadlock([line for line in lines if line], size))
                    for failure in failures.values():
                        unpack_history(error, failure.history)
                    return error
                where = f"rank {rank} of {size}"
                where += f" on host {hosts[rank]}" if has_several_hosts and rank in hosts else ""
                if kind == "ended":
                    return _describe_death(where, failures[rank])
                return _rebuild_error(where, _list_same_failures(failures, rank), failures[rank])
    return None


def _list_same_failures(failures: Mapping[int, Failure], rank: int) -> str:
    """Return a message suffix that lists the other ranks that failed with the same error."""
    text = failures[rank].text
    others = [each for each in sorted(failures) if each != rank and failures[each].text == text]
    # Consecutive ranks are written as a range.
    starts = [each for each in others if each - 1 not in others]
    ends = [each for each in others if each + 1 not in others]
    spans = [
        str(first) if first == last else f"{first}-{last}"
        for first, last in zip(starts, ends, strict=True)
    ]
    word = "rank" if len(others) == 1 else "ranks"
    return f" ({word} {listing(spans)} failed with the same error)" if others else ""


def _rank_as_cause(failure: Failure) -> int:
    """Rank a process death as a root cause: 0 for an external signal, 1 a crash, 2 an exit.

    A process that has lost a peer may itself abort or crash in MPI.

    It is a sort key, in which the likeliest cause is lowest; other kinds of failure all get 0.
    """
    if failure.kind != "ended":
        return 0
    # The text is the exit code, or the negated number of a signal.
    code = int(failure.text)
    if code >= 0:
        return 2
    return 0 if -code in _EXTERNAL_SIGNALS else 1


def _rebuild_error(where: str, same_failures: str, failure: Failure) -> BaseException:
    """Return a rank's exception with its traceback as a note, or a ``BackendError`` for it.

    ``where`` names the rank, and ``same_failures`` the others with the same error. ``SystemExit``
    is converted to an error, so that it does not end the caller. The ``BackendError`` replaces an
    exception that could not be pickled.
    """
    error = failure.error
    if isinstance(error, SystemExit):
        error = left_by_exit(where, error)
    if error is None:
        error = BackendError(f"{where} failed: {failure.message.strip()}")
    # Attach the rank's name and its traceback, which pickling has dropped.
    mark(error, where + same_failures, failure.lines, failure.text)
    return error


def _describe_death(where: str, failure: Failure) -> BackendError:
    """Return the error for a rank whose process has exited or was killed by a signal."""
    # The text is the exit code, or the negated number of a signal.
    code = int(failure.text)
    if code >= 0:
        return BackendError(
            f"{where} exited with status {code} during the run; the other ranks were terminated"
        )
    name = {member.value: member.name for member in signal.Signals}.get(-code, "unnamed")
    hint = {"SIGKILL": " (possibly out of memory)", "SIGBUS": _describe_shared_memory()}.get(
        name, ""
    )
    return BackendError(
        f"{where} was killed by signal {-code} ({name}){hint}; the other ranks were terminated"
    )


def _describe_shared_memory() -> str:
    """Return a hint for SIGBUS, which a write to a full ``/dev/shm`` raises."""
    try:
        stats = os.statvfs(_SHM_DIR)
    except OSError:
        return ""
    size, free = (blocks * stats.f_frsize / 2**20 for blocks in (stats.f_blocks, stats.f_bavail))
    return (
        f" (is {_SHM_DIR} too small? MPI uses it for intra-node communication; it has {size:.0f} "
        f"MiB, of which {free:.0f} are free; with Docker, pass --shm-size=1g)"
    )


def line_of_stack(stack: str) -> str:
    r"""Return the innermost line outside this backend in a stack that faulthandler printed.

    Example:
        >>> line_of_stack('Current thread (most recent call first):\n  File "a.py", line 3 in f')
        'a.py:3 in f'
    """
    frames = [match.groupdict() for match in _FRAME.finditer(stack)]
    outside = [f for f in frames if PACKAGE_DIR not in Path(f["file"]).resolve().parents] or frames
    return "{file}:{line} in {function}".format(**outside[0]) if outside else "an unknown line"
