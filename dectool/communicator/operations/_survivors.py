"""Collectives among the surviving ranks.

Invariant: all members commit the same result of a collective, or all repeat it in the same new
*view*. A group's view is the incarnations that its members have agreed on, and the group numbers
its collectives.

1. The members attempt the collective in the view. One that misses a message revokes the view, so
   that nobody waits for it. One that knows of a crash or a joiner does so without an attempt.
2. Each tells all others whether it has the result.
3. With a yes from all, a member commits. Any other proposes an outcome to a write-once key, and
   follows the first proposal: commit, or repeat in a new view. It proposes to commit unless it has
   heard a no or knows of a joiner. So if one member has committed alone, no proposal differs.
4. A rank that is not in the new view, or lacks a committed result, leaves and restarts.

A joiner has no view, and proposes one at its first collective. Nobody commits that one alone, since
the member that has admitted the joiner votes no. Non-blocking collectives are attempted at once,
and conclude in the order in which they were started.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, final

import numpy as np

from dectool._utils._scopes import set_attribute
from dectool._utils._types import T
from dectool.communicator.arrays._packing import Message
from dectool.communicator.operations._by_messages import ByMessages
from dectool.communicator.operations._lost_messages import Missing
from dectool.communicator.operations._membership import STEP, Lives, Membership, Reliable, Ticket
from dectool.communicator.operations._restart_interface import Training
from dectool.communicator.operations._types import Channel, Pending
from dectool.errors import MessageLostError, UnsupportedOperation

Work = Callable[[Any, Sequence[int]], T]
"""Collectives on the operations of the members, given their ranks; it must be repeatable."""

RETURNS = frozenset({"restart", "join"})
"""The hazards in which a rank enters a running program."""

_VOTES = [Message((np.array([done], np.uint8),), None) for done in (False, True)]

_MOST_FRUITLESS_ATTEMPTS = 8
"""Attempts in a row that fail without any loss of a member, after which the error is raised."""

_LOOP = STEP << 24
"""Numbers reserved for the collectives of each loop over steps."""


class Fallible(ByMessages, Membership):
    """Operations of a rank that can fail. The backend creates one :class:`Survivors` per start."""

    loses = True

    survivors: Survivors

    @property
    def training(self) -> Training:  # type: ignore[override]
        """The training of this incarnation."""
        return self.survivors.training

    @property
    def survives(self) -> bool:  # type: ignore[override]
        """Whether the program's collectives run among the survivors."""
        return self.missing != "error" and type(self.context[0]) is not Reliable

    def among_survivors(self, name: str, work: Work[T]) -> T:
        """Return ``work(group, ranks)`` for the group of live ranks; all of them must call it."""
        return self.survivors.run(self, name, work)[0]

    def count_call(
        self, operation: str, peer: int | None, first: Callable[[Channel], int]
    ) -> tuple[Channel, int]:
        """Return the channel of a neighbor operation and the number of this call.

        Each pair of ranks counts its own calls. A new channel starts at ``first(channel)``.
        """
        pair = () if peer is None else (min(self.rank, peer), max(self.rank, peer))
        name = f"{operation} {pair}" if pair else operation
        if name not in self.counters:
            channel = (*self.context, operation, *pair)
            self.counters[name] = channel, itertools.count(first(channel))
        channel, numbers = self.counters[name]
        return channel, next(numbers)

    def begin_step(self, step: int) -> None:
        """Number all operations within a step of a loop, as a rank that joins there will."""
        self.count_from((step + 1) * STEP)
        for group in self._groups.values():
            group.count_from((step + 1) * STEP)
        self.survivors.enter(self, step)


class _View(NamedTuple):
    lives: Lives
    ranks: tuple[int, ...]
    tag: Reliable


@dataclass
class _Group:
    """What a rank knows of a group.

    Attributes:
        view: ``None`` until a joiner's first collective.
        latest: Number of the latest collective that this rank has started.
        in_background: Whether that one is non-blocking.
        running: Operations and ranks of the blocking attempt in progress, which nested calls share.
    """

    view: _View | None
    latest: int = -1
    in_background: bool = False
    running: tuple[Fallible, Sequence[int]] | None = None


