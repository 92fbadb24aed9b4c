"""One link of a fabric: latency and bandwidth, or a measured table of times."""

from __future__ import annotations

import bisect
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, final

from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _validation as values

KEYS = ("bandwidth", "latency", "efficiency", "flow_bandwidth", "times", "error", "source")
_NOTES = ("error", "source")
_LEAST_LATENCY = 5e-6

Table = tuple[tuple[float, float], ...]


@final
@dataclass(frozen=True, init=False, repr=False)
class Link:
    """A full-duplex link of a :class:`Fabric`; each direction has the whole bandwidth.

    Quantities are numbers in bytes and seconds, or strings with a unit such as "25Gbps", "150GB/s",
    "50us" or "4MiB".

    Args:
        bandwidth: Rate that all flows in one direction share [byte/s]; may be ``inf``.
        latency: One-way delay [s], half of what ``ping`` reports.
        efficiency: Fraction of ``bandwidth`` that carries payload, in (0, 1].
        flow_bandwidth: Highest payload rate between one pair of ranks [byte/s], such as the limit
            of one TCP connection; default: no limit.
        times: Measured time of a single message by its size, as a mapping or as pairs with at
            least two sizes; interpolated linearly. Replaces ``latency`` and ``flow_bandwidth``.
            The table's slope at large sizes is the rate of one flow and the default ``bandwidth``;
            the rest of a message's time is a delay that does not occupy the link.
        error: Median relative error of ``times`` at sizes that were held out; only recorded.
        source: Where the numbers come from; stored in cluster files.

    Attributes:
        capacity: Payload rate of all flows together [byte/s].
        flow_capacity: Limit on the payload rate of one flow [byte/s]; ``inf`` for none.

    Raises:
        ArgumentError: A unit is unknown, a value is out of range, or arguments conflict.
        ArgumentTypeError: A quantity is neither a number nor a string.

    Example:
        >>> Link("8Gbps", latency="1ms").seconds(1_000_000)
        0.002
        >>> round(Link(times={"1kB": "30us", "1MB": "200us", "3MB": "400us"}).seconds(2e6), 9)
        0.0003
    """

    bandwidth: float | None
    latency: float
    efficiency: float
    flow_bandwidth: float | None
    times: Table
    error: float | None
    source: str
    capacity: float = field(init=False, compare=False)
    flow_capacity: float = field(init=False, compare=False)

    def __init__(
        self,
        bandwidth: float | str | None = None,
        latency: float | str = 0.0,
        *,
        efficiency: float = 1.0,
        flow_bandwidth: float | str | None = None,
        times: Mapping[Any, Any] | Sequence[Sequence[Any]] = (),
        error: float | None = None,
        source: str = "",
    ) -> None:
        vars(self).update(
            bandwidth=None if bandwidth is None else values.rate("bandwidth", bandwidth),
            latency=values.seconds("latency", latency),
            efficiency=values.factor("efficiency", efficiency),
            flow_bandwidth=(
                None if flow_bandwidth is None else values.rate("flow_bandwidth", flow_bandwidth)
            ),
            times=_table(times),
            error=None if error is None else values.error("error", error),
            source=values.text("source", source),
        )
        if self.efficiency > 1.0:
            raise ArgumentError(f"efficiency={efficiency} must be a fraction up to 1, such as 0.9")
        if self.bandwidth is None and (not self.times or self.efficiency < 1.0):
            raise ArgumentError("bandwidth is missing; specify a rate such as '25Gbps'")
        capacity = (self.bandwidth or math.inf) * self.efficiency
        flow = self._table_rate(capacity) if self.times else self.flow_bandwidth or math.inf
        vars(self).update(capacity=capacity if self.bandwidth else flow, flow_capacity=flow)

    def _table_rate(self, capacity: float) -> float:
        """Return the rate of one flow [byte/s] at which no measured size has a negative delay."""
        if self.latency or self.flow_bandwidth is not None:
            key = "latency" if self.latency else "flow_bandwidth"
            raise ArgumentError(f"measured times already include {key}; remove {key} or times")
        peak = max(nbytes / seconds for nbytes, seconds in self.times)
        if peak > capacity * (1.0 + 1e-9):
            raise ArgumentError(
                f"times reach {peak:.4g} bytes/s, more than the effective bandwidth of "
                f"{capacity:.4g}; increase bandwidth or remove it"
            )
        return min(capacity, max(peak, _final_rate(self.times)))

    def __repr__(self) -> str:
        shown = {key: repr(value) for key, value in self.to_dict().items() if key not in _NOTES}
        if self.times:
            shown["times"] = f"<{len(self.times)} sizes>"
        parts = (text if key == "bandwidth" else f"{key}={text}" for key, text in shown.items())
        return f"Link({', '.join(parts)})"

    def seconds(self, nbytes: float) -> float:
        """Return the time [s] of a message of ``nbytes`` bytes that has the link to itself."""
        return self.delay(nbytes) + nbytes / min(self.capacity, self.flow_capacity)

    def delay(self, nbytes: float) -> float:
        """Return the part of a message's time [s] in which it does not occupy the link."""
        table = self.times
        if not table:
            return self.latency
        nbytes = max(nbytes, table[0][0])
        above = bisect.bisect(table, (nbytes, math.inf))
        size, seconds = table[above - 1]
        if above == len(table):
            seconds += (nbytes - size) / min(_final_rate(table), self.flow_capacity)
        else:
            next_size, next_seconds = table[above]
            seconds += (next_seconds - seconds) * (nbytes - size) / (next_size - size)
        return max(0.0, seconds - nbytes / self.flow_capacity)

    def to_dict(self) -> dict[str, Any]:
        """Return the arguments that differ from their defaults, as a cluster file stores them."""
        entries = {
            "bandwidth": self.bandwidth and values.spelled_rate(self.bandwidth),
            "latency": values.spelled_seconds(self.latency),
            "efficiency": self.efficiency if self.efficiency < 1.0 else None,
            "flow_bandwidth": self.flow_bandwidth and values.spelled_rate(self.flow_bandwidth),
            "error": self.error,
            "source": self.source,
            "times": [[size, values.spelled_seconds(seconds)] for size, seconds in self.times],
        }
        return {k: value for k, value in entries.items() if value or (k, value) == ("error", 0)}


