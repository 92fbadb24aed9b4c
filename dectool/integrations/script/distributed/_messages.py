"""Matches a script's receives with messages.

The messages of one source and tag are received in the order in which they were sent. A communicator
has no receive from any source, so one is posted for each; those left over serve later calls first.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import final

from torch import Tensor

from dectool._runtime._init import TIMEOUT
from dectool.communicator import Communicator, Request
from dectool.errors import DeadlockError
from dectool.integrations.script import _clock

_Receive = Request[Tensor]


@final
class PostedReceives:
    """The receives of a group that are posted, and that no call of the script has claimed."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.posted: defaultdict[tuple[int, int], deque[_Receive]] = defaultdict(deque)

    def claim(self, source: int, tag: int) -> _Receive:
        """Return the oldest of them, or a new one."""
        posted = self.posted[source, tag]
        return posted.popleft() if posted else self.comm.irecv(source, tag)


@final
class AnySource:
    """A receive from the rank whose message arrives first.

    Attributes:
        source: The sender, once a message has arrived.
    """

    _request: _Receive

    def __init__(self, receives: PostedReceives, tag: int) -> None:
        self._receives = receives
        self._tag = tag
        self.source: int | None = None

    def test(self) -> bool:
        """Return whether a message has arrived."""
        comm = self._receives.comm
        for source in range(comm.size):
            if self.source is None and source != comm.rank:
                self._request = self._receives.claim(source, self._tag)
                if self._request.test():
                    self.source = source
                else:
                    self._receives.posted[source, self._tag].appendleft(self._request)
        return self.source is not None

    def wait(self) -> Tensor:
        """Return the message."""
        if not _clock.wait_until(self.test, TIMEOUT):
            raise DeadlockError(f"no rank sent a message with tag {self._tag} within {TIMEOUT:g} s")
        return self._request.wait()
