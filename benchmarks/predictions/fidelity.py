"""Simulated against measured time of communication and of training steps on rate-limited hosts.

One program runs on MPI processes and on a ``sim.Fabric``. The hosts are network namespaces of this
machine (Linux, root), each behind one full-duplex link. The fabric is given the shape and the
nominal rate of the links: no latency, no header overhead, and no time within a node. A pattern's
time runs from the first rank's start to the last rank's end; the median of the repeats counts.

The exit status is 1 unless the median error is at most 5 %, the worst at most 20 %, and the
simulator orders any two patterns of a cluster correctly whose measured times differ by 20 %.

The second part times 16 steps of gossip without a barrier, with one rank per host. Ranks that a
step leaves idle run ahead there, and send early. In the control, every rank sends one array per
step to the next, so its time is known; its error and range show the noise. This part has no goals.
If the control is off by more than a few percent, the CPU is the limit; lower ``--drift-rate``.

The third part calibrates two hosts, then plans and measures the training steps of 8 strategies on
2 models at 2 rates. Its goals are a median error of 10 %, and the measured order of any two
strategies that differ by 15 %.

Known causes of errors: eight ranks copy and sum on the machine's few cores, which the fabric does
not time, and a window's ``get`` is slower than simulated when its request queues behind data on its
TCP connection. Steps that compress or send during the computation vary by up to half between runs.
"""

from __future__ import annotations

import argparse
import itertools
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import cache
from statistics import median
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

import dectool
from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import installed
from dectool import compression, sim, topology

MEDIAN_ERROR, WORST_ERROR, DISTINCT = 0.05, 0.20, 1.2
DRIFT_STEPS = 16

Pattern = Callable[[Any, Any], object]
"""Called with the communicator and an array, or a window if its name starts with "window"."""


_GRAPHS: dict[tuple[str, int], Any] = {}


def _graph(name: str, size: int) -> Any:
    """Return a topology, which is built only once, in the warm-up."""
    if (name, size) not in _GRAPHS:
        _GRAPHS[name, size] = getattr(topology, name)(size)
    return _GRAPHS[name, size]


def _gossip(name: str) -> Pattern:
    return lambda comm, x: comm.neighbor_allreduce(x, _graph(name, comm.size))


