"""How the larger side of an outage learns that the smaller one has given it up.

Invariant: the keys "broken G 0", "broken G 1", ... have no gaps, so a reader stops at the first
that is missing.

A silent peer is lost only once it is needed, and a minority may need the majority first. It would
then win every dispute, since the majority has no reason to enter them. So a minority lists the
workers that it has lost under "broken G N", and members with silent peers read these keys.
"""

from __future__ import annotations

import itertools
import threading
from typing import NamedTuple, final

from dectool.backends.elastic._mailbox import WorkerMailbox
from dectool.backends.elastic._peers import Peer
from dectool.backends.elastic._store import Keys


class _LossReport(NamedTuple):
    """The value of a key: a worker, and the rank and start of each peer that it has lost."""

    rank: int
    start: int
    lost: list[list[int]]


@final
class BrokenLinks:
    """The lists of one generation. Methods raise ``StoreUnreachableError`` after one attempt."""

    def __init__(self, mailbox: WorkerMailbox, keys: Keys, generation: int) -> None:
        """Exchange, through the store, the lists of peers that workers in a minority have lost."""
        self._mailbox = mailbox
        self._keys = keys
        self._generation = generation
        self._next_key = 0  # the number of the first list that `poll` has not read
        self._listed = set[tuple[int, int]]()  # rank and start of the peers already announced
        self._lock = threading.Lock()

    def announce(self, peer: Peer) -> None:
        """Write to the store that this worker has lost ``peer``, and which others it has lost.

        A worker in the minority of a partition calls this, so that the majority learns of the loss
        through :meth:`poll`. Nothing is written if an earlier list included ``peer``.
        """
        mailbox = self._mailbox
        me = self._mailbox.me
        with self._lock:
            if (peer.rank, peer.start) in self._listed:
                return
            with mailbox.lock:
                lost = [[other.rank, other.start] for other in mailbox.peers.values() if other.lost]
            entry = list(_LossReport(me.rank, me.start, lost))  # a list, as the store returns it
            for number in itertools.count(self._next_key):  # another worker may take a number first
                if self._keys.setdefault(self._name(number), entry, 0.0) == entry:
                    break
            self._listed.update([(peer.rank, peer.start), *((rank, start) for rank, start in lost)])

    def poll(self) -> None:
        """Read the new lists, and give up the silent peers that have listed this worker.

        Each list in the store has the peers that one worker has lost. That worker never talks to
        them again, so it is of no use to wait for the end of its silence.
        """
        mailbox = self._mailbox
        me = self._mailbox.me
        while (entry := self._keys.get(self._name(self._next_key), 0.0)) is not None:
            self._next_key += 1
            report = _LossReport(*entry)
            peer = mailbox.peers.get(report.rank)
            if peer and peer.start == report.start and [me.rank, me.start] in report.lost:
                mailbox.mark_silent_lost(peer)

    def _name(self, number: int) -> str:
        return f"broken {self._generation} {number}"
