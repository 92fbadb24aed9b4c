"""A program's collectives among the surviving ranks, as requests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, cast

from dectool._utils._text import listing
from dectool._utils._types import T
from dectool.communicator._request import Request
from dectool.communicator.arrays._devices import are_on_device
from dectool.communicator.arrays._packing import Borrowed, Buffer, Scratch, own
from dectool.communicator.operations._survivors import Fallible
from dectool.errors import PeerLostError

if TYPE_CHECKING:
    from dectool.communicator._communicator import Communicator


def start(
    comm: Communicator,
    work: Callable[[Any, Sequence[Buffer], Sequence[int]], Any],
    buffers: Sequence[Buffer],
    finish: Callable[[Any], T],
    *,
    blocking: bool = False,
    only_reads: bool = False,
    needs: Sequence[int] = (),
    alone: Callable[[Sequence[Buffer]], Any] | None = None,
) -> Request[T]:
    """Start a collective that is repeated among fewer ranks if one fails.

    Args:
        comm: The communicator.
        work: The collective, from the members' operations, buffers that it may overwrite, and the
            members' ranks.
        buffers: This rank's values, which are kept until the commit: as a copy, unless they are
            scratch or borrowed.
        finish: Turns the result of ``work`` into that of the request.
        blocking: Whether it is complete on return.
        only_reads: Whether ``work`` takes borrowed buffers, which saves a copy in each attempt.
        needs: Ranks without which there is no result; then all members raise a ``PeerLostError``.
        alone: With ``needs``, a result from its own buffers for a rank that has not rejoined yet.
    """
    ops = cast(Fallible, comm._operations)
    kept = Borrowed(buffers if type(buffers) is Borrowed else ops.snapshot(buffers))
    if ops.rejoining:
        ops.note_solo_collective()
    training = comm._operations.training  # None under a channel
    is_alone = ops.rejoining or (training is not None and training.has_left)

    def attempt(members: Fallible, ranks: Sequence[int]) -> Any:
        if is_alone and alone is not None:
            return alone(own(kept))
        if not set(needs) <= set(ranks):
            return None
        borrows = only_reads and not are_on_device(kept)
        return work(members, kept if borrows else Scratch(ops.snapshot(kept)), ranks)

    def conclude(outcome: tuple[Any, Sequence[int]]) -> T:
        result, ranks = outcome
        comm._members = tuple(ranks)
        if not is_alone and (lost := [str(rank) for rank in needs if rank not in ranks]):
            raise PeerLostError(
                f"rank {ops.rank}: this collective needs the value of rank {listing(lost)}, and "
                f"only ranks {list(ranks)} are left; use allreduce, or catch PeerLostError"
            )
        return finish(result)

    if blocking or are_on_device(kept):  # all ranks must call NCCL in the same order
        outcome = ops.survivors.run(ops, "a collective", attempt)
        return Request(comm, (), lambda _: conclude(outcome))
    pending = ops.survivors.start(ops, "a collective", attempt)
    return Request(comm, [pending], lambda outcomes: conclude(outcomes[0]))
