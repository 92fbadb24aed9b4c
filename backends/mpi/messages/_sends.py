"""Sending packets with a bounded number of MPI requests.

MPICH up to 4.2 aborts a process that has 2^18 requests. It needs one for each incomplete send or
receive, and for each packet that has arrived before its receive.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict, deque
from typing import TYPE_CHECKING, Any, final

if TYPE_CHECKING:
    from mpi4py import MPI

MAX_POSTED = 1 << 13
"""Number of incomplete sends from which packets are queued; 512 MiB between nodes."""
MIN_POSTED = 16
"""Number of requests that each peer may have in any case, so that a busy one delays no other."""
_SYNCHRONOUS_EVERY = 1 << 12
"""Interval of the packets to a rank whose send completes only once that rank receives them."""


@final
class SendQueue:
    """The incomplete sends on a communicator, in order for each destination. Thread-safe.

    Attributes:
        posted: By destination, each MPI request with its data, which must outlive it. A rank has an
            entry until all packets for it have left.
        completed: The number of packets that have left, without control messages (``bytes``).
    """

    def __init__(self, comm: MPI.Intracomm) -> None:
        from mpi4py import MPI

        self._byte = MPI.BYTE
        self.posted: defaultdict[int, deque[tuple[MPI.Request, Any]]] = defaultdict(deque)
        self.completed = 0
        self._comm = comm
        self._lock = threading.Lock()
        self._queued: defaultdict[int, deque[tuple[Any, int, bool]]] = defaultdict(deque)
        self._sent = Counter[int]()
        self._open = 0

    def send(self, data: Any, dest: int, tag: int, *, is_synchronous: bool = False) -> None:
        """Send a packet without blocking.

        A synchronous send completes only once its destination has begun to receive it.
        """
        with self._lock:
            # Without synchronous sends, MPI would take any number of packets in at the receiver.
            self._sent[dest] += 1
            is_synchronous |= self._sent[dest] % _SYNCHRONOUS_EVERY == 0
            self._queued[dest].append((data, tag, is_synchronous))
            self._post(dest)

    def advance(self) -> bool:
        """Release completed sends and post queued ones; return whether all have completed."""
        with self._lock:
            for dest, posted in list(self.posted.items()):
                while posted and posted[0][0].Test():
                    self.completed += type(posted.popleft()[1]) is not bytes
                    self._open -= 1
                self._post(dest)
                if not posted:
                    del self.posted[dest]
            return not self.posted

    def _post(self, dest: int) -> None:
        queued = self._queued[dest]
        while queued and (self._open < MAX_POSTED or len(self.posted[dest]) < MIN_POSTED):
            data, tag, is_synchronous = queued.popleft()
            start = self._comm.Issend if is_synchronous else self._comm.Isend
            self.posted[dest].append((start([data, self._byte], dest, tag), data))
            self._open += 1
