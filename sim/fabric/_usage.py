"""Link utilization over time, for traces."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, final

from dectool.sim.fabric._sharing import BELOW, Route
from dectool.sim.fabric._wiring import Wire


class LinkUsage(NamedTuple):
    """The traffic on one direction of a fabric's link during a run.

    Attributes:
        name: Such as "node0.nic0.out", "rank3.in" (within a node), "switch0.out",
            "east.uplink.out" or "east->west".
        bandwidth: Effective bandwidth [byte/s].
        nbytes: Size of all messages that crossed it [byte].
        utilization: Mean rate over the run as a fraction of ``bandwidth``.
        limiting: Time in which it was saturated or held a flow at its ``flow_bandwidth`` [s].
        times: Times at which the rate changed [s].
        rates: Total rate from each of ``times`` on [byte/s].
    """

    name: str
    bandwidth: float
    nbytes: float
    utilization: float
    limiting: float
    times: Sequence[float]
    rates: Sequence[float]

    def __repr__(self) -> str:
        return (
            f"<LinkUsage of {self.name}: {self.nbytes:.0f} bytes, {self.utilization:.1%} "
            f"utilization, limiting for {self.limiting:.6g} s>"
        )

    def _cut(self, end: float) -> LinkUsage:
        """Return the usage up to a time [s], after which a simulation may have run on."""
        if self.times[-1] <= end and not self.rates[-1]:
            return self
        times = [*(time for time in self.times if time < end), end]
        rates = [*self.rates[: len(times) - 1], 0.0]
        periods = [(rate, b - a) for rate, a, b in zip(rates, times, times[1:], strict=False)]
        carried = sum(rate * seconds for rate, seconds in periods)
        mean = min(1.0, carried / self.bandwidth / end)
        limiting = min(self.limiting, sum(seconds for rate, seconds in periods if rate))
        return LinkUsage(
            self.name, self.bandwidth, min(self.nbytes, carried), mean, limiting, times, rates
        )


@dataclass(slots=True)
class _WireLog:
    """The record of one wire up to the time ``since``."""

    routes: dict[Route, None] = field(default_factory=dict)
    times: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)
    nbytes: float = 0.0
    carried: float = 0.0
    limiting: float = 0.0
    since: float = 0.0
    rate: float = 0.0
    limits: bool = False

    def update(self, now: float, wire: Wire) -> None:
        """Close the interval up to ``now`` and note the current rate."""
        self.carried += self.rate * (now - self.since)
        self.limiting += self.limits * (now - self.since)
        self.since = now
        rate = sum((route.rate * len(route.flows) for route in self.routes), 0.0)
        capped = any(route.rate >= wire.link.flow_capacity for route in self.routes)
        self.limits = capped or rate >= wire.capacity * BELOW
        if not math.isclose(rate, self.rate, rel_tol=1e-12):
            self.rate = rate
            if self.times and self.times[-1] == now:
                del self.times[-1], self.rates[-1]
            self.times.append(now)
            self.rates.append(rate)


@final
class WireMeter:
    """Records the rates on all wires that can limit a flow."""

    def __init__(self, wires: Sequence[Wire]) -> None:
        self._wires = {
            index: wire
            for index, wire in enumerate(wires)
            if min(wire.capacity, wire.link.flow_capacity) < math.inf
        }
        self._logs: defaultdict[int, _WireLog] = defaultdict(_WireLog)

    def count(self, route: Route, nbytes: float) -> None:
        """Add a message that has been sent."""
        for index in self._wires.keys() & route.path:
            self._logs[index].nbytes += nbytes

    def record(self, now: float, changed: Iterable[Route]) -> None:
        """Note the rates at time ``now`` [s] on the wires of routes that have changed."""
        touched = {}
        for route in changed:
            for index in self._wires.keys() & route.path:
                log = touched[index] = self._logs[index]
                if route.flows:
                    log.routes[route] = None
                else:
                    log.routes.pop(route, None)
        for index, log in touched.items():
            log.update(now, self._wires[index])

    def report(self, duration: float) -> list[LinkUsage]:
        """Return the wires that carried data, sorted by how long they limited a flow."""
        duration = max([duration, *(log.since for log in self._logs.values())])
        used = []
        for index, log in sorted(self._logs.items()):
            name, _, capacity, _ = self._wires[index]
            if log.rate:  # the run has ended during a transfer
                log.update(duration, self._wires[index])
            if log.carried:
                mean = min(1.0, log.carried / capacity / duration)
                used.append(
                    LinkUsage(name, capacity, log.nbytes, mean, log.limiting, log.times, log.rates)
                )
        # Rounded, so that equally loaded links stay in the fabric's order.
        used.sort(key=lambda u: (-round(u.limiting / duration, 9), -round(u.utilization, 9)))
        return used
