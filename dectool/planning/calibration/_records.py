"""What a log or a measurement says, before anything is fitted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from dectool.sim import GPU, Codec


class Series(NamedTuple):
    """The times of one operation on one set of ranks.

    Attributes:
        operation: "sendrecv", or an operation of :class:`dectool.sim.CollectiveTimes`.
        node_sizes: Number of ranks on each node.
        times: Time [s] by size [byte].
        source: File and line, or a description of the measurement.
        library: "nccl" or "dectool".
        devices: Names of the GPU models.
    """

    operation: str
    node_sizes: tuple[int, ...]
    times: Mapping[int, float]
    source: str
    library: str = "nccl"
    devices: frozenset[str] = frozenset()

    @property
    def shape(self) -> tuple[int, int]:
        """Number of nodes, and the most ranks on one."""
        return len(self.node_sizes), max(self.node_sizes)


class Throughput(NamedTuple):
    """A throughput between two nodes.

    Attributes:
        rate: Received payload [byte/s].
        flows: Number of parallel connections.
        latency: Half the shortest round trip [s], if known.
        source: File and line, or a description of the measurement.
    """

    rate: float
    flows: int
    latency: float | None
    source: str


class Speeds(NamedTuple):
    """What a rank's processor costs; see the arguments of :class:`dectool.sim.Fabric`."""

    overhead: float
    sum_bandwidth: float
    compressors: Mapping[str, Codec]
    source: str
    interference: float = 0.0


Record = Series | Throughput | Speeds | GPU
