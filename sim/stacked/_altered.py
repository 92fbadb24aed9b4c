"""The operations of the stacked backend, with every value from another rank altered.

Each receiver's values are altered in the same order as on "sim": when the program waits for them,
by source, and then by array. Only the order among the receivers differs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, final

import numpy as np

from dectool.communicator.altered._alteration import Alteration
from dectool.communicator.altered._operations import UNCHANGED, Altered
from dectool.communicator.altered._reductions import Value
from dectool.communicator.arrays._packing import Layout, own as copy_buffers
from dectool.communicator.operations import Started
from dectool.communicator.operations._collectives import reduce_rows
from dectool.sim.stacked._clocks import MessageEdges

if TYPE_CHECKING:
    from dectool.communicator.compressed._coded import Coded
    from dectool.sim.stacked._operations import ByRows
    from dectool.sim.stacked._plan import StackedPlan

_UNCHANGED = UNCHANGED | {
    "complete", "pack_collective", "pack_resident", "site", "survivors", "training", "wait",
}  # fmt: skip


@final
class AlteredRows(Altered):
    """Stands for :class:`ByRows`; see there for the methods.

    Args:
        honest: The backend's operations.
        alteration: What happens to each value.
        refuse: Ends the run, given the reason: any other operation, or an error of the alteration.
    """

    honest: ByRows
    _refuse: Callable[[str], NoReturn]

    def __init__(
        self, honest: ByRows, alteration: Alteration, refuse: Callable[[str], NoReturn]
    ) -> None:
        vars(self).update(honest=honest, alteration=alteration, _refuse=refuse)

    def __getattr__(self, name: str) -> Any:
        if name in _UNCHANGED:
            return getattr(self.honest, name)
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse(f"uses {name} with a channel")

    def average_value(self, x: Any, plan: StackedPlan) -> None:
        """Decline the shortcut, which has no messages to alter."""

    def average(
        self, buffers: Value, layout: Layout, plan: StackedPlan, out: Value | None = None
    ) -> Value:
        """Return the weighted sums of each rank's value and the altered ones, in new buffers."""
        return self.honest.complete(self.start_average(buffers, layout, plan))

    def start_average(self, buffers: Value, layout: Layout, plan: StackedPlan) -> Started:
        """Start an :meth:`average`."""
        if plan.factors is not None or plan.alone is not None:
            self._refuse("uses pairs or dst_weights with a channel")
        mine = copy_buffers(buffers)
        pending, finish = self.start_gather(buffers, layout, plan)
        return pending, lambda got: self.honest.mix(finish(got), layout, plan, mine)

    def start_gather(self, buffers: Value, layout: Layout, plan: StackedPlan) -> Started:
        """Return one altered row per edge."""
        return self._alter_later(self.honest.start_gather(buffers, layout, plan), layout, plan)

    def start_scatter(self, buffers: Value, layout: Layout, plan: StackedPlan) -> Started:
        """Send a row along each edge; return the altered rows."""
        return self._alter_later(self.honest.start_scatter(buffers, layout, plan), layout, plan)

    def start_coded_gather(
        self, coded: Coded, plan: StackedPlan, operation: str, own: Value | None = None
    ) -> Started:
        """Return one decompressed and then altered row per edge."""
        started = self.honest.start_coded_gather(coded, plan, operation, own)
        return self._alter_later(started, coded.layout, plan)

    def allreduce(self, buffers: Sequence[Any], layout: Layout, op: str, algorithm: str) -> Value:
        """Return each rank's reduction of altered terms; the honest one if no term changes."""
        results: Sequence[Any] = copy_buffers(self.honest.allreduce(buffers, layout, op, algorithm))
        size = self.honest.size
        for dest in range(size):
            terms = [buffer.copy() for buffer in buffers]
            edges = MessageEdges(np.arange(size), np.full(size, dest))
            self._alter(self.alteration, terms, layout, edges)
            if any(new.tobytes() != old.tobytes() for new, old in zip(terms, buffers, strict=True)):
                for result, rows, dtype in zip(results, terms, layout.dtypes, strict=True):
                    result[dest] = reduce_rows([*rows], op, dtype)
        return results

    def _alter_later(self, started: Started, layout: Layout, plan: StackedPlan) -> Started:
        pending, finish = started
        alteration = self.alteration.frozen()
        return pending, lambda got: self._alter(alteration, finish(got), layout, plan.edges)

    def _alter(
        self, alteration: Alteration, rows: Value, layout: Layout, edges: MessageEdges
    ) -> Value:
        try:
            alteration.apply_to_rows(rows, layout, edges.sources.tolist(), edges.targets.tolist())
        except Exception as error:  # it belongs to one rank, whose program may catch it
            self._refuse(f"has a channel that raises {error!r}")
        return rows
