"""The neighbor operations of one rank or of all, with an inbox for each exchange of a step."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, cast, final

import numpy as np

from dectool._utils._types import Array, Ints
from dectool.communicator.altered._access import unaltered
from dectool.communicator.arrays._arrays import BFLOAT16
from dectool.communicator.arrays._packing import Layout, own as copy_buffers, pack
from dectool.communicator.imperfect._inbox import InBlocks, Inbox, Rings, check_transit
from dectool.communicator.operations import Operations
from dectool.communicator.operations._plans import kept_plan
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.topology import Topology
from dectool.topology.schedules._links import Links
from dectool.topology.schedules._side_by_side import repeat_indices

if TYPE_CHECKING:
    from dectool.communicator import Communicator
    from dectool.communicator.compressed._coded import Coded
    from dectool.communicator.operations import ByMessages, Started

_Value = Sequence[Any]
Saved = dict[str, Array]
"""The arrays of all inboxes, each named by the position of its exchange."""

CALLERS: ContextVar[Sequence[Any]] = ContextVar("callers", default=())
"""The waiting greenlets of a step, if an operation is called in their place."""

_PAIR = pack(np.ones(2))[1]
_UNCHANGED = (
    "backend", "clock", "context", "count", "gone", "lead", "local_size", "missing", "network",
    "one_by_one", "pack", "per_rank", "rejoining", "restarts", "size", "survives", "survivors",
    "wait",
)  # fmt: skip
"""The attributes of :class:`Operations` that involve no other rank."""


class _Plan(NamedTuple):
    """The backend's plan of a graph, its edges and out-degrees, and a call's ``missing``."""

    honest: Any
    rings: Rings
    degrees: Any
    missing: Any = None
    factors: None = None


class _Call(NamedTuple):
    """An exchange: its position in the step, what stands for missing rows, and the local value."""

    position: int
    rule: str
    substitutes: Any
    plan: _Plan
    layout: Layout
    own: Any


@final
class ImperfectOperations:
    """Stands for the :class:`Operations` of a communicator in a step; see those for the methods.

    Args:
        comm: The communicator.
        links: The network.
        lines: The calling lines of each exchange so far, by rank and position.

    Attributes:
        is_idle: Whether the rank skips this step, or for each rank; ``None`` if none ever does.
    """

    def __init__(self, comm: Communicator, links: Links, lines: dict[Any, Any]) -> None:
        self.honest: Any = comm._operations
        vars(self).update({name: getattr(self.honest, name) for name in _UNCHANGED})
        self.is_idle: Any = None
        self._bare = cast("ByMessages", unaltered(comm)._operations)  # or those of "stacked"
        self._links = links
        self._lines = lines
        self._rank = None if self.lead else int(comm.rank)
        self._ranks = np.arange(self.lead[0]) if self._rank is None else np.array([self._rank])
        # A bound method would form a cycle, which keeps the messages in transit after the run.
        self._activity = InBlocks(partial(_list_idle, links, self._ranks), len(self._ranks))
        self._plans: dict[int, tuple[Topology, _Plan]] = {}
        self._rings: dict[bytes, Rings] = {}
        self._inboxes: dict[int, Inbox] = {}
        self._k = self._calls = self._open = 0

    def __getattr__(self, name: str) -> Any:
        if name in ("rank", "ready"):
            return getattr(self.honest, name)
        self._refuse("uses a collective, a window, a group, or peers or weights of its own")

    def _refuse(self, what: str) -> NoReturn:
        raise UnsupportedOperation(
            f"step {self._k} {what}, which topology.imperfect does not support; see the guide "
            "'Delays and packet loss' for what it serves, and for faults= and network="
        )

    # -- steps -----------------------------------------------------------------------------------

    def begin(self, k: int) -> None:
        """Start step k; call it from the frame that calls the algorithm."""
        self._k = k
        self._calls = self._open = 0
        self._top = id(sys._getframe(1))
        if self._links.has_idle:
            (is_idle,) = self._activity[k]
            self.is_idle = is_idle if self.lead else bool(is_idle[0])
            self._messages: Any = 0
        if self._links.has_idle or not self.lead:
            self._bytes_before = self._bytes = self.clock.bytes_sent

    def end(self) -> None:
        """Let messages arrive for the exchanges that were skipped, and correct the counts."""
        if self._open:
            self._refuse("leaves a request for a later step")
        if "elapsed" in self.clock.work:
            self._refuse("takes seconds with comm.elapse")
        if not self.missing == self.honest.missing == "error":
            self._refuse("sets comm.missing")
        self._meet_neighbors(exchanges=False)
        for position in range(self._calls, len(self._inboxes)):
            self._inboxes[position].take_step(self._k, None)
        if self.is_idle is not None and not self._links.idle_sends:
            nbytes = self.clock.bytes_sent - self._bytes_before
            self.clock._discount(self.is_idle * nbytes, self.is_idle * self._messages)

    def check_rules(self) -> None:
        """Raise if the steps so far have had fewer exchanges than there are rules."""
        count, rules = len(self._inboxes), self._links.rules
        if 0 < count < len(rules):
            raise UnsupportedOperation(
                f"receive={rules} has one rule for each exchange of a step, but the steps make "
                f"only {count}; a tuple of arrays in one call is one exchange"
            )

    def _meet_neighbors(self, *, exchanges: bool) -> None:
        """Raise unless the neighbors also exchange now, or also end the step.

        Otherwise a rank would wait forever, or take the message of another step.
        """
        if self.lead:
            return
        if self.clock.bytes_sent != self._bytes:
            self._refuse("communicates through a group or a window")
        ops, graph = self._bare, self._links.graph
        (answers,) = ops.complete(ops.start_gather(*pack(np.array([exchanges])), ops.plan(graph)))
        count = graph.out_degree(ops.rank)
        self.clock._discount(count, count)
        self._note_sent()
        if np.any(answers != exchanges):
            self._refuse(
                "has an exchange on only some ranks, as after a branch on the rank's data or on a "
                "counter in its state (branch on grad.step instead)"
            )

    def save(self, k: int) -> Saved:
        """Return the messages in transit before step k."""
        return {
            f"{position}/{name}": array
            for position, inbox in self._inboxes.items()
            for name, array in inbox.save(k).items()
        }

    def load(self, saved: Mapping[str, Array], k: int) -> None:
        """Continue from the joined results of :meth:`save` of all ranks."""
        parts: dict[int, Saved] = {}
        for key, array in saved.items():
            position, name = key.split("/")
            parts.setdefault(int(position), {})[name] = array
        self._inboxes = {
            position: Inbox.load(self._find_rings(part["edges"]), part, k, self._links)
            for position, part in parts.items()
        }

    # -- plans -----------------------------------------------------------------------------------

    def plan(self, graph: Topology) -> _Plan:
        """Return the plan of a graph whose edges are links of the network."""
        return kept_plan(self._plans, graph, lambda: self._create_plan(graph))

    def _create_plan(self, graph: Topology) -> _Plan:
        base = self._links.graph
        edges = np.arange(len(base._edge_ends[0]))
        if graph is not base:
            known, wanted = (
                ends[0] * base.size + ends[1] for ends in (base._edge_ends, graph._edge_ends)
            )
            edges = edges[np.isin(known, wanted)]
            if len(edges) < len(wanted):
                self._refuse(f"uses {graph.name}, with edges that are no links of {base.name}")
        degrees = graph.out_degrees if self._rank is None else graph.out_degree(self._rank)
        if runs := len(self._links.seeds):
            edges = repeat_indices(edges, len(base._edge_ends[0]), runs)
            degrees = np.tile(degrees, runs)
        return _Plan(self.honest.plan(graph), self._find_rings(edges), degrees)

    def _find_rings(self, edges: Ints) -> Rings:
        """Return the rings of those edges that lead to this object's ranks."""
        if self._rank is not None:
            edges = edges[self._links.graph._edge_ends[0][edges] == self._rank]
        if (key := edges.tobytes()) not in self._rings:
            self._rings[key] = Rings(self._links, edges)
        return self._rings[key]

    def tolerating(self, plan: _Plan, missing: Any) -> _Plan:
        """Return the plan with the rule, or the substitute rows, of one call."""
        if not isinstance(missing, str):
            self._bare.check_rows(missing, len(plan.rings.edges), "edges")
            missing = copy_buffers(missing)
        elif missing == "error":
            self._refuse("passes missing='error'")
        return plan._replace(missing=missing)

    # -- operations ------------------------------------------------------------------------------

    def pack_resident(self, x: Any, dtypes: Any, rows: int = 0) -> Any:
        """Return buffers on the host."""
        return self.honest.pack(x, rows)

    def mix(self, edges: _Value, layout: Layout, plan: _Plan, own: _Value | None) -> _Value:
        """Return the weighted sums of edge rows."""
        return self._bare.mix(edges, layout, plan.honest, own)

    _laplacian = Operations._laplacian

    def _sum_differences(self, edges: _Value, layout: Layout, plan: _Plan, own: _Value) -> _Value:
        return self._bare._sum_differences(edges, layout, plan.honest, own)

    def average_value(self, x: Any, plan: _Plan) -> None:
        """Decline the shortcut, which has no messages."""

    def average(self, buffers: _Value, layout: Layout, plan: _Plan, out: Any = None) -> _Value:
        """Return the weighted sum of the local value and of what is received."""
        call = self._enter(plan, layout, buffers)
        pending, finish = self._note_sent(self.honest.start_gather(buffers, layout, plan.honest))
        return self._average(call, finish(self.wait(pending)))

    def start_average(self, buffers: _Value, layout: Layout, plan: _Plan) -> Started:
        """Start an :meth:`average`."""
        call = self._enter(plan, layout, copy_buffers(buffers))
        pending, finish = self._note_sent(self.honest.start_gather(buffers, layout, plan.honest))
        return pending, lambda received: self._average(call, finish(received))

    def start_gather(self, buffers: _Value, layout: Layout, plan: _Plan) -> Started:
        """Return what is received on each edge."""
        call = self._enter(plan, layout, copy_buffers(buffers))
        return self._gather_later(call, self.honest.start_gather(buffers, layout, plan.honest))

    def start_scatter(self, buffers: _Value, layout: Layout, plan: _Plan) -> Started:
        """Send a row along each edge."""
        call = self._enter(plan, layout, None)
        return self._gather_later(call, self.honest.start_scatter(buffers, layout, plan.honest))

    def start_coded_scatter(self, x: _Value, layout: Layout, coder: Any, plan: _Plan) -> Started:
        """Send a compressed row along each edge."""
        call = self._enter(plan, layout, None)
        started = self.honest.start_coded_scatter(x, layout, coder, plan.honest)
        return self._gather_later(call, started)

    def start_coded_gather(self, coded: Coded, plan: _Plan, name: str, own: Any = None) -> Started:
        """Return what is received on each edge, decompressed."""
        call = self._enter(plan, coded.layout, copy_buffers(own or coded.decompress_buffers()))
        started = self.honest.start_coded_gather(coded, plan.honest, name, own)
        return self._gather_later(call, started)

    def start_coded_average(self, coded: Coded, plan: _Plan, own: Any) -> Started:
        """Average decompressed payloads."""
        call = self._enter(plan, coded.layout, own or coded.decompress_buffers())
        started = self.honest.start_coded_gather(coded, plan.honest, "neighbor_allreduce", call.own)
        pending, finish = self._note_sent(started)
        return pending, lambda received: self._average(call, finish(received))

    # -- one exchange ----------------------------------------------------------------------------

    def _enter(self, plan: _Plan, layout: Layout, local: _Value | None) -> _Call:
        """Return the next exchange of the step, before anything is sent."""
        position, rules = self._calls, self._links.rules
        self._calls += 1
        self._open += 1
        for frame in [caller.gr_frame for caller in CALLERS.get()] or [sys._getframe(2)]:
            lines = self._find_lines(frame)
            if self._lines.setdefault((self._rank, position), lines) != lines:
                self._refuse(
                    f"makes its exchange number {position + 1} in another line than an earlier "
                    "step, and would read that one's messages"
                )
        if position >= len(rules) > 1:
            self._refuse(f"has more exchanges than the {len(rules)} rules of receive=")
        rule = rules[position % len(rules)] if plan.missing is None else plan.missing
        rule, substitutes = (rule, None) if isinstance(rule, str) else ("self", rule)
        if local is None and substitutes is None and rule not in ("newest", "sum"):
            self._refuse(f"calls neighbor_alltoall under receive={rule!r}, without missing=")
        if BFLOAT16 in layout.dtypes:
            self._refuse("sends bfloat16")
        self._meet_neighbors(exchanges=True)
        if self.is_idle is not None:
            self._messages = self._messages + plan.degrees
        return _Call(position, rule, substitutes, plan, layout, local)

    def _find_lines(self, frame: Any) -> list[tuple[str, int]]:
        """Return the lines of the algorithm that have led to a frame."""
        lines = []
        while frame is not None and id(frame) != self._top:
            if not _is_machinery(frame.f_globals.get("__name__")):
                lines.append((frame.f_code.co_name, frame.f_lineno))
            frame = frame.f_back
        return lines

    def _note_sent(self, started: Any = None) -> Any:
        """Count what the rank has sent so far as this object's own; return the argument."""
        if not self.lead:
            self._bytes = self.clock.bytes_sent
        return started

    def _gather_later(self, call: _Call, started: Started) -> Started:
        pending, finish = self._note_sent(started)

        def gather(received: Any) -> _Value:
            rows, is_unread = self._read(call, finish(received))
            return copy_buffers(rows) if is_unread is None else self._fill(call, rows, is_unread)

        return pending, gather

    def _average(self, call: _Call, sent: _Value) -> _Value:
        rows, is_unread = self._read(call, sent)
        if is_unread is not None and call.rule == "renormalize":
            return self._renormalize(call, rows, is_unread)
        rows = rows if is_unread is None else self._fill(call, rows, is_unread)
        return self.mix(rows, call.layout, call.plan, call.own)

    def _read(self, call: _Call, sent: _Value) -> tuple[_Value, Array | None]:
        """Send a message; return what is buffered, and where it is unread if that counts."""
        self._open -= 1
        rings = call.plan.rings
        if self._links.has_noise:
            sent = [self._add_noise(call, index, rows) for index, rows in enumerate(sent)]
        if call.position not in self._inboxes:
            self._check_memory(rings, sent)
            first = [*map(self._fill_initial, sent)] if call.rule == "newest" else sent
            self._inboxes[call.position] = Inbox(rings, first, self._k, adds=call.rule == "sum")
        inbox = self._inboxes[call.position]
        forms = [[(rows.shape, rows.dtype) for rows in value] for value in (sent, inbox.held)]
        if inbox.rings is not rings or inbox.adds != (call.rule == "sum") or forms[0] != forms[1]:
            self._refuse(
                f"has other edges, shapes, dtypes or another rule in its exchange number "
                f"{call.position + 1} than an earlier step"
            )
        inbox.take_step(self._k, sent)
        if call.rule == "newest":
            return inbox.held, None
        if call.rule == "sum":
            waits = self.is_idle[rings.receivers] if np.ndim(self.is_idle) else bool(self.is_idle)
            return inbox.take_sums(waits), None
        return inbox.held, inbox.take_unread()

    def _fill_initial(self, rows: Array) -> Array:
        """Return what the edges hold at the start, given a buffer of their first message."""
        if (initial := self._links.initial) is None:
            return rows
        fill_value = np.array(initial).astype(rows.dtype)
        if rows.dtype.kind not in "fc" and fill_value != initial:
            raise ArgumentError(
                f"step {self._k} sends {rows.dtype} values, which cannot hold initial={initial}; "
                "send floating-point numbers, or pass another initial value"
            )
        return np.full_like(rows, fill_value)

    def _check_memory(self, rings: Rings, first: _Value) -> None:
        """Raise unless a further inbox fits, on all ranks that share this process or node."""
        links = self._links
        slots = float(rings.size) * (1 if self.lead else self.local_size)
        if self.backend.startswith("sim"):
            slots = links.places
        check_transit(links, slots, [first, *(inbox.held for inbox in self._inboxes.values())])

    def _add_noise(self, call: _Call, index: int, rows: Array) -> Array:
        if rows.dtype.kind not in "fc":
            return rows
        reals = rows.view(rows.real.dtype)
        number = call.position * len(call.layout.dtypes) + index
        noise = self._links.draw_noise(self._k, number, call.plan.rings.edges, reals.shape[1])
        return np.asarray(np.add(reals, noise, dtype=reals.dtype)).view(rows.dtype)

    def _fill(self, call: _Call, rows: _Value, is_unread: Array) -> _Value:
        """Return edge rows with a substitute wherever they have been read before."""
        receivers = call.plan.rings.receivers if self.lead else None
        others = call.substitutes or [mine[receivers] for mine in call.own]
        return [np.where(is_unread[:, None], *pair) for pair in zip(rows, others, strict=True)]

    def _renormalize(self, call: _Call, rows: _Value, is_unread: Array) -> _Value:
        """Return the average of the local value and unread rows, with the same sum of weights."""
        flags = np.column_stack([is_unread, np.ones(len(is_unread))])
        (weights,) = self.mix([flags], _PAIR, call.plan, [np.ones((*self.lead, 2))])
        present, total = weights[..., :1], weights[..., 1:]
        is_void = np.abs(present) <= 1e-12  # then the rank keeps its value
        factor = total / np.where(is_void, 1.0, present)
        unread = [np.where(is_unread[:, None], each, 0) for each in rows]
        sums = self.mix(unread, call.layout, call.plan, call.own)
        return [
            np.where(is_void, mine, each * factor.astype(each.dtype))
            for mine, each in zip(call.own, sums, strict=True)
        ]


def _list_idle(links: Links, ranks: Ints, steps: Ints) -> list[Array]:
    return [~links.draw_active(steps, ranks)]


@cache
def _is_machinery(module: Any) -> bool:
    """Return whether a module lies between an algorithm and its communicator."""
    return str(module).startswith("dectool.") and not module.startswith("dectool.algorithms.")


def join_saved(parts: Sequence[Saved]) -> Saved:
    """Return the messages in transit to all ranks, given those of each."""
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
