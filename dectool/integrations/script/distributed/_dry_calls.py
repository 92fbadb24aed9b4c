"""Tells replay where a script calls a collective, and keeps dry values out of its results.

Invariant: until the iteration of its last dry step has ended, a rank counts as lost in the results
of the script's collectives. Once it has rejoined, it receives those results like any member.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar, cast

import numpy as np
from torch import Tensor

from dectool._replay._collectives import (
    CollectiveRecord,
    RecordFiles,
    ScriptCall,
    warn_of_missing_values,
)
from dectool.communicator import Communicator, Request, _surviving
from dectool.communicator.operations._membership import Reliable
from dectool.communicator.operations._survivors import RETURNS, Fallible
from dectool.integrations.script import _state
from dectool.integrations.script._lines import THROUGH, calling_line, innermost_line, read_marker
from dectool.optim._engine._registry import get_registry

_T = TypeVar("_T")

Work = Callable[[Communicator, Sequence[int], Sequence[int]], _T]
"""A repeatable collective, from the survivors, their ranks in the group, and the givers."""

_COMBINING = ("allreduce", "reduce", "allgather", "all_gather", "gather", "alltoall", "all_to_all")
"""The beginnings of the names of the operations whose result has a part from each rank."""


def open_record(comm: Communicator, group: str, root: int) -> CollectiveRecord:
    """Return the record of this call of a collective with a root, in the group of that name."""

    def locate() -> ScriptCall:
        rank = _state.current()
        records = RecordFiles(rank.directory) if rank.directory else rank.elastic_worker.notes
        return ScriptCall(group, calling_line(), innermost_line(), records)

    return CollectiveRecord(comm, root, locate)


def is_alone(comm: Communicator) -> bool:
    """Return whether the rank is dry and alone; where none may be lost, all replay together."""
    return comm._operations.rejoining and comm._operations.survives


def can_rejoin(comm: Communicator) -> bool:
    """Return whether a rank may rejoin a group; the same on all its members."""
    ops = comm._operations
    if not (isinstance(ops, Fallible) and ops.survives):
        return False
    return ops.can_shrink and not ops.hazards.isdisjoint(RETURNS)


def with_givers(comm: Communicator, work: Work[_T]) -> Callable[[Communicator, Sequence[int]], _T]:
    """Return a collective among the survivors that calls ``work(members, ranks, givers)``.

    The *givers* are those of ``ranks`` whose values count: all that hold no dry values at the time
    of this call, or all if there is no such rank.
    """
    if not can_rejoin(comm):
        return lambda members, ranks: work(members, ranks, ranks)
    flag = np.array([cast(Fallible, comm._operations).training.holds_dry_values], np.uint8)

    def run(members: Communicator, ranks: Sequence[int]) -> _T:
        # All members have the same view, so they agree on whether to spend a round of messages.
        if not cast(Reliable, members._operations.context[0]).is_renewed:
            return work(members, ranks, ranks)
        others = [place for place in range(members.size) if place != members.rank]
        flags = members.exchange(dict.fromkeys(others, flag), others) | {members.rank: flag}
        givers = [rank for place, rank in enumerate(ranks) if not flags[place][0]]
        return work(members, ranks, givers or ranks)

    return run


def start_among_survivors(
    comm: Communicator, work: Callable[..., _T], inputs: Sequence[Tensor]
) -> Request[_T]:
    """Start ``work(members, ranks, givers, *inputs)``; its givers become ``comm.members``."""
    kept = [x.detach().clone() for x in inputs]  # an attempt may be repeated
    run = with_givers(
        comm, lambda members, ranks, givers: (work(members, ranks, givers, *kept), givers)
    )

    def finish(outcome: tuple[_T, Sequence[int]]) -> _T:
        result, givers = outcome
        comm._members = tuple(givers)
        return result

    return _surviving.start(
        comm,
        lambda ops, _, ranks: run(comm._group(ops), ranks),
        (),
        finish,
        blocking=any(x.is_cuda for x in kept),
    )


def find_sender(root: int, givers: Sequence[int]) -> int:
    """Return the rank that sends for a root: the lowest giver, if the root is none."""
    return root if root in givers else givers[0]


def check_not_alone(comm: Communicator, operation: str, line: str) -> None:
    """Warn if the rank is dry, and the script's own call needs the values of other workers."""
    if not (operation.startswith(_COMBINING) and is_alone(comm)):
        return
    rank = _state.current()
    # FSDP's calls and those of a divided update stay in the worker, and only serve the dry step.
    worker = rank.sharded.own._list_world_ranks() if rank.sharded else [rank.comm.rank]
    if {*comm._list_world_ranks()} <= {*worker} or line in rank.kept_lines:
        return
    # A framework's counters are restored, but Accelerate only passes on the script's calls.
    is_frameworks = THROUGH in line and f"{THROUGH}accelerate" not in line
    if not is_frameworks and read_marker() is None:
        advice = get_registry(rank.comm).explain_registering()
        warn_of_missing_values(rank.comm.rank, operation, line, advice)
