"""The rendezvous of a node: shared memory for blocking collectives.

`_native_rendezvous.c` describes the layout and the protocol.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._utils._cores import usable_cores
from dectool.backends.mpi.memory._shared_memory import (
    MOST_RANKS,
    MemoryHandle,
    SharedMemory,
    attach,
)
from dectool.communicator import Channel
from dectool.communicator.arrays._digest import digest

if TYPE_CHECKING:
    from mpi4py import MPI

native: Any
try:
    from dectool.backends.mpi.memory import _native_rendezvous

    native = _native_rendezvous
except ImportError:  # dectool was installed without a C compiler
    native = None

AGREED, WAITING, BY_MPI, BUSY = range(4)

ROOM = 1 << 22
"""Size of a buffer [byte]: the data that a rank writes in one step.

With 1 MiB, four ranks on two cores wait for each other too often: for 16 MiB, collectives take 0.6
to 3.2 times as long as MPI's, against 0.6 to 0.9 with this size. 256 KiB are worse still.
"""

PATIENCE = 50_000
CROWDED_PATIENCE = 5_000
"""Time that a call may spin before it yields to the engine [ns].

The second value applies if there are more ranks than cores.
"""


GIVES_WAY = 5e-3
"""Time after which a rank blocked elsewhere abandons the slots in which others wait for it [s].

Those ranks then fall back to MPI for these calls. This permits programs that would otherwise
deadlock, such as a broadcast to a rank that first waits for something else. A rank that is
computing abandons nothing, so the root of a broadcast waits for it.
"""

FORGETS = 1.0
"""Maximum interval between two polls of a request that still count as one wait [s]."""


class Rendezvous:
    """The shared memory in which the ranks of a node run collectives.

    Args:
        ranks: World ranks on this node, ascending.
        me: Position of this rank among them.
        own: The memory of this rank.
        maps: The mapped memory of each rank.
        start: Offset of the buffers in it [byte].
        cores: Total number of cores available to these ranks.
    """

    def __init__(
        self,
        ranks: Sequence[int],
        me: int,
        own: SharedMemory,
        maps: Sequence[Any],
        start: int,
        cores: int,
    ) -> None:
        """Wrap the shared memory in which the ranks of a node meet for blocking collectives.

        ``maps`` has each rank's segment, whose data buffers begin at byte ``start``.
        """
        # This rank's segment, which all ranks of the node have already mapped.
        self._own = own
        # The index on this node of each world rank.
        self.place = {rank: position for position, rank in enumerate(ranks)}
        crowded = len(ranks) > cores
        # How long the C extension spins in a wait [ns].
        self.patience = CROWDED_PATIENCE if crowded else PATIENCE
        self.native = native.Rendezvous(tuple(maps), me, crowded)
        # A time so far in the past that the first poll starts a new wait.
        self._polling_since = self._last_poll_at = -FORGETS
        # Each rank has two data buffers of ROOM bytes, which it writes alternately.
        self.buffers = [
            [np.frombuffer(each, np.uint8, ROOM, start + number * ROOM) for number in range(2)]
            for each in maps
        ]

    def meeting(self, context: Channel, members: Sequence[int]) -> int:
        """Register a communicator for collectives in shared memory, and return its index.

        ``context`` is the prefix of its channels, and ``members`` has its world ranks. The result
        is -1 if it spans nodes or 256 communicators are already registered.
        """
        if not self.place.keys() >= set(members):
            return -1
        key = digest((context, list(members)), 8)
        places = tuple(self.place[member] for member in members)
        # All members derive the same key, which the C extension requires to be nonzero.
        number: int = self.native.meeting(int.from_bytes(key, "little") or 1, places)
        return number

    def give_way_between_calls(self) -> None:
        """Release ranks that await this one in a collective, if it has polled too long elsewhere.

        A program may poll a request for completion and never block. Unsuccessful polls less than
        ``FORGETS`` seconds apart count as one wait. Once that exceeds ``GIVES_WAY`` seconds, the
        shared-memory collectives that others have entered fall back to MPI, which avoids a
        deadlock.
        """
        now = time.monotonic()
        if self._last_poll_at + FORGETS < now:
            self._polling_since = now
        self._last_poll_at = now
        if now - self._polling_since > GIVES_WAY:
            self.native.give_way()


def open_rendezvous(
    node: MPI.Comm, ranks: Sequence[int], cores: int | None = None
) -> Rendezvous | None:
    """Create the rendezvous of a node, ``None`` if its ranks share no memory; collective.

    The rendezvous is the shared memory for blocking collectives: each rank allocates a segment and
    maps those of all others. If that fails on any rank, all return ``None``.

    Args:
        node: The communicator of the node.
        ranks: The world ranks of its members.
        cores: Total number of cores available to them; default: those of this process.
    """
    # A single rank has nobody to meet, and the C extension supports at most `MOST_RANKS`.
    if not 1 < len(ranks) <= MOST_RANKS:
        return None
    own_memory: SharedMemory | None = None
    buffers_offset = 0
    if native is not None:
        with suppress(OSError):
            size, buffers_offset = native.memory(len(ranks), ROOM)
            own_memory = SharedMemory(size)
    # A rank that lacks the C extension or the memory must still take part in both all-gathers.
    # `place` tells the others how to map the segment.
    handles = node.allgather(None if own_memory is None else own_memory.place)
    maps: list[Any] | None = None
    if None not in handles:
        with suppress(OSError):
            maps = [attach(MemoryHandle(*each)) for each in handles]
    if not all(node.allgather(maps is not None)):
        return None
    assert own_memory is not None
    assert maps is not None
    return Rendezvous(ranks, node.rank, own_memory, maps, buffers_offset, cores or usable_cores())