@final
class Survivors:
    """The state of one incarnation in the agreement, shared by all its groups.

    Args:
        late: Whether the rank has restarted or joins late.
        training: Its training, whose loop takes over :meth:`steps`; default: a new one.
    """

    def __init__(self, *, late: bool, training: Training | None = None) -> None:
        self._late = late
        self._first = 0
        self._donor: int | None = None
        self._numbers: dict[Channel, int] = {}
        self._groups: dict[Channel, _Group] = {}
        self._step, self._loops = -1, 0
        self.training = training or Training()

    # -- numbers ---------------------------------------------------------------------------------

    def issue_ticket(self, ops: Fallible) -> Ticket:
        """Return the ticket of a rank that takes part in all collectives that this one will."""
        return Ticket(self._first, dict(self._numbers), ops.me)

    def apply_ticket(self, ticket: Ticket) -> None:
        """Continue with the collectives of a ticket."""
        self._first, self._numbers, self._donor = ticket.first, dict(ticket.numbers), ticket.donor

    def enter(self, ops: Fallible, step: int) -> None:
        """Number collectives within a step of a loop, where a rank may join without a donor."""
        is_plain = self.training.loop is None
        if is_plain and step != self._step and not ops.hazards.isdisjoint(RETURNS):
            self._loops += step < self._step  # keys are written once, so numbers never repeat
            self._step = step
            self.apply_ticket(Ticket(self._loops * _LOOP + (step + 1) * STEP))

    def steps(self, ops: Fallible, stop: int, start: int) -> Iterator[int]:
        """Do :meth:`Communicator.steps`."""
        if (loop := self.training.loop) is not None:
            yield from loop.steps(stop, start)
            return
        step = start
        while step < stop:
            while not ops.rejoining and ops.pause():
                pass
            step = ops.enter(step)
            if step < stop:
                yield step
                step += 1
        if start < stop == step:  # what follows the loop matches a rank that joins only for that
            ops.enter(stop)

    # -- collectives -----------------------------------------------------------------------------

    def run(self, ops: Fallible, name: str, work: Work[T]) -> tuple[T, Sequence[int]]:
        """Return the result of ``work`` among the survivors, and their ranks; all must call it."""
        return self._prepare(ops, name, work, background=False)(ops)

    def start(self, ops: Fallible, name: str, work: Work[T]) -> Pending:
        """Do :meth:`run` in the background."""
        return ops.background(self._prepare(ops, name, work, background=True))

    def _prepare(
        self, ops: Fallible, name: str, work: Work[T], *, background: bool
    ) -> Callable[[Fallible], tuple[T, Sequence[int]]]:
        """Take the next number of a group, in the program's order; return what remains to do."""
        context, everyone = ops.context, range(ops.size)
        if type(context[0]) is Reliable:  # a group within an attempt, whose members are fixed
            return lambda ops: (work(ops, everyone), everyone)
        if ops.rejoining or self.training.has_left:  # no member takes part
            alone = (Reliable(), *context, name)
            return lambda ops: _run_among(ops, (ops.rank,), alone, work)
        group = self._groups.get(context) or self._open(ops)
        if group.running is not None:  # called by the work of another, and committed with that
            members, ranks = group.running
            nested = (*members.context, name, members.count(name))
            return lambda ops: _run_among(ops, ranks, nested, work)
        number = self._numbers.get(context, self._first)
        self._numbers[context] = number + 1
        collective = _Collective(group, context, name, number, work, background=background)
        return collective.conclude if ops.can_shrink else collective.run_with_all

    def _open(self, ops: Fallible) -> _Group:
        view = None
        if ops.can_shrink and not self._late:
            view = _create_view(ops, tuple((rank, 0) for rank in range(ops.size)), ops.context)
        elif ops.can_shrink and self._donor not in (None, *map(ops.world, range(ops.size))):
            raise UnsupportedOperation(
                f"rank {ops.me} has rejoined with the state of rank {self._donor}, so it cannot "
                "take part in the collectives of a group without that rank; use the communicator "
                "that the model is trained on"
            )
        group = self._groups[ops.context] = _Group(view)
        return group


