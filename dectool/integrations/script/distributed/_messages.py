"""Matches a script's receives with messages.

The messages of one source and tag are received in the order in which they were sent. A communicator
has no receive from any source, so one is posted for each; those left over serve later calls first.
"""

from __future__ import annotations

import functools
from collections import defaultdict, deque
from typing import Any, final

from torch import Tensor

from dectool._runtime._init import TIMEOUT
from dectool.communicator import Communicator, Request
from dectool.errors import DeadlockError
from dectool.integrations.script import _state
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _threads

_Receive = Request[Tensor]


@final
class Mailbox:
    """A group's communicator, and its posted receives that no call of the script has claimed."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.posted: defaultdict[tuple[int, int], deque[_Receive]] = defaultdict(deque)

    @functools.cached_property
    def direct(self) -> Communicator:
        """A duplicate for the collectives that consist of direct messages."""
        return self.comm._dup("direct")

    def claim(self, source: int, tag: int) -> _Receive:
        """Return the oldest posted receive, or a new one."""
        posted = self.posted[source, tag]
        return posted.popleft() if posted else self.comm.irecv(source, tag)


def open_mailboxes(about: Any) -> tuple[Mailbox, Mailbox]:
    """Create the two communicators of a new process group, each with its pending receives.

    The first serves the main thread. The second serves all other threads, and sends through the
    job's key-value store. ``about`` is the description that PyTorch passes to a backend.
    """
    world = _state.current().comm
    ops = world._operations
    name = str(about.group_id)
    # PyTorch leaves the list of ranks empty for the default group.
    members = about.global_ranks_in_group or range(about.group_size)
    # Names start over when the script initializes torch.distributed again, so a count keeps the
    # messages of groups with the same name apart.
    times_created = ops.count(f"torch {name}")
    main = world._group(ops.subgroup(members, (*ops.context, "torch", name, times_created)))
    # Disjoint groups may have the same name, so the key includes the first member.
    key = f"{name}/{times_created}/{members[0]}"
    timeout = about.timeout.total_seconds()
    helpers = _threads.create_communicator(about.group_rank, members, key, timeout)
    return Mailbox(main), Mailbox(helpers)


@final
class AnySource:
    """A receive from the rank whose message arrives first.

    Attributes:
        source: The sender, once a message has arrived.
    """

    _request: _Receive

    def __init__(self, receives: Mailbox, tag: int) -> None:
        self._receives = receives
        self._tag = tag
        self.source: int | None = None

    def test(self) -> bool:
        """Return whether a message has arrived.

        It polls a receive from every other rank, and keeps the first that is complete, with its
        sender in ``source``.
        """
        comm = self._receives.comm
        for source in range(comm.size):
            if self.source is None and source != comm.rank:
                self._request = self._receives.claim(source, self._tag)
                if self._request.test():
                    self.source = source
                else:
                    # Put the receive back at the front, so that the next call for this source and
                    # tag gets the oldest message.
                    self._receives.posted[source, self._tag].appendleft(self._request)
        return self.source is not None

    def wait(self) -> Tensor:
        """Return the message."""
        if not _clock.wait_until(self.test, TIMEOUT):
            raise DeadlockError(f"no rank sent a message with tag {self._tag} within {TIMEOUT:g} s")
        return self._request.wait()
