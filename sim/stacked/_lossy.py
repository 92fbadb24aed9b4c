"""The operations of the stacked backend, with messages that are lost at random.

Invariant: values, times and the fault report are bitwise those of "sim" with ``missing="self"``.
That is possible because such a loss depends on the link and the message's number, not on time.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, final
from weakref import WeakKeyDictionary

import numpy as np

from dectool.communicator.altered._operations import UNCHANGED
from dectool.communicator.arrays._packing import Buffer, Layout, row_bytes
from dectool.communicator.operations import Operations, Started
from dectool.sim.faults._counters import Account
from dectool.sim.faults._plan import LOST_AT_RANDOM, FaultPlan, draw_loss
from dectool.sim.stacked._clocks import MessageEdges
from dectool.sim.stacked._operations import ByRows, average_rows, done
from dectool.sim.stacked._plan import StackedPlan

if TYPE_CHECKING:
    from numpy.typing import NDArray

# Under this policy, collectives are sent again until they arrive.
_UNCHANGED = (UNCHANGED - {"pair_plan"}) | {
    "allgather", "allreduce", "broadcast", "complete", "pack_collective", "pack_resident", "site",
    "survivors", "training", "wait",
}  # fmt: skip
_AHEAD = 64
"""Messages of a link that are drawn at once; a call costs as much as thousands of draws."""
_DRAW = np.dtype([("edge", np.intp), ("stream", np.uint64), ("probability", np.float64)])


class _Tolerant(NamedTuple):
    """A plan, and buffers with the row to use for each edge whose message is lost."""

    plan: StackedPlan
    substitutes: Sequence[Any]


@final
class LossyRows:
    """Stands for :class:`ByRows`; see there for the methods.

    Args:
        rows: The backend's operations.
        faults: A plan that has only ``MessageLoss``.
        detection: Time after which a receiver knows that a message is lost [s].
        refuse: Ends the run, given the reason: any other operation or policy.
    """

    def __init__(
        self, rows: ByRows, faults: FaultPlan, detection: float, refuse: Callable[[str], NoReturn]
    ) -> None:
        self._rows = rows
        self._faults = faults
        self._detection = detection
        self._refuse = refuse
        # The two tables have a column for each link that was used, and room for more.
        self._links: dict[tuple[int, int], int] = {}
        self._counts = np.zeros((3, 0), np.int64)  # messages sent, messages lost, bytes lost
        self._is_lost = np.zeros((_AHEAD, 0), bool)
        self._columns: WeakKeyDictionary[MessageEdges, NDArray[np.intp]] = WeakKeyDictionary()

    def __getattr__(self, name: str) -> Any:
        if name in _UNCHANGED:
            return getattr(self._rows, name)
        if name.startswith("_"):
            raise AttributeError(name)
        self._refuse(f"uses {name} while messages are lost")

    @property
    def account(self) -> Account:
        """The lost messages."""
        account = Account()
        _, counts, sizes = self._counts.tolist()
        for (source, dest), count, nbytes in zip(self._links, counts, sizes, strict=False):
            if count:
                account.lose(source, dest, LOST_AT_RANDOM, nbytes, count)
        return account

    @property
    def missing(self) -> str:
        """The policy for lost messages."""
        return "self"

    @missing.setter
    def missing(self, policy: str) -> None:
        self.tolerating(None, policy)

    def tolerating(self, plan: Any, missing: Any) -> Any:
        """Return the plan, with the rows for lost messages if the call has them."""
        if not isinstance(missing, str):
            self._rows.check_rows(missing, len(plan.edges), "edges")
            return _Tolerant(plan, missing)
        if missing != "self":
            self._refuse("has another policy for lost messages")
        return plan

    _laplacian = Operations._laplacian

    def average_value(self, x: Any, plan: StackedPlan) -> None:
        """Decline the shortcut, which loses nothing."""

    def average(
        self, buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan, out: Any = None
    ) -> Sequence[Buffer]:
        """Return W @ X, in which a rank's own value takes the place of each lost one."""
        return self._rows.complete(self.start_average(buffers, layout, plan))

    def start_average(
        self, buffers: Sequence[Buffer], layout: Layout, plan: StackedPlan
    ) -> Started:
        """Start an :meth:`average`."""
        if plan.factors is not None:
            self._refuse("uses dst_weights while messages are lost")
        lost, times = self._exchange(buffers, plan)
        matrix = copy.copy(plan.matrix)
        matrix.indices = matrix.indices.copy()
        matrix.indices[plan._off_diagonal.nonzero()[0][lost]] = plan.edges.targets[lost]
        return done(average_rows(buffers, layout, StackedPlan(matrix)), times)

    def start_gather(
        self, buffers: Sequence[Any], layout: Layout, plan: StackedPlan | _Tolerant
    ) -> Started:
        """Return one row per edge: the value of its source, or a substitute if that is lost."""
        if not isinstance(plan, _Tolerant):
            plan = _Tolerant(plan, [buffer[plan.edges.targets] for buffer in buffers])
        lost, times = self._exchange(buffers, plan.plan)
        received = [buffer[plan.plan.edges.sources] for buffer in buffers]
        for rows, substitutes in zip(received, plan.substitutes, strict=True):
            rows[lost] = substitutes[lost]
        return done(received, times)

    def _exchange(
        self, buffers: Sequence[Buffer], plan: StackedPlan
    ) -> tuple[NDArray[np.intp], Any]:
        """Send the rows; return the edges that lose theirs, and when each rank knows of all."""
        self._rows.check_rows(buffers, self._rows.size, "ranks")
        edges, nbytes = plan.edges, row_bytes(buffers)
        if (links := self._columns.get(edges)) is None:
            links = self._columns[edges] = self._find_columns(edges)
        sent, lost_messages, lost_bytes = self._counts
        numbers = sent[links]
        turns = numbers % _AHEAD
        if len(due := (turns == 0).nonzero()[0]):
            self._is_lost[:, links[due]] = self._draw_ahead(edges, due, numbers[due])
        is_lost = self._is_lost[turns, links]
        (lost,) = is_lost.nonzero()
        sent[links] = numbers + 1
        lost_messages[links[lost]] += 1
        lost_bytes[links[lost]] += nbytes
        delays = is_lost * self._detection if self._detection and len(lost) else None
        return lost, self._rows.clock.clocks.exchange(edges, nbytes, delays)

    def _find_columns(self, edges: MessageEdges) -> NDArray[np.intp]:
        """Return the column of each edge in the tables, to which new links are added."""
        pairs = zip(edges.sources.tolist(), edges.targets.tolist(), strict=True)
        links = [self._links.setdefault(pair, len(self._links)) for pair in pairs]
        if len(self._links) > self._counts.shape[1]:
            added = (0, 0), (0, len(self._links))
            self._counts, self._is_lost = np.pad(self._counts, added), np.pad(self._is_lost, added)
        return np.array(links, np.intp)

    def _draw_ahead(self, edges: MessageEdges, due: Any, numbers: Any) -> NDArray[np.bool_]:
        """Return which messages from ``numbers`` on the due edges lose, shape (_AHEAD, due)."""
        ends = edges.sources[due].tolist(), edges.targets[due].tolist()
        losses = map(self._faults.get_losses, *ends, strict=True)
        draws = np.array([(edge, *one) for edge, each in enumerate(losses) for one in each], _DRAW)
        ahead = (numbers[draws["edge"]] + np.arange(_AHEAD)[:, None]).astype(np.uint64)
        turns, struck = draw_loss(draws["stream"], draws["probability"], ahead).nonzero()
        is_lost = np.zeros((_AHEAD, len(due)), bool)
        is_lost[turns, draws["edge"][struck]] = True
        return is_lost