@final
class _Collective[T]:
    """One collective of a group, from its first attempt to its commit."""

    def __init__(
        self,
        group: _Group,
        context: Channel,
        name: str,
        number: int,
        work: Work[T],
        background: bool,
    ) -> None:
        self._group, self._context, self._name, self._number = group, context, name, number
        self._work, self._background = work, background
        self._previous, self._waits = group.latest, group.in_background
        group.latest, group.in_background = number, background
        self._error: MessageLostError | None = None

    def run_with_all(self, ops: Fallible) -> tuple[T, Sequence[int]]:
        """Run it in a group that cannot shrink, and so needs no votes."""
        return self._run(ops, range(ops.size), Reliable())

    def conclude(self, ops: Fallible) -> tuple[T, Sequence[int]]:
        """Attempt it until the members commit."""
        group, view = self._group, self._group.view
        outcome = self._attempt(ops, view, first=True)
        if self._waits:
            ops.wait([ops.expect(ops.rank, self._turn_channel(self._previous))])
            if group.view is not view:  # the previous collective has changed it during the attempt
                view = group.view
                outcome = self._attempt(ops, view, first=True)
        fruitless = 0
        for attempt in itertools.count():
            lives = self._agree(ops, view, attempt, done=outcome is not None)
            if lives is None:
                break
            if (ops.rank, self._own_life(ops, view)) not in lives:
                ops.leave()
            if view is not None:
                ops.revoke(view.tag)  # later collectives may be in their first attempt
                fruitless = fruitless + 1 if lives == view.lives else 0
            if fruitless >= _MOST_FRUITLESS_ATTEMPTS and self._error is not None:
                raise self._error  # the work needs a rank outside the group
            name = (self._context, self._number, attempt)
            view = group.view = _create_view(ops, lives, name, is_renewed=True)
            outcome = self._attempt(ops, view, first=False)
        if outcome is None:
            ops.leave()  # the others have committed a result that this rank lacks
        if self._background:
            ops.post(_VOTES[True], ops.rank, self._turn_channel(self._number))
        return outcome

    def _turn_channel(self, number: int) -> Channel:
        """Return the channel on which a collective tells the next that it has concluded."""
        return (Reliable(), *self._context, "the previous collective", number)

    def _own_life(self, ops: Fallible, view: _View | None) -> int:
        return (self._list_everyone(ops) if view is None else dict(view.lives))[ops.rank]

    def _list_everyone(self, ops: Fallible) -> dict[int, int]:
        return ops.roster(self._context, -2, self._number)  # first incarnations start at -1

    def _list_joiners(self, ops: Fallible) -> dict[int, int]:
        return ops.roster(self._context, self._previous, self._number)

    def _run(self, ops: Fallible, ranks: Sequence[int], tag: Reliable) -> tuple[T, Sequence[int]]:
        def work(members: Fallible, ranks: Sequence[int]) -> T:
            if self._background:
                return self._work(members, ranks)
            with set_attribute(self._group, "running", (members, ranks)):
                return self._work(members, ranks)

        return _run_among(ops, ranks, (tag, *self._context, self._name, self._number), work)

    def _attempt(
        self, ops: Fallible, view: _View | None, *, first: bool
    ) -> tuple[T, Sequence[int]] | None:
        """Return the result in a view and its ranks, or ``None`` if there is none."""
        if view is None:
            return None
        if not (first and self._list_joiners(ops)) and set(ops.gone).isdisjoint(view.ranks):
            try:
                return self._run(ops, view.ranks, view.tag)
            except MessageLostError as error:
                # Its frames would keep the attempt's arrays until the garbage collector runs.
                self._error = error.with_traceback(None)
        ops.revoke(view.tag)
        return None

    def _agree(
        self, ops: Fallible, view: _View | None, attempt: int, *, done: bool
    ) -> Lives | None:
        """Return the members of the next attempt, or ``None`` to commit this one."""
        key = (self._context, self._number, attempt)
        if view is None:  # a joiner, which has nobody to vote with yet
            return ops.decide(key, _drop_gone(ops, self._list_everyone(ops)), False)
        place = view.ranks.index(ops.rank)
        others = view.ranks[place + 1 :] + view.ranks[:place]
        channel = (Reliable("votes", view.tag.lives), *self._context, self._name, *key[1:])
        with ops._bookkeeping():
            for rank in others:
                ops.post(_VOTES[done], rank, channel)
        votes = {ops.rank: done}
        received = ops.wait([ops.expect(rank, channel) for rank in others])
        for rank, vote in zip(others, received, strict=True):
            if type(vote) is not Missing:
                votes[rank] = bool(vote.buffers[0][0])
        if all(votes.values()) and len(votes) == len(view.ranks):
            return None
        joiners = self._list_joiners(ops) if attempt == 0 else {}
        proposal = None
        if joiners or not all(votes.values()):
            proposal = _drop_gone(ops, {r: life for r, life in view.lives if r in votes} | joiners)
        # A missing vote may be a yes that has reached others, so the key decides.
        return ops.decide(key, proposal, 2 * len(votes) <= len(view.ranks))


def _drop_gone(ops: Fallible, lives: dict[int, int]) -> Lives:
    gone = set(ops.gone) - {ops.rank}
    return tuple(sorted(pair for pair in lives.items() if pair[0] not in gone))


def _create_view(ops: Fallible, lives: Lives, name: Hashable, *, is_renewed: bool = False) -> _View:
    tag = Reliable(name, {ops.world(rank): life for rank, life in lives}, is_renewed)
    return _View(lives, tuple(rank for rank, _ in lives), tag)


def _run_among(
    ops: Fallible, ranks: Sequence[int], context: Channel, work: Work[T]
) -> tuple[T, Sequence[int]]:
    members = ops.subgroup(ranks, context)
    members.first = 0
    if len(ranks) == ops.size:
        members.local_size = ops.local_size
    return work(members, ranks), ranks
