"""Pace of a solve: a number of steps for each rank, or steps until a time.

With ``steps`` records compare ranks at one step. With a duration they compare them at one time:
each has the state after the last step that a rank had done by then. If steps wait for other ranks
(``Algorithm.waits``), the first rank to stop would leave them waiting, so a record has the last
step that all ranks had done; see :mod:`._timer`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np

from dectool._solve.arguments._duration import Duration, Standstill
from dectool.communicator import Communicator
from dectool.communicator.altered._access import unaltered
from dectool.communicator.operations._membership import Membership

if TYPE_CHECKING:
    from dectool._solve.execution._deferred_interrupt import DeferredInterrupt
    from dectool.algorithms import State

Step = Callable[[int, "State"], "State"]
Observe = Callable[[int, "State"], None]


def by_steps(
    comm: Communicator,
    step: Step,
    observe: Callable[..., None],
    state: State,
    *,
    first: int,
    stop: int,
    record_every: int,
    fresh: bool,
    interrupt: DeferredInterrupt | None,
) -> None:
    """Do steps ``first`` to ``stop``; observe a fresh state, and every ``record_every``-th one.

    After Ctrl-C, the last state is observed like one that a scheduler's signal saves.
    """
    begun = comm._operations.enter(first)
    if fresh and begun == 0:
        observe(0, state)
    for k in range(begun, stop):
        if k > begun:
            comm._operations.enter(k)
        state = step(k, state)
        is_regular = (k + 1) % record_every == 0 or k + 1 == stop
        if interrupt is not None and interrupt.is_due(k + 1):
            observe(k + 1, state, is_saved=True, is_extra=not is_regular)
            return
        if is_regular:
            observe(k + 1, state)


def by_common_time(
    comm: Communicator, step: Step, observe: Observe, state: State, duration: Duration
) -> None:
    """Do and observe steps until the recorder stops the run.

    A simulated rank that needs no message runs ahead of the recorder, so it must end by itself.

    Raises:
        LivelockError: Steps take no time, so the run would never end.
    """
    # One rank may be idle for long while others communicate, as in gossip between random pairs.
    standstill = Standstill("a rank", duration.most_at_one_time * comm.size)
    k = comm._operations.enter(0)
    if k == 0:
        observe(0, state)
    while True:
        state = step(k, state)
        k += 1
        time = float(np.max(comm.now()))
        observe(k, state)
        if duration.is_past(duration.records, time):
            return
        standstill.check(time)
        comm._operations.enter(k)


def until_ended(
    comm: Communicator, step: Step, publish: Observe, state: State, duration: Duration
) -> None:
    """Do and publish steps, until the last record ends the rank.

    Raises:
        LivelockError: Steps take no time, so the run would never end.
    """
    ops = unaltered(comm)._operations
    membership = ops if isinstance(ops, Membership) else None
    standstill = _create_standstill(comm, duration)
    first = ops.earlier_steps
    publish(0, state)
    for k in itertools.count():
        state = step(first + k, state)
        standstill.check(comm.now())
        publish(k + 1, state)
        if membership is not None:
            membership.reach_step(k + 1)


def by_time(
    comm: Communicator, step: Step, observe: Observe, state: State, duration: Duration
) -> None:
    """Do steps until the time is over; observe, at each interval, the state after the last step.

    This serves backends that cannot take a record within a step. A step that ends at the time of a
    record, to rounding, belongs to it.

    Raises:
        LivelockError: Steps take no time, so the run would never end.
    """
    observe(0, state)
    due, k = 1, 0
    ops = unaltered(comm)._operations
    standstill = _create_standstill(comm, duration)
    while due <= duration.records:
        later = step(k, state)
        k += 1
        time = comm.now()
        while due <= duration.records and duration.is_past(due, time):
            observe(due, state)
            due += 1
        state = later
        if isinstance(ops, Membership):
            ops.reach_step(k)
        standstill.check(time)


def _create_standstill(comm: Communicator, duration: Duration) -> Standstill:
    # A server may take a step for each of the messages that arrive at one time.
    return Standstill(f"rank {comm.rank}", max(duration.most_at_one_time, 10 * comm.size))
