"""The messages in flight on a fabric, as fluid flows.

A later message can slow down an earlier one, so an arrival is known only when the last byte has
been sent. Ranks' clocks run ahead of the event loop; their messages therefore wait in an agenda
until the loop reaches the time of sending. All that happens at one time costs one event and one
update of the rates.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from math import inf
from typing import Any, final

from dectool.sim.fabric._fabric import Fabric
from dectool.sim.fabric._sharing import Resource, Route, solve
from dectool.sim.fabric._usage import LinkUsage, WireMeter
from dectool.sim.fabric._wiring import Path

Sent = Callable[[Any, float, float, float], None]
"""Called with a message's token, the start and the end of its transmission, and its arrival [s]."""

_ROUNDING = 2.0**-48
"""Relative difference up to which two times are the same."""
_CACHED = 2**16
"""Number of connections above which idle ones are dropped."""


@final
@dataclass(eq=False, repr=False, slots=True)
class _MessageQueue:
    """The queue of messages from one rank to another, as a linked list; the first is being sent."""

    route: Route
    last: _Transfer | None = None
    arrival: float = 0.0


@final
@dataclass(eq=False, repr=False, slots=True)
class _Transfer:
    """A message that is not completely sent yet."""

    pair: int
    nbytes: float
    slowdown: float
    sent: Sent
    token: Any
    next: _Transfer | None = None
    connection: _MessageQueue = field(init=False)
    start: float = field(init=False)