def as_link(key: str, value: Any) -> Link:
    """Return the link given as a ``Link``, a mapping of its arguments, or a bandwidth."""
    if isinstance(value, Link):
        return value
    with values.prefix_errors(key):
        if not isinstance(value, Mapping):
            return Link(value)
        values.check_keys(value, KEYS)
        return Link(**value)


def _table(times: Any) -> Table:
    """Return the pairs (size [byte], time [s]), sorted by size."""
    rows = list(times.items()) if isinstance(times, Mapping) else times
    if not values.is_list(rows) or not all(values.is_list(row) and len(row) == 2 for row in rows):
        raise ArgumentTypeError(
            "times must hold pairs of size and time, such as [['1kB', '30us'], ['1MB', '200us']]"
        )
    table: dict[float, float] = {}
    for size, seconds in rows:
        nbytes = values.size("times: size", size)
        if nbytes in table:
            raise ArgumentError(f"times has the size {size!r} twice; remove one")
        table[nbytes] = values.seconds(f"times[{size!r}]", seconds)
        if not table[nbytes]:
            raise ArgumentError(f"times[{size!r}]={seconds!r} must be positive, such as '30us'")
    if len(table) == 1:
        raise ArgumentError("times has one size; measure at least two, a small and a large one")
    return tuple(sorted(table.items()))


def from_zero(table: Table) -> Table:
    """Return a table that starts at size 0, on the line through its two smallest sizes."""
    (size, seconds), (next_size, next_seconds) = table[:2]
    if not size:
        return table
    latency = seconds - size * (next_seconds - seconds) / (next_size - size)
    shortest = min(time for _, time in table)  # the first size is often slower, as it warms up
    return ((0.0, min(shortest, max(latency, _LEAST_LATENCY))), *table)


def _final_rate(table: Table) -> float:
    """Return the slope [byte/s] over the last doubling of size; closer sizes are too noisy."""
    size, seconds = table[-1]
    half_size, half_seconds = table[max(0, bisect.bisect(table, (size / 2, math.inf)) - 1)]
    if seconds <= half_seconds:
        return size / seconds
    return (size - half_size) / (seconds - half_seconds)


FREE = Link(math.inf)
"""A link that takes no time."""
