"""The program that measures a cluster, with the operations that training uses.

Operations are timed back to back, as nccl-tests does. All decisions are taken on the slowest rank's
time, so that the ranks stay in step and return the same records.
"""

from __future__ import annotations

import math
import os
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any, final

import numpy as np

from dectool import topology
from dectool._utils._optional import require
from dectool.algorithms._compressed import plain_compressor
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.planning.calibration._records import Record, Series, Speeds, Throughput
from dectool.sim import GPU, Codec, _validation as values
from dectool.sim.fabric._calibration import compressor_name

COMPRESSORS = ("cast:float16", "minmax8", "sign", "topk:0.01", "randomk:0.01", "qsgd:15", "natural")

_SAMPLE, _SAMPLES, _MOST_CALLS = 0.02, 3, 50
"""Least duration of a sample [s], their number for a long call, and the most calls in one."""
_LONGEST = 0.25
"""Time of one call [s] after which no larger size is tried, unless it is mostly latency."""
_IN_FLIGHT = 16


def check_max_size(key: str, size: int | str | None) -> int | None:
    """Return the largest size to measure [byte]."""
    if size is not None and values.size(key, size) < 2**10:
        raise ArgumentError(f"{key}={size!r} must be at least 1 KiB, such as '16MiB'")
    return None if size is None else int(values.size(key, size))


def measure(comm: Communicator, max_size: int | None, progress: bool) -> list[Record]:
    """Return the times of sends and all-reduces within and between nodes, and of local work."""
    if comm.size < 2:
        raise ArgumentError("calibration needs at least 2 ranks; specify -n 2, or --hosts")
    bench = _Bench(comm, max_size, progress)
    nodes = _nodes(comm)
    sizes = tuple(Counter(nodes).values())
    local = nodes[: comm.rank].count(nodes[comm.rank])
    found: list[Record] = []
    widest = node = comm.split(nodes[comm.rank])
    if max(sizes) > 1:
        assert node is not None
        found += bench.both(node if node.size == max(sizes) else None, (max(sizes),))
    if len(sizes) > 1:
        rail = comm.split(local if local < min(sizes) else None)
        widest = rail if local == 0 else None
        found += (between := bench.both(widest, (1,) * len(sizes)))
        if max(sizes) > 1:
            found.append(bench.series("allreduce", comm, sizes))
        if min(sizes) > 1:
            size = max(between[0].times)
            seconds = bench.time(bench.call("sendrecv", rail, size))
            source = f"{bench.source}, {min(sizes)} ranks per node at once"
            found.append(Throughput(min(sizes) * size / seconds, min(sizes), None, source))
    delay = bench.interference(widest, max(between[0].times)) if len(sizes) > 1 else 0.0
    return [*found, bench.speeds(widest)._replace(interference=delay), *bench.gpu()]


def _nodes(comm: Communicator) -> list[int]:
    """Return the node of each rank, numbered in order of appearance."""
    # MPI knows nodes of any sizes, also where hosts have equal names.
    engine = getattr(comm._operations, "engine", None) if comm.backend == "mpi" else None
    mine = comm.node_rank if engine is None else min(engine.shared_buffers.near)
    names = comm.allgather(np.array(mine, np.int64)).tolist()
    numbers = {name: k for k, name in enumerate(dict.fromkeys(names))}
    return [numbers[name] for name in names]


def _shift(group: Communicator) -> topology.Topology:
    """Return the topology in which each rank averages with its predecessor."""
    same = np.eye(group.size)
    return topology.from_matrix((same + np.roll(same, 1, axis=0)) / 2)