def _shift(comm: Any, x: Any) -> None:
    comm.sendrecv(x, (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size)


def _incast(comm: Any, x: Any) -> None:
    comm.exchange({0: x} if comm.rank else {}, () if comm.rank else range(1, comm.size))


def _outcast(comm: Any, x: Any) -> None:
    sends = {} if comm.rank else dict.fromkeys(range(1, comm.size), x)
    comm.exchange(sends, [0] if comm.rank else [])


def _rows(comm: Any, x: Any) -> Any:
    return x[: len(x) // comm.size * comm.size].reshape(comm.size, -1)


def _buckets(comm: Any, x: Any) -> None:
    for request in [comm.iallreduce(part) for part in np.array_split(x, 4)]:
        request.wait()


def _overlap(comm: Any, x: Any) -> None:
    request = comm.iallreduce(x)
    comm.neighbor_allreduce(x)
    request.wait()


PATTERNS: dict[str, Pattern] = {
    "gossip, ring": _gossip("ring"),
    "gossip, exponential graph": _gossip("exponential"),
    "gossip, star": _gossip("star"),
    "gossip, complete graph": _gossip("complete"),
    "gossip, one remote peer": lambda comm, x: comm.pair_gossip(x, comm.size - 1 - comm.rank),
    "gossip, hierarchical": lambda comm, x: comm.hierarchical_neighbor_allreduce(
        x, _graph("ring", comm.num_nodes)
    ),
    "shift by one rank": _shift,
    "incast": _incast,
    "incast, unequal sizes": lambda comm, x: _incast(comm, x[: len(x) * comm.rank // comm.size]),
    "one to all": _outcast,
    "all-reduce": lambda comm, x: comm.allreduce(x),
    "all-reduce, ring": lambda comm, x: comm.allreduce(x, algorithm="ring"),
    "all-reduce, doubling": lambda comm, x: comm.allreduce(x, algorithm="recursive_doubling"),
    "all-reduce, tree": lambda comm, x: comm.allreduce(x, algorithm="tree"),
    "all-reduce, float16": lambda comm, x: comm.allreduce(
        x, compressor=compression.get("cast:float16")
    ),
    "all-reduce, 4 buckets": _buckets,
    "all-reduce during gossip": _overlap,
    "broadcast": lambda comm, x: comm.broadcast(x),
    "all-gather": lambda comm, x: comm.allgather(x),
    "reduce-scatter": lambda comm, x: comm.reduce_scatter(_rows(comm, x)),
    "all-to-all": lambda comm, x: comm.alltoall(_rows(comm, x)),
    "window put, ring": lambda comm, window: (window.put(), window.fence()),
    "window get, ring": lambda comm, window: (window.get(), window.fence()),
}


def _visit_leaves(size: int) -> topology.Schedule:
    """Return the schedule on which rank 0 averages with one other rank per step, in turn."""
    graphs = []
    for leaf in range(1, size):
        pair = np.ix_([0, leaf], [0, leaf])
        weights = np.eye(size)
        weights[pair] = 0.5
        graphs.append(weights)
    return topology.periodic(graphs)


def _steps(create: Callable[[int], topology.Schedule], *, has_barriers: bool = False) -> Pattern:
    """Return the pattern of some steps of a schedule, which is built only once, in the warm-up."""

    @cache
    def list_graphs(size: int) -> list[topology.Topology]:
        return [*map(create(size).at, range(DRIFT_STEPS))]

    def pattern(comm: Any, x: Any) -> None:
        for graph in list_graphs(comm.size):
            comm.neighbor_allreduce(x, graph)
            if has_barriers:
                comm.barrier()

    return pattern


SCHEDULES: dict[str, Pattern] = {
    "control, directed ring": _steps(lambda n: topology.periodic([topology.directed_ring(n)])),
    "hub, one leaf per step": _steps(_visit_leaves),
    "MATCHA, wheel": _steps(lambda n: topology.matcha(nx.wheel_graph(n), 0.3)),
    "EquiDyn": _steps(topology.equidyn),
    "EquiDyn, with barriers": _steps(topology.equidyn, has_barriers=True),
}
_ALL = PATTERNS | SCHEDULES
_COLUMNS = "measured     min     max   Fabric    error  AlphaBeta    error"


class Case(NamedTuple):
    """The times of one pattern on one cluster [s]; ``unshared`` is that of ``sim.AlphaBeta``."""

    cluster: str
    ranks_per_host: int
    pattern: str
    repeats: Sequence[float]
    simulated: float
    unshared: float

    @property
    def measured(self) -> float:
        """The median of the repeats."""
        return median(self.repeats)

    @property
    def error(self) -> float:
        """The relative error of the simulation; negative if it is too fast."""
        return self.simulated / self.measured - 1.0

    @property
    def unshared_error(self) -> float:
        """The same for ``sim.AlphaBeta``."""
        return self.unshared / self.measured - 1.0

    def __str__(self) -> str:
        return (
            f"{self.cluster:<18}{self.pattern:<27}{self.measured:8.3f}"
            f"{min(self.repeats):8.3f}{max(self.repeats):8.3f}{self.simulated:9.3f}"
            f"{self.error:+9.1%}{self.unshared:11.3f}{self.unshared_error:+9.1%}"
        )


def program(comm: Any, names: Sequence[str], nbytes: int, repeats: int) -> Any:
    """Return this rank's start and end times [s], shape (repeats, patterns, 2)."""
    # The namespaces share one kernel, so all processes read the same clock.
    now = comm.now if comm.backend == "sim" else time.perf_counter
    x = np.ones(nbytes // 4, np.float32)
    # The warm-up opens all connections and runs all lazy imports.
    comm.alltoall(_rows(comm, x))
    for name in names:
        if not name.startswith("window"):
            _ALL[name](comm, x[:1024])
    times = np.empty((repeats, len(names), 2))
    for repeat, (k, name) in itertools.product(range(repeats), enumerate(names)):
        with comm.window(x, name) if name.startswith("window") else nullcontext(x) as argument:
            comm.barrier()
            start = now()
            _ALL[name](comm, argument)
            times[repeat, k] = start, now()
            comm.barrier()
    return times


def _durations(result: dectool.Result) -> Any:
    """Return the time from the first start to the last end, shape (patterns, repeats)."""
    times = np.array(result.values)
    return (times[..., 1].max(axis=0) - times[..., 0].min(axis=0)).T.tolist()


def measure(
    shape: tuple[int, int], mbits: float, names: Sequence[str], nbytes: int, repeats: int, mtu: int
) -> Iterator[Case]:
    """Yield the cases of a cluster of (nodes, ranks per node) with links of ``mbits`` Mbit/s."""
    (nodes, ranks), rate = shape, mbits * 1e6 / 8
    fabric = sim.Fabric(nodes=nodes, ranks_per_node=ranks, nic=sim.Link(rate))
    simulated = dectool.run(program, network=fabric, args=(names, nbytes, 1))
    node = np.arange(nodes * ranks) // ranks
    per_pair = sim.AlphaBeta(bandwidth=np.where(node[:, None] == node, np.inf, rate))
    unshared = dectool.run(
        program, len(node), ranks_per_node=ranks, network=per_pair, args=(names, nbytes, 1)
    )
    with Lab(nodes, rate=rate, mtu=mtu) as lab:
        real = dectool.run(
            program,
            backend="mpi",
            args=(names, nbytes, repeats),
            hosts=[f"{address}:{ranks}" for address in lab.addresses],
            launcher=lab.launcher,
            env=lab.variables,
        )
    columns = map(_durations, (real, simulated, unshared))
    for name, times, (model,), (baseline,) in zip(names, *columns, strict=True):
        yield Case(f"{nodes}x{ranks}, {mbits:g} Mbit/s", ranks, name, times, model, baseline)


def _summarize(errors: Sequence[float]) -> str:
    sizes = [abs(error) for error in errors]
    return f"median {median(sizes):.1%}, worst {max(sizes):.1%}"


def report(cases: Sequence[Case]) -> bool:
    """Print the summary and every miss; return whether all goals are met."""
    errors = [abs(case.error) for case in cases]
    print(f"\n{len(cases)} cases: median error {median(errors):.1%} (goal {MEDIAN_ERROR:.0%})")
    print(f"worst error {max(errors):.1%} (goal {WORST_ERROR:.0%})")
    for case in cases:
        if abs(case.error) > WORST_ERROR:
            print(f"  {case}")
    pairs = [
        (fast, slow)
        for fast, slow in itertools.permutations(cases, 2)
        if fast.cluster == slow.cluster and slow.measured >= DISTINCT * fast.measured
    ]
    # Simulated times within 0.1 % of each other are a tie, which is not the measured order.
    missed = [(fast, slow) for fast, slow in pairs if slow.simulated <= 1.001 * fast.simulated]
    print(f"same order in {len(pairs) - len(missed)} of {len(pairs)} pairs that differ by 20%")
    for fast, slow in missed:
        how = "reversed" if fast.simulated > 1.001 * slow.simulated else "a tie"
        print(f"  {fast.cluster}: {fast.pattern!r} beats {slow.pattern!r}; simulated {how}")
    print(f"AlphaBeta with per-pair rates: {_summarize([case.unshared_error for case in cases])}")
    for ranks in sorted({case.ranks_per_host for case in cases}):
        alike = [case for case in cases if case.ranks_per_host == ranks]
        print(f"{ranks} per host, {len(alike)} cases")
        print(f"  Fabric:    {_summarize([case.error for case in alike])}")
        print(f"  AlphaBeta: {_summarize([case.unshared_error for case in alike])}")
    return median(errors) <= MEDIAN_ERROR and max(errors) <= WORST_ERROR and not missed


def bytes_leaving(nodes: int, algorithm: str) -> float:
    """Return the most arrays that leave a simulated node of 8 ranks in one all-reduce."""
    x = np.ones(50_001, np.float32)
    trace = dectool.run(
        lambda comm: comm.allreduce(x, algorithm=algorithm), 8 * nodes, ranks_per_node=8, trace=True
    ).trace
    assert trace is not None
    sent = [0] * nodes
    for message in trace.messages:
        if message.source // 8 != message.dest // 8:
            sent[message.source // 8] += message.nbytes
    return max(sent) / x.nbytes


def _shape(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)x(\d+)", text)
    if match is None or int(match[1]) < 2 or int(match[2]) < 1:
        raise argparse.ArgumentTypeError(f"expected HOSTSxRANKS with 2 or more hosts, got {text!r}")
    return int(match[1]), int(match[2])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--shapes", nargs="+", type=_shape, default=[(4, 1), (2, 2), (2, 4)], help="such as 2x4")
    add("--rates", nargs="+", type=float, default=[50, 100], help="link rates in Mbit/s")
    add("--patterns", nargs="+", default=[""], help="run the patterns that contain these strings")
    add("--megabytes", type=float, default=1.5, help="size of each rank's array")
    add("--repeats", type=int, default=3, help="measurements of each pattern")
    add("--mtu", type=int, default=9000, help="packet size; headers take 0.7%%, or 4.4%% at 1500")
    add("--part", choices=["patterns", "drift", "training"], help="run only one part")
    add("--drift-hosts", type=int, default=8, help="hosts of the schedules without barriers")
    add("--drift-rate", type=float, default=30, help="their link rate in Mbit/s")
    add("--training-rates", nargs="+", type=float, default=[200, 1000], help="in Mbit/s")
    options = parser.parse_args(arguments)
    names = [name for name in PATTERNS if any(part in name for part in options.patterns)]
    if not names:
        parser.error(f"--patterns {options.patterns} matches none of: {'; '.join(PATTERNS)}")
    rates = [*options.rates, *options.training_rates, options.drift_rate]
    if min(*rates, options.megabytes, options.repeats) <= 0:
        parser.error("all rates, --megabytes and --repeats must be positive")
    if options.drift_hosts < 4:
        parser.error(f"--drift-hosts {options.drift_hosts} must be at least 4")

    print("arrays leaving a node of 8 ranks in an all-reduce")
    for nodes in (4, 6, 8):
        auto, flat = bytes_leaving(nodes, "auto"), bytes_leaving(nodes, "flat")
        print(f"  {nodes} nodes: {auto:.3f}, 2(N-1)/N = {2 - 2 / nodes:.3f}, flat {flat:.3f}")
    reason = why_no_lab() if installed("mpi4py") else "mpi4py is not installed"
    if reason is not None:
        print(f"times not measured: {reason}")
        return 0
    parts = [options.part] if options.part else ["patterns", "drift", "training"]
    met = "patterns" not in parts or _patterns(options, names)
    if "drift" in parts:
        _print_cases(options, [(options.drift_hosts, 1)], [options.drift_rate], [*SCHEDULES])
    if "training" in parts and not installed("torch"):
        print("training not measured: torch is not installed")
    elif "training" in parts:
        from benchmarks.predictions import _planned_steps

        met &= _planned_steps.run(options.training_rates, options.repeats, options.mtu)
    return 0 if met else 1


def _patterns(options: argparse.Namespace, names: Sequence[str]) -> bool:
    """Print the cases of all clusters and their summary; return whether the goals are met."""
    return report(_print_cases(options, options.shapes, options.rates, names))


def _print_cases(
    options: argparse.Namespace,
    shapes: Sequence[tuple[int, int]],
    rates: Sequence[float],
    names: Sequence[str],
) -> list[Case]:
    """Measure and print some patterns on the clusters of these shapes and rates [Mbit/s]."""
    print(f"\nseconds for {options.megabytes:g} MB per rank")
    print(f"{'hosts x ranks':<18}{'pattern':<27}{_COLUMNS}")
    cases, nbytes = [], int(options.megabytes * 1e6)
    for shape, rate in itertools.product(shapes, rates):
        for case in measure(shape, rate, names, nbytes, options.repeats, options.mtu):
            print(case, flush=True)
            cases.append(case)
    return cases


if __name__ == "__main__":
    sys.exit(main())
