"""Turns records into a fabric, and notes what had to be assumed.

Sends calibrate the links, and each collective keeps its own table. Nothing is smoothed: the error
of a table is that of interpolating every second size from the others.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from dectool._utils._grouping import group_by
from dectool._utils._text import listing
from dectool._utils._warnings import warn
from dectool.errors import DataError
from dectool.planning.calibration._records import Record, Series, Speeds, Throughput
from dectool.sim import GPU, Codec, CollectiveTimes, Fabric, Link
from dectool.sim.fabric._collective import OPERATIONS, predict
from dectool.sim.fabric._link import from_zero
from dectool.sim.gpu._presets import recognize

_SAME, _SIMILAR = 1.5, 2.0
"""Factors by which logs of one cluster may differ, for the same shape and for different ones."""
_FASTEST_NIC, _RAIL_NIC = 50e9, 20e9
"""The most that one NIC is taken to carry, and the least of one that serves one GPU [byte/s]."""
_LATENCY = 50e-6
_IDLE_LATENCY = 100e-6
"""Latency up to which queues cannot have added much [s]."""


def fit(
    records: Sequence[Record], ranks_per_node: int | None = None, nics_per_node: int | None = None
) -> Fabric:
    """Return the fabric of the largest measured shape; see :func:`calibrate` for the arguments."""
    series = _merge_series([one for one in records if isinstance(one, Series)])
    streams = [one for one in records if isinstance(one, Throughput)]
    speeds = next((one for one in records if isinstance(one, Speeds)), None)
    between = [one for one in series if one.shape[0] > 1]
    within = [one for one in series if one.shape[0] == 1]
    node_counts = [measured.shape[0] for measured in series]
    if streams:
        node_counts.append(2)
    nodes = max(node_counts)
    ranks = ranks_per_node or max((one.shape[1] for one in series), default=1)
    largest = max((one.node_sizes for one in series), key=sum, default=())
    uneven = len(largest) == nodes and len(set(largest)) > 1 and ranks_per_node is None
    assumed: dict[str, str] = {}
    given: dict[str, Any] = {"nodes": nodes, "ranks_per_node": largest if uneven else ranks}
    if gpu := next((one for one in records if isinstance(one, GPU)), None) or _named_gpu(series):
        given["gpu"] = gpu
    given |= _processor(speeds, series, assumed, gpu)
    if nodes > 1:
        nics = nics_per_node or _nics(between, ranks, assumed)
        given |= {"nics_per_node": nics, "nic": _nic(between, streams, nics, given, assumed)}
    if within:
        given["intra_node"] = _link("intra_node", within, 1, given, assumed)
    elif ranks > 1:
        given["intra_node"] = _typical_intra_node(series, assumed)
    measured = [one for one in series if one.operation in OPERATIONS]
    if not any(one.operation == "allreduce" for one in series):
        assumed["collectives"] = "all-reduce runs on the links; add a log of all_reduce_perf"
    fabric = Fabric(**given, collectives=[_collective(one) for one in measured], assumed=assumed)
    _compare_shapes(fabric)
    return fabric


def held_out_error(times: Mapping[int, float]) -> float | None:
    """Return the median relative error at every second size, predicted from the other sizes."""
    table = sorted(times.items())
    if len(table) < 3:
        return None
    curve = Link(times=table[::2])
    return round(median(abs(curve.seconds(size) / time - 1) for size, time in table[1::2]), 4)


def _round(value: float) -> float:
    return float(f"{value:.6g}")


def _collective(one: Series) -> CollectiveTimes:
    return CollectiveTimes(
        one.operation,
        {size: _round(seconds) for size, seconds in one.times.items()},
        nodes=one.shape[0],
        ranks_per_node=one.shape[1],
        library=one.library,
        error=held_out_error(one.times),
        source=one.source,
    )


# -- consistency ---------------------------------------------------------------------------------


def _merge_series(series: Sequence[Series]) -> list[Series]:
    """Return one series per operation and shape, with the medians of repeated runs."""
    groups = group_by(series, lambda one: (one.operation, one.shape))
    for a, b in itertools.combinations(series, 2):
        if a.devices and b.devices and not a.devices & b.devices:
            raise DataError(
                f"{b.source} ran on {min(b.devices)}, but {a.source} on {min(a.devices)}; "
                "calibrate each cluster from its own logs"
            )
        shared = a.times.keys() & b.times.keys()
        if (a.operation, a.shape) == (b.operation, b.shape) and shared:
            ratio = median(b.times[size] / a.times[size] for size in shared)
            if not 1 / _SAME <= ratio <= _SAME:
                raise DataError(
                    f"{b.source} contradicts {a.source}: the same {a.operation} on {a.shape[0]} x "
                    f"{a.shape[1]} ranks takes {ratio:.2g} times as long; keep only the logs of "
                    "the network and settings that you train with"
                )
    merged = []
    for group in groups.values():
        sizes = sorted({size for one in group for size in one.times})
        if len(sizes) < 2:
            raise DataError(
                f"{group[0].source}: the test has only one size, which cannot separate latency "
                "from bandwidth; run it with -b 8 -e 1G -f 2"
            )
        times = {s: median(one.times[s] for one in group if s in one.times) for s in sizes}
        merged.append(group[0]._replace(times=times, source=listing([g.source for g in group])))
    return merged


def _compare_shapes(fabric: Fabric) -> None:
    """Warn if a measurement is far from what the next smaller one predicts for it."""
    ordered = sorted(fabric.collectives, key=lambda m: (m.operation, m.ranks_per_node, m.nodes))
    for a, b in itertools.pairwise(ordered):
        if (a.operation, a.ranks_per_node) == (b.operation, b.ranks_per_node) and a.nodes > 1:
            shape = b.nodes, b.ranks_per_node, 1
            ratio = median(t / (predict([a], a.operation, s, *shape) or t) for s, t in b.times)
            if not 1 / _SIMILAR <= ratio <= _SIMILAR:
                warn(
                    f"{b.source} takes {ratio:.2g} times as long as {a.source} predicts for "
                    f"{b.nodes} nodes; check that both used the same network and settings"
                )


# -- links ---------------------------------------------------------------------------------------


def _port_rate(one: Series) -> float:
    """Return the highest rate out of a node, or out of a rank within one node [byte/s]."""
    (nodes, ranks), n = one.shape, sum(one.node_sizes)
    if one.operation == "sendrecv":
        part = 1.0
    elif nodes > 1 and one.operation == "alltoall":
        part = ranks * (1 - 1 / nodes)
    else:  # NCCL's rings pass through all ranks, dectool's through the nodes
        members = nodes if one.library == "dectool" and nodes > 1 else n
        part = OPERATIONS[one.operation] * (1 - 1 / members)
    sizes = sorted(one.times)[-2:] if one.library == "dectool" else one.times
    return part * max(size / one.times[size] for size in sizes)


def _nics(between: Sequence[Series], ranks: int, assumed: dict[str, str]) -> int:
    if ranks == 1 or any(one.library == "dectool" for one in between):
        return 1  # a measurement has the rate of one flow and that of the whole node
    rate = max(map(_port_rate, between), default=0.0)
    if rate >= _RAIL_NIC and all(one.shape[1] == 1 for one in between):
        nics, why = ranks, f"one per GPU, as usual at {rate * 8e-9:.0f} Gbit/s"
    else:
        nics = min(ranks, 2 ** math.ceil(math.log2(max(rate / _FASTEST_NIC, 1))))
        why = "the fewest that can carry the measured rates"
    assumed["nics_per_node"] = f"{nics}, {why}; specify --nics-per-node"
    return nics


def _nic(
    between: Sequence[Series],
    streams: Sequence[Throughput],
    nics: int,
    given: Mapping[str, Any],
    assumed: dict[str, str],
) -> Link:
    if not between:
        return _stream_link(streams, assumed)
    link = _link("nic", between, nics, given, assumed)
    best = max(streams, key=lambda stream: stream.rate, default=None)
    if best is not None and best.rate > link.capacity:
        more: dict[str, Any] = {
            "bandwidth": _round(best.rate),
            "source": f"{link.source}; {best.source}",
        }
        return Link(**link.to_dict() | more)
    if best is not None and between[0].library == "nccl":
        warn(f"{best.source} is ignored: {between[0].source} shows a faster network")
    return link


def _link(
    key: str, series: Sequence[Series], nics: int, given: Mapping[str, Any], assumed: dict[str, str]
) -> Link:
    """Return the link within or between nodes, from the largest runs."""
    sends = [one for one in series if one.operation == "sendrecv"]
    others = [one for one in series if one.operation != "sendrecv"]
    largest = max((one.shape for one in others), default=None)
    # Switches that sum make the bus bandwidth of an all-reduce exceed that of the link.
    rate, basis = min(
        (
            (_port_rate(one) / min(nics, one.shape[1]), one)
            for one in others
            if one.shape == largest
        ),
        key=lambda pair: pair[0],
        default=(0.0, series[0]),
    )
    if not sends:
        where = "two or more nodes" if key == "nic" else "one node"
        assumed[key] = (
            f"sends are as fast as {basis.operation}, though they can take twice as long; add a "
            f"log of sendrecv_perf on {where}"
        )
        members = basis.shape[0] if key == "nic" else basis.shape[1]
        hops = OPERATIONS[basis.operation] * math.ceil(math.log2(members))
        latency = from_zero(tuple(basis.times.items()))[0][1] / hops
        return Link(_round(rate), _round(latency), source=f"derived from {basis.source}")
    one = max(sends, key=lambda one: one.shape)
    times = dict(one.times)
    if one.library == "dectool":
        # The simulator adds these costs itself.
        for size, seconds in times.items():
            local = 2 * given["overhead"] + size / given["sum_bandwidth"]
            times[size] = max(seconds - local, seconds / 5)
        if key == "nic":  # a rate limiter lets short bursts pass faster
            steady = _port_rate(one._replace(times=times))
            times = {size: max(seconds, size / steady) for size, seconds in times.items()}
    if min(times) > 2**16:
        assumed[key] = f"the latency, as no size is below {min(times) / 2**20:g} MiB; run with -b 8"
    table = [(size, _round(seconds)) for size, seconds in from_zero(tuple(times.items()))]
    link = Link(times=table, error=held_out_error(one.times), source=one.source)
    if one.library == "dectool" and key == "nic":  # the table's slope is too noisy for a capacity
        peak = max(size / seconds for size, seconds in table) * 1.0001
        return Link(_round(max(rate, peak)), times=table, error=link.error, source=one.source)
    if rate <= link.capacity * 1.001 or (key == "intra_node" and basis.operation == "allreduce"):
        return link
    source = f"times: {one.source}; bandwidth: {basis.source}"
    return Link(_round(rate), times=table, error=link.error, source=source)


def _stream_link(streams: Sequence[Throughput], assumed: dict[str, str]) -> Link:
    """Return the link that iperf3 has measured."""
    by_flows = group_by(sorted(streams, key=lambda one: one.rate), lambda one: one.flows)
    for slow, *_, fast in (group for group in by_flows.values() if len(group) > 1):
        if fast.rate > _SIMILAR * slow.rate:
            warn(
                f"{fast.source} is {fast.rate / slow.rate:.2g} times as fast as {slow.source}; "
                "using the slower, which limits an all-reduce"
            )
    rates = {flows: group[0].rate for flows, group in by_flows.items()}
    latency = min((one.latency for one in streams if one.latency), default=None)
    notes = []
    if max(rates) == 1:
        notes.append("one connection fills the link; add a test with -P 8")
    elif 1 not in rates:
        notes.append("one connection can fill the link; add a test without -P")
    if latency is None:
        notes.append("a latency of 50 us; set it to half of what ping reports")
    elif latency > _IDLE_LATENCY:
        notes.append(
            f"a latency of {latency * 1e3:.3g} ms, which iperf3 measured under load and may be "
            "mostly queueing; compare it with half of what ping reports"
        )
    if notes:
        assumed["nic"] = "; and ".join(notes)
    best = max(rates.values())
    return Link(
        _round(best),
        _round(latency or _LATENCY),
        flow_bandwidth=_round(rates[1]) if rates.get(1, best) < best else None,
        source=f"iperf3: {listing([one.source for one in streams])}",
    )


def _typical_intra_node(series: Sequence[Series], assumed: dict[str, str]) -> Link | None:
    """Return the NVLink of a preset with the same GPUs, if there is one."""
    names = " ".join(name for one in series for name in one.devices)
    model = re.search(r"\b([VAH]100)\b(?!.*(PCI|NVL))", names, re.IGNORECASE)
    what = f"NVLink of the {model[1]} presets" if model else "messages within a node take no time"
    assumed["intra_node"] = f"{what}; add logs of one node"
    link: Any = model and Fabric.preset(f"{model[1]}-ethernet").intra_node
    return link  # type: ignore[no-any-return]


def _named_gpu(series: Sequence[Series]) -> GPU | None:
    """Return the preset of the GPUs in the Rank lines, if all are the same known one."""
    names = {recognize(name) for one in series for name in one.devices}
    name = names.pop() if len(names) == 1 else None
    return None if name is None else GPU.preset(name)


def _processor(
    speeds: Speeds | None, series: Sequence[Series], assumed: dict[str, str], gpu: GPU | None
) -> dict[str, Any]:
    """Return the arguments that describe a rank's own work."""
    if speeds is None:
        how = f"are timed by the model of the {gpu.name}" if gpu else "take no time"
        assumed["codec"] = f"compression and sums {how}; logs do not measure them"
        return {}
    codecs = speeds.compressors.values()
    assumed["codec"] = (
        f"compressors other than {listing(list(speeds.compressors))} have their median speed"
    )
    # A message pays the overhead twice, and cannot take longer than it was measured to.
    shortest = min(min(one.times.values()) for one in series if one.operation == "sendrecv")
    return {
        "overhead": float(f"{min(speeds.overhead, 0.4 * shortest):.3g}"),
        "sum_bandwidth": speeds.sum_bandwidth,
        "interference": speeds.interference,
        "compressors": speeds.compressors,
        "codec": Codec(median(c.compress for c in codecs), median(c.decompress for c in codecs)),
        "source": speeds.source,
    }
