"""Proves that ranks whose step counts differ are deadlocked, as the simulator would see at once.

Invariant: a deadlock is reported only if all ranks wait and no message is in flight. The length of
a wait decides when a proof is tried, and never its outcome.

A rank is *idle* while nothing but a message of another rank can wake it. An *epoch* names one
stretch of that. Only a rank that has been idle for :data:`PATIENCE` sends or answers notes:

1. The lowest rank sends a token around a ring, which collects epochs and step counts. A rank that
   computes holds the token up, so a slow rank costs the others at most one note each.
2. If two laps collect the same epochs, and the counts differ, each rank sends a *marker* to all
   others. When it has all of theirs and is still in its epoch, it sends the next. Markers do not
   overtake messages, so the second says that nothing sent earlier has woken the rank. The third
   says the same of what ranks did in shared memory as they polled for the first.
3. A rank with all third markers has the proof, and tells the others.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, final

from dectool.communicator._step_counts import explain_deadlock

PATIENCE = 1.0
"""Time that a rank is idle before it takes part, and the pause between two laps [s]."""

_MARKERS = 3

Note = list[Any]
"""The kind of a note and its fields, as JSON."""


def is_programs_thread() -> bool:
    """Return whether the script waits when this thread does: it is the main one, or autograd's."""
    thread = threading.current_thread()
    return thread is threading.main_thread() or isinstance(thread, threading._DummyThread)


class IdleState(NamedTuple):
    """The state of an idle rank.

    Attributes:
        epoch: Changes whenever the rank or one of its background operations has run.
        members: The ranks that can still send messages, ascending.
        steps: Its step count.
        starts: If ranks can restart, how often each member has.
    """

    epoch: Hashable
    members: Sequence[int]
    steps: int
    starts: Sequence[int] = ()


@dataclass
class _Attempt:
    """One exchange of markers.

    Attributes:
        lap: Its number, from the lowest rank.
        epoch: The one in which this rank has sent its first marker.
        sent: Number of markers that it has sent to each rank.
        received: Number of markers, by sender and path.
        steps: The step count of each sender.
    """

    lap: int
    epoch: int | None = None
    sent: int = 0
    received: Counter[tuple[int, int]] = field(default_factory=Counter)
    steps: dict[int, int | None] = field(default_factory=dict)


