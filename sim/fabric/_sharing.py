r"""Max-min fair rates, updated incrementally.

Each resource l with capacity C has a level, the highest rate that it grants a flow; the level is
infinite while there is spare capacity. A flow's rate is the lowest level on its route, or its cap.
With d the rate that a flow would get if l were not there, the rates are max-min fair when

.. math:: \sum_{\text{flows on } l} \min(d, \text{level}_l) = C \quad \text{for each finite level}

A flow that starts or ends invalidates this on its own resources only, and a new level invalidates
it only on neighboring resources with a higher one. Solving those again terminates, because a level
depends only on strictly lower levels.

References:
    D. Bertsekas & R. Gallager, Data Networks, 2nd edition, section 6.5.2.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import Any, final

BELOW = 1.0 - 1e-12
"""A rate is lower than another if it is below this fraction of it; closer ones are tied."""


@final
@dataclass(eq=False, repr=False, slots=True)
class Resource:
    """The state of one wire in a run.

    Attributes:
        capacity: Rate that its flows share [byte/s].
        routes: The active routes that cross it.
        flows: Number of flows on them.
        level: Highest rate that it grants a flow [byte/s].
        safe: While it has spare capacity, a rate [byte/s] to which all slower flows can rise
            without exhausting it.
        stale: Whether it is queued to be solved.
    """

    capacity: float
    routes: dict[Route, None] = field(default_factory=dict)
    flows: int = 0
    level: float = inf
    safe: float = 0.0
    stale: bool = False


@final
class Route:
    """The flows along one path. They all have the same rate, so one counter tracks their progress.

    Attributes:
        path: Indices of its wires.
        resources: Those with finite capacity.
        cap: Limit on the rate of each flow [byte/s].
        latency: Delay after transmission [s]; ``None`` if it depends on the message size.
        flows: Heap of (value of ``served`` at which a message is sent, serial number, message).
        rate: Rate of each flow [byte/s].
        served: Bytes that a flow present since the route was last idle has sent by ``since``.
        since: Time of the last update [s].
        due: Time at which the next message is completely sent [s].
        queued: Time of the route's entry in the agenda [s], at or before ``due``.
    """

    __slots__ = (
        "cap", "due", "flows", "latency", "path", "queued", "rate", "resources", "served", "since",
    )  # fmt: skip

    def __init__(
        self, path: tuple[int, ...], resources: list[Resource], cap: float, latency: float | None
    ) -> None:
        self.path = path
        self.resources = resources
        self.cap = cap
        self.latency = latency
        self.flows: list[tuple[float, int, Any]] = []
        self.rate = self.served = self.since = 0.0
        self.due = self.queued = inf


def solve(stale: list[Resource], changed: dict[Route, None]) -> None:
    """Update the levels of stale resources and of all that depend on them.

    Args:
        stale: Resources whose flows have changed; emptied.
        changed: Receives the routes whose rate may have changed.
    """
    for resource in stale:  # grows during the loop
        resource.stale = False
        old = resource.level
        new = resource.level = _level(resource)
        if new == old:
            continue
        rose = new > old
        low = old if rose else new
        for route in resource.routes:
            if route.rate >= low:
                changed[route] = None
            for other in route.resources:
                if other.stale or other is resource:
                    continue
                level = other.level
                if (low < level * BELOW) if level < inf else (rose and new > other.safe):
                    other.stale = True
                    stale.append(other)
    stale.clear()


def _level(resource: Resource) -> float:
    """Return the level of a resource, given those of all others, by water-filling.

    If capacity is left over, also update ``safe``.
    """
    left, flows = resource.capacity, resource.flows
    resource.level = inf
    limited = []
    for route in resource.routes:
        demand = route.cap
        for other in route.resources:
            if other.level < demand:
                demand = other.level
        if demand < left:
            limited.append((demand, len(route.flows)))
    limited.sort()
    for demand, count in limited:
        if demand >= left / flows * BELOW:
            break
        left -= demand * count
        flows -= count
    if flows:
        return left / flows
    left, flows = resource.capacity, resource.flows
    for demand, count in reversed(limited):
        resource.safe = left / flows
        if demand <= resource.safe:
            break
        left -= demand * count
        flows -= count
    return inf
