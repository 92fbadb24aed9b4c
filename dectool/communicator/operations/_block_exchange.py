"""The transfers of a compressed mean on devices: NCCL's collectives, or else messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, final

from dectool.communicator.arrays._arrays import Leaf
from dectool.communicator.arrays._devices import OnDevice, Targets
from dectool.communicator.arrays._packing import Layout, Message, same_layout

if TYPE_CHECKING:
    from dectool.communicator.operations._group import GroupMember


@final
class RankExchange:
    """A :class:`BlockExchange` among some ranks of a communicator.

    Args:
        ops: Operations of this rank.
        ranks: The ranks that take part.
        compressor: Name of the compressor, which the ranks compare.
        layout: Layout of the uncompressed value, likewise.
        number: Number of the call.
        before_gather: Called between the two exchanges.
    """

    def __init__(
        self,
        ops: GroupMember,
        ranks: Sequence[int],
        compressor: str,
        layout: Layout,
        number: int,
        before_gather: Callable[[], None] = lambda: None,
    ) -> None:
        self._before_gather = before_gather
        self._ops = ops
        self._ranks = ranks
        self._me = ranks.index(ops.rank)
        self._code = f"{compressor} of {layout}", layout.signature
        self._number = number
        self._group = ops
        if len(ranks) < ops.size:
            self._group = ops.subgroup(ranks, (*ops.context, "between nodes"))

    def scatter(self, sent: Any, received: Any, sizes: Sequence[int]) -> None:
        if self._ops.has_native_collectives([sent]):
            self._group.native_alltoall([sent], [received], _describe(self._code, sent.nbytes))
            return
        outgoing = [sent[k][:size] for k, size in enumerate(sizes)]
        incoming = [received[k][: sizes[self._me]] for k in range(len(sizes))]
        incoming[self._me][...] = outgoing[self._me]
        self._exchange("scatter", [self._wrap((row,)) for row in outgoing], incoming)

    def gather(self, rows: Any, sizes: Sequence[int]) -> None:
        self._before_gather()
        if self._ops.has_native_collectives([rows]):
            self._group.native_in_place([rows], _describe(self._code, rows.nbytes), reduces=False)
            return
        blocks = [rows[k][:size] for k, size in enumerate(sizes)]
        self._exchange("gather", [self._wrap((blocks[self._me],))] * len(sizes), blocks)

    def _wrap(self, buffers: Sequence[Any]) -> Message:
        return Message(buffers, _describe(self._code, buffers[0].nbytes))

    def _exchange(
        self, phase: str, outgoing: Sequence[Message], incoming: Sequence[OnDevice]
    ) -> None:
        """Send each other rank its message, and receive one from it into its buffer."""
        ops = self._ops
        channel = (*ops.context, f"allreduce(compressed, {phase})", self._number)
        others = [(k, rank) for k, rank in enumerate(self._ranks) if k != self._me]
        sends = [(rank, outgoing[k]) for k, rank in others]
        likes = [(rank, self._wrap(Targets((incoming[k],)))) for k, rank in others]
        messages = ops.wait(ops.exchange(sends, likes, channel, outgoing[self._me]))
        for (k, rank), message in zip(others, messages, strict=True):
            expected = _describe(self._code, incoming[k].nbytes)
            same_layout(expected, message.layout, f"rank {ops.rank} and rank {rank}")
            incoming[k][...] = message.buffers[0]  # no copy if it was received in place


@lru_cache(maxsize=4096)
def _describe(code: tuple[str, Any], nbytes: int) -> Layout:
    return Layout((Leaf("numpy", "uint8", (nbytes,)),), None, code)
