"""Collectives that take the time that a fabric has measured for them.

The data move by the usual messages, so results are bitwise identical to those on any other
network, and faults strike as usual. But those messages take no time; :mod:`.fabric._meetings`
supplies it. Meta tensors have no data, and need no messages.
"""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dectool._kernels._casts import is_half
from dectool.communicator import ByMessages, Channel, Clock, Pending
from dectool.communicator.arrays._packing import Buffer, Layout, Phantom, own
from dectool.communicator.operations import _collectives, _rounds
from dectool.sim.fabric._collective_calls import CollectiveCall


def narrow_bytes(buffers: Sequence[Buffer], layout: Layout) -> int:
    """Return the size of partial sums, with those of half precision in their own dtype [byte]."""
    if len(buffers) != len(layout.dtypes):
        return sum(buffer.nbytes for buffer in buffers)
    return sum(
        buffer.nbytes // 2 if buffer.itemsize == 4 and is_half(dtype) else buffer.nbytes
        for buffer, dtype in zip(buffers, layout.dtypes, strict=True)
    )


class CollectiveClock(Clock):
    """A virtual clock that can time a collective as a whole.

    Attributes:
        calibrated: Whether collectives must :meth:`join`: they are measured, or run on GPUs.
    """

    calibrated: bool

    @abc.abstractmethod
    def join(self, call: CollectiveCall) -> Pending | None:
        """Enter a collective. If it is measured, return its receipt and stop timing messages."""

    @abc.abstractmethod
    def leave(self, receipt: Pending | None) -> None:
        """Time messages again, and wait for the end of the collective unless it has failed."""

    def note_collective_end(self, *, is_empty: bool) -> None:
        """Note the end of any collective; one of meta tensors is empty if it is measured."""


class Calibrated(ByMessages):
    """Operations of a simulated rank, whose network may have measured collectives."""

    clock: CollectiveClock

    def run_rounds(
        self,
        rounds: _rounds.Rounds,
        buffers: Sequence[Buffer],
        dtypes: Sequence[str],
        op: str | None,
        operation: str,
        layout: Layout | None = None,
        cuts: Sequence[Any] | None = None,
    ) -> Sequence[Buffer]:
        """Run a collective; measurements apply to the algorithm that ``"auto"`` selects."""
        if not self.clock.calibrated:
            return super().run_rounds(rounds, buffers, dtypes, op, operation, layout, cuts)
        work = partial(super().run_rounds, rounds, buffers, dtypes, op, operation, layout, cuts)
        default = _collectives.default_allreduce(self, op or "", buffers)
        if operation not in (default, "allgather"):
            return work()
        empty = not self.loses and all(isinstance(buffer, Phantom) for buffer in buffers)
        name = "allreduce" if operation == default else operation
        return self._run_timed(
            name, buffers, layout, work, partial(own, buffers) if empty else work
        )

    def reduce_scatter(
        self, buffers: Sequence[Buffer], layout: Layout, op: str
    ) -> Sequence[Buffer]:
        """Return the reduction of all ranks' rows for this one."""
        work = partial(super().reduce_scatter, buffers, layout, op)
        return self._run_timed("reduce_scatter", buffers, layout, work, work)

    def alltoall(self, buffers: Sequence[Buffer], layout: Layout) -> Sequence[Buffer]:
        """Send row i to rank i; return one row per rank, as sent to this one."""
        work = partial(super().alltoall, buffers, layout)
        return self._run_timed("alltoall", buffers, layout, work, work)

    def round(
        self,
        data: Sequence[Buffer],
        steps: Sequence[_rounds.Round],
        layout: Layout | None,
        channel: Channel,
    ) -> list[Any]:
        """Run a round, and spend the time of its sum."""
        received = super().round(data, steps, layout, channel)
        if self.clock.times_sums and received and steps[0].reduces:
            self.clock.spend("sum", received[0].nbytes)
        return received

    def _run_timed(
        self,
        operation: str,
        buffers: Sequence[Buffer],
        layout: Layout | None,
        on_links: Callable[[], Sequence[Buffer]],
        untimed: Callable[[], Sequence[Buffer]],
    ) -> Sequence[Buffer]:
        receipt = None
        if self.clock.calibrated and self.size > 1:
            channel = (*self.context, operation, self.count(f"calibrated {operation}"))
            ranks, nbytes = self._members or range(self.size), sum(b.nbytes for b in buffers)
            narrow = nbytes if layout is None else narrow_bytes(buffers, layout)
            receipt = self.clock.join(
                CollectiveCall(ranks, channel, operation, nbytes, layout, narrow)
            )
        if receipt is None:
            result = on_links()
        else:
            try:
                result = untimed()
            except Exception:
                self.clock.leave(None)
                raise
            self.clock.leave(receipt)
        is_empty = untimed is not on_links and any(isinstance(b, Phantom) for b in buffers)
        self.clock.note_collective_end(is_empty=is_empty)
        return result