@final
class DeadlockProbe:
    """One rank's part in the proof.

    Args:
        rank: This rank.
        paths: For each way that messages take, a function that sends a note to a rank behind them.
        clock: Returns the time [s].

    Attributes:
        verdict: The cause and the fix, once a deadlock is proven.
    """

    def __init__(
        self,
        rank: int,
        paths: Sequence[Callable[[int, Note], None]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create one rank's part in the protocol that proves a deadlock.

        ``paths`` has a function for each route of ordinary messages, which sends a note (a message
        of this protocol) behind them.
        """
        self._rank = rank
        self._paths = paths
        self._clock = clock
        # The explanation of the deadlock, once it is proven.
        self.verdict: str | None = None
        # The unprocessed notes, as (source rank, index of the path, note).
        self._inbox: deque[tuple[int, int, Note]] = deque()
        # The latest idle state, the number of that idle period, and when it began [s].
        self._state: IdleState | None = None
        self._epoch = 0
        self._idle_since = 0.0
        # The tokens to pass on around the ring of ranks, as (group, rows). A group is a checksum of
        # the membership, and each rank adds a row of [epoch, step count].
        self._tokens: list[Note] = []
        self._ring: int | None = None  # the group in which this rank's token is in flight
        # The next four are used only by the lowest rank: when its token last returned [s], the rows
        # of that lap, the rows that last started an attempt at a proof, and the number of attempts.
        self._returned_at = -PATIENCE
        self._last_lap: Note = []
        self._tried_lap: Note = []
        self._laps = 0
        self._attempts: dict[int, _Attempt] = {}  # the latest of each group

    def receive(self, source: int, note: Note, path: int = 0) -> None:
        """Keep a note until :meth:`collect`; any thread may call it."""
        self._inbox.append((source, path, note))

    def collect(self) -> None:
        """Process the messages of the deadlock detection (*notes*) that have arrived.

        A token, which collects the states of the ranks around a ring, is held for :meth:`poll`. A
        marker is counted for the latest attempt at a proof. A verdict is another rank's proof.
        Afterwards the rank must check for ordinary messages, and then call :meth:`poll`.
        """
        while self._inbox:
            source, path, (kind, *fields) = self._inbox.popleft()
            if kind == "token":
                self._tokens.append(fields)
            elif kind == "marker":
                group, lap, steps = fields
                if group not in self._attempts or self._attempts[group].lap < lap:
                    self._attempts[group] = _Attempt(lap)
                if (attempt := self._attempts[group]).lap == lap:  # else a later one has begun
                    attempt.received[source, path] += 1
                    attempt.steps[source] = steps
            else:
                (self.verdict,) = fields

    def poll(self, state: IdleState | None) -> None:
        """Advance the deadlock detection; a waiting rank calls it after each :meth:`collect`.

        ``state`` describes the wait, and is ``None`` if the rank can still make progress by itself.
        The rank takes part only once its state has been unchanged for :data:`PATIENCE` seconds. A
        proven deadlock sets ``verdict``.
        """
        if state is None or len(state.members) < 2 or self.verdict is not None:
            return
        now = self._clock()
        # The rank has run since the last call, so a new idle period (epoch) begins.
        if state != self._state:
            self._state = state
            self._epoch += 1
            self._idle_since = now
        if now < self._idle_since + PATIENCE:
            return
        # After a loss, ranks may disagree on the members; only those that agree work together.
        group = zlib.crc32(repr([*state.members, *state.starts]).encode())
        self._pass_tokens(state, group, now)
        if attempt := self._attempts.get(group):
            self._exchange_markers(state, attempt, ["marker", group, attempt.lap, state.steps])

    def _pass_tokens(self, state: IdleState, group: int, now: float) -> None:
        """Forward the tokens that circle the ring of ranks to find a suspected deadlock.

        Each rank appends its epoch, which numbers its idle periods, and its step count. The lowest
        rank starts each lap and evaluates it. ``group`` is a checksum of the membership; tokens of
        other memberships are kept for later.
        """
        members = state.members
        ring_position = members.index(self._rank)
        successor = members[(ring_position + 1) % len(members)]
        row = [self._epoch, state.steps]
        held = [rows for its_group, rows in self._tokens if its_group == group]
        self._tokens = [token for token in self._tokens if token[0] != group]
        # All ranks but the lowest only add their row. Tokens may take any path, so use the first.
        if ring_position:
            for rows in held:
                self._paths[0](successor, ["token", group, [*rows, row]])
            return
        for rows in held:
            self._ring = None
            self._returned_at = now
            # Two equal laps show that no rank has run in between. If the step counts differ too,
            # start an attempt at a proof, but only once for these states.
            if self._tried_lap != rows == self._last_lap and len({steps for _, steps in rows}) > 1:
                self._tried_lap = rows
                self._laps += 1
                self._attempts[group] = _Attempt(self._laps)
            self._last_lap = rows
        # Start the next lap if no token is in flight and the pause is over.
        # `_ring` is the group whose token is in flight, or None once it has returned.
        if self._ring != group and now >= self._returned_at + PATIENCE:
            self._ring = group
            self._paths[0](successor, ["token", group, [row]])

    def _exchange_markers(self, state: IdleState, attempt: _Attempt, marker: Note) -> None:
        """Send the next marker once all earlier ones are here, or conclude after the last.

        A marker follows the same path as ordinary messages and cannot overtake them. So if all
        ranks stay idle through ``_MARKERS`` rounds, no message is in flight and the deadlock is
        proven; this sets ``verdict`` and sends it to the others.
        """
        if attempt.epoch is None:
            attempt.epoch = self._epoch
        others = [rank for rank in state.members if rank != self._rank]
        # The attempt is void if this rank has run since it began (the epoch has changed). Otherwise
        # each round must be complete, from every rank on every path.
        if attempt.epoch != self._epoch or any(
            attempt.received[rank, path] < attempt.sent
            for rank in others
            for path in range(len(self._paths))
        ):
            return
        if attempt.sent < _MARKERS:
            attempt.sent += 1
            for send in self._paths:
                for rank in others:
                    send(rank, marker)
            return
        self.verdict = explain_deadlock({**attempt.steps, self._rank: state.steps})
        for rank in others if self.verdict else ():
            self._paths[0](rank, ["verdict", self.verdict])