@final
class Traffic:
    """Moves the messages of one run across a fabric.

    Args:
        fabric: The network.
        call_at: Schedules a call in the event loop at a time [s].
        next_event: Returns the time of the loop's next event [s].
        metered: Whether to record the usage of the links.
    """

    def __init__(
        self,
        fabric: Fabric,
        call_at: Callable[[float, Callable[[], None]], None],
        next_event: Callable[[], float],
        *,
        metered: bool,
    ) -> None:
        self._wiring = wiring = fabric._wiring
        self._size = fabric.size
        self._scale = fabric.message_scale
        self._call_at = call_at
        self._next_event = next_event
        self._resources = [Resource(wire.capacity) for wire in wiring.wires]
        self._meter = WireMeter(wiring.wires) if metered else None
        self._routes: dict[Path, Route] = {}
        self._connections: dict[int, _MessageQueue] = {}
        self._cached = _CACHED
        self._agenda: dict[float, list[Any]] = {}
        self._times = [inf]
        self._alarms = [inf]
        self._stale: list[Resource] = []
        self._changed: dict[Route, None] = {}
        self._now = 0.0
        self._serial = 0

    def send(
        self,
        source: int,
        dest: int,
        nbytes: float,
        at: float,
        sent: Sent,
        token: Any,
        slowdown: float = 1.0,
    ) -> None:
        """Send a message at time ``at`` [s]; call ``sent`` with ``token`` once it has left.

        ``slowdown`` multiplies its latency and the time for which it occupies the links.
        """
        pair = source * self._size + dest
        self._plan(at, _Transfer(pair, nbytes * self._scale, slowdown, sent, token))
        if at < self._alarms[-1]:
            self._set_alarm()

    def abort(self, source: int, at: float) -> None:
        """Drop what a rank has not sent by ``at`` [s], reporting ``inf`` as the end of sending."""
        while self._times[0] <= at:
            self._step()
        now = self._now = max(self._now, at)
        for pair in range(source * self._size, (source + 1) * self._size):
            connection = self._connections.get(pair)
            if connection is None or connection.last is None:
                continue
            route, connection.last = connection.route, None
            entry = next(entry for entry in route.flows if entry[2].pair == pair)
            route.flows.remove(entry)
            heapify(route.flows)
            self._leave(route)
            transfer = entry[2]
            start = transfer.start
            while transfer is not None:
                transfer.sent(transfer.token, start, inf, now)
                transfer = transfer.next
        self._update_rates(now)
        self._set_alarm()

    def drain(self) -> None:
        """Complete all messages, after the event loop has stopped."""
        while self._times[0] < inf:
            self._step()

    def usage(self, duration: float) -> list[LinkUsage]:
        """Return the usage of the links in a run of ``duration`` seconds, the bottleneck first."""
        return [] if self._meter is None else self._meter.report(duration)

    # -- time --------------------------------------------------------------------------------------

    def _plan(self, at: float, item: _Transfer | Route) -> None:
        items = self._agenda.get(at)
        if items is None:
            self._agenda[at] = [item]
            heappush(self._times, at)
        else:
            items.append(item)

    def _set_alarm(self) -> None:
        """Have the event loop call back at the agenda's first time, unless it does so earlier."""
        first = self._times[0]
        if first < self._alarms[-1]:
            self._alarms.append(first)
            self._call_at(first, self._wake)

    def _wake(self) -> None:
        times, alarm = self._times, self._alarms.pop()
        # Nobody can send before the loop's next event, so the agenda may run ahead until then.
        while times[0] <= alarm or times[0] < self._next_event():
            self._step()
        self._set_alarm()

    def _step(self) -> None:
        """Handle all that happens at the agenda's first time."""
        times, now = self._times, self._now
        until = times[0] * (1.0 + _ROUNDING)
        while times[0] <= until:
            at = heappop(times)
            if at > now:
                now = self._now = at
            for item in self._agenda.pop(at):
                if type(item) is _Transfer:
                    self._enqueue(item, now)
                elif item.queued == at:
                    if item.due <= until:
                        self._finish(item, now)
                    else:
                        item.queued = item.due
                        self._plan(item.due, item)
        if self._changed:
            self._update_rates(now)

    def _update_rates(self, now: float) -> None:
        changed = self._changed
        if self._stale:
            solve(self._stale, changed)
        for route in changed:
            if not route.flows:
                route.rate = route.served = 0.0
                route.due = route.queued = inf
                continue
            rate = route.cap
            for resource in route.resources:
                if resource.level < rate:
                    rate = resource.level
            route.served = served = route.served + route.rate * (now - route.since)
            route.since, route.rate = now, rate
            route.due = due = now + (route.flows[0][0] - served) / rate
            if due < route.queued:
                route.queued = due
                self._plan(due, route)
        if self._meter is not None:
            self._meter.record(now, changed)
        changed.clear()

    # -- messages ----------------------------------------------------------------------------------

    def _enqueue(self, transfer: _Transfer, now: float) -> None:
        connection = self._connections.get(transfer.pair) or self._connect(transfer.pair)
        transfer.connection = connection
        last, connection.last = connection.last, transfer
        if last is not None:
            last.next = transfer
        elif self._start(transfer, now):
            route = connection.route
            self._changed[route] = None
            for resource in route.resources:
                resource.routes[route] = None
                resource.flows += 1
                if not resource.stale:
                    resource.stale = True
                    self._stale.append(resource)

    def _start(self, transfer: _Transfer | None, now: float) -> bool:
        """Start the first message of a queue that takes time; return whether there is one."""
        while transfer is not None:
            route = transfer.connection.route
            transfer.start = now
            if transfer.nbytes and (route.resources or route.cap < inf):
                served = route.served + route.rate * (now - route.since)
                self._serial = serial = self._serial + 1
                end = served + transfer.nbytes * transfer.slowdown
                heappush(route.flows, (end, serial, transfer))
                return True
            self._deliver(transfer, now)
            transfer = transfer.next
        return False

    def _finish(self, route: Route, now: float) -> None:
        """Deliver the messages of a route that are completely sent, and start their successors."""
        flows = route.flows
        route.queued = inf
        self._changed[route] = None
        done = flows[0][0] + route.rate * now * _ROUNDING
        while flows and flows[0][0] <= done:
            transfer = heappop(flows)[2]
            self._deliver(transfer, now)
            if transfer.next is None or not self._start(transfer.next, now):
                self._leave(route)

    def _leave(self, route: Route) -> None:
        """Remove one flow of a route from its resources."""
        self._changed[route] = None
        idle = not route.flows
        for resource in route.resources:
            resource.flows -= 1
            if idle:
                del resource.routes[route]
            if not resource.flows:
                resource.level = inf
            elif resource.level < inf and not resource.stale:
                resource.stale = True
                self._stale.append(resource)

    def _deliver(self, transfer: _Transfer, now: float) -> None:
        connection = transfer.connection
        if transfer.next is None:
            connection.last = None
        route = connection.route
        latency = route.latency
        if latency is None:
            latency = self._wiring.delay(route.path, transfer.nbytes)
        arrival = now + latency * transfer.slowdown
        if arrival > connection.arrival:  # a message never overtakes its predecessor
            connection.arrival = arrival
        if self._meter is not None:
            self._meter.count(route, transfer.nbytes)
        transfer.sent(transfer.token, transfer.start, now, connection.arrival)

    def _connect(self, pair: int) -> _MessageQueue:
        if len(self._connections) >= self._cached:
            self._drop_idle()
        path = self._wiring.path(*divmod(pair, self._size))
        route = self._routes.get(path)
        if route is None:
            route = self._routes[path] = self._route(path)
        connection = self._connections[pair] = _MessageQueue(route)
        return connection

    def _route(self, path: Path) -> Route:
        resources, cap, latency, measured = [], inf, 0.0, False
        for index in path:
            _, link, capacity, share = self._wiring.wires[index]
            if capacity < inf:
                resources.append(self._resources[index])
            if link.flow_capacity < cap:
                cap = link.flow_capacity
            if link.times:
                measured = True
            latency += share * link.latency
        return Route(path, resources, cap, None if measured else latency)

    def _drop_idle(self) -> None:
        """Bound the memory of runs in which every rank eventually talks to every other."""
        self._connections = {
            pair: connection
            for pair, connection in self._connections.items()
            if connection.last is not None or connection.arrival > self._now
        }
        self._routes = {each.route.path: each.route for each in self._connections.values()}
        self._cached = max(_CACHED, 2 * len(self._connections))