@final
class _Bench:
    """Times calls on all ranks; a rank whose group is ``None`` idles."""

    def __init__(self, comm: Communicator, max_size: int | None, progress: bool) -> None:
        from dectool.backends.devices._visibility import visible

        self.comm = comm
        self._progress = progress and comm.rank == 0
        self._torch: Any = None
        self._spreads: list[float] = []
        if comm.allreduce(int(comm.backend == "mpi" and bool(visible(os.environ))), "min"):
            purpose = 'calibrating GPUs (CUDA_VISIBLE_DEVICES="" calibrates the CPUs)'
            torch = require("torch", extra="torch", purpose=purpose)
            if comm.allreduce(int(torch.cuda.is_available()), "min"):
                self._torch = torch
        self._max_size = max_size or (2**28 if self._torch else 2**26)
        self.source = f"measured with {'GPU' if self._torch else 'CPU'} arrays"

    def array(self, nbytes: int) -> Any:
        """Return random float32 values where training would keep them."""
        x = np.resize(
            self.comm.rng("calibration", 0).standard_normal(2**14, np.float32), nbytes // 4
        )
        return self._torch.from_numpy(x).cuda() if self._torch else x

    def call(self, operation: str, group: Communicator | None, nbytes: int) -> Callable[[], Any]:
        """Return a function that runs the operation once."""
        if group is None:
            return lambda: None
        if operation == "allreduce":
            return partial(group.allreduce, self.array(nbytes))
        return partial(group.neighbor_allreduce, self.array(nbytes), _shift(group))

    def time(self, call: Callable[[], Any]) -> float:
        """Return the median time of a call [s]; the first one only warms up."""
        first = self._sample(call, 1)
        count = min(_MOST_CALLS, math.ceil(_SAMPLE / first)) if first else 1
        repeats = _SAMPLES if count == 1 else 2 * _SAMPLES + 1
        samples = [self._sample(call, count) for _ in range(repeats)]
        self._spreads.append((max(samples) - min(samples)) / (2 * median(samples) or 1.0))
        return median(samples)

    def _sample(self, call: Callable[[], Any], count: int) -> float:
        self.comm.barrier()
        start = self.comm.now()
        for _ in range(count):
            call()
        if self._torch:
            self._torch.cuda.synchronize()
        return float(self.comm.allreduce((self.comm.now() - start) / count, "max"))

    def series(self, operation: str, group: Communicator | None, sizes: tuple[int, ...]) -> Series:
        """Return the times of an operation, from 16 bytes until they become long."""
        self._tell(f"{operation} on {len(sizes)} x {max(sizes)} ranks")
        times, size = dict[int, float](), 16
        while size <= self._max_size:
            times[size] = self.time(self.call(operation, group, size))
            if times[size] > max(_LONGEST, 8 * times[16]) and size >= 2**18:
                break
            size *= 4 if size < 2**14 else 2
        return Series(operation, sizes, times, self.source, "nccl" if self._torch else "dectool")

    def both(self, group: Communicator | None, sizes: tuple[int, ...]) -> list[Series]:
        """Return the times of sends and of all-reduces."""
        return [self.series(operation, group, sizes) for operation in ("sendrecv", "allreduce")]

    def speeds(self, group: Communicator | None) -> Speeds:
        """Return the cost of starting a message in ``group``, of sums and of compressors."""
        self._tell("overhead, sums and compressors")
        self._spreads.clear()
        comm = self.comm
        tiny = self.array(16)
        starts = [0.0] if group is None else []
        shift = None if group is None else _shift(group)

        def burst() -> None:
            if group is not None:
                start = comm.now()
                requests = [group.ineighbor_allreduce(tiny, shift) for _ in range(_IN_FLIGHT)]
                starts.append((comm.now() - start) / _IN_FLIGHT)
                for request in requests:
                    request.wait()

        self.time(burst)
        overhead = float(comm.allreduce(float(median(starts)), "max"))
        nbytes = 2**26 if self._torch else 2**22
        x = self.array(nbytes)

        def rate(call: Callable[[], Any]) -> float:
            seconds = self.time(call)
            return float(f"{nbytes / seconds:.3g}") if seconds else math.inf

        if self._torch:
            sums = rate(partial(self._torch.add, x, x.clone()))
        else:
            sums = rate(partial(comm.mix, x[None].copy(), _shift(comm), x))
        codecs = {}
        for name in COMPRESSORS:
            compressor = plain_compressor("calibrate", name)
            compress = partial(compressor.compress, x, comm.rng("calibration"))
            decompress = partial(compressor.decompress, compress())
            codecs[compressor_name(compressor)] = Codec(rate(compress), rate(decompress))
        source = (
            f"overhead, sum_bandwidth and compressors: {self.source} of {nbytes / 2**20:g} MiB; "
            f"repeats vary by {median(self._spreads):.0%}, at most {max(self._spreads):.0%}"
        )
        return Speeds(overhead, sums, codecs, source)

    def interference(self, group: Communicator | None, nbytes: int) -> float:
        """Return the delay of a computation by a concurrent send, per second of that send."""
        comm = self.comm
        if self._torch or comm._clock.virtual:
            return 0.0
        self._tell("computation during a send")
        nbytes = min(nbytes, 2**24)
        seconds, x, values = (
            self.time(self.call("sendrecv", group, nbytes)),
            self.array(nbytes),
            self.array(2**17),
        )
        count = math.ceil(1.5 * seconds / self.time(partial(np.tanh, values)))

        def compute(*, sending: bool) -> float:
            comm.barrier()
            request = group.ineighbor_allreduce(x, _shift(group)) if group and sending else None
            start = comm.now()
            for _ in range(count):
                np.tanh(values)
            elapsed = comm.now() - start
            if request is not None:
                request.wait()
            return float(comm.allreduce(elapsed, "max"))

        delays = [compute(sending=True) - compute(sending=False) for _ in range(2 * _SAMPLES + 1)]
        return round(min(1.0, max(0.0, median(delays) / seconds)), 2)

    def gpu(self) -> list[GPU]:
        """Return the slowest rank's GPU, measured while all are busy; nothing on CPUs."""
        if self._torch is None:
            return []
        from dectool.planning.calibration._gpu import measure_gpu

        self._tell("matrix products and memory of the GPU")
        about = self._torch.cuda.get_device_properties(self._torch.cuda.current_device())
        dtypes = ["float32", "float16"]
        if about.major >= 8:
            dtypes.append("bfloat16")
        agreed = dtypes[: int(self.comm.allreduce(len(dtypes), "min"))]
        memory = self.comm.allreduce(float(about.total_memory), "min")
        return [measure_gpu(about.name, float(memory), self.array(2**28), agreed, self.time)]

    def _tell(self, what: str) -> None:
        if self._progress:
            print(f"measuring {what}", file=sys.stderr, flush=True)
