"""What a simulated job has in place of a key-value store: decisions, and requests to rejoin.

Invariant: a key keeps its first value, and a request to rejoin is answered at most once, by one
donor or by :meth:`MembershipService.update`.

The service never fails and takes no time. Only ranks that a partition cuts off cannot reach it.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import NamedTuple, final

from dectool.communicator.operations._membership import STEP, Lives, Reliable, Ticket
from dectool.sim._mailbox import Receipt
from dectool.sim._scheduler import Scheduler
from dectool.sim.faults._incarnation import Incarnation
from dectool.sim.faults._plan import FaultPlan

_FOUNDING = STEP << 32
"""Numbers reserved for the collectives of the ranks that continue after all were lost."""


class _Request(NamedTuple):
    donors: Sequence[int]
    answer: Receipt


@final
class MembershipService:
    """The keys and the waiting lists of a run; ranks are those of the whole run.

    Args:
        scheduler: Scheduler of the run.
        lives: Current state of each rank, kept up to date by the engine.
        plan: The faults.
        min_workers: Number of ranks below which the others pause.

    Attributes:
        decisions: The write-once keys.
        revoked: Time from which receives under a tag fail [s].
        tickets: Each incarnation that was admitted after the start, with its ticket.
        donors: The incarnation that sends its state to one that it has admitted.
        offering: The ranks that have ended a step at this instant, and could admit another.
        units: For a rank that does not fail alone, the ranks that fail together.
        most_trained: The highest :attr:`Incarnation.trained` so far.
    """

    def __init__(
        self, scheduler: Scheduler, lives: Sequence[Incarnation], plan: FaultPlan, min_workers: int
    ) -> None:
        self._scheduler, self._lives, self._plan = scheduler, lives, plan
        self.min_workers = min_workers
        self.decisions: dict[Hashable, Lives | None] = {}
        self.revoked: dict[Reliable, float] = {}
        self.tickets: list[tuple[Incarnation, Ticket]] = []
        self.donors: dict[Incarnation, Incarnation] = {}
        self.offering: set[int] = set()
        self.units: dict[int, Sequence[int]] = {}
        self._requests: dict[Incarnation, _Request] = {}
        self._paused: dict[Incarnation, Receipt] = {}
        self.most_trained = self._foundings = 0

    def unit(self, rank: int) -> Sequence[int]:
        """Return the ranks that fail together with one, itself included; none if it fails alone."""
        return self.units.get(rank, ())

    # -- rejoining -------------------------------------------------------------------------------

    def request(self, life: Incarnation, donors: Sequence[int]) -> Receipt:
        """Return the receipt of a ticket, or of ``None`` if the training has ended."""
        answer = Receipt((life.rank, life.rank, ("the state of a peer",)), 0.0)
        self._requests[life] = _Request(donors, answer)
        self.update()
        return answer

    def _complete_units(self) -> list[Incarnation]:
        """Return the incarnations that ask together with all of their unit."""
        return [
            life
            for life in self._requests
            if all(self._lives[rank] in self._requests for rank in self.unit(life.rank))
        ]

    def admissible(self, donor: Incarnation, time: float) -> list[Incarnation]:
        """Return the incarnations that can join after the donor's present step."""

        def ready(rank: int) -> bool:
            connected = self._plan.reconnects(rank, time) == time
            # A joiner must not have missed gossip of the operations that it will take part in.
            return connected and (rank == donor.rank or self._lives[rank].missed < donor.base)

        return [
            life
            for life in self._complete_units()
            if donor.rank in self._requests[life].donors
            and all(map(ready, (donor.rank, life.rank, *self.unit(life.rank))))
        ]

    def admit(self, life: Incarnation, ticket: Ticket, trained: int, time: float) -> None:
        """Let an incarnation take part after ``trained`` steps of the run, and tell it so."""
        life.trained, life.first_step = trained, 0
        life.floor = life.base
        answer = self._requests.pop(life).answer
        self._enroll(life, ticket)
        self._scheduler.complete(answer, ticket, time)

    def enroll(self, life: Incarnation, ticket: Ticket) -> None:
        """Make an incarnation a member that needs no peer's state."""
        self._enroll(life, ticket)
        self.update()

    def _enroll(self, life: Incarnation, ticket: Ticket) -> None:
        life.admitted = True
        self.tickets.append((life, ticket))

    # -- pausing ---------------------------------------------------------------------------------

    @property
    def present(self) -> int:
        """Number of ranks that take part, are about to, or have finished."""
        members = sum(life.finished or (life.admitted and not life.over) for life in self._lives)
        return members + len(self._complete_units())

    @property
    def expected(self) -> int:
        """Number of ranks that are present or may return."""
        now = self._scheduler.env.now
        gaps = (self._plan.gap(life.rank, now) for life in self._lives if not life.finished)
        return len(self._lives) - sum(gap is not None and gap.stop == math.inf for gap in gaps)

    def pause(self, life: Incarnation) -> Receipt:
        """Return a receipt that completes with the next :meth:`update`."""
        receipt = self._paused[life] = Receipt((life.rank, life.rank, ("min_workers",)), 0.0)
        return receipt

    def update(self) -> None:
        """Resolve the rejoin requests that have no donor, and wake the paused ranks."""
        now = self._scheduler.env.now
        for life in [life for life in self._requests if life.over]:
            del self._requests[life]
        for life, (donors, answer) in list(self._requests.items()):
            peers = [self._lives[rank] for rank in donors]
            if any(one.admitted and not (one.over or one.finished) for one in peers):
                continue  # a member will answer after its next step
            if any(one.finished for one in peers):
                del self._requests[life]
                self._scheduler.complete(answer, None, now)
            elif life in self._complete_units():
                self._continue_without_donor(life, now)
        paused, self._paused = self._paused, {}
        for life, receipt in paused.items():
            if not life.over:
                self._scheduler.complete(receipt, None, now)

    def _continue_without_donor(self, first: Incarnation, now: float) -> None:
        """Let a unit continue from its own state, with numbers that have never been used."""
        self._foundings += 1
        trained = self.most_trained = self.most_trained + 1
        for rank in self.unit(first.rank) or [first.rank]:
            self.admit(self._lives[rank], Ticket(self._foundings * _FOUNDING), trained, now)
