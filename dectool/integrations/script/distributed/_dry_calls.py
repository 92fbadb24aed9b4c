"""Tells replay where a script calls a collective, and keeps dry values out of its results.

Invariant: until the iteration of its last dry step has ended, a rank counts as lost in the results
of the script's collectives. Once it has rejoined, it receives those results like any member.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import cast

import numpy as np
from torch import Tensor

from dectool._training.replay._collectives import (
    CollectiveRecord,
    RecordFiles,
    ScriptCall,
    warn_of_missing_values,
)
from dectool._utils._types import T
from dectool.communicator import Communicator, Request, _surviving
from dectool.communicator.operations._membership import Reliable
from dectool.communicator.operations._survivors import RETURNS, Fallible
from dectool.integrations.script import _state
from dectool.integrations.script._lines import THROUGH, calling_line, innermost_line, read_marker

Work = Callable[[Communicator, Sequence[int], Sequence[int]], T]
"""A repeatable collective, from the survivors, their ranks in the group, and the givers."""

_COMBINING = ("allreduce", "reduce", "allgather", "all_gather", "gather", "alltoall", "all_to_all")
"""The beginnings of the names of the operations whose result has a part from each rank."""


def open_record(comm: Communicator, group: str, root: int) -> CollectiveRecord:
    """Return the replay record of this call of a broadcast or scatter from ``root``.

    A restarted rank runs the script again from the top, when the other ranks are long past this
    call, so it reads the root's values from the record. ``group`` is the process group's name.
    """

    def locate() -> ScriptCall:
        rank = _state.current()
        # Simulated ranks keep the records in their shared directory, and elastic ones as notes.
        records = RecordFiles(rank.directory) if rank.directory else rank.elastic_worker.notes
        return ScriptCall(group, calling_line(), innermost_line(), records)

    return CollectiveRecord(comm, root, locate)


def is_alone(comm: Communicator) -> bool:
    """Return whether the rank is dry and alone; where none may be lost, all replay together."""
    return comm._operations.rejoining and comm._operations.survives


def can_rejoin(comm: Communicator) -> bool:
    """Return whether a restarted or new rank may enter a group; all its members agree on this.

    That takes a run that continues after the loss of a rank, and whose possible faults
    (``hazards``) include a restart or a join.
    """
    ops = comm._operations
    if not (isinstance(ops, Fallible) and ops.survives):
        return False
    return ops.can_shrink and not ops.hazards.isdisjoint(RETURNS)


def with_givers(comm: Communicator, work: Work[T]) -> Callable[[Communicator, Sequence[int]], T]:
    """Wrap a collective so that it is told which ranks' inputs count (the *givers*).

    The result takes ``members``, a communicator of the surviving ranks, and ``ranks``, their ranks
    in ``comm``, and calls ``work(members, ranks, givers)``. A rank that has just rejoined holds
    *dry values*: results of steps that it replayed without training. The givers are those of
    ``ranks`` that hold none at the time of this call, or all if there is no such rank.
    """
    if not can_rejoin(comm):
        return lambda members, ranks: work(members, ranks, ranks)
    is_dry = np.array([cast(Fallible, comm._operations).training.holds_dry_values], np.uint8)

    def run(members: Communicator, ranks: Sequence[int]) -> T:
        # No rank can have rejoined while the group has its first membership. All members see the
        # same membership, so they agree on whether to exchange the flags.
        if not cast(Reliable, members._operations.context[0]).is_renewed:
            return work(members, ranks, ranks)
        others = [place for place in range(members.size) if place != members.rank]
        dry_flags = members.exchange(dict.fromkeys(others, is_dry), others) | {members.rank: is_dry}
        givers = [rank for place, rank in enumerate(ranks) if not dry_flags[place][0]]
        return work(members, ranks, givers or ranks)

    return run


def start_among_survivors(
    comm: Communicator, work: Callable[..., T], inputs: Sequence[Tensor]
) -> Request[T]:
    """Start the collective ``work(members, ranks, givers, *inputs)`` on the ranks that are alive.

    ``members`` is their communicator, ``ranks`` their ranks in ``comm``, and ``givers`` those whose
    inputs count (see :func:`with_givers`). If a rank is lost meanwhile, ``work`` is repeated
    without it. On completion ``comm.members`` is set to the givers, so that the caller knows how
    many ranks have contributed. With CUDA inputs the call blocks.
    """
    copies = [x.detach().clone() for x in inputs]  # an attempt may be repeated
    run = with_givers(
        comm, lambda members, ranks, givers: (work(members, ranks, givers, *copies), givers)
    )

    def finish(outcome: tuple[T, Sequence[int]]) -> T:
        result, givers = outcome
        comm._members = tuple(givers)
        return result

    return _surviving.start(
        comm,
        lambda ops, _, ranks: run(comm._group(ops), ranks),
        (),
        finish,
        blocking=any(x.is_cuda for x in copies),
    )


def find_sender(root: int, givers: Sequence[int]) -> int:
    """Return the rank that sends for a root: the lowest giver, if the root is none."""
    return root if root in givers else givers[0]


def check_not_alone(comm: Communicator, operation: str, line: str) -> None:
    """Warn if a collective that combines the values of all ranks is called during replay.

    A restarted rank replays the script up to the step of the others without communicating, so such
    a call lacks the values of the other workers (model replicas). ``line`` describes the call site.
    A ``# dectool:`` comment on the script's line silences the warning.
    """
    if not (operation.startswith(_COMBINING) and is_alone(comm)):
        return
    rank = _state.current()
    # Calls within this worker, such as FSDP's or a sharded optimizer's, only serve the replayed
    # step, whose result is discarded. `kept_lines` has the script's lines whose collectives were
    # confined to the worker.
    worker_ranks = rank.sharded.own._list_world_ranks() if rank.sharded else [rank.comm.rank]
    if {*comm._list_world_ranks()} <= {*worker_ranks} or line in rank.kept_lines:
        return
    # A framework's own calls need no warning, since its counters are restored. Accelerate is the
    # exception: it only passes on the script's calls. `THROUGH` marks a call site at which the
    # script calls a library that makes the collective.
    is_framework_call = THROUGH in line and f"{THROUGH}accelerate" not in line
    if not is_framework_call and read_marker() is None:
        from dectool.optim._engine._registry import get_registry

        advice = get_registry(rank.comm).advice
        warn_of_missing_values(rank.comm.rank, operation, line, advice)
