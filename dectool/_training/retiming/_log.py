"""The log of a run: what each task has asked of the simulator, without times and values.

Training repeats itself, so each distinct entry is stored once, and a task is a list of their
numbers. A collective and a background task are each one entry with such a list, a *frame*. For
them to repeat, a frame's channels are relative to its own, numbers in a channel are differences to
the previous channel of that form, and a receipt is named by how many have been created since.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Sequence
from enum import IntEnum
from numbers import Integral
from typing import Any, NamedTuple, final

from dectool.communicator import Channel

FORMAT = 1
"""Rises when a stored log would be replayed differently; older logs are then not used."""


class Call(IntEnum):
    """The first item of an entry; each comment lists the others. Ranks are those of the run."""

    CHANNEL = 0  # whether it extends the frame's, its form, the differences of its numbers
    POST = 1  # destination, size, size if half precision is not widened
    EXPECT = 2  # source
    WAIT = 3  # the age of each receipt
    TRADE = 4  # destinations, sources, both sizes
    COLLECTIVE = 5  # the numbers of its entries
    BACKGROUND = 6  # the numbers of its entries
    ELAPSE = 7  # seconds
    DRAW = 8  # FLOPs or None, their operators
    ELAPSE_DRAWN = 9  # the age of a draw, the share of it
    SPEND = 10  # what, size, compressor
    JOIN = 11  # ranks, operation, both sizes, whether it must be measured (None: either)
    LEAVE = 12
    STAMP = 13
    SUSPEND = 14  # the method of the scheduler, its arguments after the task
    ADD_BYTES = 15  # size


Entry = tuple[Any, ...]


class StoredLog(NamedTuple):
    """A complete log.

    Attributes:
        entries: The distinct entries.
        programs: The numbers of the entries of each rank's program.
        reach: The largest age of a receipt or a draw.
        traits: If ranks were processes, what they knew of the simulator; see ``read_traits``.
    """

    entries: Sequence[Sequence[Any]]
    programs: Sequence[Sequence[int]]
    reach: int
    traits: Sequence[bool] | None

    def encode(self) -> str:
        """Return the log as compressed JSON, in Base64."""
        return base64.b64encode(zlib.compress(json.dumps(self).encode())).decode()

    @classmethod
    def decode(cls, text: str) -> StoredLog:
        """Return the log that :meth:`encode` has written."""
        return cls(*json.loads(zlib.decompress(base64.b64decode(text))))


@final
class RunLog:
    """The log of a run, while it is written.

    Args:
        has_processes: Whether the ranks are processes, which report their own obstacles.

    Attributes:
        obstacle: Why the run cannot be timed again; empty if it can.
        programs: The frame of each rank's program.
        seed: Seed of the run.
        takes_turns: Whether a process has let the others catch up, as before it uses shared state.
    """

    def __init__(self, *, has_processes: bool) -> None:
        self.has_processes = has_processes
        self.obstacle = "it was not simulated"
        self.programs: list[Frame] = []
        self.reach = 1
        self.seed = 0
        self.takes_turns = False
        self.traits: Sequence[bool] | None = None
        self._numbers: dict[Entry, int] = {}

    def refuse(self, reason: str) -> None:
        """Note an obstacle; the first one is kept."""
        self.obstacle = self.obstacle or reason

    def intern(self, entry: Entry) -> int:
        """Return the number of an entry."""
        if self.obstacle:  # nothing more is needed, and asynchronous runs never repeat themselves
            return 0
        return self._numbers.setdefault(entry, len(self._numbers))

    def finish(self) -> StoredLog:
        """Return the log of a run that has ended without an obstacle."""
        programs = [frame.entries for frame in self.programs]
        return StoredLog([*self._numbers], programs, self.reach, self.traits)


@final
class Frame:
    """The entries of a program, a background task or a collective.

    Args:
        log: That of the run.
        prefix: The channel to which those of its entries are relative.
        parent: The frame that has started it.

    Attributes:
        is_busy: Whether a logged call is running, whose replay repeats what it does in turn.
    """

    __slots__ = (
        *("_channel", "_inherited", "_numbers", "_parent", "_place", "_prefix", "_receipts"),
        *("_unfinished", "draws", "entries", "is_busy", "kind", "log"),
    )

    def __init__(self, log: RunLog, prefix: Channel = (), parent: Frame | None = None) -> None:
        self.log = log
        self.entries: list[int] = []
        self.kind = Call.COLLECTIVE
        self.is_busy = False
        self.draws = 0
        self._prefix = prefix
        self._parent = parent
        self._channel: Channel | None = None
        self._numbers: dict[Channel, Sequence[int]] = {}
        self._inherited: int = 0 if parent is None else parent._receipts
        self._receipts: int = self._inherited
        self._place = 0 if parent is None else len(parent.entries)
        self._unfinished = 1  # itself, and the frames that it has started

    def add(self, *entry: Any) -> None:
        """Append an entry."""
        self.entries.append(self.log.intern(entry))

    def select(self, channel: Channel) -> None:
        """Make a channel that of the next entries."""
        if channel == self._channel:
            return
        self._channel = channel
        extends = channel[: len(self._prefix)] == self._prefix
        form: list[str | None] = []
        numbers = []
        for part in channel[len(self._prefix) :] if extends else channel:
            if isinstance(part, str):
                form.append(part)
            elif isinstance(part, (int, Integral)):
                form.append(None)
                numbers.append(int(part))
            else:  # a tag of any type
                form.append(f"<{part!r}>")
        key = tuple(form)
        previous = self._numbers.get(key) or [0] * len(numbers)
        self._numbers[key] = numbers
        steps = tuple([new - old for new, old in zip(numbers, previous, strict=True)])
        self.add(Call.CHANNEL, extends, key, steps)

    def begin(self, kind: Call, channel: Channel) -> Frame:
        """Return a new frame, whose entry is the next of this one."""
        self.select(channel)
        child = Frame(self.log, channel, self)
        child.kind = kind
        self.entries.append(0)
        self._unfinished += 1
        return child

    def end(self) -> None:
        """End the frame; it becomes an entry once the tasks that it has started have ended too."""
        self._unfinished -= 1
        if not self._unfinished and self._parent is not None:
            self._parent.entries[self._place] = self.log.intern((self.kind, *self.entries))
            self._parent.end()

    def name_receipt(self) -> tuple[Frame, int]:
        """Return the origin of a new receipt."""
        self._receipts += 1
        return self, self._receipts

    def find_age(self, origin: tuple[Frame, int] | None) -> int:
        """Return the age of a receipt, which is 1 for the latest."""
        frame: Frame | None = self
        known = self._receipts
        while origin is not None and frame is not None:
            if frame is origin[0] and origin[1] <= known:
                age = self._receipts - origin[1] + 1
                self.log.reach = max(self.log.reach, age)
                return age
            known = frame._inherited
            frame = frame._parent
        # Whether it exists by then may depend on the network.
        self.log.refuse("a task waits for an operation that another task starts meanwhile")
        return 0
