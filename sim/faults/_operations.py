"""Operations of one simulated rank in a run with faults.

Invariant: a rank lets the event loop catch up with its clock before it writes a key, admits a
joiner or pauses, so these happen in the order of simulated time.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import NoReturn, cast, final

from dectool.communicator import Channel, Message
from dectool.communicator.operations._membership import STEP, Lives, Numbered, Reliable, Ticket
from dectool.communicator.operations._survivors import RETURNS, Fallible, Survivors
from dectool.errors import PeerLostError
from dectool.sim._engine import Engine
from dectool.sim._operations import SimOperations
from dectool.sim._task import Task
from dectool.sim.faults._engine import FaultyEngine
from dectool.sim.faults._incarnation import Incarnation


@final
class FaultyOperations(SimOperations, Fallible):
    """Operations of a rank that may crash and lose messages.

    Neighbor operations are matched by their number, so that a restarted rank joins the same
    operation of all its neighbors: it participates from the first number that no rank has begun. In
    a loop over :meth:`Communicator.steps`, and after each optimizer step, numbers belong to steps.
    """

    def __init__(self, engine: Engine, task: Task, *, local_size: int) -> None:
        super().__init__(engine, task, local_size=local_size)
        self.survivors = Survivors(late=self.rejoining)
        self._base = 0

    @property
    def restarts(self) -> int:
        """Number of times that this rank has crashed and restarted."""
        return self._life.restarts

    @property
    def gone(self) -> tuple[int, ...]:
        """Ranks that have been unavailable for at least the detection time."""
        absent = self._world_engine.absent(self.task.clock)
        if not absent:
            return ()
        return tuple(rank for rank in range(self.size) if self.world(rank) in absent)

    @property
    def _life(self) -> Incarnation:
        return cast(Incarnation, self.task.state)

    @property
    def _world_engine(self) -> FaultyEngine:
        return cast(FaultyEngine, self.engine)

    @property
    def rejoining(self) -> bool:
        """Whether this rank has restarted or joined late, and does not take part in steps yet."""
        return not self._life.joined

    # -- numbers ---------------------------------------------------------------------------------

    def enter(self, step: int) -> int:
        """Begin a step; return it, or the step at which a restarted rank continues."""
        life = self._life
        if life.trained >= 0 or step == life.step:
            return step
        self.reach_step(step)
        step = self._world_engine.enter(self.task, step)
        if life.joined:
            self.begin_step(step)
        return step

    def advance(self, steps: int) -> None:
        """Count optimizer steps, if a rank can return; dry ones after the first take no time."""
        life, service = self._life, self._world_engine.membership
        life.trained = max(life.trained, 0)
        self._world_engine.training.add(life.rank)
        if not life.joined:
            life.replaying = life.has_worked_alone = life.replaying or steps > 0
        elif not self.hazards.isdisjoint(RETURNS):
            life.trained += steps
            service.most_trained = max(service.most_trained, life.trained)
        life.optimizer_steps = life.trained or life.optimizer_steps + steps * life.joined
        self.reach_step(life.optimizer_steps)

    def reach_step(self, steps: int) -> None:
        """Begin and end the faults that wait for this rank to complete so many steps."""
        self._life.own_steps = steps
        if self._world_engine.plan.triggers.pending and self._life.joined:
            self._world_engine.reach_step(self.task, steps)

    @property
    def earlier_steps(self) -> int:
        """The steps that this rank has completed before its restarts."""
        return self._life.earlier_steps

    def numbered(self, operation: str, peer: int | None = None) -> tuple[Channel, int]:
        """Return a channel that ends in the number of the call, and that number."""
        life, engine = self._life, self._world_engine
        if operation != "background":
            engine.joining.wait_if_early(life, self.task)
        # A non-blocking operation keeps the numbers of the step in which it was started.
        if life.joined and self._base != life.base and not self.task.name:
            self._base = life.base
            self.counters.clear()
        channel, number = self.count_call(operation, peer, self._first_number)
        engine.begun[channel] = max(number, engine.begun.get(channel, number))
        if operation != "background":
            engine.highest = max(engine.highest, number)
        return (*channel, Numbered(number)), number

    def _first_number(self, channel: Channel) -> int:
        life, first = self._life, self._life.first_number(channel)
        # Before its first step, a restarted rank uses numbers that match nobody's.
        outside = first == math.inf or (life.admitted and not life.joined)
        return -STEP if outside else max(self.first, self._base, int(first))

    # -- agreement -------------------------------------------------------------------------------

    @property
    def hazards(self) -> frozenset[str]:
        """What the faults of this run can cause."""
        return self._world_engine.plan.hazards

    @property
    def can_shrink(self) -> bool:
        """Whether this group can lose a member while this rank lives."""
        if self.hazards <= {"loss"} or self.size == 1:
            return False
        unit = self._world_engine.membership.unit(self.me)
        return not all(self.world(rank) in unit for rank in range(self.size))

    def roster(self, context: Channel, after: int, number: int) -> dict[int, int]:
        """Return the latest incarnation of each rank with a first collective in (after, number]."""
        self._world_engine.joining.wait_if_early(self._life, self.task)
        lives = dict.fromkeys(range(self.size), 0) if after < -1 else {}
        for life, ticket in self._world_engine.membership.tickets:
            if after < ticket.start(context) <= number:
                members = [*map(self.world, range(self.size))]
                if life.rank in members:
                    lives[members.index(life.rank)] = life.number
        return lives

    def decide(self, key: Hashable, proposal: Lives | None, minority: bool) -> Lives | None:
        """Write a key unless it has a value, and return its value."""
        engine, task = self._world_engine, self.task
        # Let the majority write first; only a partition can leave both sides alive.
        if minority and engine.plan.partitions:
            task.clock += 2 * engine._detection
        engine.catch_up(task)
        if engine.plan.reconnects(self.me, task.clock) > task.clock:
            self.leave()  # it is cut off from the keys
        return engine.membership.decisions.setdefault(key, proposal)

    def revoke(self, tag: Reliable) -> None:
        """End all receives under a tag."""
        if tag not in self._world_engine.membership.revoked:
            self._world_engine.catch_up(self.task)
            self._world_engine.revoke(tag, self.task.clock)

    def leave(self) -> NoReturn:
        """End this incarnation; the rank restarts."""
        self._world_engine.expel(self.task)

    def fail_together(self, ranks: Sequence[int]) -> None:
        """Make some ranks a unit; leave if it has lost a rank already."""
        engine, unit = self._world_engine, [*map(self.world, ranks)]
        engine.catch_up(self.task)
        engine.membership.units.update(dict.fromkeys(unit, unit))
        mates = [engine.lives[rank] for rank in unit]
        gaps = [engine.plan.gap(mate.rank, self.task.clock) for mate in mates]
        back = max((gap.stop for gap in gaps if gap), default=0.0)
        if back == math.inf or any(mate.finished for mate in mates):
            engine.expel(self.task, math.inf)
        # A restarted rank waits for the rest of its unit; if it left, they might never meet.
        members = [mate.admitted and not mate.over for mate in mates]
        if any(members) and not all(members):
            engine.expel(self.task, back)

    # -- rejoining -------------------------------------------------------------------------------

    def is_behind(self, position: int) -> bool:
        """Return ``False``: dry steps take no simulated time."""
        return False

    def request_state(self, joins: bool) -> tuple[Ticket, Message | None]:
        """Block until a member admits this rank; it ends for good if all have finished."""
        engine, life = self._world_engine, self._life
        engine.catch_up(self.task)
        life.first_step = life.floor = math.inf
        engine.fail_earlier_receives(life)
        donors = [*map(self.world, range(self.size))]
        (ticket,) = self.wait([engine.membership.request(life, donors)])
        if ticket is None:
            engine.expel(self.task, math.inf)
        if ticket.donor is None:
            return ticket, None
        donor = engine.membership.donors.pop(life)
        (state,) = self.wait(engine.expect([self._key_of_state(donor, life)]))
        if not isinstance(state, Message):
            self.leave()  # the donor has crashed or was cut off in the transfer
        return ticket, state

    def _key_of_state(self, donor: Incarnation, life: Incarnation) -> tuple[int, int, Channel]:
        tag = Reliable("state", {donor.rank: donor.number})
        return donor.rank, life.rank, (tag, "the state of a peer", life.number)

    def note_solo_collective(self) -> None:
        """Note a collective before this rank has rejoined."""
        self._life.has_worked_alone = True

    def resume(self) -> None:
        """Take part in the steps from here on."""
        life = self._life
        life.joined, life.replaying = True, False
        self._world_engine.account.event(life.rank, "rejoin", self.task.clock)

    def has_requests(self) -> bool:
        """Return whether a rank can join after this step, and no lower rank has admitted it."""
        if self.hazards.isdisjoint(RETURNS):
            return False
        engine = self._world_engine
        service = engine.membership
        engine.catch_up(self.task)
        if not service.admissible(self._life, self.task.clock):
            return False
        # Members' local states differ, so a replay of an elastic run needs that run's donor: of
        # the ranks that end a step at the same time, the lowest goes first.
        service.offering.add(self.me)
        try:
            engine.give_way(self.task)
            while min(service.offering) < self.me:
                engine.give_way(self.task)
        finally:
            service.offering.discard(self.me)
        engine.catch_up(self.task)
        return bool(service.admissible(self._life, self.task.clock))

    def admit(self, ticket: Ticket, state: Message) -> None:
        """Send this rank's state to those that can join after this step."""
        engine, donor = self._world_engine, self._life
        engine.catch_up(self.task)
        joiners = engine.membership.admissible(donor, self.task.clock)
        for life in joiners:
            engine.membership.donors[life] = donor
            engine.membership.admit(life, ticket, donor.trained, self.task.clock)
        engine.post(self.task, state, [self._key_of_state(donor, life) for life in joiners])

    def pause(self) -> bool:
        """Block until a rank returns, if fewer than ``min_workers`` are present.

        Raises:
            PeerLostError: Too few ranks will ever return.
        """
        engine = self._world_engine
        service = engine.membership
        if service.min_workers == 1:
            return False
        engine.catch_up(self.task)
        if service.present >= service.min_workers:
            return False
        if service.expected < service.min_workers:
            raise PeerLostError(
                f"min_workers={service.min_workers}, but only {service.expected} of {engine.size} "
                "ranks are left or will return; lower it, or let ranks restart (restart_after=)"
            )
        self.wait([service.pause(self._life)])
        return True
