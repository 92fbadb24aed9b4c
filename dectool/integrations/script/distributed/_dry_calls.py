"""Tells replay where a script calls a collective, and keeps dry values out of its results.

Invariant: until the iteration of its last dry step has ended, a rank counts as lost in the results
of the script's collectives. Once it has rejoined, it receives those results like any member.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import cast

import numpy as np
from torch import Tensor

from dectool._training.replay._collectives import (
    CollectiveRecord,
    RecordFiles,
    ScriptCall,
)
from dectool._utils._types import T
from dectool.communicator import Communicator, Request, _survivor_requests
from dectool.communicator.operations._membership import Reliable
from dectool.communicator.operations._survivors import RETURNS, Fallible
from dectool.errors import AdviceWarning, ContractError, PeerLostError
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import (
    THROUGH,
    calling_line,
    innermost_line,
    is_scripts_collective,
    read_marker,
)

Work = Callable[[Communicator, Sequence[int], Sequence[int]], T]
"""A repeatable collective, from the survivors, their ranks in the group, and the givers."""

_GATHERS = ("allgather", "all_gather", "gather", "alltoall", "all_to_all")
"""The beginnings of the names of the operations whose result has an entry for each rank."""
_SUMS = ("allreduce", "reduce")
_MARK = "end the line with `# dectool: metric`"

_called: set[str] = set()
"""The script's unmarked lines that have combined the values of all ranks."""
_warned: set[str] = set()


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
        others = [group_rank for group_rank in range(members.size) if group_rank != members.rank]
        dry_flags = members.exchange(dict.fromkeys(others, is_dry), others) | {members.rank: is_dry}
        givers = [rank for group_rank, rank in enumerate(ranks) if not dry_flags[group_rank][0]]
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

    return _survivor_requests.start(
        comm,
        lambda ops, _, ranks: run(comm._group(ops), ranks),
        (),
        finish,
        blocking=any(x.is_cuda for x in copies),
    )


def find_sender(root: int, givers: Sequence[int]) -> int:
    """Return the rank that sends for a root: the lowest giver, if the root is none."""
    return root if root in givers else givers[0]


def check_call(comm: Communicator, operation: str, line: str) -> Callable[[Sequence[int]], None]:
    """Check a collective whose result may lack the values of other ranks; ``line`` is its site.

    A ``# dectool:`` comment on the script's line accepts such a result. So do the calls of
    frameworks, which restore their own counters, and of PyTorch's layers.

    Returns:
        A function to call with the ranks that have contributed to this rank's result. It raises a
        ``PeerLostError`` if that is a gather with a stand-in.

    Raises:
        ContractError: The rank is replaying the script alone.
    """
    is_gather = operation.startswith(_GATHERS)
    is_combining = is_gather or operation.startswith(_SUMS)
    if not (is_combining and comm._operations.survives and _needs_other_workers(comm, line)):
        return lambda givers: None
    rank = _state.current().comm.rank
    is_from_script = is_scripts_collective()

    def object_to(kind: type[Exception], text: str) -> None:
        if is_from_script:
            raise kind(text)
        if line not in _warned:
            _warned.add(line)
            warnings.warn(text, RuntimeWarning, stacklevel=1)

    def check_givers(givers: Sequence[int]) -> None:
        if is_gather and len(givers) < comm.size and not is_alone(comm):
            lost = [
                k
                for group_rank, k in enumerate(comm._list_world_ranks())
                if group_rank not in givers
            ]
            object_to(
                PeerLostError,
                f"the {operation} at {line} lacks the values of the lost ranks {lost}; if the "
                f"result is only logged, {_MARK}, or else pass --missing error",
            )

    if is_alone(comm):
        from dectool.optim._engine._registry import get_registry

        object_to(
            ContractError,
            f"rank {rank} is catching up, so the {operation} at {line} gets only its own value; "
            f"if the result is only logged, {_MARK}. If the script keeps something of it, such as "
            "a count of tokens or the best validation loss, also put that in a dict and "
            f"{get_registry(_state.current().comm).advice}",
        )
    elif is_from_script and line not in _called:
        _called.add(line)
        _announce(comm, operation, line)
    return check_givers


def _needs_other_workers(comm: Communicator, line: str) -> bool:
    """Return whether the script may depend on the values that a call gets from other workers."""
    rank = _state.current()
    # Calls within this worker, such as FSDP's or a sharded optimizer's, only serve its own step.
    # `kept_lines` has the script's lines whose collectives were confined to the worker.
    worker_ranks = rank.sharded.own._list_world_ranks() if rank.sharded else [rank.comm.rank]
    if {*comm._list_world_ranks()} <= {*worker_ranks} or line in rank.kept_lines:
        return False
    # `THROUGH` marks a line that calls a framework. Accelerate only passes the script's calls on.
    is_framework_call = THROUGH in line and f"{THROUGH}accelerate" not in line
    return not is_framework_call and read_marker() is None


def _announce(comm: Communicator, operation: str, line: str) -> None:
    """Name a line that a fault would make raise; only the group's first live rank does."""
    is_gather = operation.startswith(_GATHERS)
    can_fail = cast(Fallible, comm._operations).can_shrink if is_gather else can_rejoin(comm)
    if can_fail and {*range(comm.rank)} <= {*comm.gone}:
        event = "a rank is lost" if is_gather else "a restarted rank replays it"
        warnings.warn(
            f"the {operation} at {line} needs the values of all ranks, and will raise an error if "
            f"{event}; if its result is only logged, or kept in a registered object, {_MARK}",
            AdviceWarning,
            stacklevel=1,
        )
