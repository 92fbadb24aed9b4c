"""How waiting workers learn that members which they cannot reach are still training.

Invariant: a call counts as unanswered only after a member that reaches the store has had several
turns to answer it.

A new generation leaves out the members of the last one, and so loses their state. Links cannot
tell a dead member from one behind a partition, but the store can: the waiting workers write "call
G N", and any member of generation G that reaches the store answers with "present G N".
"""

from __future__ import annotations

import time
from typing import final

from dectool.backends.elastic._store import Keys

_PATIENCE = 3
"""Intervals for which a call must remain unanswered."""


@final
class RollCall:
    """The calls to the members of one generation.

    Args:
        keys: The store.
        generation: Its number.
        interval: Time between a member's calls of :meth:`answer` [s].
    """

    def __init__(self, keys: Keys, generation: int, interval: float) -> None:
        """Let waiting workers ask through the store whether any member of a generation is alive."""
        self._keys = keys
        self.generation = generation
        self._interval = interval  # between two turns of a member to answer [s]
        self._number = 0  # of the first call that is not known to be answered
        self._called_at: float | None = None  # when this worker made that call, if it has

    def _name(self, kind: str) -> str:
        return f"{kind} {self.generation} {self._number}"

    def is_unanswered(self) -> bool:
        """Return whether the members have left a roll call unanswered for several intervals.

        Waiting workers call this repeatedly before they start the run anew. It writes a call to the
        store unless one is open. An answer shows that a member is alive, and the wait then begins
        again with the next call.
        """
        asked_at = time.monotonic()  # before the read, or a slow store would pass for silence
        while self._keys.get(self._name("present")):
            self._number += 1
            self._called_at = None
        if self._called_at is None:
            self._keys.setdefault(self._name("call"), True)
            self._called_at = time.monotonic()
        return asked_at > self._called_at + _PATIENCE * self._interval

    def answer(self) -> None:
        """Answer the open call, if any.

        Raises:
            StoreUnreachableError: The first attempt has failed.
        """
        while self._keys.get(self._name("call"), 0.0):
            self._keys.setdefault(self._name("present"), True, 0.0)
            self._number += 1
