"""Text of a deadlock report: each blocked rank, what it waits for, and the line that waits."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from dectool.communicator import Channel, describe_channel, source_line
from dectool.communicator._step_counts import count_steps, explain_deadlock
from dectool.communicator._wait_report import ANY_RANK, describe_wait_for_any, is_point_to_point
from dectool.sim._mailbox import MISSING, Key
from dectool.sim._task import Task

_MOST = 32
_MOST_UNMATCHED = 4
_PACKAGE_DIR = Path(__file__).resolve().parent


class Whereabouts(NamedTuple):
    """The line at which a task waits, the likely causes, and the step count of a script's rank."""

    line: str
    hints: list[str]
    steps: int | None


def describe(blocked: Sequence[Task], size: int, unread: Sequence[Key] = ()) -> str:
    """Return the report for tasks that are blocked forever.

    Args:
        blocked: Tasks, in the order of the report.
        size: Number of ranks of the run.
        unread: The messages that were sent, and that no task expects.
    """
    ranks = len({task.state.rank for task in blocked})
    lines = [f"deadlock: {ranks} of {size} ranks are waiting for messages that can never arrive"]
    # A task that waits for a non-blocking operation is reported with what that one waits for.
    operations = {id(task.receipt): task for task in blocked}
    awaited = {id(receipt) for task in blocked for receipt in task.waits or ()}
    blocked = [task for task in blocked if id(task.receipt) not in awaited]
    places = [whereabouts(task.greenlet.gr_frame) for task in blocked[:_MOST]]
    unmatched: list[str] = []
    for task, place in zip(blocked, places, strict=False):
        missing = _find_missing(task, operations)
        lines.append(_line(task, missing, place.line))
        unmatched += _describe_unmatched(missing, unread)
    if len(blocked) > _MOST:
        lines.append(f"  ... and {len(blocked) - _MOST} more")
    if any(place.steps is not None for place in places):  # the one behind may not be listed
        places += [whereabouts(task.greenlet.gr_frame) for task in blocked[_MOST:]]
    counts = {
        task.state.rank: place.steps
        for task, place in zip(blocked, places, strict=False)
        if place.steps is not None
    }
    lines.append(
        explain_deadlock(counts)
        or "Every receive needs a matching send: the same operation, tag and order on both ranks"
    )
    lines += unmatched[:_MOST_UNMATCHED]
    return "\n".join([*lines, *(hint for place in places[:_MOST] for hint in place.hints)])


def find_deadlocked(tasks: Sequence[Task], is_awaited: Callable[[Key], bool]) -> list[Task]:
    """Return the tasks of ranks that wait for each other, although other ranks may go on.

    Args:
        tasks: All tasks of the run.
        is_awaited: Whether a key is that of a message from one rank, which has yet to send it.
    """
    operations = {id(task.receipt): task for task in tasks}
    sources = {
        task: {key[0] for key in _find_missing(task, operations) if is_awaited(key)}
        for task in tasks
    }
    stuck = {task.state.rank for task in tasks}
    while free := {task.state.rank for task in tasks if stuck.isdisjoint(sources[task])}:
        stuck -= free
        tasks = [task for task in tasks if task.state.rank in stuck]
    return [*tasks]


def whereabouts(frame: FrameType | None) -> Whereabouts:
    """Return where the task with this innermost frame waits.

    Blocked functions state causes in a local ``__deadlock_hint__``. A function that waits for
    another process has a local ``__deadlock_whereabouts__``, which asks that process.
    """
    line, hints = source_line(frame, _PACKAGE_DIR), []
    while frame is not None:
        if "__deadlock_whereabouts__" in frame.f_locals:
            return frame.f_locals["__deadlock_whereabouts__"]()  # type: ignore[no-any-return]
        if "__deadlock_hint__" in frame.f_locals:
            hints.append(frame.f_locals["__deadlock_hint__"])
        frame = frame.f_back
    return Whereabouts(line, hints, count_steps())


def _find_missing(task: Task, operations: Mapping[int, Task]) -> list[Key]:
    """Return the messages that a task waits for, also through non-blocking operations."""
    missing: list[Key] = []
    for receipt in task.waits or ():
        if id(receipt) in operations:
            missing += _find_missing(operations[id(receipt)], operations)
        elif receipt.content is MISSING:
            missing.append(receipt.key)
    return missing


def _describe_unmatched(missing: Sequence[Key], unread: Sequence[Key]) -> list[str]:
    """Return a line for the first message that an awaited rank has sent on another channel."""
    awaited = {(source, dest): channel for source, dest, channel in missing}
    for source, dest, channel in unread:
        expected = awaited.get((source, dest), awaited.get((ANY_RANK, dest)))
        if expected is None or expected == channel:
            continue
        operation = _name_sending(channel)
        if operation == _name_sending(expected):
            if not (is_point_to_point(channel) or "exchange" in channel):
                continue  # another round of the same operation
            operation += " on another communicator"
        return [
            f"Rank {source} has sent rank {dest} a message by {operation}, which does not match"
        ]
    return []


def _name_sending(channel: Channel) -> str:
    return f"send(tag={channel[-1]})" if is_point_to_point(channel) else describe_channel(channel)


def _line(task: Task, missing: Sequence[Key], line: str) -> str:
    operation = describe_channel(missing[0][2]) if missing else "an operation"
    sources = ", ".join(str(source) for source, *_ in missing[:8])
    if len(missing) > 8:
        sources += f", ... ({len(missing)} in total)"
    wait = f"{operation} for rank {sources}"
    if missing and missing[0][0] == ANY_RANK:
        wait = describe_wait_for_any(missing[0][2])
    who = f"rank {task.state.rank}{task.name}"
    return f"  {who} at t = {task.clock:.4g} s waits in {wait}, at {line}"
